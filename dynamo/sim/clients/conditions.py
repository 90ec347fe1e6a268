"""Runs the real client's `add`, `if_match=`, `touch` and `delete_all` flows, and checks them (I17).

    race   prepare a new key (absent, live, overwritten, deleted or expired), then race calls on it;
           or touch a value that has a hidden sibling, and delete it
    clear  fill a prefix, then delete it while some of its keys are written again
           (`clear_newest` does so in a last-write-wins bucket)

The oracle also sees every read and write, so lost and resurrected values break I1 to I6 as usual.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from typing import Any, cast

from dynamo.client.calls import clearing, conditional, operations
from dynamo.client.calls.batch import Flow
from dynamo.client.calls.call_context import WriteArgs
from dynamo.client.calls.pacing import Pacing
from dynamo.client.calls.scan import ScannedKey, ScanWalk
from dynamo.client.calls.scan_cursors import Position
from dynamo.client.causality.context import AUTO
from dynamo.client.causality.context_cache import logical_time
from dynamo.client.errors import ConflictError, DynamoError, PreconditionFailed
from dynamo.client.options import Level, Options
from dynamo.client.protocol.op import Op
from dynamo.core.base import messages as m
from dynamo.core.cluster import ring
from dynamo.core.values.context import peek
from dynamo.core.values.crdt import covers
from dynamo.sim.checkers.exemptions import Exemption
from dynamo.sim.checkers.history import FAIL, OK, Seen, Write
from dynamo.sim.clients.basic_calls import put
from dynamo.sim.clients.call_contexts import STRICT, SimulatedCalls, StrictReadCalls
from dynamo.sim.clients.calls import ObservedCall, Steps
from dynamo.sim.clients.client_profiles import Levels
from dynamo.sim.clients.workload import KnownState, Lane, PutResult, SimClient

BUCKET, NEWEST_BUCKET = b"race", b"race-newest"
STATES = ("absent", "live", "live", "overwritten", "deleted", "expired", "touched")
VERBS = ("add", "put", "delete", "touch")
SHORT_TTL_MS, LONG_TTL_MS = 60, 3_600_000


class ObservedWalk(ScanWalk):
    """A scan that reports the results that came with the lists, for which no get was sent."""

    on_listed: Callable[[Op], None]

    def take(self) -> ScannedKey | None:
        if (scanned := super().take()) and not scanned.op.sent:
            self.on_listed(scanned.op)
        return scanned


class ConditionalCalls(StrictReadCalls):
    """Also lists keys at a quorum, allowing each page the time that a default client would."""

    on_listed: Callable[[Op], None]

    def scan_full_keys(
        self,
        match: bytes,
        after: Position | str | None,
        r: Level | None,
        partial: bool,
        flags: int = 0,
    ) -> ScanWalk:
        def get(full: bytes, count: int | None) -> Op:
            return self.get_op(full, self.deadline_ms(), flags=flags)

        options = Options(tries=self.options.tries, via=self.options.via)
        pacing = Pacing(options, self.clock, self.driver.engine)
        walk = ObservedWalk(match, after, m.QUORUM, pacing, self.deadline_ms, get, logical_time)
        walk.on_listed = self.on_listed
        return walk


class Call(ObservedCall):
    """A conditional call by a separate process, with a record of what it read."""

    is_queued = False

    def __init__(
        self, client: SimClient, verb: str, kind: type[SimulatedCalls] = ConditionalCalls
    ) -> None:
        super().__init__(client, is_separate=True, kind=kind)
        self.verb = verb
        self.is_touch = verb == "touch"
        self.succeeded: bool | None = None  # None if it raised an error
        self.reads: dict[bytes, list[KnownState]] = {}

    def attempt(self, flow: Flow[Any]) -> Steps[None]:
        """Run a single-key flow, and check that it wrote nothing unless it says so."""
        try:
            self.succeeded = bool((yield from self.run(flow)))
        except PreconditionFailed:
            self.succeeded = False
        except DynamoError as error:
            if error.maybe_applied:
                self._client.world.mark("conditional write with unknown outcome")
                return
        for write in self.writes:
            if not self.succeeded and write.status != FAIL:
                self.accuse(write.key, f"reported that nothing was written, after {write}")

    def observe(self, op: Op, through: tuple[str, Seen, int] | None) -> KnownState | None:
        if known := super().observe(op, through):
            self.reads.setdefault(op.key, []).append(known)
        return known

    def begin_write(self, op: Op) -> Write:
        shown = self.reads[op.key][-1].payloads
        if self.verb == "touch" and len(shown) == 1 and [op.params.payload] != shown:
            self.accuse(op.key, "changed the value")
        return super().begin_write(op)

    def accuse(self, key: bytes, text: str, unless: Exemption | None = None) -> None:
        self._client.oracle.accuse("I17", key, f"{self.verb} by {self._client.name} {text}", unless)


class DeleteAllCall(Call):
    """A `delete_all` of `keys`, some of which are written again between its scan and its delete."""

    def __init__(self, client: SimClient, keys: list[bytes], bucket: bytes) -> None:
        super().__init__(client, "delete_all")
        self._keys = keys
        self._bucket = bucket
        cast(ConditionalCalls, self.calls).on_listed = self._on_listed

    def _on_listed(self, op: Op) -> None:
        op.params = self.calls.get_op(op.key, 0).params
        self.observe(op, None)

    def replaced_by(self, op: Op) -> Seen:
        """It may remove only what its scan read, whatever context it sends."""
        return self.reads[op.key][0].seen

    def send(self, ops: list[Op]) -> Steps[None]:
        client, issued_ms = self._client, self._client.world.now_ms
        for op in (op for op in ops if op.kind is m.Put):
            if op.key not in self._keys:
                self.accuse(op.key, "deleted a key outside its prefix")
            # With last write wins, a second later write would replace the first unread.
            is_free = self._bucket == BUCKET or len(client.oracle.writes_of(op.key)) == 1
            if is_free and client.rng.random() < 0.3:
                scanned = self.reads[op.key][0]
                known = client.rng.choice((None, scanned)) if self._bucket == BUCKET else scanned
                yield from _put(client, op.key, known)
        for op in ops:  # do not charge the time of those writes to delete_all
            op.deadline_ms += client.world.now_ms - issued_ms
        yield from super().send(ops)


def _put(
    client: SimClient, key: bytes, known: KnownState | None, levels: Levels = STRICT, **how: Any
) -> Steps[PutResult]:
    return put(client, key, known, call=ObservedCall.new(client, levels, is_separate=True), **how)


def _concurrently(lanes: Sequence[Steps[Any]]) -> Steps[None]:
    """Run calls in step with each other. None may wait for anything but its operations."""
    while ops := [op for lane in lanes for op in cast("list[Op]", next(lane, []))]:
        yield ops


def race(client: SimClient) -> Lane:
    """Race conditional writes on a new key."""
    rng, key = client.rng, ring.full_key(BUCKET, client.new_uid().encode())
    state = rng.choice(STATES)
    if state != "absent":
        yield from _put(client, key, None, ttl_ms=SHORT_TTL_MS if state == "expired" else 0)
    if state == "touched":
        yield from _touch_and_delete(client, key)
        return
    read = ObservedCall(client, is_separate=True, kind=StrictReadCalls)
    try:
        etag = (yield from read.run(operations.read(read.calls, key))).etag
    except DynamoError:
        return
    entry = read.known[key]
    if state == "expired":
        yield 2 * SHORT_TTL_MS
    elif state in ("overwritten", "deleted"):
        yield from _put(client, key, entry, delete=state == "deleted")
    calls = [Call(client, verb) for verb in rng.choices(rng.sample(VERBS, 2), k=4)]
    yield from _concurrently([call.attempt(_flow(call, key, etag)) for call in calls])
    _check_race(client, key, entry, calls)


def _touch_and_delete(client: SimClient, key: bytes) -> Steps[None]:
    """Check that a delete covers its caller's `touch` of a value that the caller had read."""
    call = Call(client, "touch")
    try:
        yield from call.run(operations.read(call.calls, key))
        yield from _put(client, key, None, delete=True)  # a tombstone that replaces nothing
        if not (yield from call.run(_flow(call, key, ""))):
            return
        first, *_, last = call.reads[key]
        touch, has_siblings = call.writes[-1], bool(call.ops[-1].response.values)
        call.verb, call.is_automatic = "delete", True
        with suppress(ConflictError):  # it has left a value, which may be the touched one
            yield from call.run(operations.delete(call.calls, key, AUTO, WriteArgs()))
    except DynamoError:
        return
    is_seen = first.payloads == last.payloads and covers(peek(last.context), peek(first.context))
    is_due = is_seen and not has_siblings and not call.has_plain_writes
    if is_due and not call.writes[-1].past & touch.bit:
        call.accuse(key, f"left its own {touch} in place")


def _flow(call: Call, key: bytes, etag: str) -> Flow[Any]:
    calls = call.calls
    if call.verb == "add":
        return conditional.add(calls, key, [], WriteArgs())
    if call.verb == "touch":
        return conditional.touch(calls, key, WriteArgs(ttl=LONG_TTL_MS / 1000))
    if call.verb == "put":
        return operations.put(calls, key, [], AUTO, WriteArgs(), etag)
    return operations.delete(calls, key, AUTO, WriteArgs(), etag)


def _check_race(client: SimClient, key: bytes, entry: KnownState, calls: list[Call]) -> None:
    replicas = client.world.table.owners(ring.partition_of(key, client.world.config.partitions))
    winners: list[tuple[str, bytes]] = []
    for call in calls:
        if call.succeeded is None:
            continue
        client.world.mark(f"conditional {call.verb} {'won' if call.succeeded else 'declined'}")
        last = call.reads[key][-1]
        same = last.payloads == entry.payloads and (
            not last.payloads or last.context == entry.context
        )
        holds = {"add": not last.payloads, "touch": bool(last.payloads)}.get(call.verb, same)
        if call.succeeded != holds:
            call.accuse(key, f"returned {call.succeeded} after reading {last.payloads}")
        if call.succeeded:
            op, write = [op for op in call.ops if op.kind is m.Put][-1], call.writes[-1]
            if write.status != OK:
                call.accuse(key, f"reported success after {write}")
            # A forwarded put that got no response may have been applied, so it cannot be declined.
            is_direct = op.sent == write.attempts == 1 and op.coordinator in replicas
            if (op.coordinator, op.context) in winners:
                text = f"is the second to replace one version on {op.coordinator}"
                call.accuse(key, text, unless=Exemption.NOT_A_LOCK.when(not is_direct))
            if is_direct:
                winners.append((op.coordinator, op.context))


def clear_newest(client: SimClient) -> Lane:
    """Like `clear`. Every later write has read the key, so the oracle's rules apply unchanged."""
    return clear(client, NEWEST_BUCKET)


def clear(client: SimClient, bucket: bytes = BUCKET) -> Lane:
    """Delete a prefix, writing some keys again between the scan's read and the delete."""
    prefix = ring.full_key(bucket, f"{client.new_uid()}/".encode())
    keys = [prefix + b"%d" % number for number in range(4)]
    outside = prefix[:-1]
    # With last write wins, only a replica that has the first value gives a later one a higher time.
    levels = STRICT if bucket == BUCKET else STRICT._replace(w=m.ALL, pw=m.ALL)
    fill = [_put(client, key, None, levels) for key in (*keys, outside)]
    yield from _concurrently(fill)
    if bucket == NEWEST_BUCKET:
        writes = [write for key in keys for write in client.oracle.writes_of(key)]
        if any(write.status != OK or write.attempts > 1 for write in writes):
            return  # a delayed attempt could beat the later writes
    call = DeleteAllCall(client, keys, bucket)
    try:
        yield from call.run(clearing.delete_all(call.calls, prefix, None, None))
    except DynamoError:
        return
    client.world.mark("delete_all completed")
    for key in keys:
        first, *later = client.oracle.writes_of(key)
        is_due = first.strict and not client.oracle.may_have_expired(first)
        if is_due and not any(w.past & first.bit and w.status != FAIL for w in later):
            call.accuse(key, f"completed without deleting {first}")
