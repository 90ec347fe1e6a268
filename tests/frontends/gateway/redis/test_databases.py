"""What Redis commands store in a bucket, and how they treat the data of other clients."""

import re
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime

import pytest

from dynamo.client.calls import clearing
from dynamo.frontends.gateway import limits
from dynamo.frontends.gateway.redis import scanning
from tests.support.servers.redis_client import RedisClient, redis_listener
from tests.support.waiting import until

pytestmark = [pytest.mark.net, pytest.mark.thorough]


def test_python_and_redis_clients_share_keys(redis, kv):
    assert redis("SET", b"\xff\r\n", b"\0\x80", "EX", 1_000) == "OK"
    assert kv[b"\xff\r\n"] == b"\0\x80"
    assert 0 < kv.ttl(b"\xff\r\n") <= 1_000
    for value, string in [
        (b"\xff", b"\xff"),
        (b"", b""),
        ("é", "é".encode()),
        ("x" * 300_000, b"x" * 300_000),
        (b"x" * 300_000, b"x" * 300_000),
        (-5, b"-5"),
        ({"a": [1, None]}, b'{"a":[1,null]}'),
    ]:
        kv.put("k", value)
        assert redis.pipeline(("GET", "k"), ("TYPE", "k")) == [string, "string"]


@pytest.mark.parametrize(
    ("codec", "before", "after"),
    [("auto", 1, 2), ("auto", "1", "2"), ("auto", b"1", b"2"), ("json", 1, 2), ("utf8", "1", "2")],
)
def test_an_increment_keeps_the_python_type_and_the_expiry(redis, kv, codec, before, after):
    kv.bucket(kv.name, codec=codec).put("n", before, ttl=1_000)
    expires_at = kv.read("n").expires_at
    assert redis("INCR", "n") == 2
    entry = kv.read("n")
    assert (entry.value, type(entry.value), entry.expires_at) == (after, type(after), expires_at)


def test_other_types_are_not_strings_but_can_expire_and_be_deleted(redis, kv):
    kv.counter("crdt").increment()
    kv["date"] = datetime.now(UTC)
    kv.bucket(kv.name, codec="pickle")["pickle"] = 1
    kv["large"] = ["x" * limits.CONVERTED_BYTES_MAX]
    assert redis("SCAN", 0, "TYPE", "string")[1] == []
    for key in ("crdt", "date", "pickle", "large"):
        for command in ("GET", "GETDEL", "INCR", "STRLEN"):
            assert redis(command, key).code == "WRONGTYPE"
        commands = [("TYPE", key), ("MGET", key), ("EXPIRE", key, 1_000), ("DEL", key)]
        assert redis.pipeline(*commands) == ["dynamo", [None], 1, 1]
        assert key not in kv


@pytest.mark.parametrize(
    ("command", "reply", "after"),
    [
        ("GET k", b"2", [b"2", b"1"]),
        ("SET k 5", "OK", [b"5"]),
        ("INCR k", 3, [b"3"]),
        ("EXPIRE k 1000", 1, [b"2", b"1"]),
        ("GETDEL k", b"2", []),
    ],
)
def test_the_newest_sibling_wins(redis, kv, command, reply, after):
    put_siblings(kv, None)
    assert redis(*command.split()) == reply
    assert kv.read("k").siblings == after


def put_siblings(kv, ttl):
    def is_newest():
        kv.put("k", b"2", context=None, ttl=ttl)
        return kv.read("k").siblings == [b"2", b"1"]

    def try_once():
        kv.delete("k", context=kv.read("k").context)
        kv.put("k", b"1", context=None)
        return is_newest()  # false if both have the same timestamp

    until(try_once)


def test_a_get_keeps_all_siblings_and_a_set_replaces_them(redis, kv):
    put_siblings(kv, 1_000)
    before = kv.read("k")
    assert redis("GET", "k") == b"2"
    assert (kv.read("k").siblings, kv.read("k").context) == (before.siblings, before.context)
    assert len(before.siblings) == 2
    assert redis("SET", "k", "3") == "OK"
    assert kv.read("k").siblings == [b"3"]


def test_a_set_overwrites_what_changed_since_its_get(redis, kv):
    assert redis("GET", "k") is None
    kv["k"] = b"other"
    assert redis("SET", "k", "mine") == "OK"
    assert kv.read("k").siblings == [b"mine"]


@pytest.mark.parametrize("conflicts", ["siblings", "newest"])
def test_concurrent_increments_through_two_gateways_count_exactly(ring, kv, conflicts):
    kv.set_properties(conflicts=conflicts)

    def increment(port):
        with RedisClient(port) as redis:
            return [(redis("INCR", "n"), redis("EXPIRE", "n", 1_000))[0] for _ in range(15)]

    def gateway_via(node):
        return redis_listener(ring.url, {0: kv.name}, via=ring.url_of(node).partition("//")[2])

    with gateway_via("n1") as first, gateway_via("n2") as second, ThreadPoolExecutor(8) as pool:
        totals = pool.map(increment, [first.port, second.port] * 4)
        assert sorted(total for each in totals for total in each) == [*range(1, 121)]


def test_the_default_ttl_applies_to_new_values_and_persist_removes_it(redis, kv):
    kv.set_properties(ttl=1_000)
    until(lambda: redis("SET", "a", 1) and redis("TTL", "a") > 0)
    assert redis.pipeline(("PERSIST", "a"), ("INCR", "a"), ("TTL", "a")) == [1, 2, -1]
    redis.pipeline(["MULTI"], ["SET", "b", 1], ["PERSIST", "b"], ["EXEC"])
    assert redis("TTL", "b") == -1


@pytest.mark.parametrize(
    ("key", "size"), [("", 1), ("k" * 1_025, 1), ("b", 4 << 20)], ids=["empty", "long", "large"]
)
def test_an_invalid_key_or_value_writes_nothing(redis, key, size):
    for _ in ("before the gateway has fetched the ring", "afterwards"):
        assert redis("MSET", "a", 1, key, bytes(size)).code == "UNSUPPORTED"
        assert redis("EXISTS", "a") == 0
    assert redis("MSET", "a", 1, "k" * 1_024, bytes((4 << 20) - 1)) == "OK"
    if size == 1:
        assert redis("DEL", "a", key).code == "UNSUPPORTED"
        assert redis("EXISTS", "a") == 1


@pytest.mark.parametrize("page_ms", [0, 60_000])
def test_a_scan_can_continue_on_any_gateway(ring, kv, redis, monkeypatch, page_ms):
    monkeypatch.setattr(scanning, "PAGE_MS", page_ms)
    keys = [f"k{number}".encode() for number in range(400)]
    kv.put_many(dict.fromkeys([*keys, "other"], 1)).check()
    kv.group("k")["k"] = 1
    cursor, pages = 0, []
    with redis_listener(ring.url, {0: kv.name}) as other, RedisClient(other.port) as second:
        while cursor != b"0":
            cursor, page = (redis, second)[len(pages) % 2]("SCAN", cursor, "MATCH", "k*")
            pages.append(page)
    assert len(pages) > 1
    assert sorted(key for page in pages for key in page) == sorted(keys)


@pytest.mark.parametrize(
    ("commands", "reply"),
    [
        (["DEL k"], 1),
        (["UNLINK k other"], 1),
        (["GETDEL k"], b"new"),
        (["MULTI", "DEL k", "EXEC"], [1]),
        (["MULTI", "DEL k", "DEL other", "EXEC"], [1, 0]),
        (["FLUSHDB"], "OK"),
    ],
)
def test_a_delete_removes_a_value_written_since_a_get(redis, kv, commands, reply):
    kv["k"] = b"old"
    assert (redis("GET", "k"), redis("KEYS", "*")) == (b"old", [b"k"])
    kv["k"] = b"new"
    assert [redis(*command.split()) for command in commands][-1] == reply
    assert "k" not in kv


def test_flushdb_deletes_only_the_keys_of_its_database(redis, kv):
    neighbour = kv.bucket(f"{kv.name}/1")
    kv["k"], neighbour["k"], kv.group("g")["k"] = 1, 2, 3
    assert redis.pipeline(("FLUSHDB",), ("KEYS", "*"), ("SELECT", 1), ("GET", "k")) == [
        *("OK", [], "OK", b"2")
    ]
    assert kv.group("g")["k"] == 3


def test_flushdb_reports_its_progress_at_the_time_limit_unless_it_is_sync(ring, kv, monkeypatch):
    monkeypatch.setattr(clearing, "RATE", 50)
    monkeypatch.setattr(scanning, "FLUSH_S", 0)
    kv.put_many({f"k{number}": number for number in range(300)})
    with (
        redis_listener(ring.url, {0: kv.name}, timeout=1.5) as started,
        RedisClient(started.port) as redis,
    ):
        error = redis("FLUSHDB")
        reported = int(re.search(r"at least (\d+) keys", error.text)[1])
        assert error.code == "MAYBEAPPLIED"
        assert 0 < reported <= 300 - len(list(kv.scan())) < 300
        kv.put_many({f"new{number}": number for number in range(60)})
        assert redis("FLUSHDB", "SYNC") == "OK"  # it takes over three seconds too
    assert not list(kv.scan())
