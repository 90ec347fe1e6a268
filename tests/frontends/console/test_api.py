"""`dynamo console` over HTTP, against real nodes."""

import sys
import time
from urllib.parse import urlencode

import pytest

import dynamo
from dynamo.cli.common import exits
from dynamo.frontends.asgi.serving import LOOPBACK, listen
from tests.support.commands import run_text
from tests.support.servers.authentication import secure as secure
from tests.support.servers.http_client import fetch
from tests.support.servers.serving import served

pytestmark = [pytest.mark.net, pytest.mark.thorough]


@pytest.fixture(scope="module")
def ring():
    with dynamo.local(nodes=3) as started:
        yield started


@pytest.fixture(scope="module")
def link(ring):
    with served("console", "--url", ring.url) as printed:
        yield printed


def api(link, path, method="GET", **query):
    headers = {"Authorization": f"Bearer {link.partition('#token=')[2]}"}
    return fetch(link, f"/api/{path}?{urlencode(query)}", method, headers)


def listing(link, **query):
    entries, after = {}, ""
    while after is not None:
        page = api(link, "keys", after=after, **query).json()
        entries |= {entry.pop("label"): entry for entry in page["keys"]}
        after = page["after"]
    return entries


def rows_of(link, **query):
    rows, after = [], ""
    while after is not None:
        page = api(link, "rows", after=after, **query).json()
        rows += page["rows"]
        after = page["after"]
    return rows


@pytest.mark.parametrize("path", ["state", "history", "buckets", "keys", "rows", "key"])
def test_every_route_requires_the_token_and_is_read_only(link, path):
    assert fetch(link, f"/api/{path}").status == 401
    assert api(link + "é", path).status == 401
    assert api(link, path, "POST").status == 405


def test_history_has_a_route_of_its_own(link):
    history = api(link, "history", window="600").json()
    assert history.keys() == api(link, "state").json()["history"].keys()


def test_only_the_page_is_served(link):
    assert "script-src 'self';" in fetch(link).headers["Content-Security-Policy"]
    assert fetch(link, "/../app.py").status == 404
    assert fetch(link, headers={"Host": "other.test"}).status == 403
    assert api(link, "demo/kill", "POST").status == 404


@pytest.mark.parametrize(
    ("path", "query"),
    [
        ("state", {"window": "1"}),
        ("key", {}),
        ("key", {"key": "b64:!"}),
        ("key", {"key": "k" * 5000}),
        ("key", {"key": "k", "bucket": "b" * 129}),
        ("key", {"key": "k", "group": "g" * 256}),
        ("key", {"key": "int:x", "group": "g"}),
        ("rows", {}),
        ("rows", {"group": "g" * 256}),
        ("rows", {"group": "g", "after": "int:x"}),
        ("keys", {"after": "é"}),
        ("keys", {"bucket": "b" * 300}),
    ],
)
def test_invalid_input_is_a_client_error(link, path, query):
    assert api(link, path, **query).status == 400


def test_every_listed_key_can_be_inspected(ring, link):
    plain = ["a/../b", "b64:x", b"\xff\x00", "two\nlines", "é &#+", "int:5"]
    grouped = [5, "5", "int:5", b"\xff"]
    with ring.client(w="all") as kv:
        bucket = kv.bucket("odd")
        for view, names in ((bucket, plain), (bucket.group("ada"), grouped)):
            view.put_many(dict.fromkeys(names, 2**63 - 1))
    entries = listing(link, bucket="odd")
    assert entries.pop("ada") == {"group": "ada"}
    rows = [{"group": "ada", "key": x["key"]} for x in rows_of(link, bucket="odd", group="ada")]
    assert (len(entries), len(rows)) == (len(plain), len(grouped))
    for entry in [*entries.values(), *rows]:
        result = api(link, "key", bucket="odd", **entry).json()
        assert [value["text"] for value in result["values"]] == ["9223372036854775807"]
        assert [node["has"] for node in result["nodes"]] == [[0]] * 3
        assert "-b odd" in result["next"]
        assert ring.url in result["next"]
        assert ("ada" in result["next"]) == bool(entry["group"])


def test_listings_and_counts_cover_several_pages(ring, link):
    with ring.client(w="all") as kv:
        bucket = kv.bucket("many")
        bucket.put_many({f"k{i}": i for i in range(200)})
        bucket.group("g").put_many({i: i for i in range(600)})  # all in one partition
        del bucket["k19"]
    assert set(listing(link, bucket="many")) == {"g", *(f"k{i}" for i in range(200))} - {"k19"}
    assert set(listing(link, bucket="many", prefix="k19")) == {f"k19{i}" for i in range(10)}
    result = api(link, "buckets", count=1).json()
    while result["counting"]:
        time.sleep(0.05)
        result = api(link, "buckets").json()
    assert {x["name"]: x["keys"] for x in result["buckets"]}["many"] == 799


def test_all_groups_are_listed_and_rows_are_in_order(ring, link):
    with ring.client(w="all") as kv:
        bucket = kv.bucket("chat")
        bucket["plain"] = 1
        for number in range(120):
            bucket.group(f"room{number}").put_many(
                dict.fromkeys(range(300 if number < 8 else 1), 0)
            )
        group = bucket.group("ordered")
        group.put_many({i: f"text {i}" for i in range(-5, 700)})
        for i in range(30, 650):  # several of a node's pages have only tombstones
            del group[i]
        kv.bucket("other").group("foreign").put_many(dict.fromkeys(range(300), 0))
    expected = {"ordered", *(f"room{number}" for number in range(120))}
    assert set(listing(link, bucket="chat", show="groups")) == expected
    assert len(listing(link, bucket="chat", prefix="room11")) == 11
    assert [(x["key"], x["text"]) for x in rows_of(link, bucket="chat", group="ordered")] == [
        (f"int:{i}", f"text {i}") for i in (*range(-5, 30), *range(650, 700))
    ]
    assert rows_of(link, bucket="chat", group="absent") == []


def test_only_siblings_that_need_resolving_are_a_conflict(ring, link):
    with ring.client(w="all") as kv:
        group = kv.bucket("conflicts").group("g")
        for key, value in ("a1", "b1", "b2"):
            group.put(key, value, context=None)
    rows = rows_of(link, bucket="conflicts", group="g")
    assert [(x["conflict"], x["converged"]) for x in rows] == [(0, True), (2, True)]
    assert api(link, "key", bucket="conflicts", group="g", key="b").json()["conflict"] == 2


def test_concurrent_increments_are_not_a_conflict():
    with dynamo.local(nodes=3) as ring, served("console", "--url", ring.url) as link:
        ring.partition(["n1"], ["n2", "n3"])
        for name, w in (("n1", 1), ("n2", 2)):
            with ring.client(via=name, w=w, r=1) as kv:
                kv.counter("visits").increment()
        result = api(link, "key", key="visits").json()
        assert (len(result["values"]), result["conflict"], result["converged"]) == (2, 0, False)
        ring.kill("n1")
        result = api(link, "key", key="visits").json()
        assert (result["converged"], result["silent"]) == (True, 1)


def test_browsing_is_limited_to_what_the_access_key_may_read(secure, tmp_path):
    env, run = secure
    run("keys new viewer --allow metrics --allow read:chat:open")
    for group in ("open", "private"):
        run(f"put int:1 hello -b chat --group {group}")
    with served("console", env=env | {"DYNAMO_KEY": str(tmp_path / "viewer.key")}) as link:
        assert set(listing(link, bucket="chat", prefix="open")) == {"open"}
        assert [row["text"] for row in rows_of(link, bucket="chat", group="open")] == ["hello"]
        assert api(link, "keys", bucket="chat", show="groups").status == 403
        assert api(link, "rows", bucket="chat", group="private").status == 403
        assert api(link, "key", bucket="chat", group="private", key="int:1").status == 403


@pytest.mark.parametrize(
    "args",
    ["console --interval 10ms", "console --port 65536", "demo --port 1", "demo --web --script"],
)
def test_invalid_options(capsys, args):
    run_text(capsys, *args.split(), code=exits.USAGE)


@pytest.mark.parametrize("args", ["console", "demo --web"])
def test_commands_explain_a_missing_extra(capsys, monkeypatch, args):
    monkeypatch.setitem(sys.modules, "starlette", None)
    assert "pip install 'dynamo-ring[web]'" in run_text(capsys, *args.split(), code=exits.FAILED)[1]


def test_the_console_does_not_start_without_a_ring(capsys):
    with listen(LOOPBACK, 0) as silent:
        url = f"dynamo://{LOOPBACK}:{silent.getsockname()[1]}"
        run_text(capsys, "console", "--url", url, "--timeout", "100ms", code=exits.UNREACHABLE)
