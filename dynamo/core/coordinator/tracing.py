"""Request tracing on the coordinator: which nodes were contacted, and when.

A request with EXPLAIN gets a `waiting` dict that records its own changes. Other requests pay
nothing for tracing.

    trace       [coordinator, owners, stale, events]
    owners      the key's replicas, according to the coordinator
    stale       the replicas that receive a read repair
    event       [ms, node, home] for a request, where a non-empty `home` is a hint's target;
                [ms, node] for a response. Times count from the start of the operation
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from dynamo.core.base.turn import Turn
from dynamo.core.coordinator.requests import Operation


class RequestTrace(dict[str, str]):
    """An `Operation.waiting` dict that records each request and response."""

    __slots__ = ("_began_ms", "_events", "_me", "_turn")

    def __init__(self, me: str, turn: Turn) -> None:
        super().__init__()
        self._me = me
        self._turn = turn
        self._began_ms = turn.now_ms
        self._events: list[list[Any]] = []

    def __setitem__(self, name: str, hint_target: str) -> None:
        super().__setitem__(name, hint_target)
        self._events.append([self._turn.now_ms - self._began_ms, name, hint_target])

    def __delitem__(self, name: str) -> None:
        super().__delitem__(name)
        self._events.append([self._turn.now_ms - self._began_ms, name])

    def pop(self, name: str) -> str:  # type: ignore[override]
        hint_target = self[name]
        del self[name]
        return hint_target

    def trace(self, owners: Sequence[str], stale: list[str]) -> list[Any]:
        """The trace so far."""
        return [self._me, list(owners), stale, self._events[:]]


def acked_with_trace(op: Operation, stale: list[str], remote: Sequence[str] = ()) -> list[Any]:
    """The nodes that responded, and then the trace. `remote` are replicas in other sites."""
    assert isinstance(op.waiting, RequestTrace), "only requests with EXPLAIN have a trace"
    return [*op.acked, op.waiting.trace([*op.owners, *remote], stale)]
