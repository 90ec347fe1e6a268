"""The final checks on a converged ring, covering every key, replica and node.

read      read each key from all replicas: frequently written keys through every node, and other
          keys through two
compare   check the results, and each replica's own row, against the history (`oracle`)
list      scans and range reads must return the same as those reads (`listings`)
inspect   stored rows must be equal, intact, only on their replicas, and only for written keys;
          the Merkle trees and the expiry index must match them
"""

from __future__ import annotations

import random
from collections.abc import Callable
from functools import cache, partial

from dynamo.core.base.spaces import ASIDE, OBJECTS
from dynamo.core.base.storage_keys import full_key_of, partition_of_storage_key
from dynamo.core.cluster import ring
from dynamo.core.cluster.flow_control import TIMEOUT_MS_MAX
from dynamo.core.cluster.items import LEFT, REMOVED
from dynamo.core.values import dvv
from dynamo.core.values.records import CHECKSUM_BYTES, intact
from dynamo.sim.admin.inspector import Inspector
from dynamo.sim.admin.operator_checks import run_admin_checks
from dynamo.sim.checkers import crdts, edits, lww, sequences
from dynamo.sim.checkers.availability import CLOCK_RECOVERY_MS
from dynamo.sim.checkers.exemptions import Exemption
from dynamo.sim.checkers.stored_rows import clock_of
from dynamo.sim.clients.actions import SET_PREFIX
from dynamo.sim.clients.call_contexts import elements
from dynamo.sim.clients.caller import FinalReader
from dynamo.sim.clients.repeats import REPEATS_PREFIX
from dynamo.sim.cluster.checked_world import CheckedWorld
from dynamo.sim.hardware.machine import Host
from dynamo.sim.runs.listings import check_listings
from dynamo.sim.runs.restoring import excuse_offered_writes, excuse_resent_puts

BUSY_WRITES = 5  # a key with this many writes is read through every node
READ_MS = 2_000
INSPECT_MS = 20
INSPECTIONS_MAX = 100  # deleted rows may be purged a few at a time
# Longer than the longest timeout for a lost message, that of a slow peer's page.
DRAIN_MS = 2_000 + TIMEOUT_MS_MAX

CLOCKS_OFF_MS = 200  # peer clock readings are stale by the response latency

type _Judge = crdts.CrdtChecker | lww.LwwChecker | edits.EditChecker | sequences.SequenceChecker
# The buckets whose values the oracle does not check.
OWN_CHECKERS: dict[bytes, Callable[[CheckedWorld], _Judge]] = {
    crdts.PREFIX: crdts.crdt_checker,
    lww.PREFIX: lww.lww_checker,
    edits.PREFIX: edits.edit_checker,
    sequences.PREFIX: sequences.sequence_checker,
}

Rows = dict[str, dict[bytes, bytes]]  # host -> storage key -> record


def check_all(world: CheckedWorld, rest: Callable[[], object], read_ms: int = READ_MS) -> None:
    """Run the final checks on a converged world.

    Reads can uncover corruption, so `rest` waits for convergence again afterwards. Reads of all
    replicas are retried for up to `read_ms` while repairs run.
    """
    oracle = world.oracle
    keys = oracle.keys()
    began_ms, before = world.now_ms, _ring_times(world, world.now_ms)
    readers = _read(world, keys, read_ms)
    for reader in readers:
        for key, error in reader.failures.items():
            text = f"a healed ring did not respond to {reader.name}: {error}"
            oracle.accuse("I13", key, text, unless=_corruption_exemption(world, key))
    rest()
    rows = {name: dict(world.hosts[name].disk.scan(OBJECTS)) for name in world.running}
    superseded_at = cache(partial(_superseded_ids, world))
    # A node that has just started may have used its own clock until it heard from its peers.
    after = _ring_times(world, began_ms)
    ring_ms = {name: min(at_ms, after.get(name, at_ms)) for name, at_ms in before.items()}
    excuse_offered_writes(world)
    excuse_resent_puts(world)
    for key in keys:
        _check_key(world, key, readers, rows, superseded_at, ring_ms)
    _check_rows(world, rows)
    oracle.hints_at_rest(
        {
            name: sum(host.node.hints.counts().values())
            for name, host in world.hosts.items()
            if host.node is not None
        }
    )
    if readers and not any(reader.failures for reader in readers):
        check_listings(world, readers, _expiry_test(world, rows))
    _drain(world)
    _inspect(world, keys)
    _check_clocks(world)
    _drain(world)  # a purge may have started another sync
    for each in world.judges:
        each.at_rest()
    for host in world.hosts.values():
        world.check_rows(host)
    run_admin_checks(world, INSPECT_MS)


def _expiry_test(world: CheckedWorld, rows: Rows) -> Callable[[bytes], bool]:
    """Return a function for whether any value of a key has expired since now, on any node.

    The ring time can also go back past an expiry, if a node leaves and only two clocks remain.
    """
    initial_ms = list(_ring_times(world, world.now_ms).values())

    def has_expired(key: bytes) -> bool:
        times_ms = [*initial_ms, *_ring_times(world, world.now_ms).values()]
        since_ms, until_ms = min(times_ms) - CLOCKS_OFF_MS, max(times_ms) + CLOCKS_OFF_MS
        storage_key = ring.storage_key(key, world.config.partitions)
        return any(
            since_ms <= value[dvv.EXPIRES_MS] <= until_ms
            for records in rows.values()
            for value in dvv.values_of(clock_of(records.get(storage_key, b"")[CHECKSUM_BYTES:]))
        )

    return has_expired


def _check_clocks(world: CheckedWorld) -> None:
    """Check that all nodes have the same ring time, the median of their wall clocks (L3)."""
    hosts = [
        host
        for name, host in world.hosts.items()
        if host.node is not None and world.census.status(name) < LEFT
    ]
    # Wait until all nodes have probed each other again, after adjusting to any frozen clock.
    heard_ms = max(world.now_ms, world.thawed_ms + CLOCK_RECOVERY_MS) + 3 * world.config.probe_ms
    world.run_until(heard_ms)
    median_ms = sorted(host.wall_ms for host in hosts)[(len(hosts) - 1) // 2]
    for host in hosts:
        off_ms = _ring_time(host, heard_ms) - heard_ms - median_ms
        if abs(off_ms) > CLOCKS_OFF_MS:
            world.oracle.accuse("L3", b"", f"the ring time of {host.name} is {off_ms} ms off")


def _ring_times(world: CheckedWorld, at_ms: int) -> dict[str, int]:
    return {
        name: _ring_time(host, at_ms) for name, host in world.hosts.items() if host.node is not None
    }


def _ring_time(host: Host, at_ms: int) -> int:
    assert host.node is not None
    return host.node.detector.clocks.at(host.clock(at_ms), at_ms + host.wall_ms)


def _corruption_exemption(world: CheckedWorld, key: bytes) -> Exemption | None:
    """Return why no read can return a key whose only row on any member is corrupt, or None.

    The row checks decide whether that loss was allowed.
    """
    storage_key = ring.storage_key(key, world.config.partitions)
    members = [name for name in world.running if world.census.status(name) != REMOVED]
    nodes = [world.hosts[name].node for name in members]
    if not any(storage_key in node.replica.missing for node in nodes if node):
        return None
    holders = [name for name in world.running if world.hosts[name].disk.peek(OBJECTS, storage_key)]
    if not holders:
        return Exemption.LOW_W
    return Exemption.ONLY_ON_REMOVED_NODES.when(not any(name in members for name in holders))


def _inspect(world: CheckedWorld, keys: list[bytes]) -> None:
    """Query every node's status, its buckets, and its view of the most frequently written key."""
    operator = Inspector(world)
    busiest = sorted(keys, key=lambda key: -len(world.oracle.writes_of(key)))[:1]
    for _ in range(INSPECTIONS_MAX):
        before = _rows(world)
        for name in world.running:
            for what in ("status", "hints", *(f"key {key.hex()}" for key in busiest)):
                operator.ask(name, what)
            operator.ask_bucket_names(name)
        world.run_until(world.now_ms + INSPECT_MS)
        if _rows(world) == before:
            break  # otherwise rows were purged or released while the responses were in flight
    operator.judge(busiest)


def _rows(world: CheckedWorld) -> list[list[tuple[bytes, bytes]]]:
    return [list(host.disk.scan(OBJECTS)) for host in world.hosts.values()]


def _drain(world: CheckedWorld) -> None:
    """Wait for traffic between nodes to finish, including retries of lost pages and hints.

    Pages from a node whose clock was frozen are dropped and resent until its peers adjust.
    """
    until_ms = max(world.now_ms, world.thawed_ms + CLOCK_RECOVERY_MS) + DRAIN_MS
    while world.now_ms < until_ms and not all(each.is_idle() for each in world.judges):
        world.run_until(world.now_ms + 50)


def _read(world: CheckedWorld, keys: list[bytes], read_ms: int) -> list[FinalReader]:
    rng = random.Random(f"{world.seed}/readers")
    members = [name for name in world.running if world.census.inside(name)]
    sites = dict.fromkeys(map(world.network.site_of, world.census.owners))  # except retired ones
    readers = {x: FinalReader(x, world, rng) for x in members if world.network.site_of(x) in sites}
    names = list(readers)
    asked: dict[str, list[bytes]] = {name: [] for name in names}
    for key in keys:
        many = len(world.oracle.writes_of(key)) >= BUSY_WRITES
        for name in names if many else rng.sample(names, min(2, len(names))):
            asked[name].append(key)
    # Peers accept frames from a node whose clock was frozen only after a few seconds.
    until_ms = max(world.now_ms, world.thawed_ms + CLOCK_RECOVERY_MS) + read_ms
    for name, reader in readers.items():
        reader.read(asked[name], until_ms)
    while world.now_ms < until_ms and any(reader.busy for reader in readers.values()):
        world.run_until(world.now_ms + 20)
    return list(readers.values())


def _check_key(
    world: CheckedWorld,
    key: bytes,
    readers: list[FinalReader],
    rows: Rows,
    superseded_at: Callable[[tuple[str, ...]], dict[bytes, None]],
    ring_ms: dict[str, int],
) -> None:
    oracle = world.oracle
    storage_key = ring.storage_key(key, world.config.partitions)
    if any(host.disk.peek(ASIDE, storage_key) for host in world.hosts.values()):
        world.mark("keys left to people")
    for prefix, checker_of in OWN_CHECKERS.items():
        if key.startswith(prefix):
            checker_of(world).judge(
                key, [(each.name, each.answers[key]) for each in readers if key in each.answers]
            )
            return
    replicas = world.table.owners(ring.partition_of(key, world.config.partitions))
    views: dict[str, list[str]] = {}
    stored: dict[str, list[str]] = {}
    held: dict[str, None] = {}
    ends: dict[str, int] = {}  # uid -> when it expires
    set_elements: dict[str, None] = {}  # elements of a set
    superseded: dict[bytes, None] = {}
    if any(write.attempts > 1 or write.needs_put_id for write in oracle.writes_of(key)):
        superseded = superseded_at(replicas)
    for name in replicas:
        record = rows.get(name, {}).get(storage_key)
        if record is None or not intact(storage_key, record):
            continue
        values = dvv.values_of(clock_of(record[CHECKSUM_BYTES:]))
        named = [world.uids.get(value[dvv.PUT_ID], value[dvv.PUT_ID].hex()) for value in values]
        held.update(dict.fromkeys(named))
        # A row may hold a second dot of a superseded put, which is hidden from readers (D5).
        stored[f"the disk of {name}"] = [
            world.uids.get(value[dvv.PUT_ID], value[dvv.PUT_ID].hex())
            for value in dvv.live(clock_of(record[CHECKSUM_BYTES:]), 0, superseded)
        ]
        for uid, value in zip(named, values, strict=True):
            # A put with two dots has two expiry times, one from each coordinator's clock.
            if value[dvv.EXPIRES_MS]:
                ends[uid] = max(ends.get(uid, 0), value[dvv.EXPIRES_MS])
    for reader in readers:
        if key not in reader.answers or key.startswith(REPEATS_PREFIX):
            continue
        answer = reader.answers[key]
        uids = views[reader.name] = oracle.payloads(key, answer, f"to {reader.name} at rest")
        if reader.node in replicas:
            _check_expiry(world, key, uids, ends, reader.node, ring_ms[reader.node] - CLOCKS_OFF_MS)
        if key.startswith(SET_PREFIX):
            for _, payload, *_ in answer:
                set_elements.update(dict.fromkeys(elements(payload)))
    oracle.at_rest(key, views, list(held), stored)
    if key.startswith(SET_PREFIX) and any(key in reader.answers for reader in readers):
        oracle.set_read(key, set_elements, world.now_ms + 1, world.now_ms)


def _superseded_ids(world: CheckedWorld, replicas: tuple[str, ...]) -> dict[bytes, None]:
    """Return the superseded put ids that any of these replicas remembers."""
    nodes = [world.hosts[name].node for name in replicas]
    return {
        put_id: None for node in nodes if node is not None for put_id in node.replica.superseded_ids
    }


def _check_expiry(
    world: CheckedWorld, key: bytes, uids: list[str], ends: dict[str, int], node: str, ring_ms: int
) -> None:
    for uid in uids:
        if 0 < ends.get(uid, 0) <= ring_ms:
            world.oracle.accuse(
                "I3", key, f"{node} shows {uid}, which expired {ring_ms - ends[uid]} ms before"
            )


def _check_rows(world: CheckedWorld, rows: Rows) -> None:
    oracle = world.oracle
    known = dict.fromkeys(oracle.keys())
    strays: dict[str, list[bytes]] = {}
    owned: dict[str, Rows] = {
        str(partition): {name: {} for name in world.table.owners(partition)}
        for partition in range(world.config.partitions)
    }
    for name, records in rows.items():
        for storage_key, record in records.items():
            key = full_key_of(storage_key)
            if key not in known:
                oracle.accuse("I2", key, f"{name} holds a row for a key that was never written")
            if not intact(storage_key, record):
                oracle.accuse(
                    "I14", key, f"the row on {name} is still corrupt at rest, after a read"
                )
            replicas = owned[str(partition_of_storage_key(storage_key))]
            if name in replicas:
                replicas[name][key] = record
            elif world.census.status(name) < LEFT:  # a removed node keeps its rows
                strays.setdefault(name, []).append(key)
    oracle.rows_at_rest(owned)
    oracle.strays_at_rest(strays)
