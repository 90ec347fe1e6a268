"""Runs a production call in a lane, and reports each of its operations to the checkers.

The call decides what to send. The oracle learns what a put replaces from the responses in which its
context arrived, and `read_model` checks that the call chose the right context (I35).
"""

from __future__ import annotations

from collections.abc import Generator
from copy import copy
from dataclasses import dataclass, field
from typing import Any, Self

from msgspec.structs import replace

from dynamo.client.calls.batch import Flow
from dynamo.client.calls.responses import ValuesResponse
from dynamo.client.calls.writing import DELETE_AGAIN
from dynamo.client.errors import ConflictError, DynamoError
from dynamo.client.protocol.op import PAUSE, Op
from dynamo.client.protocol.queues import OpenOps
from dynamo.core.base import messages as m
from dynamo.core.values.context import split
from dynamo.core.values.intents import Action
from dynamo.sim.checkers.exemptions import Exemption
from dynamo.sim.checkers.history import INFO, OK, Seen, Write
from dynamo.sim.checkers.oracle import uid_of
from dynamo.sim.checkers.rewrites import ReadValue, kept_expiry_ms, read_values
from dynamo.sim.clients.call_contexts import SimulatedBucket, SimulatedCalls
from dynamo.sim.clients.client_profiles import ClientProfile, Levels
from dynamo.sim.clients.workload import CODEC, Cancelled, KnownState, PutResult, SimClient

WRITTEN_BACK_MIN = 8  # siblings, with default options

type Steps[R] = Generator[list[Op] | int, None, R]  # part of a lane


@dataclass
class Progress:
    """What a call has done with one key."""

    began: int  # of its last read or round; see `ReadModel.now`
    required: Seen  # what its session had seen before the call
    first_put: Op | None = None
    last_put: Op | None = None  # its latest round
    values: dict[bytes, list[Any]] = field(default_factory=dict)  # by the context of their response
    decoded: set[str] = field(default_factory=set)  # the uids, since the last response
    read: tuple[Op, KnownState | None] | None = None  # a response that the call may yet reject
    refused: Op | None = None  # a round as it ended with CONFLICT; its put may have another
    held: Op | None = None  # a further request that its batch has delayed
    acknowledged: Op | None = None  # the last put that was stored
    result: PutResult | None = None  # of that put, or else of the last one


class ObservedCall(SimulatedBucket):
    """One call or batch. Its options are those of `SimulatedBucket`."""

    is_read = False  # whether its caller sees the values of its gets and conflicts
    is_get = False  # its puts are write-backs, whose conflicts its caller does not see
    is_automatic = False  # whether it is a put or delete without `context=`
    is_add = False  # whether it is an `add` after a read, which later puts replace like a put
    is_touch = False  # whether its puts only change the expiry
    is_queued = True  # otherwise it races with this client's other calls, like a separate process
    delay_ms = 0  # until its thread handles a response
    stall_ms = 0  # likewise, but only for the first response, and only during the load
    pin = ""  # the only node for the first request of each key
    flags = 0  # added to that request

    def __init__(
        self,
        client: SimClient,
        profile: ClientProfile | None = None,
        levels: Levels | None = None,
        is_separate: bool = False,
        kind: type[SimulatedCalls] = SimulatedCalls,
    ) -> None:
        super().__init__(client, kind, profile, levels, is_separate)
        self.returned: Any = None  # its result, unless it raised
        self.caller = self.process.current
        self._author = self.caller.author()
        self.ops: list[Op] = []  # its gets and puts
        self.writes: list[Write] = []
        self.known: dict[bytes, KnownState] = {}  # from the last response for each key
        self.progress: dict[bytes, Progress] = {}
        self._held_faults: dict[Op, str] = {}  # of the puts that its batch has not sent yet
        self.calls.on_hold = self._note_held
        self._has_checked_purge = False  # whether its session has looked for a purge

    @classmethod
    def new(
        cls, client: SimClient, levels: Levels | None = None, is_separate: bool = False
    ) -> Self:
        """Return a call with the client's merge function and preferred node."""
        profile = client.call_profile()
        call = cls(client, profile, levels or client.levels(profile), is_separate)
        call.pin = client.preferred_node()
        call.calls.merge = (lambda siblings: []) if profile.merges else None
        return call

    def run[R](self, flow: Flow[R] | Generator[list[Op], list[Op], R]) -> Steps[R]:
        """Run a flow or a batch to its end, unless the application cancels it."""
        running: Any = flow
        self._author = self.caller.author()  # its request may have ended since `__init__`
        if self.caller.session is not None:
            running = self.caller.session.memory.binding.apply(running, interrupt=False)
        step, open_ops = None, OpenOps()
        while True:
            try:
                step = running.send(step)
            except StopIteration as stop:
                self._resumed([], None)
                result: R = stop.value
                self.returned = result
                return result
            except DynamoError as error:
                self._resumed([], error)
                raise
            ops = step if isinstance(step, list) else [step]
            if isinstance(step, Op) and step.kind is PAUSE and step.ticket is not None:
                self._client.submit(step, lambda _: None)  # it only leaves the key's queue
                continue
            open_ops.started(ops)
            self._resumed(ops, None)
            yield from self.send(ops)
            if self.delay_ms:
                yield self.delay_ms
            stall_ms, self.stall_ms = self.stall_ms, 0
            if 0 < stall_ms < self._client.until_ms - self._client.world.now_ms:
                yield stall_ms
            if self._client.cancels(ops):
                cancelled = Cancelled(maybe_applied=bool(self.writes))
                self._resumed([], cancelled)
                self._abandon(open_ops)
                raise cancelled
            open_ops.finished(ops)

    def _abandon(self, open_ops: OpenOps) -> None:
        """Cancel this call as the drivers do, and check that it holds nothing (I15)."""
        client = self._client
        for op in open_ops.to_cancel():
            client.give_up(op)
        tickets = client.engine.operations.queues.active_tickets()
        for op in self.ops:
            if op.ticket in tickets:
                client.oracle.accuse("I15", op.key, f"a cancelled call of {client.name} is queued")

    def result_of(self, key: bytes) -> PutResult:
        """Return the outcome of a finished call that has sent a put."""
        result = self.progress[key].result
        assert result is not None, "every put has an outcome"
        return result

    def send(self, ops: list[Op]) -> Steps[None]:
        """Execute the operations of one step."""
        before = [self._begin(op) if op.kind in (m.Get, m.Put) else None for op in ops]
        yield ops
        for op, through in zip(ops, before, strict=True):
            self._has_checked_purge |= op.kind is m.Status
            if isinstance(op.response, ValuesResponse):
                self._note_values(op)
            if op.kind is m.Get:
                self._on_get(op, self.observe(op, through))
            elif op.kind is m.Put:
                self._put_ended(op)

    def decode(self, key: Any, payload: bytes) -> list[str]:
        if key in self.progress:
            self.progress[key].decoded.add(uid_of(payload))
        return super().decode(key, payload)

    # --- requests -------------------------------------------------------------------------------

    def _begin(self, op: Op) -> tuple[str, Seen, int] | None:
        self.ops.append(op)
        op.ticket = op.ticket if self.is_queued else None
        progress = self.progress.get(op.key)
        if progress is None:
            progress = Progress(self.process.model.now(), self.caller.seen.get(op.key, 0))
            self.progress[op.key] = progress
            op.pin, op.params = op.pin or self.pin, op.params.with_flags(self.flags)
        if op.kind is m.Get:
            op.waiter = ""
            return self._client.read_through(op.key)
        progress.began = self.process.model.now()
        last, progress.last_put = progress.last_put, op
        if progress.refused is not None:
            self._next_round(progress.refused, op)
            progress.refused = None
            return None
        write = self.begin_write(op)
        self._note_times(op, write)
        if op.params.replaces:
            self._check_named_puts(op, write)
        op.waiter = write.uid
        self.writes.append(write)
        self.process.authors[write.uid] = self._author
        if progress.first_put is None:
            progress.first_put = op
            self._check_basis(op, write)
            if self.is_get and self.calls.options.write_back is None:
                self._check_write_back_is_due(op, write)
        elif last is not None and self.is_get:
            self._check_merged_again(op, write, last)
        return None

    def _note_times(self, op: Op, write: Write) -> None:
        """Record a put's lifetime, and the times that it must take from the values it has read."""
        oracle, progress = self._client.oracle, self.progress[op.key]
        read = [] if write.delete else read_values(oracle, progress.values.get(op.context, []))
        if self.is_get:
            read = [value for value in read if value.write.uid in progress.decoded]
        write.is_touch = self.is_touch and not write.delete
        is_last_merge = self.is_read and self._has_stored(op.key)
        if self.is_get or self.is_touch or is_last_merge:
            write.written_ms_max = max((value.written_ms for value in read), default=0)
        kept: list[ReadValue] = read if self.is_read else []
        write.expires_ms = kept_expiry_ms(kept)
        oracle.note_ttl(write, op.params.ttl_ms, op.flags, [value.write for value in kept])

    def begin_write(self, op: Op) -> Write:
        """Register a new put with the oracle. A value that it has seen before gets a new label.

        A touch is sent as by a client of 0.10.0, which stores it. `sequences` touches in place.
        """
        client, payload = self._client, op.params.payload
        if op.flags & m.TOUCH:
            op.params = op.params.for_action(Action.IF_SAME)
        uid = uid_of(payload)
        if not uid or uid in client.oracle.writes:
            uid, (_, newline, body) = client.new_uid(), payload.partition(b"\n")
            payload = payload and CODEC + uid.encode() + newline + body
            op.params = replace(op.params, payload=payload)
        write = client.oracle.begin_write(
            op.key, uid, self.replaced_by(op), client.world.now_ms, bool(op.flags & m.DELETE)
        )
        write.payload = payload
        first = self.progress[op.key].first_put or op  # a merged value continues a plain put
        write.plain = first.mode == m.AUTO and m.is_plain_overwrite(first.flags)
        return write

    def replaced_by(self, op: Op) -> Seen:
        """Return the writes that a new put may replace."""
        return self._client.covered_by(op.key, op.context)

    def _next_round(self, last: Op, op: Op) -> None:
        client, values = self._client, last.response.values
        write, op.waiter = client.oracle.writes[last.waiter], last.waiter
        if op.flags & m.UNREAD:
            client.world.mark("put beside siblings that nobody read")
        if self.is_get:
            client.world.mark("write-back repeated")
            if op.context != last.context:
                client.oracle.accuse("I35", op.key, f"{write} replaces values it did not merge")
        if op.context != last.context:
            write.last_round_ms = client.world.now_ms
        shown = [uid_of(payload) for _, payload, *_ in values]
        covers = client.covered_by(op.key, op.context)
        client.oracle.further(write, covers, shown, op.maybe_applied, op.flags, op.deadline_ms)

    def _check_basis(self, op: Op, write: Write) -> None:
        if not self.is_automatic:
            return
        world = self._client.world
        if len(split(op.context)) > 1:
            world.mark("contexts joined")
        fault = self._held_faults.pop(op) if op in self._held_faults else self._basis_fault(op)
        if fault:
            world.oracle.accuse("I35", op.key, f"{write} {fault}")

    def _note_held(self, op: Op) -> None:
        """Judge a put's context when it is chosen, since reads can end before it is sent."""
        if op.key in self.progress:
            self.progress[op.key].held = op
        elif self.is_automatic and op.kind is m.Put:
            self._held_faults[op] = self._basis_fault(op)

    def _basis_fault(self, op: Op) -> str:
        world = self._client.world
        ignores_reads = self.has_plain_writes and self.caller.session is None
        if ignores_reads:
            world.mark("put with plain_writes")
        return self.process.model.fault(self.caller.identity, op, ignores_reads)

    def _check_named_puts(self, op: Op, write: Write) -> None:
        """Check that a put names only its caller's uncertain puts, and let it replace them."""
        world, oracle, caller = self._client.world, self._client.oracle, self._author
        world.mark("put names an uncertain put")
        # The oracle cannot interpret a corrupt context, which the node rejects.
        is_known = not write.opaque and bool(write.past or not op.context)
        for put_id in op.params.replaces:
            other = oracle.writes[world.uids[put_id]]
            author = self.process.authors.get(other.uid)
            if other.status == OK:
                is_own = author == caller and op.mode == m.CAUSAL and self.is_automatic
            else:
                is_own = author is not None and author.scope == caller.scope
            if not is_own or other.key != op.key or other.status not in (OK, INFO):
                oracle.accuse("I35", op.key, f"{write} replaces {other}, which was not read")
            elif other.status == INFO and is_known and not other.plain:
                seen = write.past | self._replaced_elsewhere(op)
                for unread in oracle.missing(op.key, other.past & ~other.named, seen):
                    text = f"{write} replaces {other}, but has not read {unread}"
                    oracle.accuse("I35", op.key, text)
            oracle.name(write, other)

    def _replaced_elsewhere(self, op: Op) -> Seen:
        """Return what the stored writes that a put does not name have replaced, and so contain."""
        named = {self._client.world.uids[put_id] for put_id in op.params.replaces}
        replaced = 0
        for write in self._client.oracle.writes_of(op.key):
            if write.kept and write.uid not in named:
                replaced |= write.past
        return replaced

    def _check_write_back_is_due(self, op: Op, write: Write) -> None:
        if (count := len(self.progress[op.key].values[op.context])) < WRITTEN_BACK_MIN:
            text = f"a get with default options stores {write} for only {count} siblings"
            self._client.oracle.accuse("I35", op.key, text)

    def _check_merged_again(self, op: Op, write: Write, rejected: Op) -> None:
        """Check that a write-back omits only values that other writes have replaced."""
        oracle, progress = self._client.oracle, self.progress[op.key]
        self._client.world.mark("write-back merged again")
        if op.context != rejected.context:
            oracle.accuse("I35", op.key, f"{write} replaces values it did not merge")
        omitted = replaced = 0
        for value in read_values(oracle, progress.values.get(op.context, [])):
            if value.write.uid not in progress.decoded:
                omitted |= value.write.bit
        for newer in self.listed_writes(rejected.response):
            replaced |= newer.past
        for other in oracle.missing(op.key, omitted, replaced):
            exemption = Exemption.RESENT_PUT.when(oracle.may_return(other.uid))
            oracle.accuse("I35", op.key, f"{write} replaces {other} without merging it", exemption)

    # --- responses ------------------------------------------------------------------------------

    def listed_writes(self, response: ValuesResponse) -> list[Write]:
        """Return the writes of a response's values."""
        return [value.write for value in read_values(self._client.oracle, response.values)]

    def _note_values(self, op: Op) -> None:
        progress = self.progress[op.key]
        progress.decoded.clear()
        if op.kind is m.Get or not self.is_get:
            progress.values[op.response.context] = op.response.values

    def observe(self, op: Op, through: tuple[str, Seen, int] | None) -> KnownState | None:
        """Check the result of a get."""
        return self._client.on_read(op, through)

    def _on_get(self, op: Op, known: KnownState | None) -> None:
        progress = self.progress[op.key]
        if known is not None:
            self.known[op.key] = known
        if op.response is not None and op.response.no_replica:
            self.process.model.partial.add(op.response.context)
        if op.response is not None or progress.read is None:
            progress.read = op, known

    def _put_ended(self, op: Op) -> None:
        progress = self.progress[op.key]
        if isinstance(op.response, m.Conflict):
            known, progress.refused = self._client.on_conflict(op), copy(op)
            if self.is_get:
                self._client.world.mark("write-back rejected")
            elif not self._is_optional(op):
                self.known[op.key], progress.read = known, (op, known)
            return
        result = self.end_write(op)
        if op.response is not None:
            progress.acknowledged = op
        elif op.flags & m.PLAIN and not op.may_degrade:
            progress.acknowledged = None  # the call raises, even in a batch
        if op.response is not None or progress.acknowledged is None:
            progress.result = result

    def _is_optional(self, op: Op) -> bool:
        """Whether a put only replaces the siblings of a stored one, so CONFLICT is ignored."""
        return op.mode == m.CAUSAL and self._has_stored(op.key)

    def _has_stored(self, key: bytes) -> bool:
        result = self.progress[key].result
        return result is not None and result.status == OK

    def end_write(self, op: Op) -> PutResult:
        """Report the outcome of a put, whose last round this is."""
        return self._client.on_written(op, self._client.oracle.writes[op.waiter])

    def _resumed(self, ops: list[Op], error: DynamoError | None) -> None:
        """Record what the call has done with its last responses, given what it does next."""
        following = {op.key: op for op in ops if op.kind in (m.Get, m.Put)}
        # A pause or a status report belongs to a key's call. A batch's probes for a backlog do not.
        is_probing = all(op.kind is m.Ring and op.pin for op in ops)
        is_waiting = len(following) < len(ops) and not is_probing
        for key, progress in self.progress.items():
            op = following.get(key)
            if progress.refused is not None and not (op and op.put_id):
                result = self.end_write(progress.refused)
                if not self._is_optional(progress.refused):
                    progress.result = result
                progress.refused = None
            if isinstance(error, Cancelled) or (is_waiting and not op):
                continue
            if progress.read and not (op and op.kind is m.Get):
                if self.is_read and self._has_accepted(progress.read[0], op, error):
                    self._record_read(progress, *progress.read)
                progress.read = None
            is_held = ops and progress.held is not None and not progress.held.done
            if progress.acknowledged and (self.is_read or not (op or is_held)):
                if self.is_read or error is None or _has_left_a_value(progress.first_put, error):
                    self._record_write(progress.acknowledged, progress.first_put)
                progress.acknowledged = None

    def _has_accepted(self, read: Op, following: Op | None, error: DynamoError | None) -> bool:
        """Whether a call has given a response to its caller, or to its caller's function."""
        if following is not None:
            return not following.put_id
        return read.response is not None and (error is None or isinstance(error, ConflictError))

    def _record_read(self, progress: Progress, op: Op, known: KnownState | None) -> None:
        caller, context = self.caller, op.response.context if op.response else b""
        self.process.model.read(
            caller.identity, op, progress.began, context, self._has_checked_purge
        )
        if caller.session is not None and known is not None:
            if op.kind is m.Get:
                self._client.check_session(op, progress.required)
            caller.seen[op.key] = caller.seen.get(op.key, 0) | known.seen

    def _record_write(self, op: Op, first: Op | None) -> None:
        caller, write = self.caller, self._client.oracle.writes[op.waiter]
        is_based = self.is_read or self.is_add or (first is not None and first.mode == m.CAUSAL)
        automatic = first if is_based and (self.is_automatic or self.is_add) else None
        self.process.model.written(caller.identity, op, is_based, automatic)
        if caller.session is not None and not op.response.overwritten:
            caller.seen[op.key] = caller.seen.get(op.key, 0) | write.bit | write.past


class OpaqueCall(ObservedCall):
    """A call on values that the oracle cannot interpret. It records only the outcomes of writes."""

    def observe(self, op: Op, through: tuple[str, Seen, int] | None) -> KnownState | None:
        return None

    def begin_write(self, op: Op) -> Write:
        client, is_delete = self._client, bool(op.flags & m.DELETE)
        uid, now_ms = client.new_uid(), client.world.now_ms
        return client.oracle.begin_write(op.key, uid, None, now_ms, is_delete)

    def _next_round(self, last: Op, op: Op) -> None:
        op.waiter = last.waiter

    def listed_writes(self, response: ValuesResponse) -> list[Write]:
        """The values do not say whose they are."""
        return []

    def _put_ended(self, op: Op) -> None:
        progress = self.progress[op.key]
        if isinstance(op.response, m.Conflict):
            progress.refused = op
            return
        progress.result = self.end_write(op)

    def end_write(self, op: Op) -> PutResult:
        write = self._client.oracle.writes[op.waiter]
        status = self._client.record_outcome(op, write)
        return PutResult(write, status, isinstance(op.response, m.Conflict), None)


def _has_left_a_value(first: Op | None, error: DynamoError) -> bool:
    """Whether a delete after a read has been completed, and has raised because a value remains."""
    return error.hint == DELETE_AGAIN and first is not None and first.mode == m.CAUSAL
