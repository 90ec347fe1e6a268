"""The commands that list buckets, and that find, export and delete a prefix in all of them."""

from __future__ import annotations

import io
import json
import shlex
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal
from itertools import count

import pytest

import dynamo
import dynamo.admin
from dynamo.cli.common import exits
from dynamo.core.rows.bucket_summary import _tag
from tests.support.commands import run_json, run_text

pytestmark = [pytest.mark.net, pytest.mark.thorough]


@pytest.fixture(scope="module")
def shared_ring():
    with dynamo.local(nodes=1, partitions=8) as ring:
        yield ring


@pytest.fixture
def kv(shared_ring, monkeypatch, tmp_path):
    monkeypatch.setenv("DYNAMO_URL", shared_ring.url)
    monkeypatch.chdir(tmp_path)
    with shared_ring.client(timeout=30) as client:
        yield client
        for name in names():
            client.bucket(name).delete_all(rate=None)


def names():
    with dynamo.admin.connect(timeout=30) as admin:
        return [bucket.name for bucket in admin.buckets()]


def fill(kv):
    for prefix in ("4/", "42/"):
        kv[f"{prefix}theme"] = "dark"
        kv.bucket("carts").set(f"{prefix}cart").add("tea")
        kv.bucket("orders").group(prefix).put_many({1: "a", 2: "b"})
    kv.bucket("catalog")["tea"] = 3


def colliding_names():
    """Return two bucket names that a summary's tags cannot tell apart."""
    seen = {}
    for number in count(100_000):
        if (other := seen.setdefault(_tag(b"\6%d" % number), number)) != number:
            break
    return str(other), str(number)


def test_every_bucket_with_a_live_key_is_listed(kv, capsys):
    large, small = colliding_names()
    kv.bucket(large).put_many({f"k{number}": 1 for number in range(3_000)})
    kv.bucket(small)["k"] = kv.bucket("grouped").group("g")[1] = kv.bucket("deleted")["k"] = 1
    del kv.bucket("deleted")["k"]
    assert names() == [large, small, "grouped"]
    assert [x["bucket"] for x in run_json(capsys, "bucket", "list")["buckets"]] == names()


def test_permissions_are_named_in_errors_and_change_for_running_clients(kv, capsys, shared_ring):
    fill(kv)
    grants = ["--allow=write:carts:42/"]
    run_json(capsys, "keys", "new", "shop", *grants)
    url = f"{shared_ring.url.partition('?')[0]}?key=shop.key"
    run_text(capsys, "bucket", "list", "--url", url, code=exits.FAILED)
    _, err = run_text(capsys, "scan", "-b", "carts", "--url", url, code=exits.FAILED)
    assert "only for the bucket 'carts' with the prefix '42/'" in " ".join(err.split())

    _, err = run_text(capsys, "keys", "new", "shop", "--allow=read", code=exits.REFUSED)
    advice = shlex.split(err.partition("Next: dynamo ")[2])
    with dynamo.connect(url, timeout=30) as running:
        assert running.bucket("carts").get("42/cart") == {"tea"}
        run_text(capsys, *advice)
        assert running.bucket("catalog")["tea"] == 3
        with pytest.raises(dynamo.AccessDenied):
            running.bucket("carts").put("42/note", 1)


@pytest.mark.heavy
def test_buckets_are_listed_without_one_replica_but_not_without_all():
    with dynamo.local(nodes=3, partitions=8) as ring, ring.client(timeout=30) as kv:
        ring.kill("n3")
        kv.bucket("carts")["k"] = 1
        assert [x.name for x in dynamo.admin.connect(ring.url).buckets()] == ["carts"]
    with dynamo.local(nodes=2, n=1, partitions=8) as ring:
        ring.kill("n2")
        with pytest.raises(dynamo.admin.Unhealthy, match="cannot be read"):
            dynamo.admin.connect(ring.url).buckets()


def test_a_prefix_is_measured_and_cleared_in_all_buckets(kv, capsys):
    fill(kv)
    counted = run_json(capsys, "bucket", "list", "--prefix", "4/")["buckets"]
    assert {x["bucket"]: x["keys"] for x in counted} == {"carts": 1, "default": 1, "orders": 2}
    assert len(run_json(capsys, "top", "--prefix", "4/")["keys"]) == 4
    first = run_json(capsys, "scan", "4/", "--all-buckets", "--limit", "1")
    rest = run_json(capsys, "scan", "4/", "--all-buckets", "--after", first["cursor"])
    assert {"bucket": "orders", "group": "4/", "key": 2} in first["keys"] + rest["keys"]

    clear = ["bucket", "clear", "--prefix", "4/"]
    for words in (clear, [*clear, "carts", "--all-buckets"], [*clear[:2], "--all-buckets"]):
        run_text(capsys, *words, "--yes", code=exits.USAGE)
    _, err = run_text(capsys, *clear, "--all-buckets", code=exits.REFUSED)
    assert "orders 2" in " ".join(err.split())
    assert run_json(capsys, *clear, "--all-buckets", "--yes")["deleted"] == 4
    assert run_json(capsys, *clear, "--all-buckets", "--yes")["deleted"] == 0
    assert len(list(kv.scan(all_buckets=True))) == 5


def test_an_export_of_a_prefix_covers_all_buckets_and_limits_a_rollback(kv, capsys, shared_ring):
    fill(kv)
    for _ in range(2):
        assert run_json(capsys, "export", "f", "--prefix", "4/")["keys"] == 4
    for bucket in ("carts", "default", "orders"):
        rollback = ["rollback", "f", "--bucket", bucket, "--delete-new", "--yes"]
        _, err = run_text(capsys, *rollback, code=exits.REFUSED)
        assert "prefix 4/" in " ".join(err.split())
    in_carts = shared_ring.url.replace("?", "/carts?")
    out, err = run_text(capsys, "export", "--prefix", "4/", "--url", in_carts)
    assert (len(out.splitlines()), "carts" in err) == (1, True)


def test_a_readable_export_has_values_and_is_never_imported(kv, capsys, tmp_path):
    noon = datetime(2026, 3, 1, 12, tzinfo=UTC)
    kv.put(
        "a", [date(2026, 3, 1), noon, Decimal("9.90"), timedelta(hours=1), 1 << 70, b"\0"], ttl=99
    )
    kv.counter("b").increment(3)
    with kv.map("c") as fields:
        fields.set("tags").add("tea")
    kv.group("g")[noon] = "first"
    kv.group("g").put(noon, "second", context=None)
    kv.bucket("default", codec="pickle")["d"] = range(3)
    run_json(capsys, "export", "lossless")
    _, err = run_text(capsys, "export", "f", "--readable")
    assert "pickle" in err
    lines = {x["key"]: x for x in map(json.loads, (tmp_path / "f").read_text().splitlines())}
    values = [
        "2026-03-01",
        "2026-03-01T12:00:00Z",
        "9.90",
        "PT3600S",
        str(1 << 70),
        {"b64": "AA=="},
    ]
    assert [lines[key]["value"] for key in "abc"] == [values, 3, {"tags": ["tea"]}]
    assert datetime.fromisoformat(lines["a"]["expires_at"]) > datetime.now(UTC)
    assert sorted(lines["2026-03-01T12:00:00Z"]["siblings"]) == ["first", "second"]

    (tmp_path / "part").write_text(json.dumps(lines["b"]))
    for words in (["import", "f"], ["import", "part", "--key", "key"], ["rollback", "f", "--yes"]):
        assert "--readable" in run_text(capsys, *words, code=exits.REFUSED)[1]
    run_text(capsys, "export", "lossless", "--readable", code=exits.REFUSED)
    assert kv.counter("b").value == 3


def test_an_import_keeps_more_siblings_than_a_blind_put_may_add(kv, capsys):
    context = kv.read("orders").context
    for number in range(105):
        kv.put("orders", number, context=context)
    run_json(capsys, "export", "f")
    for _ in range(2):
        run_json(capsys, "import", "f", "--into", "copy")
        assert sorted(kv.bucket("copy").read("orders").siblings) == [*range(105)]


class Endless(io.RawIOBase):
    size = 0

    def readable(self):
        return True

    def readinto(self, buffer):
        self.size += len(buffer)
        assert self.size < 100 << 20, "it keeps reading"
        return len(buffer)


@pytest.mark.parametrize("words", [["put", "k"], ["add", "k"]])
def test_stdin_is_read_only_up_to_the_limit(kv, capsys, monkeypatch, words):
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BufferedReader(Endless())))
    assert "limit" in run_text(capsys, *words, "-", "--as", "bytes", code=exits.USAGE)[1]
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(io.BytesIO(b"x" * 300_000)))
    run_text(capsys, *words, "-")
    assert kv["k"] == "x" * 300_000
