"""`dynamo console` over HTTP, against real nodes."""

import sys
import time
from urllib.parse import urlencode

import pytest

import dynamo
from dynamo.cli.common import exits
from dynamo.web.serving import LOOPBACK, listen
from tests.support.commands import run_text
from tests.support.http_client import fetch
from tests.support.serving import served

pytestmark = pytest.mark.net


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


@pytest.mark.parametrize("path", ["state", "history", "buckets", "keys", "key"])
def test_every_route_requires_the_token_and_is_read_only(link, path):
    assert fetch(link, f"/api/{path}").status == 401
    assert api(link + "é", path).status == 401
    assert api(link, path, "POST").status == 405


def test_only_the_page_is_served(link):
    assert "script-src 'self';" in fetch(link).headers["Content-Security-Policy"]
    assert fetch(link, "/../app.py").status == 404
    assert fetch(link, headers={"Host": "other.test"}).status == 403
    assert api(link, "demo/kill", "POST").status == 404


@pytest.mark.parametrize(
    ("path", "query"),
    [
        ("history", {"window": "1"}),
        ("key", {}),
        ("key", {"key": "b64:!"}),
        ("key", {"key": "k" * 5000}),
        ("key", {"key": "k", "bucket": "b" * 129}),
        ("key", {"key": "k", "group": "g" * 256}),
        ("key", {"key": "int:x", "group": "g"}),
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
    assert len(entries) == len(plain) + len(grouped)
    for entry in entries.values():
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
    assert len(listing(link, bucket="many")) == 799
    assert set(listing(link, bucket="many", prefix="k19")) == {f"k19{i}" for i in range(10)}
    result = api(link, "buckets", count=1).json()
    while result["counting"]:
        time.sleep(0.05)
        result = api(link, "buckets").json()
    assert {x["name"]: x["keys"] for x in result["buckets"]}["many"] == 799


@pytest.mark.parametrize(
    "args",
    ["console --interval 10ms", "console --port 65536", "demo --port 1", "demo --web --script"],
)
def test_invalid_options(capsys, args):
    run_text(capsys, *args.split(), code=exits.USAGE)


@pytest.mark.parametrize("args", ["console", "demo --web"])
def test_commands_explain_a_missing_extra(capsys, monkeypatch, args):
    monkeypatch.setitem(sys.modules, "starlette", None)
    assert 'pip install ".[web]"' in run_text(capsys, *args.split(), code=exits.FAILED)[1]


def test_the_console_does_not_start_without_a_ring(capsys):
    with listen(LOOPBACK, 0) as silent:
        url = f"dynamo://{LOOPBACK}:{silent.getsockname()[1]}"
        run_text(capsys, "console", "--url", url, "--timeout", "100ms", code=exits.UNREACHABLE)
