"""Pages that span partitions: what a listing costs, and that it stays exact."""

from __future__ import annotations

import random
from base64 import urlsafe_b64decode
from itertools import islice
from unittest.mock import patch

import pytest
from msgspec.structs import replace

import dynamo
from dynamo.client.calls import scan_cursors, scan_pages
from dynamo.core.base import messages as m
from dynamo.core.base.spaces import OBJECTS
from dynamo.core.cluster import ring as rings
from dynamo.core.coordinator import scanning
from dynamo.core.coordinator.scanning import Scanning
from dynamo.core.rows.bucket_summary import BucketSummary
from dynamo.sim import Ring
from dynamo.testing import FakeClient, fakestore
from tests.support.rings.manual.base import ManualRing
from tests.support.rings.simulated.server_timers import server_ring, total
from tests.support.rings.simulated.slow_links import limit, values_of

THOROUGH = pytest.mark.thorough


def requests(kv, call):
    """Return the result of a call, and its number of requests by kind."""

    def counts():
        return {kind: sum(each.values()) for kind, each in kv.metrics()["requests"].items()}

    before, result = counts(), call()
    return result, {kind: n - before.get(kind, 0) for kind, n in counts().items()}


def values(entries):
    listed = [(entry.key, entry.value) for entry in entries]
    assert len(listed) == len(dict(listed)), "no key comes twice"
    return dict(listed)


def numbered(count, prefix="k"):
    return {f"{prefix}{number:04}": number for number in range(count)}


@pytest.fixture
def pages(monkeypatch):
    """Every page that a node has served, with its request."""
    served, real = [], Scanning._page

    def page(self, request):
        if (response := real(self, request)) is not None:
            served.append((request, response))
        return response

    monkeypatch.setattr(Scanning, "_page", page)
    return served


def list_one_partition(monkeypatch, names):
    """Make nodes ignore the fields of a scan that 0.10.0 lacks."""
    real = Scanning._page

    def page(self, request):
        if self._me not in names:
            return real(self, request)
        return replace(real(self, replace(request, more=[])), stamps=[], lost=[], cost=0)

    monkeypatch.setattr(Scanning, "_page", page)


# --- cost -----------------------------------------------------------------------------------------


@pytest.mark.parametrize("nodes", [3, pytest.param(8, marks=THOROUGH)])
def test_a_small_bucket_takes_one_request_per_node(nodes):
    with server_ring(nodes=nodes, partitions=1_024) as ring:
        kv = ring.client(w="all")
        kv.bucket("other").put_many(numbered(300))
        for name, items in ("empty", {}), ("ten", numbered(10)):
            kv.bucket(name).put_many(items)
            found, made = requests(kv, lambda name=name: values(kv.bucket(name).scan()))
            assert (found, made["scan"], made["get"]) == (items, nodes, 0)


@THOROUGH
def test_a_thousand_keys_take_a_few_requests_per_node():
    with server_ring(partitions=1_024) as ring:
        kv, items = ring.client(w="all"), numbered(1_000)
        kv.put_many(items)
        kv.bucket("other").put_many(numbered(3_000))
        for prefix, expected in ("", items), ("k000", numbered(10)):
            found, made = requests(kv, lambda prefix=prefix: values(kv.scan(prefix)))
            assert (found, made["get"]) == (expected, 0)
            assert made["scan"] <= 40


@THOROUGH
def test_the_pages_of_a_large_partition_are_not_cancelled_as_spare():
    with server_ring(partitions=2) as ring:
        kv, items = ring.client(w="all", timeout=10), numbered(6_000)
        kv.put_many(items)
        ring.world.network.slow(kv._driver.transport.line.name, 40)
        before = total(ring, "scan_rows")
        found, made = requests(kv, lambda: values(kv.scan()))
        assert (found, made["get"]) == (items, 0)
        assert made["scan"] < 1.5 * 3 * len(items) / scan_pages.PAGE_ROWS
        assert total(ring, "scan_rows") - before < 1.5 * 3 * len(items)


def test_a_page_ends_when_it_has_searched_enough_entries_of_summaries():
    manual_ring = ManualRing(nodes=1, partitions=64)
    match, node = manual_ring.full(""), manual_ring.nodes["n1"]
    summary = BucketSummary()
    summary.add(match, 0)
    summary.add(b"\1x", 0)
    shard = next(iter(summary._shards.values()))
    shard.extend([shard[0] ^ 1 << 13] * 8_000)  # the entries of other buckets
    node.replica.trees.buckets = lambda partition: summary
    more = [(partition, 0, 0) for partition in range(1, 64)]
    page = manual_ring._ask("n1", m.Scan(1, 1_000, 0, 0, 0, match, b"", 256, more=more), 2)
    assert (page.keys, page.upto) == ([], b"")
    assert 1 < len(page.stamps) <= 1 + scanning.STEP_ROWS * scanning.ENTRIES_PER_ROW // 8_000


@pytest.mark.parametrize("more", [[8], [-1], [3, 2], [1], [2, 2]])
def test_invalid_further_partitions_are_rejected(more):
    request = m.Scan(1, 1_000, 1, 0, 0, b"", b"", 10, more=[(x, 0, 0) for x in more])
    assert ManualRing(nodes=1)._ask("n1", request, 2).code == m.INVALID


# --- quorums --------------------------------------------------------------------------------------


def test_each_partition_of_a_page_has_its_own_stamp():
    manual_ring = ManualRing(nodes=5)
    request = m.Scan(1, 1_000, 0, 0, 0, b"", b"", 10, more=[(x, 0, 0) for x in range(1, 8)])
    owned = ["n1" in manual_ring.nodes["n1"].table.owners(x) for x in range(8)]
    assert {*owned} == {False, True}
    assert [*map(bool, manual_ring._ask("n1", request, 2).stamps)] == owned


def test_a_scan_stops_at_the_first_partition_without_a_quorum():
    with server_ring(nodes=6, partitions=64) as ring:
        kv, items = ring.client(w="all"), numbered(12)
        kv.put_many(items)
        owners = ring.world.hosts["n1"].node.table.owners
        down = next(owners(x)[:2] for x in range(64) if len({*owners(x)[:2], *owners(0)}) > 3)
        first = next(x for x in range(64) if {*down} <= {*owners(x)})
        for name in down:
            ring.kill(name)
        found = {}
        with pytest.raises(dynamo.ScanUnavailable) as caught:
            found.update((entry.key, entry.value) for entry in kv.scan())
        assert caught.value.arc == first > 0
        for name in down:
            ring.start(name)
        ring.wait_converged(120)
        rest = values(kv.scan(after=caught.value.cursor))
        assert (found | rest, len(found) + len(rest)) == (items, len(items))


@THOROUGH
@pytest.mark.parametrize("old", [["n2"], ["n1", "n2", "n3"]])
def test_nodes_that_list_one_partition_get_concurrent_requests(old, monkeypatch):
    list_one_partition(monkeypatch, old)
    with server_ring(partitions=256) as ring:
        kv, items = ring.client(w="all"), numbered(100)
        kv.put_many(items)
        ring.world.network.slow(kv._driver.transport.line.name, 10)
        began = ring.now
        found, made = requests(kv, lambda: values(kv.scan()))
        assert (found, made["get"]) == (items, 0)
        assert made["scan"] <= 256 * len(old) + 40
        assert ring.now - began < 30 * 0.025, "far fewer round trips than partitions"


@pytest.mark.parametrize("seed", [0, *(pytest.param(x, marks=THOROUGH) for x in range(1, 12))])
def test_random_scans_are_exact_with_hints_groups_and_short_pages(seed, monkeypatch, pages):
    rng = random.Random(seed)
    monkeypatch.setattr(scan_pages, "PAGE_ROWS", rng.choice([3, 20, 256]))
    monkeypatch.setattr(scan_pages, "RUN_ROWS", rng.choice([2, 200]))
    list_one_partition(monkeypatch, rng.choice([[], [], ["n2"]]))
    with server_ring(nodes=rng.choice([3, 5]), partitions=rng.choice([2, 16, 128])) as ring:
        kv, stored = ring.client(timeout=5), {}
        for turn in range(150):
            if turn == 75 and rng.random() < 0.7:
                ring.kill("n3")
            bucket, word = rng.choice("ab"), rng.choice(["cart:", "car", "carts", "private:"])
            name, key = f"{word}{rng.randrange(3)}", f"{word}{rng.randrange(40)}"
            group = name if rng.random() < 0.4 else None
            view = kv.bucket(bucket).group(name) if group else kv.bucket(bucket)
            view[key] = stored[bucket, group, key] = "x" * rng.choice([1, 1, 3_000]) + str(turn)
            if rng.random() < 0.2:
                del view[key], stored[bucket, group, key]
        for prefix in "", "cart:", "car", "none":
            found, cursor, is_complete = [], None, False
            pages.clear()
            while not is_complete:
                scan = kv.bucket("a").scan(prefix, after=cursor)
                found += [
                    (("a", x.group, x.key), x.value) for x in islice(scan, rng.randint(1, 40))
                ]
                cursor, is_complete = scan.cursor, scan.complete
            expected = {
                name: value
                for name, value in stored.items()
                if name[0] == "a" and (name[1] or name[2]).startswith(prefix)
            }
            assert (dict(found), len(found)) == (expected, len(expected))
            if prefix == "none":
                assert not [page.upto for _, page in pages if b"car" in page.upto]


@THOROUGH
def test_a_scan_is_exact_while_nodes_join_and_leave():
    with Ring(nodes=4, partitions=64, seed=1) as ring:
        kv, items = ring.client(timeout=5), numbered(400)
        kv.put_many(items)
        scan = kv.scan()
        found = values(islice(scan, 50))
        ring.change([{"verb": "join", "node": ring.add_node()}])
        found |= values(islice(scan, 100))
        ring.leave("n1", "n2")
        rest = values(scan)
        assert (found | rest, len(found) + len(rest)) == (items, len(items))


# --- what pages and cursors reveal ----------------------------------------------------------------


def decoded(cursor):
    return urlsafe_b64decode(cursor + "==")


@pytest.mark.invariant("X3")
@pytest.mark.parametrize("has_summaries", [True, False])
def test_no_page_or_cursor_names_a_key_outside_the_prefix(has_summaries, pages):
    with server_ring(partitions=2) as ring:
        kv, carts = ring.client(w="all"), numbered(5, "cart:")
        kv.put_many(carts | numbered(300, "private:"))
        kv.group("private:orders").put_many(numbered(100))
        kv.bucket("private").put_many(numbered(100))
        for host in ring.world.hosts.values() if not has_summaries else ():
            host.node.replica.trees.buckets = lambda partition: None
        scan = kv.scan("cart:")
        cursors = [(entry.key, decoded(scan.cursor)) for entry in scan]
        assert sorted(key for key, _ in cursors) == sorted(carts)
        ends = [page.upto for _, page in pages if page.upto]
        assert ends
        assert not [text for text in (*ends, *dict(cursors).values()) if b"private" in text]


def test_a_cursor_of_the_previous_release_resumes_and_is_not_passed_on(monkeypatch):
    with server_ring(partitions=2) as ring:
        kv = ring.client(w="all")
        kv.put_many(numbered(20, "cart:") | numbered(20, "private:"))
        stored = [key for key, _ in ring.world.hosts["n1"].disk.scan(OBJECTS)]
        at = next(at for at in range(10, 40) if b"private:" in stored[at])
        with monkeypatch.context() as previous:
            previous.setattr(scan_cursors, "gap_start", lambda storage_key, match: storage_key)
            cursor = scan_cursors.to_cursor(2, (stored[at][1], stored[at]), b"\x07defaultcart:")
        scan = kv.scan("cart:", after=cursor)
        assert b"private" in decoded(cursor)
        assert b"private" not in decoded(scan.cursor)
        rest = [rings.split_key(key[4:])[1].decode() for key in stored[at:] if b"cart:" in key]
        assert [entry.key for entry in scan] == rest != []


# --- ranges ---------------------------------------------------------------------------------------


@pytest.mark.parametrize("via", [None, *(pytest.param(f"n{x}", marks=THOROUGH) for x in "12345")])
def test_a_range_and_a_count_send_no_get_on_a_converged_ring(via):
    with server_ring(nodes=5) as ring:
        kv, items = ring.client(via=via), dict.fromkeys(range(600), "x" * 100)
        kv.group("g").put_many(items, w="all")
        for call, expected in (
            (lambda: values(kv.group("g").range()), items),
            (kv.group("g").count, 600),
        ):
            found, made = requests(kv, call)
            assert (found, made["get"]) == (expected, 0)
            assert made["range"] <= 5


def test_a_range_reads_only_the_large_and_the_differing_values():
    with server_ring() as ring:
        group = ring.client(w="all").group("g")
        group.put_many(dict.fromkeys(range(6), "old") | {0: "x" * 3_000})
        disk = ring.world.hosts["n1"].disk
        before = dict(disk.scan(OBJECTS))
        group.put_many({1: "new", 6: "new"})
        group.delete(2)
        disk.delete_range(OBJECTS, b"", None)  # as if the coordinator had missed these writes
        disk.put_many(OBJECTS, before)
        disk.commit()
        kv = ring.client(via="n1")
        found, made = requests(kv, lambda: values(kv.group("g").range()))
        assert found == {0: "x" * 3_000, 1: "new", 3: "old", 4: "old", 5: "old", 6: "new"}
        assert made["get"] == 4


@pytest.mark.parametrize("count_limit", [None, 0, 3, 5, 9])
def test_a_count_reads_no_large_value_and_stops_at_its_limit(count_limit):
    with server_ring() as ring:
        kv = ring.client(w="all")
        kv.group("g").put_many(dict.fromkeys(range(6), bytes(10_000)))
        kv.group("g").delete(2)
        found, made = requests(kv, lambda: kv.group("g").count(limit=count_limit))
        assert (found, made["get"]) == (5 if count_limit is None else min(count_limit, 5), 0)


def test_the_entries_of_a_range_equal_those_of_reads():
    with server_ring() as ring:
        group = ring.client(w="all").group("g")
        group.put("expiring", 1, ttl=60)
        group.put("expired", 1, ttl=0.01)
        group.counter("counter").increment(3)
        for value in "ab":
            group.put("siblings", value, context=None)
        ring.advance(1)
        entries = list(group.range())
        assert [entry.key for entry in entries] == ["counter", "expiring", "siblings"]
        for entry in entries:
            read, fields = group.read(entry.key), ("siblings", "context", "expires_at", "etag")
            assert [getattr(entry, x) for x in fields] == [getattr(read, x) for x in fields]


# --- slow and distant clients ---------------------------------------------------------------------


@THOROUGH
@pytest.mark.parametrize("size", [100, 1_900])
@pytest.mark.parametrize("partitions", [8, 1_024])
def test_pages_of_values_fit_a_link_of_1_mbit(size, partitions):
    with server_ring(partitions=partitions) as ring:
        writer, items = ring.client(timeout=10, w="all"), values_of([size] * 600)
        writer.put_many(items)
        writer.group("g").put_many(items)
        kv = ring.client()
        kv.ping()
        limit(ring, kv, 1, "shared")
        for listing in kv.group("g").range, lambda: kv.scan("k"):
            began = ring.now
            assert values(listing()) == items
            assert ring.now - began < 3 * len(items) * (size + 200) / 125_000


@THOROUGH
def test_a_distant_client_lists_many_partitions_per_round_trip():
    with server_ring(partitions=1_024) as ring:
        kv, items = ring.client(w="all"), numbered(300)
        kv.put_many(items)
        ring.world.network.slow(kv._driver.transport.line.name, 150)
        began = ring.now
        assert values(kv.scan()) == items
        assert ring.now - began < 15 * 0.3


def test_a_fake_client_hashes_each_key_once_for_all_its_pages():
    kv, items = FakeClient(), numbered(1_000)
    kv.put_many(items)
    with patch.object(fakestore, "storage_key", wraps=fakestore.storage_key) as hashing:
        assert values(kv.scan()) == items
        kv["later"] = 1
        assert values(kv.scan()) == items | {"later": 1}
    assert hashing.call_count == len(items) + 1
