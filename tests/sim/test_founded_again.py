"""Initial members lose their disks together, and restart while later members are unreachable."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

import pytest

import dynamo
from dynamo.admin.health.findings import HEALTHY
from dynamo.core.base import messages as m
from dynamo.core.base.spaces import OBJECTS
from dynamo.core.cluster.lineage import FRESH
from dynamo.core.cluster.ring import full_key, storage_key
from dynamo.sim import Ring
from tests.support.rings.simulated.health import health_of

pytestmark = pytest.mark.thorough

FOUNDERS, LATER = ["n1", "n2", "n3"], ["n4", "n5", "n6"]
KEYS = 24


@contextmanager
def grown_ring(seed: int = 1) -> Iterator[Ring]:
    with Ring(nodes=3, seed=seed, partitions=8, timeout_ms_max=2_000) as ring:
        ring.change([{"verb": "join", "node": ring.add_node()} for _ in LATER])
        yield ring


def write_old_keys(ring: Ring) -> list[str]:
    """Write keys, and return those that a later member has."""
    kv = ring.client()
    holders = {f"old{x}": kv.put(f"old{x}", 1, pw="all").acked_by for x in range(KEYS)}
    return [key for key, names in holders.items() if set(names) & set(LATER)]


def restart_founders_empty(ring: Ring, in_memory: bool) -> None:
    for name in FOUNDERS:
        ring.wipe(name)
    ring.world.census.is_recreatable = in_memory
    ring.partition(LATER)
    for name in FOUNDERS:
        ring.world.held_down.pop(name)
        ring.world.start(name)
    ring.advance(3)


def purge_some(ring: Ring) -> None:
    kv = ring.client(via="n1")
    for number in range(KEYS):
        kv.put(f"deleted{number}", 1)
        kv.delete(f"deleted{number}")
    cluster = ring.world.hosts["n1"].node.cluster
    ring.wait(lambda: len(cluster.collected) > 4 or ring.now > 300)
    assert len(cluster.collected) > 4


def passes_health(ring: Ring) -> bool:
    """Whether `health` passes once it has found all nodes."""
    nodes = {name: ring.world.hosts[name].node for name in ring.nodes}
    if any(node.cluster.member_names != set(nodes) for node in nodes.values()):
        return False
    return health_level(ring, ring.nodes) == HEALTHY


def health_level(ring: Ring, names: list[str]) -> str:
    return health_of([ring.world.hosts[name].node for name in names]).level


def fewest_replicas(ring: Ring, keys: list[str]) -> int:
    table = ring.world.hosts["n1"].node.table
    rows = [storage_key(full_key(b"default", key.encode()), table.partitions) for key in keys]
    return min(
        sum(
            ring.world.hosts[name].disk.peek(OBJECTS, row) is not None
            for name in table.owners(int.from_bytes(row[:2], "big"))
        )
        for row in rows
    )


def test_empty_initial_members_wait_for_later_members() -> None:
    with grown_ring() as ring:
        keys = write_old_keys(ring)
        restart_founders_empty(ring, in_memory=False)
        with pytest.raises(dynamo.DynamoError):
            ring.client(via="n1").read(keys[0])
        ring.heal()
        ring.advance(3)
        ring.wait_converged()
        assert not ring.client().get_many(keys).missing


@pytest.mark.parametrize("shrinks", [True, False], ids=["shrunk back", "all disks lost"])
def test_ring_without_surviving_members_starts_again(shrinks: bool) -> None:
    with grown_ring() as ring:
        if shrinks:
            ring.leave(*LATER)
        for name in ring.nodes:
            ring.wipe(name)
        for name in FOUNDERS:
            ring.start(name)
        ring.client(via="n1").put("key", 1)


def test_health_fails_as_soon_as_an_unknown_member_makes_contact() -> None:
    with grown_ring() as ring:
        restart_founders_empty(ring, in_memory=True)
        founder, later = (ring.world.hosts[name].node for name in ("n1", "n4"))
        now_ms = founder.turn.now_ms
        founder.lineage.admit("n9", [m.Origin((), FRESH), m.Ping(1)], now_ms)  # about to join
        assert health_level(ring, FOUNDERS) == HEALTHY
        founder.lineage.admit("n4", later.lineage.stamp([m.Ping(1)]), now_ms)
        assert health_level(ring, FOUNDERS) != HEALTHY


CASES = [
    (),
    ("purge", "restart later members"),
    ("purged before", "restart"),
    ("join",),
    ("leave",),
    ("restart",),
    ("purge",),
    ("purged before",),
    ("purged before", "purge"),
    ("join", "purge"),
    ("join", "restart"),
]


@pytest.mark.parametrize(
    ("seed", "events"),
    [
        pytest.param(
            seed,
            events,
            id=f"{', '.join(events) or 'writes'}-{seed}",
            marks=[] if seed == number < 5 else [pytest.mark.slow],
        )
        for number, events in enumerate(CASES)
        for seed in range(6)
    ],
)
def test_ring_that_was_created_again_merges_before_health_passes(
    events: tuple[str, ...], seed: int
) -> None:
    with grown_ring(seed) as ring:
        keys = write_old_keys(ring)
        if "purged before" in events:
            purge_some(ring)
            ring.advance(5)  # more than the clocks differ
        ring.advance(3)
        restart_founders_empty(ring, in_memory=True)
        kv = ring.client(via="n1")
        for number in range(KEYS):  # long enough for the boot numbers to rise
            keys.append(f"new{number}")
            kv.put(keys[-1], 1)
            ring.advance(0.4)
        if "purge" in events:
            purge_some(ring)
        if "join" in events:
            ring.change([{"verb": "join", "node": ring.add_node()}])
        if "leave" in events:
            for name in LATER:  # or the harness would wait for them to learn of the change
                ring.pause(name)
            ring.leave("n3")
            for name in LATER:
                ring.resume(name)
        restarted = LATER if "restart later members" in events else FOUNDERS
        for name in restarted if any("restart" in x for x in events) else ():
            ring.stop(name)
            ring.start(name)
        ring.heal()
        deadline = ring.now + 30
        while not passes_health(ring):
            assert ring.now < deadline
            ring.advance(0.05)
        assert fewest_replicas(ring, keys) >= 2
        assert not ring.client().get_many(keys).missing
