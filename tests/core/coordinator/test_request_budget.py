"""`pending_bytes_max` bounds the memory of requests and responses of every kind."""

from __future__ import annotations

import asyncio
from itertools import count

import pytest

from dynamo.core.base import groups, sort_keys
from dynamo.core.base import messages as m
from dynamo.core.base.large_messages import LARGE_BYTES
from dynamo.core.base.request_budget import SERVER, RequestBudget
from dynamo.sim import Ring
from tests.support.rings.manual.base import ManualRing

pytestmark = pytest.mark.thorough

SIZE = 10_000
READER = b"client"  # the token of `ManualRing`'s client


class BudgetManualRing(ManualRing):
    """A ring with one value, and a budget in which one reader can hold four such values."""

    def __init__(self, nodes: int = 3, size: int = SIZE) -> None:
        super().__init__(nodes, pending_bytes_max=32 * size, exchange_ms=600_000)
        self.value = "v" * size
        self.first, self.second, self.last = self.owners()
        self.numbers = count(1_000)

    def store(self, **options) -> None:
        assert type(self.put(self.first, self.value, put_id="p", ms=30, **options)) is m.PutOk

    def send_gets(self, via: str, gets: int, flags: int = 0) -> None:
        self.replies.clear()
        for _ in range(gets):
            request = m.Get(next(self.numbers), 1_000, self.full(), 1, 0, 0, 0, flags)
            self.flying.append(("client", via, request))

    def outcomes(self) -> tuple[int, int]:
        """The number of requests that were served, and that were over the budget."""
        failed = [x for x in self.replies if type(x) is m.Failed]
        assert all(x.code == m.OVERLOADED and "pending_bytes_max" in x.text for x in failed)
        return len(self.replies) - len(failed), len(failed)

    def fill(self, name: str, receiver: bytes = b"other") -> None:
        """Queue a whole budget of responses for a client that does not read."""
        self.nodes[name].budget.set_queued(SERVER, {receiver: self.config.pending_bytes_max})

    def held_bytes(self) -> int:
        return sum(node.budget.bytes_held for node in self.nodes.values())


@pytest.mark.parametrize("flags", [0, m.DIRECT, m.DIRECT | m.BRIEF, m.NO_HINTS])
def test_a_burst_of_gets_is_served_up_to_the_clients_share(flags: int) -> None:
    manual_ring = BudgetManualRing()
    manual_ring.store()
    for _ in range(2):
        manual_ring.send_gets(manual_ring.first, 20, flags)
        manual_ring.run()
        assert manual_ring.outcomes() == (4, 16)
        assert manual_ring.held_bytes() == 0


@pytest.mark.parametrize("is_batch", [False, True])
def test_a_client_completes_a_burst_of_gets_by_waiting(is_batch: bool) -> None:
    keys, value = [f"k{number}" for number in range(60)], bytes(SIZE)

    async def read_all(kv) -> None:
        if is_batch:
            (await kv.get_many(keys)).check()
        else:
            assert await asyncio.gather(*map(kv.get, keys)) == [value] * len(keys)

    with Ring(nodes=3, partitions=8, pending_bytes_max=64 * SIZE) as ring:
        ring.client().put_many(dict.fromkeys(keys, value)).check()
        ring.run_async(read_all, timeout=5)
        assert sum(host.node.stats["over_budget"] for host in ring.world.hosts.values()) > 0


def test_responses_that_arrive_for_forwarded_gets_are_counted() -> None:
    manual_ring = BudgetManualRing(4)
    manual_ring.store()
    outsider = next(name for name in manual_ring.names if name not in manual_ring.owners())
    manual_ring.hold = lambda src, dst, message: type(message) is m.Forwarded
    for _ in range(10):
        manual_ring.send_gets(outsider, 1)
        manual_ring.run(4)
    manual_ring.release()
    manual_ring.run()
    assert manual_ring.outcomes() == (4, 6)
    assert manual_ring.held_bytes() == 0


def test_forwarded_gets_hold_only_the_share_of_the_node_that_forwards_them() -> None:
    manual_ring = BudgetManualRing(4)
    manual_ring.store()
    outsider = next(name for name in manual_ring.names if name not in manual_ring.owners())
    manual_ring.hold = lambda src, dst, message: type(message) is m.Fetched
    manual_ring.send_gets(outsider, 40)
    manual_ring.run(3)
    assert manual_ring.outcomes() == (0, 36)
    [coordinator] = [
        name for name in manual_ring.owners() if manual_ring.nodes[name].operations.pending
    ]
    budget = manual_ring.nodes[coordinator].budget
    assert budget.has_room(READER)
    assert not budget.is_over_share(outsider), "it may still fetch rows for its own reads"
    manual_ring.release()
    manual_ring.run(10)
    assert manual_ring.outcomes() == (4, 36)
    assert manual_ring.held_bytes() == 0


def test_rows_that_arrive_from_other_replicas_are_counted() -> None:
    manual_ring = BudgetManualRing()
    manual_ring.lose = lambda src, dst, message: (
        dst == manual_ring.last and type(message) is m.Replicate
    )
    manual_ring.store()
    manual_ring.hold = lambda src, dst, message: type(message) is m.Fetched
    for _ in range(10):
        manual_ring.send_gets(manual_ring.last, 1)
        manual_ring.run(2)
    manual_ring.release()
    manual_ring.run(1)
    assert manual_ring.outcomes() == (4, 6)


@pytest.mark.parametrize("size", [SIZE, LARGE_BYTES + 1])
def test_a_replica_limits_the_rows_that_it_holds_for_a_coordinator(size: int) -> None:
    manual_ring = BudgetManualRing(size=size)
    manual_ring.store()
    manual_ring.hold = lambda src, dst, message: type(message) is m.Chunk
    version = manual_ring.nodes[manual_ring.first].table.ownerships[manual_ring.partition()]
    steps = 1 if size == SIZE else 10  # a large row stays in the stream after its step
    for _ in range(steps):
        for req in range(10 // steps):
            fetch = m.Fetch(req, 1_000, manual_ring.full(), version.ver, version.phase, b"")
            manual_ring.flying.append((manual_ring.last, manual_ring.first, fetch))
        manual_ring.run(1)
    assert manual_ring.nodes[manual_ring.first].stats["over_budget"] == 6
    manual_ring.release()
    manual_ring.run(100)
    assert manual_ring.held_bytes() == 0


def test_a_small_put_counts_the_whole_row_that_it_replicates() -> None:
    manual_ring = BudgetManualRing()
    manual_ring.store()
    manual_ring.hold = lambda src, dst, message: type(message) is m.Replicate
    manual_ring.put(manual_ring.first, "sibling", mode=m.CAUSAL)
    assert manual_ring.nodes[manual_ring.first].budget.bytes_held > SIZE


def test_a_value_that_exceeds_the_budget_is_written_and_read() -> None:
    manual_ring = BudgetManualRing(4)
    manual_ring.value = "v" * (manual_ring.config.pending_bytes_max + 1)
    manual_ring.store()
    manual_ring.run(30)
    for name in manual_ring.names:  # as a replica, and by forwarding
        assert manual_ring.read(name, ms=60) == [manual_ring.value]


def test_a_row_that_exceeds_the_budget_is_fetched_from_another_replica() -> None:
    manual_ring = BudgetManualRing()
    manual_ring.value = "v" * (manual_ring.config.pending_bytes_max + 1)
    manual_ring.lose = lambda src, dst, message: (
        dst == manual_ring.last and type(message) is m.Chunk
    )
    manual_ring.store()
    manual_ring.lose = lambda src, dst, message: (
        src == manual_ring.first and dst == manual_ring.last
    )
    assert manual_ring.read(manual_ring.last, ms=100) == [manual_ring.value]


def test_a_full_budget_stops_neither_replication_nor_status_requests() -> None:
    manual_ring = BudgetManualRing()
    manual_ring.fill(manual_ring.last)
    manual_ring.store(w=3)
    assert manual_ring.read(manual_ring.first, r=3) == [manual_ring.value]
    assert type(manual_ring._ask(manual_ring.last, m.Status(900, 1_000, "status"), 2)) is m.StatusIs
    assert manual_ring.get(manual_ring.last).code == m.OVERLOADED
    manual_ring.nodes[manual_ring.last].budget.set_queued(SERVER, {})
    assert manual_ring.read(manual_ring.last) == [manual_ring.value]


def test_a_replica_with_a_full_budget_still_returns_a_row_to_a_coordinator() -> None:
    manual_ring = BudgetManualRing()
    manual_ring.lose = lambda src, dst, message: (
        dst == manual_ring.last and type(message) is m.Replicate
    )
    manual_ring.store()
    manual_ring.fill(manual_ring.first)
    manual_ring.fill(manual_ring.second)
    assert manual_ring.read(manual_ring.last) == [manual_ring.value]


@pytest.mark.parametrize("kind", ["put", "range", "scan", "relayed scan", "watch"])
def test_a_client_that_does_not_read_is_refused_further_requests(kind: str) -> None:
    manual_ring = BudgetManualRing()
    manual_ring.fill(manual_ring.first, READER)
    if kind == "put":
        manual_ring.put(manual_ring.first)
    elif kind == "range":
        span = m.Span(b"", sort_keys.END, False, 9)
        manual_ring._ask(
            manual_ring.first, m.Range(900, 1_000, groups.prefix(b"default", b"g"), 0, span), 4
        )
    elif kind == "watch":
        manual_ring._ask(manual_ring.first, m.Wait(900, 1_000, manual_ring.full(), 0, 0, 0, 500), 4)
    else:
        node = manual_ring.last if kind == "relayed scan" else ""
        scan = m.Scan(900, 1_000, 0, 1, 0, b"", b"", 9, node)
        manual_ring._ask(manual_ring.first, scan, 4)
    assert manual_ring.outcomes() == (0, 1)


def test_slow_readers_leave_room_for_other_clients() -> None:
    budget = RequestBudget(110 * SIZE)
    readers = [b"a", b"b", b"c"]
    while takers := [reader for reader in readers if budget.has_room(reader)]:
        for reader in takers:
            budget.charge(reader, SIZE)
    assert budget.bytes_held == 30 * SIZE
    assert budget.has_room(b"d")


def test_timers_do_not_keep_ended_gets_in_memory() -> None:
    manual_ring = BudgetManualRing()
    manual_ring.store()
    manual_ring.lose = lambda src, dst, message: type(message) is m.Fetch and message.req % 4 == 0
    manual_ring.send_gets(manual_ring.first, 4)
    manual_ring.run(3)
    operations = manual_ring.nodes[manual_ring.first].operations
    assert len(operations.pending) == 1
    assert [op for ops in operations._due.values() for op in ops] == [*operations.pending.values()]
