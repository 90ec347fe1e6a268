"""Serializes one client's calls that change the same key.

Run concurrently, they would conflict, and only one would succeed per round. Instead, each is sent
when the previous one has finished, with the context that it returned, and needs no extra round.

A call keeps its `QueueTicket` in the queue through all its rounds. It waits for at most half its
timeout, because the call ahead may be running a slow user function. A call that is abandoned gives
up its place at once, also between two operations: see `Engine.cancel` and `OpenOps`.

Of several plain puts in a row, only the last is sent. The others began before it, so they count as
overwritten and share its response. If it fails, they are still in the queue.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from msgspec.structs import replace

from dynamo.client.protocol.op import Op, QueueTicket
from dynamo.client.protocol.params import PutParams
from dynamo.core.base import messages as m

OVERWRITES_MAX = 256  # per put; they are visited again each time that one fails


def _keeps_turn(op: Op) -> bool:
    """Whether a call may still hold its place in the queue after this finished operation."""
    return op.ticket is not None and type(op.response) in (m.GetOk, m.Conflict)


def held_by(*ops: Op | None) -> list[Op]:
    """Return those of an abandoned call's operations through which it may still hold something."""
    return [op for op in ops if op is not None and (not op.done or _keeps_turn(op))]


class OpenOps:
    """The operations that a driver must cancel if it abandons a batch."""

    __slots__ = ("_turns", "pending")

    def __init__(self) -> None:
        self.pending: dict[Op, None] = {}  # not yet returned to the batch
        self._turns: dict[QueueTicket, Op] = {}  # finished, but their calls have kept their places

    def __bool__(self) -> bool:
        return bool(self.pending or self._turns)

    def started(self, ops: Iterable[Op]) -> None:
        """Record the operations that the batch has yielded."""
        self.pending.update(dict.fromkeys(ops))

    def finished(self, ops: Iterable[Op]) -> None:
        """Record the operations that are about to be returned to the batch."""
        for op in ops:
            if op.ticket is not None:
                if type(op.response) is not m.PutOk and _keeps_turn(op):
                    self._turns[op.ticket] = op
                elif self._turns:
                    self._turns.pop(op.ticket, None)
            del self.pending[op]

    def to_cancel(self) -> list[Op]:
        """Return them newest first, so that none is admitted only to be cancelled."""
        return [*reversed(self.pending), *self._turns.values()]


class Queues:
    """The active call and the waiting calls for each key."""

    __slots__ = ("_turns", "_waiting")

    def __init__(self) -> None:
        self._turns: dict[bytes, QueueTicket] = {}
        self._waiting: dict[bytes, dict[Op, None]] = {}

    def active_tickets(self) -> list[QueueTicket]:
        """Return the calls whose turn it is."""
        return list(self._turns.values())

    def admits(self, op: Op) -> bool:
        """Whether an operation may be sent now. A waiting one is admitted on its second check."""
        ticket = op.ticket
        if ticket is None or ticket.begun:
            return True
        key = op.key
        if key in self._turns:
            waiting = self._waiting.setdefault(key, {})
            if op not in waiting:
                waiting[op] = None
                return False
            self._stop_waiting(op)
        self._turns[key] = ticket
        ticket.begun = True
        return True

    def enter_if_empty(self, key: bytes, ticket: QueueTicket) -> bool:
        """Start a new call's turn, unless another call has the key. Return whether it did so."""
        if ticket.begun or key in self._turns:
            return False
        self._turns[key] = ticket
        ticket.begun = True
        return True

    def leave_if_alone(self, op: Op) -> bool:
        """End the turn of an acknowledged put if no call is waiting. Return whether it did so."""
        key = op.key
        if key in self._waiting or self._turns.get(key) is not op.ticket:
            return False
        del self._turns[key]
        return True

    def overwritten_by(self, op: Op) -> list[Op]:
        """Return the puts that are still waiting and that a finished operation has overwritten."""
        if op.ticket is None or not op.ticket.overwrites or type(op.response) is not m.PutOk:
            return []
        waiting = self._waiting.get(op.key, {})
        return [other for other in op.ticket.overwrites if other in waiting]

    def clear(self) -> None:
        """Forget all calls, once their operations have failed."""
        self._turns.clear()

    def ended(self, op: Op) -> Op | None:
        """Record a finished operation. If that ends its call, return the next one to send."""
        return self._leave(op, op.response)

    def abandoned(self, op: Op) -> Op | None:
        """End the call of an operation that is not in flight, and return the next one to send."""
        return self._leave(op, None)

    def _leave(self, op: Op, response: Any) -> Op | None:
        key = op.key
        if self._turns.get(key) is not op.ticket:
            if op in self._waiting.get(key, ()):
                self._stop_waiting(op)
            return None
        if type(response) is m.GetOk or type(response) is m.Conflict:
            return None  # its call goes on
        waiting = self._waiting.get(key)
        if not waiting:
            del self._turns[key]
            return None
        *overwritten, following = _leading_overwrites(waiting)
        self._stop_waiting(following)
        ticket = following.ticket
        assert ticket is not None, "a waiting operation has a place"
        ticket.overwrites = overwritten
        self._turns[key] = ticket
        ticket.begun = True
        if response is not None and not response.values and following.mode == m.AUTO:
            following.context = response.context
        return following

    def _stop_waiting(self, op: Op) -> None:
        waiting = self._waiting[op.key]
        del waiting[op]
        if not waiting:
            del self._waiting[op.key]


def _leading_overwrites(waiting: dict[Op, None]) -> list[Op]:
    """Return the first operation and, if it is a plain put, those after it with equal options."""
    run: list[Op] = []
    for op in waiting:
        is_plain = op.kind is m.Put and m.is_plain_overwrite(op.flags)
        if run and not (is_plain and _options(op) == _options(run[0])):
            break
        run.append(op)
        if not is_plain or len(run) > OVERWRITES_MAX:
            break
    return run


def _options(put: Op) -> PutParams:
    """Return the parameters that must be equal: all but the value, its expiry and the round."""
    params: PutParams = put.params
    return replace(params, payload=b"", ttl_ms=0, expires_ms=0, reservation=0)
