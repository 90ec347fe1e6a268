"""Makes calls on a new key whose result is known exactly (checked in `checkers.sequences`).

follow  update, touch, delete and recreate a key in calls that do not overlap. Each goes to a
        replica that has missed the last one, if any. The key must end as on a healthy ring (T7, T8)
logout  delete a key while other nodes and sites touch it. It must stay deleted (D9)
"""

from __future__ import annotations

from collections import Counter
from contextlib import suppress
from typing import Any

from dynamo.client.calls import changes, conditional, operations
from dynamo.client.calls.batch import Flow
from dynamo.client.calls.call_context import WriteArgs
from dynamo.client.causality.context import AUTO
from dynamo.client.errors import DynamoError
from dynamo.client.protocol.op import Op
from dynamo.core.base import messages as m
from dynamo.core.base.spaces import OBJECTS
from dynamo.core.cluster import ring
from dynamo.core.values import crdt
from dynamo.sim.checkers.history import Write
from dynamo.sim.checkers.sequences import (
    LONG_TTL_MS,
    PREFIX,
    SHORT_TTL_MS,
    TTLS_MS,
    Expectation,
    State,
    sequence_checker,
)
from dynamo.sim.clients.call_contexts import STRICT, StrictReadCalls
from dynamo.sim.clients.calls import OpaqueCall, Steps
from dynamo.sim.clients.workload import Lane, Levels, SimClient

CALLS_MAX, PAUSE_MS_MAX = 8, 150


class SequenceCall(OpaqueCall):
    """A call by a process of its own, whose values only `SequenceChecker` interprets."""

    is_queued = False

    def __init__(self, client: SimClient, node: str = "", levels: Levels = STRICT) -> None:
        super().__init__(client, None, levels, True, StrictReadCalls)
        self.pin = "" if client.profile.via else node

    def begin_write(self, op: Op) -> Write:
        write = super().begin_write(op)
        if (
            not op.flags & (m.UPDATE | m.DELETE | m.TOUCH)
            and op.params.payload[:1] != crdt.CRDT_TAG
        ):
            write.payload = op.params.payload
        return write

    def _note_times(self, op: Op, write: Write) -> None:
        """Record no lifetime, because a touch changes it."""

    def succeeds(self, flow: Flow[Any]) -> Steps[bool]:
        """Run a flow, and return whether it ended without an error."""
        with suppress(DynamoError):
            yield from self.run(flow)
            return True
        return False

    def sites(self) -> set[str]:
        """Return the sites of the nodes that it has asked, and of those that responded."""
        names = [node.name for op in self.ops for node in op.asked]
        names += [name for op in self.ops for name in getattr(op.response, "acked", ())]
        return {self._client.world.network.site_of(name) for name in names}


def follow(client: SimClient) -> Lane:
    """Call until one call fails or leaves the site, or the key is about to expire."""
    key, rng = PREFIX + client.new_uid().encode(), client.rng
    checker, state, sites = sequence_checker(client.world), State(), set[str]()
    writes: list[Write] = []
    for _ in range(CALLS_MAX):
        stale = _stale_replica(client, key)
        call, read = SequenceCall(client, stale), SequenceCall(client, client.any_node())
        state, flow = _next_call(client, call, key, state)
        checker.expected[key] = None
        has_succeeded = yield from call.succeeds(flow)
        sites |= call.sites()
        if not has_succeeded or len(sites) > 1:
            return
        if call.writes and call.writes[-1].payload is not None:
            if call.returned.siblings:  # a resent put cannot get CONFLICT
                return
            state = state._replace(value=call.writes[-1].payload)
        writes += call.writes
        checker.expected[key] = Expectation(state, writes)
        client.world.mark("call of a sequence" + " on a stale replica" * bool(stale))
        is_read = rng.random() < 0.3 and (
            yield from read.succeeds(operations.read(read.calls, key))
        )
        if is_read and read.sites() == sites:
            checker.read(key, read.ops[-1].response.values, f"at {client.world.now_ms}")
        if state.ttl_ms == SHORT_TTL_MS or client.world.now_ms >= client.until_ms:
            return
        yield 1 + int(PAUSE_MS_MAX * rng.random() ** 2)


def _stale_replica(client: SimClient, key: bytes) -> str:
    """Return a reachable replica in the client's site whose row differs from most, or ""."""
    world = client.world
    storage_key = ring.storage_key(key, world.config.partitions)
    replicas = world.table.owners(ring.partition_of(key, world.config.partitions))
    local = world.network.in_site(world.network.site_of(client.any_node()), replicas)
    rows = {name: world.hosts[name].disk.peek(OBJECTS, storage_key) for name in local}
    counts = Counter(rows.values())
    stale = [x for x in rows if world.hosts[x].node and 2 * counts[rows[x]] < len(rows)]
    return next((x for x in stale if all(world.network.are_joined(x, y) for y in rows)), "")


def _next_call(
    client: SimClient, call: SequenceCall, key: bytes, state: State
) -> tuple[State, Flow[Any]]:
    """Choose a call that the key's state allows, and return the state that it must leave."""
    rng, calls, value = client.rng, call.calls, state.value
    ttl_ms = rng.choices(TTLS_MS, (6, 1, 2, 2))[0]
    ttl, verb = ttl_ms / 1000 or None, rng.choice(("change", "change", "touch", "delete"))
    if value is not None and verb == "delete":
        return State(), operations.delete(calls, key, AUTO, WriteArgs())
    if value is not None and verb == "touch":
        return State(value, ttl_ms), conditional.touch(calls, key, WriteArgs(ttl=ttl))
    if value is None:
        value = rng.choice((set(), set(), 0, b""))
    if isinstance(value, bytes):
        return State(value, ttl_ms), operations.put(calls, key, [], AUTO, WriteArgs(ttl=ttl), None)
    if isinstance(value, int):
        value, kind, steps = value + 1, crdt.COUNTER, changes.CounterChanges([], list).increment(1)
    elif isinstance(value, set) and value and rng.random() < 0.3:
        element = rng.choice(sorted(value))
        value, kind = value - {element}, crdt.SET
        steps = changes.SetChanges([], list).discard(element)
    else:
        assert isinstance(value, set)
        element = client.new_uid()
        value, kind, steps = value | {element}, crdt.SET, changes.SetChanges([], list).add(element)
    return State(value, ttl_ms or state.ttl_ms), changes.update(calls, key, kind, steps, ttl)


def logout(client: SimClient) -> Lane:
    """Write and read a key, and delete what was read while touches of it are in flight."""
    key, rng, world = PREFIX + client.new_uid().encode(), client.rng, client.world
    write, read = SequenceCall(client), SequenceCall(client)
    if not (yield from write.succeeds(_next_call(client, write, key, State())[1])):
        return
    if not (yield from read.succeeds(operations.read(read.calls, key))):
        return
    yield 1 + rng.randrange(PAUSE_MS_MAX)
    checker, delete = sequence_checker(world), SequenceCall(client, client.any_node())
    checker.expected[key] = None
    for _ in range(3):
        client.fork(_touch(client, key), rng.randrange(PAUSE_MS_MAX) * rng.randrange(2))
    flow = operations.delete(delete.calls, key, read.returned.context, WriteArgs())
    if (yield from delete.succeeds(flow)) and read.returned.siblings:
        checker.expected[key] = Expectation(State(), write.writes + delete.writes)


def _touch(client: SimClient, key: bytes) -> Lane:
    """Touch a key on any node that the client may use. One replica is enough."""
    world = client.world
    nodes = world.network.in_site(client.site, world.hosts) if client.site else [*world.hosts]
    call = SequenceCall(client, client.rng.choice(nodes or [""]), Levels(w=1))
    flow = conditional.touch(call.calls, key, WriteArgs(ttl=LONG_TTL_MS / 1000))
    if (yield from call.succeeds(flow)) and call.returned:
        world.mark("touched beside a delete")
