"""`ring.client(cache=True)`: a hit is what the node would have returned."""

from __future__ import annotations

import asyncio
import errno
import gc
import os
import pickle
import shutil
import subprocess
import sys
import time
import tracemalloc
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress

import pytest

import dynamo
from dynamo.client.deadlines import now_ms
from dynamo.client.protocol.params import GetParams
from dynamo.core.base.spaces import HINTS, META, OBJECTS, RING
from dynamo.embedded import processes, read_cache
from dynamo.embedded.pidfile import until
from dynamo.net.addresses import Address
from dynamo.server.cache_table import CacheTable, InvalidatingStore, TableReader
from dynamo.storage import MemoryStore
from dynamo.testing import FakeClient
from tests.embedded.cache_hits import cached, hits, is_hit
from tests.support.commands import run_text
from tests.support.message_fields import changed, names_of

pytestmark = [pytest.mark.net, pytest.mark.thorough]


@contextmanager
def one_node(path=None, via=None, **options):
    ring = dynamo.local(nodes=1, path=path, **options)
    with (
        ring,
        ring.client(via, cache=True, timeout=30) as kv,
        ring.client(via, timeout=30) as other,
    ):
        yield ring, kv, other


@pytest.fixture(scope="module")
def ring():
    with dynamo.local(nodes=1, durability="interval") as ring:
        yield ring


@pytest.fixture
def kv(ring, request):
    with ring.client(cache=True, timeout=30, bucket=request.node.name) as kv:
        yield kv


@pytest.fixture
def other(ring, request):
    with ring.client(timeout=30, bucket=request.node.name) as other:
        yield other


# --- calls ----------------------------------------------------------------------------------------


def test_repeated_reads_of_every_kind_send_no_request(kv):
    kv.put("a", [1], ttl=1000)
    kv.counter("count").increment(2)
    group, session = kv.group("g"), kv.with_session(dynamo.Session())
    group[7] = "seven"

    def read():
        with pytest.raises(dynamo.KeyMissing):
            kv["none"]
        assert kv.get("a") == kv["a"] == kv.get("a", timeout=5) == session["a"] == [1]
        assert (kv.get("none", 0), "none" in kv, "a" in kv) == (0, False, True)
        assert (group[7], kv.counter("count").value, kv.ttl("a") > 900) == ("seven", 2, True)
        assert kv.get_many(["a", "none"]).found == {"a": [1]}
        entry = kv.read("a")
        return entry.etag, entry.context, entry.stamps, entry.expires_at

    first, requests = read(), kv.metrics()["requests"]
    assert read() == first
    assert kv.metrics()["requests"] == requests
    assert kv.read("a", explain=True).trace.steps


def test_every_kind_of_write_invalidates(kv, other):
    changes = [
        (lambda: other.put("a", 1), 1),
        (lambda: other.modify("a", lambda value: value + 1), 2),
        (lambda: other.pop("a"), None),
        (lambda: other.add("a", 3), 3),
        (lambda: other.delete_all(), None),
        (lambda: other.put_many({"a": 4}), 4),
        (lambda: kv.put("a", 5), 5),
        (lambda: kv.delete("a"), None),
    ]
    for change, value in changes:
        cached(kv, "a")
        change()
        assert kv.get("a") == value
    for count in range(3):
        assert kv.counter("count").value == kv.counter("count").value == count
        other.counter("count").increment()


def test_a_batch_mixes_hits_and_misses(kv, other):
    values = {f"k{number}": number for number in range(700)}
    other.put_many(values).check()
    assert kv.get_many(values).found == values
    changed = dict.fromkeys(list(values)[::50], -1)
    other.put_many(changed).check()
    assert kv.get_many(values).found == values | changed
    assert 600 < hits(kv) <= len(values) - len(changed)


def test_callers_cannot_change_cached_values(kv):
    kv["a"] = {"items": [1]}
    for _ in range(3):
        kv["a"]["items"].append(2)
        entry = kv.read("a")
        entry.value["items"].append(3)
        assert entry.trace.answered.pop() == "n1"
    assert cached(kv, "a") == {"items": [1]}


@pytest.mark.parametrize("read", ["get", "__getitem__", "read"])
@pytest.mark.parametrize("in_request", [False, True])
def test_a_hit_protects_a_later_write(kv, other, read, in_request):
    def update():
        getattr(kv, read)("a")
        assert hits(kv) == 1
        other["a"] = "concurrent"
        kv["a"] = "mine"

    other["a"] = "first"
    assert "a" in kv  # fills the cache, and does not count as a read
    if in_request:
        with dynamo.request():
            update()
    else:
        update()
    assert sorted(other.read("a").siblings) == ["concurrent", "mine"]


def test_the_entry_of_a_hit_guards_a_conditional_write(kv, other):
    other["a"] = 1
    assert is_hit(kv, "a")
    kv.put("a", 2, if_match=kv.read("a"))
    assert is_hit(kv, "a")
    entry = kv.read("a")
    other.modify("a", lambda value: value + 1)
    with pytest.raises(dynamo.PreconditionFailed):
        kv.put("a", 4, if_match=entry)
    assert kv["a"] == 3


def test_siblings_and_bucket_properties(kv, other):
    other.put("a", 1, context=None)
    other.put("a", 2, context=None)
    assert is_hit(kv, "a")
    with pytest.raises(dynamo.ConflictError):
        kv.get("a")
    assert kv.get("a", merge=sum) == 3
    other.set_properties(conflicts="newest")
    assert kv.get("a") == cached(kv, "a") == other["a"]


def test_values_expire_when_the_node_expires_them(kv, other):
    other.put("siblings", "permanent", context=None)
    other.put("siblings", "expiring", context=None, ttl=1)
    other.set_properties(ttl=1)
    other["default"] = other["extended"] = 1
    other.put("shortened", 1, ttl=1000)
    keys = "siblings", "default", "extended", "shortened"
    assert until(lambda: all(is_hit(kv, key) for key in keys), 30)
    other.touch("extended", 1000)
    other.touch("shortened", 1)
    while True:
        is_expired = other.get("shortened") is None
        values = [kv.read(key).siblings for key in keys]
        if is_expired:
            break
    assert values == [["permanent"], [], [1], []]


def test_an_entry_is_valid_from_its_read_until_the_millisecond_of_its_expiry(kv, monkeypatch):
    kv.put("a", 1, ttl=1000)
    expires_ms = round(kv.read("a").expires_at * 1000)
    for wall_ms, count in (expires_ms - 1, 1), (expires_ms, 1), (expires_ms - 2_000_000, 1):
        monkeypatch.setattr(read_cache, "clock_gettime_ns", lambda _, at=wall_ms: at * 10**6)
        assert (kv["a"], hits(kv)) == (1, count)


def test_a_cached_key_raises_the_errors_of_a_real_read(kv):
    assert is_hit(kv, "a")
    with pytest.raises(dynamo.DynamoError):
        kv.get("a", r=2)
    with pytest.raises(dynamo.DynamoError):
        kv.with_options(pr=2).get("a")
    with dynamo.deadline(0.001):
        time.sleep(0.003)
        with pytest.raises(dynamo.DeadlineExceeded):
            kv.get("a")
    with pickle.loads(pickle.dumps(kv)) as copy:
        assert copy.get("a") is None
    view = kv.with_options(timeout=5)
    kv.close()
    for read in (kv.get, view.get, view.read):
        with pytest.raises(dynamo.ClientClosed):
            read("a")


@pytest.mark.heavy
@pytest.mark.parametrize("size", [0, 5_000])
def test_memory_is_bounded(ring, other, size):
    limit, keys = 200_000, [f"{number:0100}" for number in range(1_000)]
    other.put_many(dict.fromkeys(keys, bytes(size)), ttl=1000).check()
    other["large"] = bytes(limit)
    with ring.client(cache=True, max_cache_bytes=limit, bucket=other.name, timeout=30) as kv:
        tracemalloc.start()
        try:
            for key in keys:
                assert key in kv
                assert keys[0] in kv
                assert kv.metrics()["cache_bytes"] <= limit
            assert hits(kv) == len(keys)  # the key in constant use was never evicted
            assert not is_hit(kv, "large")
            gc.collect()
            counted, before = kv.metrics()["cache_bytes"], tracemalloc.get_traced_memory()[0]
            kv._driver._cache.close()
            gc.collect()
            assert counted / 2 < before - tracemalloc.get_traced_memory()[0] <= limit
        finally:
            tracemalloc.stop()


def test_asyncio_hits_let_other_tasks_run(ring, other):
    async def main():
        async with ring.async_client(cache=True, bucket=other.name, timeout=30) as kv:
            assert await kv.get("a") is None
            writer = asyncio.create_task(kv.put("a", 1))
            for _ in range(1_000_000):
                if await kv.get("a"):
                    break
            else:
                pytest.fail("the writer never ran")
            await writer
            before = hits(kv)
            assert (await kv.get_many(["a"])).found == {"a": await kv.get("a")} == {"a": 1}
            assert hits(kv) > before > 0
            other["a"] = 2
            assert await kv.get("a") == 2
        with pytest.raises(dynamo.ClientClosed):
            await kv.get("a")

    asyncio.run(main())


def test_200_threads_and_a_forked_child_share_a_client(kv, other):
    def increment(_):
        count = kv.modify("a", lambda value: value + 1, 0)
        assert all(kv["a"] >= count for _ in range(5))

    with ThreadPoolExecutor(200) as pool:
        list(pool.map(increment, range(200)))
    assert cached(kv, "a") == 200
    if (pid := os.fork()) == 0:
        try:
            other["a"] = 7
            os._exit(cached(kv, "a"))
        finally:
            os._exit(0)
    assert os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]) == kv["a"] == 7


def test_invalid_options(ring):
    for options in {"cache": 1}, {"cache": "yes"}, {"cache": True, "max_cache_bytes": 0}:
        with pytest.raises(dynamo.ConfigurationError):
            ring.client(**options)
    for connect in dynamo.connect, dynamo.connect_async, FakeClient:
        with pytest.raises(dynamo.ConfigurationError, match=r"dynamo\.local"):
            connect(cache=True)
    with ring.client(cache=False) as plain, ring.client("n1", cache=True, timeout=30) as pinned:
        assert "cache_hits" not in plain.metrics()
        assert is_hit(pinned, "a")


# --- operations -----------------------------------------------------------------------------------


def test_import_rollback_and_restore(tmp_path, capsys):
    saved, file = str(tmp_path / "saved"), tmp_path / "rows.jsonl"
    with one_node(tmp_path / "ring") as (ring, kv, other):
        other["a"] = "saved"
        run_text(capsys, "backup", saved, "--url", ring.url)
        assert cached(kv, "a") == "saved"
        file.write_text('{"key": "a", "value": "imported"}\n')
        run_text(capsys, "import", str(file), "--url", ring.url)
        assert kv["a"] == cached(kv, "a") == "imported"
        run_text(capsys, "rollback", saved, "--bucket", "default", "--yes", "--url", ring.url)
        assert kv["a"] == cached(kv, "a") == "saved"
        other["a"] = "later"
        assert cached(kv, "a") == "later"
        ring.stop("n1")
        run_text(capsys, "restore", f"{saved}/n1", "-c", str(ring.path / "n1/node.toml"))
        ring.start("n1")
        assert kv["a"] == cached(kv, "a") == "saved"


def test_a_directory_that_is_replaced_while_the_ring_is_closed(tmp_path):
    path, saved = tmp_path / "ring", tmp_path / "saved"
    with one_node(path) as (ring, kv, _):
        kv["a"] = "saved"
        ring.stop("n1")
        shutil.copytree(path, saved, ignore=shutil.ignore_patterns("ring.run"))
        ring.start("n1")
        kv["a"] = "later"
        assert cached(kv, "a") == "later"
        ring.close()
        shutil.rmtree(path)
        shutil.copytree(saved, path)
        ring.open()
        assert kv["a"] == cached(kv, "a") == "saved"
        ring.close()
        shutil.rmtree(path)
        ring.open()
        before = hits(kv)
        with suppress(dynamo.WrongRing):  # unless the new node has the same port
            assert kv.get("a") is None
        assert hits(kv) == before


def test_a_ring_with_one_site_of_one_node():
    ring = dynamo.local(sites={"eu": 1}, n=1)
    with ring, ring.client(cache=True, site="eu", sites="all", timeout=30) as kv:
        for value in 1, 2:
            kv["a"] = value
            assert kv["a"] == cached(kv, "a") == value


def test_a_node_that_is_down_gives_no_hits_and_a_restart_drops_lost_writes():
    with one_node(durability="memory") as (ring, kv, _):
        for end in ring.kill, ring.stop:
            kv["a"] = 1
            assert cached(kv, "a") == 1
            end("n1")
            with pytest.raises(dynamo.DynamoError):
                kv.with_options(timeout=0.1).get("a")
            ring.client(cache=True).close()
            ring.start("n1")
            assert kv.get("a") is cached(kv, "a") is None


def test_adding_a_node_turns_the_cache_off_until_it_has_left():
    with one_node() as (ring, kv, other):
        other["a"] = 1
        assert cached(kv, "a") == 1
        ring.add_node()
        assert not is_hit(kv, "a")
        for connect in ring.client, ring.async_client:
            with pytest.raises(dynamo.ConfigurationError, match="has 2"):
                connect(cache=True)
        ring.change([{"verb": "join", "node": "n2"}])
        with ring.client(via="n2", timeout=30) as second:
            second.put("a", 2, w="all")
        assert (kv["a"], is_hit(kv, "a")) == (2, False)
        ring.leave("n2")
        assert cached(kv, "a") == 2


def test_a_node_that_the_ring_object_does_not_know_turns_the_cache_off():
    with one_node() as (ring, kv, _):
        assert is_hit(kv, "a")
        client, peer = (Address("127.0.0.1", x) for x in processes.free_ports(2))
        node = processes.NodeProcess("n2", ring.path / "n2", client, peer)
        sections = ring._config_of("n1")
        del sections["members"]
        sections["cluster"]["seeds"] = [str(ring._process("n1").peer)]
        node.launch(sections)
        try:
            assert until(lambda: not is_hit(kv, "a"), 30)
            with pytest.raises(dynamo.ConfigurationError):
                ring.client(cache=True)
        finally:
            node.kill()


def test_a_node_that_was_started_by_hand_gives_no_hits(tmp_path):
    with one_node(tmp_path / "ring") as (ring, kv, other):
        other["a"] = 1
        assert cached(kv, "a") == 1
        ring.kill("n1")  # leaves its table behind
        command = [sys.executable, *processes._COMMAND, "-c", str(ring.path / "n1/node.toml")]
        with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.DEVNULL):
            for value in 2, 3:
                other["a"] = value
                assert (kv["a"], is_hit(kv, "a")) == (value, False)


def test_a_truncated_or_missing_table_gives_no_stale_hit():
    with one_node() as (ring, kv, other):
        table = ring._cache_table
        assert table.stat().st_mode & 0o777 == 0o600
        for value, damage in enumerate([lambda: os.truncate(table, 0), table.unlink]):
            cached(kv, "a")
            damage()
            assert until(lambda: not is_hit(kv, "a"), 30)
            other["a"] = value
            assert kv["a"] == value


def test_the_table_of_a_ring_that_has_replaced_the_directory_is_not_used(tmp_path):
    # Without `via`, a client could discover the new ring through the directory.
    with one_node(tmp_path / "ring", via="n1") as (_, kv, other):
        assert is_hit(kv, "a")
        shutil.rmtree(tmp_path / "ring")
        with one_node(tmp_path / "ring") as (_, successor, _):
            with pytest.raises(dynamo.DynamoError):
                other.put("a", 1, timeout=0.5)  # the first node stops
            with pytest.raises(dynamo.ConnectionFailed):
                kv.get("a", timeout=0.5)
            assert cached(successor, "a") is None


# --- the store ------------------------------------------------------------------------------------


@pytest.fixture
def published(tmp_path):
    """A store with a published table, and a function that returns the token of the key "a"."""
    table, reader, store = CacheTable(tmp_path / "t", 1), TableReader(tmp_path / "t"), MemoryStore()
    store.put(OBJECTS, b"0000a", b"row")
    store.commit()
    table._publish(0)
    yield InvalidatingStore(store, table), lambda: reader.token(b"a", now_ms())
    table.close()


@pytest.mark.parametrize(
    ("change", "invalidates"),
    [
        (lambda store: store.put(OBJECTS, b"0000a", b""), True),
        (lambda store: store.put_many(OBJECTS, {b"0000b": b"", b"0000a": b""}), True),
        (lambda store: store.put_many(OBJECTS, {b"0000b": b""}), False),
        (lambda store: store.delete(OBJECTS, b"0000a"), True),
        (lambda store: store.delete_range(OBJECTS, b"", None), True),
        (lambda store: store.put(HINTS, b"0000a", b""), True),
        (lambda store: store.put(RING, b"k/reader", b""), True),
        (lambda store: store.put(OBJECTS, b"0000b", b""), False),
        (lambda store: store.put(META, b"0000a", b""), False),
        (lambda store: store.put(RING, b"c/1", b""), False),
        (lambda store: store.put(RING, b"l/n1", b""), False),
    ],
)
def test_changes_invalidate_before_their_commit(published, change, invalidates):
    store, token = published
    before = token()
    change(store)
    assert before
    assert (token() != before) == invalidates


def test_lost_rows_withdraw_the_table(published):
    store, token = published
    tokens = []
    store.report_losses(lambda *_: tokens.append(token()))
    store.corrupt_range(OBJECTS, b"", None)
    assert token()
    assert store.get(OBJECTS, b"0000a") is None
    assert tokens == [b""]


def test_a_failed_invalidation_withdraws_the_table_and_the_write_succeeds(published, monkeypatch):
    def fail(*_):
        raise OSError(errno.ENOSPC, "no space")

    store, token = published
    assert token()
    monkeypatch.setattr(os, "pwrite", fail)
    store.put(OBJECTS, b"0000a", b"new")
    assert (token(), store.get(OBJECTS, b"0000a")) == (b"", b"new")


# No flag changes the response of a single node, and traced gets bypass the cache.
@pytest.mark.parametrize("name", [name for name in names_of(GetParams) if name != "flags"])
def test_a_get_with_other_options_is_not_a_hit(kv, name):
    kv["k"] = 1
    full, cache, params = kv._calls.full_key("k"), kv._driver._cache, GetParams()
    assert until(lambda: is_hit(kv, "k") and cache.lookup(full, params, now_ms()), 30)
    assert cache.lookup(full, changed(params, name), now_ms()) is None
