"""No job uses more rows or bytes in one step if the store is larger (I15).

Each scenario runs on a partition that exceeds the limit for rows, or that for bytes.
"""

from __future__ import annotations

import pytest

from dynamo.core.base.spaces import ASIDE, HINTS, OBJECTS
from dynamo.sim import Ring
from dynamo.sim.checkers.disks import STEP_BYTES_MAX, STEP_ROWS_MAX, why_unbounded
from dynamo.sim.hardware.step_usage import StepUsage
from tests.support.rings.manual.removed_node import BRIEF

pytestmark = [pytest.mark.thorough, pytest.mark.timeout(600)]

LARGE_BYTES = 500_000
FAST = {"exchange_bytes_per_s": 1 << 30, "transfer_bytes_per_s": 1 << 30, "gossip_ms": 200}


class LargeSimulatedRing(Ring):
    def load(self, **options) -> None:
        kv, step = self.client(**options), max(1, len(self.keys) // 30)
        for at in range(0, len(self.keys), step):
            kv.put_many(dict.fromkeys(self.keys[at : at + step], self.value)).check()

    def rows(self, name: str, space: int = OBJECTS) -> int:
        return sum(1 for _ in self.world.hosts[name].disk.scan(space))

    def advance_until(self, condition) -> None:
        for _ in range(300):
            if condition():
                return
            self.advance(0.2)
        pytest.fail("the condition never held")

    def delete_all(self) -> None:
        self.client().delete_all()
        running = [name for name in self.nodes if self.world.hosts[name].node]
        self.advance_until(lambda: not any(map(self.rows, running)))
        self.advance(1)

    def restore_after_a_purge(self, *names: str) -> None:
        images = {name: self.world.hosts[name].disk.snapshot() for name in names}
        self.heal()
        self.advance(2)  # with N=2, reads fail until the nodes have noticed
        self.delete_all()
        for name in names:
            self.world.take_back(name, images[name], told=True)
        for name in names:
            self.start(name)
        self.wait_converged(120)

    def listed(self, name: str, prefix: str = "") -> int:
        """List a node's quarantined keys, with each page counted as a step."""
        host, count, cursor = self.world.hosts[name], 0, None
        while cursor != "":
            host.disk.stepping = True
            page = host.node.components.quarantined_keys.page(prefix + (cursor or ""))
            host.disk.stepping = False
            host.disk.usage.end_step(0)
            count, cursor = count + len(page["rows"]), page["next"]
        return count

    def resolve(self, name: str, action: str, outdated: bool = True) -> int:
        count, result = 0, {"more": True}
        while result["more"]:
            result = self.world.command(name, "aside", {"do": action, "all": outdated})
            count += result["keys"]
            self.advance(0.02)
        return count

    def bring_back(self, name: str) -> None:
        self.heal()
        self.start(name)
        self.advance_until(lambda: self.world.hosts[name].node.returning.state_name == "compared")


@pytest.fixture(
    params=[
        pytest.param((STEP_BYTES_MAX // LARGE_BYTES + 10, LARGE_BYTES), id="large rows"),
        pytest.param((STEP_ROWS_MAX + 500, 1), id="many rows", marks=pytest.mark.heavy),
    ]
)
def ring(request):
    count, size = request.param
    with LargeSimulatedRing(3, n=2, partitions=1, **BRIEF, **FAST) as ring:
        ring.world.tracing = ring.world.logging = False
        ring.keys, ring.value = [f"k{n}" for n in range(count)], bytes(size)
        ring.replicas = ring.world.table.owners(0)
        (ring.fallback,) = set(ring.nodes).difference(ring.replicas)
        yield ring
        assert not [why for host in ring.world.hosts.values() if (why := why_unbounded(host))]


@pytest.mark.parametrize("action", ["offer", "forget"])
def test_quarantine_of_a_member(ring, action):
    name, count = ring.replicas[0], len(ring.keys)
    ring.load()
    ring.restore_after_a_purge(name)
    ring.advance_until(
        lambda: ring.world.hosts[name].node.components.quarantined_keys.count == count
    )
    assert ring.listed(name) == ring.resolve(name, action) == count
    assert (ring.rows(name), ring.rows(name, ASIDE)) == (count * (action == "offer"), 0)


def test_reinstatement(ring):
    ring.load()
    ring.restore_after_a_purge(*ring.replicas)
    assert [ring.rows(name) for name in ring.replicas] == [len(ring.keys)] * 2


def test_delivery_and_quarantine_of_hints_and_a_second_quarantine(ring):
    ring.partition(ring.replicas[1])
    ring.advance(4)
    ring.load()
    assert ring.rows(ring.fallback, HINTS) == len(ring.keys)
    for _ in range(2):
        ring.restore_after_a_purge(ring.fallback)
        assert [ring.rows(ring.fallback, x) for x in (HINTS, ASIDE)] == [0, len(ring.keys)]
        ring.client().put("again", 1)


@pytest.mark.parametrize("action", ["offer", "forget"])
def test_removed_node_that_had_a_quarantine(ring, action):
    name = ring.replicas[0]
    ring.load()
    ring.restore_after_a_purge(name)
    ring.kill(name)
    ring.remove(name, force=True)
    ring.bring_back(name)
    assert ring.listed(name, "all ") == ring.resolve(name, action) == len(ring.keys)
    assert ring.rows(name) == 0
    assert ring.rows(ring.fallback) == len(ring.keys) * (action == "offer")


@pytest.mark.parametrize("discard", [False, True])
def test_removed_node_with_recent_writes(ring, discard):
    name = ring.replicas[0]
    ring.partition(name)
    ring.advance(4)
    ring.load(via=name, w=1)
    ring.kill(name)
    ring.remove(name, force=True, discard=discard)
    ring.bring_back(name)
    assert discard or ring.resolve(name, "forget", outdated=False) == len(ring.keys)
    assert ring.rows(name) == ring.rows(name, HINTS) == 0


def test_refill_tree_rebuild_move_and_handover(ring):
    first, second = ring.replicas
    ring.load()
    ring.wipe(first)
    ring.kill(second)
    for name in ring.replicas:
        ring.start(name)
    ring.wait_converged(120)
    ring.leave(second)
    assert [ring.rows(x) for x in (first, ring.fallback, second)] == [len(ring.keys)] * 2 + [0]


def test_a_row_counts_once_and_each_message_allows_one():
    usage = StepUsage()
    for space, key, size in (OBJECTS, b"a", 5), (ASIDE, b"a", 7), (HINTS, b"b", 9):
        usage.note(space, key, bytes(size))
    usage.end_step(messages=1)
    assert (usage.peak_rows, usage.peak_bytes) == (1, 7)
