"""Runs the production scan and checks that it is complete.

Every key that W replicas acknowledged before the scan began must be yielded exactly once, unless it
was deleted or has expired. Otherwise, the scan must fail with an error.
"""

from __future__ import annotations

from collections.abc import Generator
from dataclasses import replace
from itertools import filterfalse

from dynamo.client.calls.ranges import RangeWalk
from dynamo.client.calls.scan import ScanWalk
from dynamo.client.errors import DynamoError
from dynamo.client.options import Options
from dynamo.client.protocol.op import Op
from dynamo.core.base import groups
from dynamo.core.cluster import ring
from dynamo.sim.checkers import crdts, edits, sequences
from dynamo.sim.clients.call_contexts import SimulatedBucket, SimulatedCalls, StrictReadCalls
from dynamo.sim.clients.repeats import REPEATS_PREFIX
from dynamo.sim.clients.workload import Lane, SimClient

OPTIONS = Options()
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
    walk = calls.scan_full_keys(prefix, None, None if is_default else "quorum", False)
    scanned: list[bytes] = []
    try:
        while not walk.complete:
            yield from fetch(walk)
            while (item := walk.take()) is not None:
                scanned.append(item.full)
                if item.full.startswith(OPAQUE_PREFIXES):
                    continue
                uids = oracle.payloads(
                    item.full, item.response.values, f"to a scan by {client.name}"
                )
                oracle.shown(item.full, uids, world.now_ms)
                oracle.unexpired(item.full, uids, began_ms)
    except DynamoError:
        world.mark("scan gave up")
        return
    world.mark("scan completed")
    oracle.scanned(due, scanned, began_ms, world.now_ms, client.scope())
    order = [ring.storage_key(key, partitions) for key in scanned]
    if order != sorted(order):
        oracle.accuse("I6", prefix, f"a scan by {client.name} returned keys out of order")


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
