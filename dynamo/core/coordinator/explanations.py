"""What a coordinator tells of one request, where its client asks for that: who was asked, and when.

An operation always knows for whom it waits. One that is to be explained has a `waiting` that also
remembers, so nothing else in the core knows of accounts, and other requests do not pay for them.

    account     [coordinator, owners, behind, events]
    owners      of the key, as the coordinator knows them
    behind      owners that held less than the others; they get what they lack
    event       [ms, node, home]: asked, so long after the request came, for itself or, where
                `home` is not "", to stand in for that owner; [ms, node]: it has answered
"""

from __future__ import annotations

from typing import Any

from dynamo.core.base.turn import Turn
from dynamo.core.coordinator.requests import Operation


class Explanation(dict[str, str]):
    """`Operation.waiting`, which notes who comes and who goes."""

    __slots__ = ("_began_ms", "_events", "_me", "_turn")

    def __init__(self, me: str, turn: Turn) -> None:
        super().__init__()
        self._me = me
        self._turn = turn
        self._began_ms = turn.now_ms
        self._events: list[list[Any]] = []

    def __setitem__(self, name: str, home: str) -> None:
        super().__setitem__(name, home)
        self._events.append([self._turn.now_ms - self._began_ms, name, home])

    def __delitem__(self, name: str) -> None:
        super().__delitem__(name)
        self._events.append([self._turn.now_ms - self._began_ms, name])

    def pop(self, name: str) -> str:  # type: ignore[override]
        home = self[name]
        del self[name]
        return home

    def told(self, op: Operation, behind: list[str]) -> list[Any]:
        """The account as it is now."""
        return [self._me, list(op.owners), behind, self._events[:]]


def told(op: Operation, behind: list[str]) -> list[Any]:
    """What an answer has to say of who answered: names, and behind them the account."""
    assert isinstance(op.waiting, Explanation), "of requests with EXPLAIN"
    return [*op.acked, op.waiting.told(op, behind)]
