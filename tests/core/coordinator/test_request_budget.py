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
    hand = BudgetManualRing()
    hand.store()
    for _ in range(2):
        hand.send_gets(hand.first, 20, flags)
        hand.run()
        assert hand.outcomes() == (4, 16)
        assert hand.held_bytes() == 0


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
    hand = BudgetManualRing(4)
    hand.store()
    outsider = next(name for name in hand.names if name not in hand.owners())
    hand.hold = lambda src, dst, message: type(message) is m.Forwarded
    for _ in range(10):
        hand.send_gets(outsider, 1)
        hand.run(4)
    hand.release()
    hand.run()
    assert hand.outcomes() == (4, 6)
    assert hand.held_bytes() == 0


def test_forwarded_gets_hold_only_the_share_of_the_node_that_forwards_them() -> None:
    hand = BudgetManualRing(4)
    hand.store()
    outsider = next(name for name in hand.names if name not in hand.owners())
    hand.hold = lambda src, dst, message: type(message) is m.Fetched
    hand.send_gets(outsider, 40)
    hand.run(3)
    assert hand.outcomes() == (0, 36)
    [coordinator] = [name for name in hand.owners() if hand.nodes[name].operations.pending]
    budget = hand.nodes[coordinator].budget
    assert budget.has_room(READER)
    assert not budget.is_over_share(outsider), "it may still fetch rows for its own reads"
    hand.release()
    hand.run(10)
    assert hand.outcomes() == (4, 36)
    assert hand.held_bytes() == 0


def test_rows_that_arrive_from_other_replicas_are_counted() -> None:
    hand = BudgetManualRing()
    hand.lose = lambda src, dst, message: dst == hand.last and type(message) is m.Replicate
    hand.store()
    hand.hold = lambda src, dst, message: type(message) is m.Fetched
    for _ in range(10):
        hand.send_gets(hand.last, 1)
        hand.run(2)
    hand.release()
    hand.run(1)
    assert hand.outcomes() == (4, 6)


@pytest.mark.parametrize("size", [SIZE, LARGE_BYTES + 1])
def test_a_replica_limits_the_rows_that_it_holds_for_a_coordinator(size: int) -> None:
    hand = BudgetManualRing(size=size)
    hand.store()
    hand.hold = lambda src, dst, message: type(message) is m.Chunk
    version = hand.nodes[hand.first].table.ownerships[hand.partition()]
    steps = 1 if size == SIZE else 10  # a large row stays in the stream after its step
    for _ in range(steps):
        for req in range(10 // steps):
            fetch = m.Fetch(req, 1_000, hand.full(), version.ver, version.phase, b"")
            hand.flying.append((hand.last, hand.first, fetch))
        hand.run(1)
    assert hand.nodes[hand.first].stats["over_budget"] == 6
    hand.release()
    hand.run(100)
    assert hand.held_bytes() == 0


def test_a_small_put_counts_the_whole_row_that_it_replicates() -> None:
    hand = BudgetManualRing()
    hand.store()
    hand.hold = lambda src, dst, message: type(message) is m.Replicate
    hand.put(hand.first, "sibling", mode=m.CAUSAL)
    assert hand.nodes[hand.first].budget.bytes_held > SIZE


def test_a_value_that_exceeds_the_budget_is_written_and_read() -> None:
    hand = BudgetManualRing(4)
    hand.value = "v" * (hand.config.pending_bytes_max + 1)
    hand.store()
    hand.run(30)
    for name in hand.names:  # as a replica, and by forwarding
        assert hand.read(name, ms=60) == [hand.value]


def test_a_row_that_exceeds_the_budget_is_fetched_from_another_replica() -> None:
    hand = BudgetManualRing()
    hand.value = "v" * (hand.config.pending_bytes_max + 1)
    hand.lose = lambda src, dst, message: dst == hand.last and type(message) is m.Chunk
    hand.store()
    hand.lose = lambda src, dst, message: src == hand.first and dst == hand.last
    assert hand.read(hand.last, ms=100) == [hand.value]


def test_a_full_budget_stops_neither_replication_nor_status_requests() -> None:
    hand = BudgetManualRing()
    hand.fill(hand.last)
    hand.store(w=3)
    assert hand.read(hand.first, r=3) == [hand.value]
    assert type(hand._ask(hand.last, m.Status(900, 1_000, "status"), 2)) is m.StatusIs
    assert hand.get(hand.last).code == m.OVERLOADED
    hand.nodes[hand.last].budget.set_queued(SERVER, {})
    assert hand.read(hand.last) == [hand.value]


def test_a_replica_with_a_full_budget_still_returns_a_row_to_a_coordinator() -> None:
    hand = BudgetManualRing()
    hand.lose = lambda src, dst, message: dst == hand.last and type(message) is m.Replicate
    hand.store()
    hand.fill(hand.first)
    hand.fill(hand.second)
    assert hand.read(hand.last) == [hand.value]


@pytest.mark.parametrize("kind", ["put", "range", "scan", "relayed scan", "watch"])
def test_a_client_that_does_not_read_is_refused_further_requests(kind: str) -> None:
    hand = BudgetManualRing()
    hand.fill(hand.first, READER)
    if kind == "put":
        hand.put(hand.first)
    elif kind == "range":
        span = m.Span(b"", sort_keys.END, False, 9)
        hand._ask(hand.first, m.Range(900, 1_000, groups.prefix(b"default", b"g"), 0, span), 4)
    elif kind == "watch":
        hand._ask(hand.first, m.Wait(900, 1_000, hand.full(), 0, 0, 0, 500), 4)
    else:
        node = hand.last if kind == "relayed scan" else ""
        scan = m.Scan(900, 1_000, 0, 1, 0, b"", b"", 9, node)
        hand._ask(hand.first, scan, 4)
    assert hand.outcomes() == (0, 1)


def test_slow_readers_leave_room_for_other_clients() -> None:
    budget = RequestBudget(110 * SIZE)
    readers = [b"a", b"b", b"c"]
    while takers := [reader for reader in readers if budget.has_room(reader)]:
        for reader in takers:
            budget.charge(reader, SIZE)
    assert budget.bytes_held == 30 * SIZE
    assert budget.has_room(b"d")


def test_timers_do_not_keep_ended_gets_in_memory() -> None:
    hand = BudgetManualRing()
    hand.store()
    hand.lose = lambda src, dst, message: type(message) is m.Fetch and message.req % 4 == 0
    hand.send_gets(hand.first, 4)
    hand.run(3)
    operations = hand.nodes[hand.first].operations
    assert len(operations.pending) == 1
    assert [op for ops in operations._due.values() for op in ops] == [*operations.pending.values()]
