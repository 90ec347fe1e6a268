"""Serializes one client's calls that change the same key.

Run concurrently, they would conflict, and only one would succeed per round. Instead, each is sent
when the previous one has finished, with the context that it returned, and needs no extra round.

A call keeps its `QueueTicket` in the queue through all its rounds. It waits for at most half its
timeout, because the call ahead may be running a slow user function or may have been interrupted.
"""

from __future__ import annotations

from dynamo.client.protocol.op import Op, QueueTicket
from dynamo.core.base import messages as m


class Queues:
    """The active call and the waiting calls for each key."""

    __slots__ = ("_turns", "_waiting")

    def __init__(self) -> None:
        self._turns: dict[bytes, QueueTicket] = {}
        self._waiting: dict[bytes, dict[Op, None]] = {}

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

    def ended(self, op: Op) -> Op | None:
        """Record a finished operation. If that ends its call, return the next one to send."""
        key, response = op.key, op.response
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
        following = next(iter(waiting))
        self._stop_waiting(following)
        ticket = following.ticket
        assert ticket is not None, "a waiting operation has a place"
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
