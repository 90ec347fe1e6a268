"""Orders concurrent overwrites of one key, so that they do not all retry against each other.

An overwrite takes two rounds if its client does not know the key's context (see `writes`). With
RESERVE, the CONFLICT that ends the first round reserves the key for the second. Other overwrites
and increments wait here instead of making that context obsolete:

    a -> n  PUT            CONFLICT with reservation 7
    b, c    PUT            they wait, as operations 8 and 9
    a -> n  PUT with 7     stored; b gets CONFLICT with reservation 9
    b -> n  PUT with 9     stored; at W, both b and c get PUT_OK

c is never stored: it counts as overwritten by b. A reservation is this node's latest operation
number, so it proves that b sent its last round after c had begun. The order "c, then b" therefore
agrees with everything that any client can observe. A burst of any size takes two writes.

A conditional put, such as a touch, waits only for a delete. Otherwise a series of them could keep a
value alive, by always being faster than the delete's second round.

Only liveness depends on time. A reservation lapses and a waiting put continues after
`replica_timeout_ms`, because the client that holds the reservation may never return.

Invariant
  C6  A put counts as overwritten only by a put with the same options whose last round was sent
      after it arrived, and only once that put is acknowledged. Neither is based on a read. Neither
      is a retry, whose other attempt may already have been stored or superseded (D5).
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Callable

from dynamo.core.base import messages as m
from dynamo.core.base.node_context import NodeContext
from dynamo.core.coordinator.put_options import is_satisfied_by
from dynamo.core.coordinator.put_state import OVERWRITTEN, PREPARE, QUEUED, PutOperation
from dynamo.core.coordinator.replies import Replies
from dynamo.core.coordinator.requests import Operations
from dynamo.core.values import dvv

WAIT_SHARE = 4  # a put waits for at most this fraction of its time; its client retries at a third


class Reservations:
    """The reserved keys, and the QUEUED and OVERWRITTEN phases of the puts that wait for them."""

    def __init__(self, context: NodeContext) -> None:
        self._config = context.config
        self._turn = context.turn
        self._stats = context.stats
        self._first_req = context.request_id_base
        self._operations = context.component(Operations)
        self.replies = context.component(Replies)
        # Storage key -> the holder's put id, the expiry and whether it is a delete, oldest first.
        self.reserved: OrderedDict[bytes, tuple[bytes, int, bool]] = OrderedDict()
        # Storage key -> each waiting put, with the function that continues it, oldest first.
        self.waiting: dict[bytes, dict[PutOperation, Callable[[PutOperation], None]]] = {}
        self._is_resuming = False

    def reserve(self, op: PutOperation) -> int:
        """Reserve the key of a put that gets CONFLICT, and return the reservation."""
        reserved, now_ms = self.reserved, self._turn.now_ms
        while reserved and next(iter(reserved.values()))[1] <= now_ms:
            reserved.popitem(last=False)
        until_ms = now_ms + self._config.replica_timeout_ms
        reserved[op.storage_key] = op.value[dvv.PUT_ID], until_ms, op.intent.is_delete
        reserved.move_to_end(op.storage_key)
        return self._operations.last_req

    def must_wait(self, op: PutOperation, clock: dvv.Clock) -> bool:
        """Whether the key is reserved for another put. A late holder may still win the race."""
        holder, until_ms, is_delete = self.reserved.get(op.storage_key, (b"", 0, False))
        if until_ms <= self._turn.now_ms or holder == op.value[dvv.PUT_ID]:
            return False
        if op.intent.action.is_conditional:
            return is_delete
        return not (op.request.reservation and dvv.is_covered(clock, op.context))

    def is_free_for(self, storage_key: bytes, put_id: bytes) -> bool:
        """Whether no other put has reserved the key or waits for it."""
        reservation = self.reserved.get(storage_key)
        return storage_key not in self.waiting and (reservation is None or reservation[0] == put_id)

    def wait(self, op: PutOperation, resume: Callable[[PutOperation], None]) -> None:
        """Hold a put until it is overwritten, or pass it to `resume`."""
        self._stats["puts_queued"] += 1
        self.waiting.setdefault(op.storage_key, {})[op] = resume
        op.enter(QUEUED, self)
        share_ms = self._operations.remaining_ms(op) // WAIT_SHARE
        op.resume_ms = self._turn.now_ms + min(share_ms, self._config.replica_timeout_ms)
        self._operations.schedule(op, op.resume_ms)

    def is_local(self, reservation: int) -> bool:
        """Whether this run of the node has made a reservation."""
        return self._first_req < reservation <= self._operations.last_req

    def take_overwritten(self, op: PutOperation) -> list[PutOperation]:
        """Remove and return the waiting puts that a newly stored put overwrites (C6)."""
        reservation = op.request.reservation
        if not (op.may_wait and self.is_local(reservation)):
            return []
        overwritten = [
            other
            for other in self.waiting.get(op.storage_key, ())
            if other.req <= reservation and is_satisfied_by(other.request, op.request)
        ]
        for other in overwritten:
            self._remove(other)
            other.enter(OVERWRITTEN, self)
        self._stats["puts_overwritten"] += len(overwritten)
        return overwritten

    def release(self, storage_key: bytes) -> None:
        """End a key's reservation after a write, and resume puts until one of them reserves it."""
        self.reserved.pop(storage_key, None)
        if self._is_resuming:
            return
        self._is_resuming = True
        try:
            while storage_key in self.waiting and storage_key not in self.reserved:
                self._resume(next(iter(self.waiting[storage_key])))
        finally:
            self._is_resuming = False

    def release_all(self) -> None:
        """End every reservation, because the node is draining."""
        for storage_key in [*self.reserved, *self.waiting]:
            self.release(storage_key)

    def _remove(self, op: PutOperation) -> Callable[[PutOperation], None]:
        waiting = self.waiting[op.storage_key]
        resume = waiting.pop(op)
        if not waiting:
            del self.waiting[op.storage_key]
        return resume

    def _resume(self, op: PutOperation) -> None:
        resume = self._remove(op)
        if op.deadline_ms <= self._turn.now_ms:
            return  # it times out in this step
        # Its timers are still set, and must not cut short the wait for its replicas.
        due_ms = self._turn.now_ms + self._config.replica_timeout_ms
        op.retry_at_ms = dict.fromkeys(op.owners, due_ms)
        op.phase = PREPARE
        resume(op)

    def on_timeout(self, op: PutOperation, now_ms: int) -> int:
        """Stop waiting for a reservation whose holder has not returned."""
        if op.phase == OVERWRITTEN:
            return op.deadline_ms
        if now_ms < op.resume_ms:
            return op.resume_ms
        op.may_wait = False
        self._resume(op)
        return now_ms + 1

    def on_deadline(self, op: PutOperation) -> None:
        """Forget a put that has timed out, which a stall of this node can cause."""
        if op in self.waiting.get(op.storage_key, ()):
            self._remove(op)

    def on_stale_epoch(self, op: PutOperation, peer: str) -> None:
        """Ignore the rejection of an earlier put id lookup."""

    def on_replicate_ok(self, op: PutOperation, sender: str, message: m.ReplicateOk) -> None:
        """Ignore the response, because nothing has been replicated yet."""
