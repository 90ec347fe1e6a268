"""Runs the real client's `add`, `if_match=`, `touch` and `delete_all` flows, and checks them (I17).

    race   prepare a new key (absent, live, overwritten, deleted or expired), then race calls on it
    clear  fill a prefix, then delete it while some of its keys are written again
           (`clear_newest` does so in a last-write-wins bucket)

The oracle also sees every read and write, so lost and resurrected values break I1 to I6 as usual.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from typing import Any, cast

from msgspec.structs import replace

from dynamo.client.calls import clearing, conditional
from dynamo.client.calls.batch import Flow
from dynamo.client.calls.call_context import WriteArgs
from dynamo.client.calls.results import etag_of
from dynamo.client.calls.scan import Position, ScannedKey, ScanWalk
from dynamo.client.causality.context import AUTO
from dynamo.client.causality.context_cache import logical_time
from dynamo.client.errors import DynamoError, PreconditionFailed
from dynamo.client.options import Level, Options
from dynamo.client.protocol.op import PAUSE, Op
from dynamo.core.base import messages as m
from dynamo.core.cluster import ring
from dynamo.sim.checkers.exemptions import Exemption
from dynamo.sim.checkers.history import FAIL, OK, Write
from dynamo.sim.clients.call_contexts import SimulatedCalls, StrictReadCalls
from dynamo.sim.clients.modifying import SimulatedBucket
from dynamo.sim.clients.workload import CODEC, KnownState, Lane, SimClient

Steps = Generator[list[Op], None, None]

BUCKET, NEWEST_BUCKET = b"race", b"race-newest"
STRICT = StrictReadCalls.levels
STATES = ("absent", "live", "live", "overwritten", "deleted", "expired")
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
        self, match: bytes, after: Position | str | None, r: Level | None, partial: bool
    ) -> ScanWalk:
        def get(full: bytes, count: int | None) -> Op:
            return self.get_op(full, self.deadline_ms())

        options = Options(tries=self.options.tries, via=self.options.via)
        walk = ObservedWalk(match, after, m.QUORUM, options, self.deadline_ms, get, logical_time)
        walk.on_listed = self.on_listed
        return walk


class Call(SimulatedBucket):
    """One call: the bucket that its flow uses, and a record of what it read and wrote."""

    def __init__(
        self, client: SimClient, verb: str, kind: type[SimulatedCalls] = ConditionalCalls
    ) -> None:
        super().__init__(client, kind)
        self.verb = verb
        self.succeeded: bool | None = None  # None if it raised an error
        self.reads: dict[bytes, list[KnownState]] = {}
        self.puts: list[tuple[Op, Write]] = []

    def run(self, flow: Flow[Any]) -> Steps:
        """Run a single-key flow to its end."""
        try:
            while True:
                op = next(flow)
                if op.kind is not PAUSE:
                    yield from self.perform(op)
        except StopIteration as stop:
            self.succeeded = bool(stop.value)
        except DynamoError as error:
            if isinstance(error, PreconditionFailed):
                self.succeeded = False
            elif error.maybe_applied:
                self._client.world.mark("conditional write with unknown outcome")
                return
        for op, write in self.puts:
            if not self.succeeded and write.status != FAIL:
                self.accuse(op.key, f"reported that nothing was written, after {write}")

    def perform(self, op: Op) -> Steps:
        """Send one request and report it to the oracle."""
        client = self._client
        op.ticket = None  # race as separate processes would, without the client's per-key queue
        self.ops.append(op)
        known = None
        if op.kind is m.Get:
            known = yield from client.look(op, self.calls.levels)
        elif op.kind is m.Put:
            write = self._begin(op)
            self.puts.append((op, write))
            yield [op]
            put = client.on_written(op, write, False)
            known = put.known if put.conflict else None
        else:
            yield [op]
        if known is not None:
            self.reads.setdefault(op.key, []).append(known)

    def on_listed(self, op: Op) -> None:
        if known := self._client.on_read(op, self.calls.levels, None):
            self.reads.setdefault(op.key, []).append(known)

    def _begin(self, op: Op) -> Write:
        client, reads = self._client, self.reads[op.key]
        ttl_ms, payload = op.params.ttl_ms, op.params.payload
        shown = reads[-1].payloads
        if self.verb == "touch" and len(shown) == 1 and [payload] != shown:
            self.accuse(op.key, "changed the value")
        # delete_all may remove only what its scan read, whatever context it sends.
        seen = reads[0 if self.verb == "delete_all" else -1].seen
        op.waiter = client.new_uid()
        write = client.oracle.begin_write(op.key, op.waiter, seen, client.world.now_ms, not payload)
        write.payload = payload and CODEC + write.uid.encode()  # the oracle needs unique values
        op.params = replace(op.params, payload=write.payload)
        if ttl_ms:
            client.oracle.of(op.key).note_mortal(write)
        return write

    def accuse(self, key: bytes, text: str, unless: Exemption | None = None) -> None:
        self._client.oracle.accuse("I17", key, f"{self.verb} by {self._client.name} {text}", unless)


def _concurrently(lanes: Sequence[Generator[list[Op], None, Any]]) -> Steps:
    while ops := [op for lane in lanes for op in next(lane, ())]:
        yield ops


def race(client: SimClient) -> Lane:
    """Race conditional writes on a new key."""
    rng, key = client.rng, ring.full_key(BUCKET, client.new_uid().encode())
    state = rng.choice(STATES)
    if state != "absent":
        op, write, strict = client.prepare(key, None, m.BLIND, False, None, STRICT)
        if state == "expired":
            op.params = replace(op.params, ttl_ms=SHORT_TTL_MS)
            client.oracle.of(key).note_mortal(write)
        yield [op]
        client.on_written(op, write, strict)
    read = client.reading(key, STRICT, 0)
    entry = yield from client.look(read, STRICT)
    if entry is None:
        return
    if state == "expired":
        yield 2 * SHORT_TTL_MS
    elif state in ("overwritten", "deleted"):
        yield from client.put(key, entry, delete=state == "deleted", levels=STRICT)
    etag = etag_of(entry.context, [stamp_ms / 1000 for stamp_ms, *_ in read.response.values])
    calls = [Call(client, verb) for verb in rng.choices(rng.sample(VERBS, 2), k=4)]
    yield from _concurrently([call.run(_flow(call, key, etag)) for call in calls])
    _check_race(client, key, entry, calls)


def _flow(call: Call, key: bytes, etag: str) -> Flow[Any]:
    calls = call.calls
    if call.verb == "add":
        return conditional.add(calls, key, [], WriteArgs())
    if call.verb == "touch":
        return conditional.touch(calls, key, WriteArgs(ttl=LONG_TTL_MS / 1000))
    payload, flags = (CODEC, 0) if call.verb == "put" else (b"", m.DELETE)
    params = calls.put_params(payload=payload, flags=flags)
    return conditional.replace(calls, key, etag, AUTO, params, None)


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
            op, write = call.puts[-1]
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
    fill = [client.put(key, None, m.BLIND, levels=levels) for key in (*keys, outside)]
    yield from _concurrently(fill)
    if bucket == NEWEST_BUCKET:
        writes = [write for key in keys for write in client.oracle.writes_of(key)]
        if any(write.status != OK or write.attempts > 1 for write in writes):
            return  # a delayed attempt could beat the later writes
    call = Call(client, "delete_all")
    cast(ConditionalCalls, call.calls).on_listed = call.on_listed
    flow = clearing.delete_all(call.calls, prefix, None, None)
    try:
        ops = next(flow)
        while True:
            issued_ms = client.world.now_ms
            for op in ops:
                if op.kind is m.Put and op.key not in keys:
                    call.accuse(op.key, "deleted a key outside its prefix")
                # With last write wins, a second later write would replace the first unread.
                is_free = bucket == BUCKET or len(client.oracle.writes_of(op.key)) == 1
                if op.kind is m.Put and is_free and client.rng.random() < 0.3:
                    scanned = call.reads[op.key][0]
                    known = client.rng.choice((None, scanned)) if bucket == BUCKET else scanned
                    yield from client.put(op.key, known, levels=STRICT)
            for op in ops:  # do not charge the time of those writes to delete_all
                op.deadline_ms += client.world.now_ms - issued_ms
            yield from _concurrently([call.perform(op) for op in ops])
            ops = flow.send(ops)
    except DynamoError:
        return
    except StopIteration:
        client.world.mark("delete_all completed")
    for key in keys:
        first, *later = client.oracle.writes_of(key)
        is_due = first.strict and not first.mortal
        if is_due and not any(w.past & first.bit and w.status != FAIL for w in later):
            call.accuse(key, f"completed without deleting {first}")
