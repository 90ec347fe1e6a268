"""Runs the production scan and checks that it is complete.

Every key that W replicas acknowledged before the scan began must be yielded exactly once, unless it
was deleted or has expired. Otherwise, the scan must fail with an error. Some scans are
continued from their cursor, which may name no key outside the prefix, and nor may a page (X3).
"""

from __future__ import annotations

from collections.abc import Generator
from dataclasses import replace
from itertools import filterfalse

from dynamo.client.calls.ranges import RangeWalk
from dynamo.client.calls.scan import ScanWalk
from dynamo.client.calls.scan_cursors import from_cursor
from dynamo.client.errors import DynamoError
from dynamo.client.options import Level, Options
from dynamo.client.protocol.op import Op
from dynamo.core.base import groups
from dynamo.core.base import messages as m
from dynamo.core.base.storage_keys import full_key_of
from dynamo.core.cluster import ring
from dynamo.sim.checkers import crdts, edits, sequences
from dynamo.sim.clients.call_contexts import SimulatedBucket, SimulatedCalls, StrictReadCalls
from dynamo.sim.clients.repeats import REPEATS_PREFIX
from dynamo.sim.clients.workload import Lane, SimClient

OPTIONS = Options()
RESUMED = 0.3  # the share of fetches after which a new scan takes over
OPAQUE_PREFIXES = crdts.PREFIX, edits.PREFIX, sequences.PREFIX, REPEATS_PREFIX


def scan(client: SimClient, prefix: bytes, timeout_ms: int = 900) -> Lane:
    """Scan all keys that start with `prefix`, and check the result."""
    oracle, world = client.oracle, client.world
    partitions = world.config.partitions

    began_ms = world.now_ms
    # The oracle does not know when the key of a sequence expires.
    keys = filterfalse(lambda key: key.startswith(sequences.PREFIX), oracle.keys())
    due = [key for key in keys if groups.matches(key, prefix) and oracle.of(key).strict]
    profile = replace(client.profile, timeout_ms=timeout_ms, tries=OPTIONS.tries)
    is_default = profile.always_available or profile.via  # the default R must not degrade
    kind = SimulatedCalls if is_default else StrictReadCalls
    calls = SimulatedBucket(client, kind, profile).calls
    level: Level | None = None if is_default else "quorum"
    walk = calls.scan_full_keys(prefix, None, level, False)
    scanned: list[bytes] = []
    try:
        while not walk.complete:
            for ops in fetch(walk):
                yield ops
                _check_pages(client, prefix, ops)
            while (item := walk.take()) is not None:
                scanned.append(item.full)
                if item.full.startswith(OPAQUE_PREFIXES):
                    continue
                uids = oracle.payloads(
                    item.full, item.response.values, f"to a scan by {client.name}"
                )
                oracle.shown(item.full, uids, world.now_ms)
                oracle.unexpired(item.full, uids, began_ms)
            _check_position(client, prefix, from_cursor(walk.cursor, prefix)[1][1])
            if not walk.complete and client.rng.random() < RESUMED:
                world.mark("scan resumed from its cursor")
                walk = calls.scan_full_keys(prefix, walk.cursor, level, False)
    except DynamoError:
        world.mark("scan gave up")
        return
    world.mark("scan completed")
    oracle.scanned(due, scanned, began_ms, world.now_ms, client.scope())
    for key in [key for key in scanned if not groups.matches(key, prefix)]:
        oracle.accuse("I6", key, f"a scan of {prefix!r} by {client.name} returned this key")
    order = [ring.storage_key(key, partitions) for key in scanned]
    if order != sorted(order):
        oracle.accuse("I6", prefix, f"a scan by {client.name} returned keys out of order")


def _check_pages(client: SimClient, prefix: bytes, ops: list[Op]) -> None:
    for page in [op.response for op in ops if type(op.response) is m.ScanIs]:
        _check_position(client, prefix, page.upto)
        if len(page.stamps) > 1:
            client.world.mark("scan page spanned partitions")
        if len(set(page.stamps)) > 1:
            client.world.mark("scan page had different stamps")


def _check_position(client: SimClient, prefix: bytes, position: bytes) -> None:
    full = full_key_of(position)
    if groups.covers_all_buckets(prefix):
        return  # its caller may read every key
    if not groups.matches(full, prefix) and full in set(client.oracle.keys()):
        client.oracle.accuse("X3", full, f"a scan of {prefix!r} by {client.name} reveals this key")


def fetch(walk: ScanWalk | RangeWalk) -> Generator[list[Op]]:
    """Run one fetch, submitting all its operations before returning any results to it."""
    flow = walk.fetch()
    ops = next(flow, None)
    while ops is not None:
        yield ops
        try:
            ops = flow.send(ops)
        except StopIteration:
            return
