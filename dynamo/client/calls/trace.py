"""Builds the trace of a call. With `explain=True`, the trace lists every step.

The client engine logs what it does with the call's operations, and the coordinator reports which
replicas it contacted (see `core.coordinator.tracing`). The trace merges both by time.

Clocks are never compared: a coordinator's steps are timed from when the client sent it the request.
"""

from __future__ import annotations

from contextvars import ContextVar
from typing import Any, cast

from msgspec.structs import replace

from dynamo.client.calls.batch import Flow
from dynamo.client.calls.results import Entry, Written
from dynamo.client.errors import DynamoError
from dynamo.client.protocol.op import CLIENT, PAUSE, Op
from dynamo.client.traces import Step as Step
from dynamo.client.traces import Trace as Trace
from dynamo.core.base import messages as m

_last_trace: ContextVar[Trace | None] = ContextVar("dynamo_last_trace", default=None)


def summary(op: Op, answered: list[str]) -> Trace:
    """Return the short trace that is available without `explain=True`."""
    asked = [node.shown for node in op.asked]
    return Trace(op.coordinator, answered, asked, (op.ended_ms - op.started_ms) / 1000)


def last_trace() -> Trace | None:
    """Return the trace of the last call with `explain=True` in this thread or asyncio task.

    It is None if there was no such call, or if that sent no request.
    """
    return _last_trace.get()


def explained[R](flow: Flow[R]) -> Flow[R]:
    """Run a flow, and record its trace. An Entry, a Written or an error gets it too."""
    builder = _TraceBuilder()
    try:
        op = next(flow)
        while True:
            builder.begin(op)
            yield op
            builder.end(op)
            op = flow.send(op)
    except StopIteration as stop:
        if isinstance(stop.value, Entry | Written):
            stop.value.trace = builder.trace() or stop.value.trace
        return cast(R, stop.value)
    except DynamoError as error:
        error.trace = builder.trace()
        raise
    finally:
        _last_trace.set(builder.trace())


class _TraceBuilder:
    """The operations of one call and their logged steps."""

    def __init__(self) -> None:
        self._ops: list[Op] = []
        self._notes: list[tuple[int, str, str]] = []
        self._answered: list[str] = []
        self._owners: tuple[str, ...] = ()
        self._behind: dict[str, None] = {}

    def begin(self, op: Op) -> None:
        if op.kind == PAUSE:
            return
        if op.kind is m.Put and self._ops and self._ops[-1].kind is m.Get:
            self._notes.append((self._ops[-1].ended_ms, CLIENT, "has read the key, and writes it"))
        self._ops.append(op)
        op.notes = self._notes
        if op.kind in (m.Put, m.Get):
            op.params = replace(op.params, flags=op.flags | m.EXPLAIN)

    def end(self, op: Op) -> None:
        """Log an operation's outcome, and remove the coordinator's report from its response."""
        if op.kind not in (m.Put, m.Get):
            return
        if op.response is None:
            self._answered = []
            return
        if isinstance(op.response, m.Conflict):
            self._notes.append((op.ended_ms, op.coordinator, "reports a conflict, stores nothing"))
            self._answered = [op.coordinator]
            return
        names = op.response.acked
        account = names.pop() if names and type(names[-1]) is list else None
        if account is not None:
            self._coordinated(op, *account)
        self._answered = names
        self._notes.append((op.ended_ms, op.coordinator, f"answers {CLIENT}"))

    def _coordinated(
        self, op: Op, me: str, owners: list[str], behind: list[str], events: list[Any]
    ) -> None:
        """Insert the coordinator's steps between the client's request and the response."""
        self._owners = tuple(owners)
        self._behind |= dict.fromkeys(behind)
        asked = f"asks {op.coordinator}"
        began_ms = max([at for at, _, what in self._notes if what == asked] or [op.started_ms])
        if me != op.coordinator:
            self._notes.append((began_ms, op.coordinator, f"forwards it to {me}"))
        heard: dict[str, None] = {}
        for after_ms, name, *hint_target in events:
            at_ms = min(began_ms + after_ms, op.ended_ms)
            if not hint_target:
                heard[name] = None
                self._notes.append((at_ms, name, f"answers {me}"))
            elif hint_target[0]:
                self._notes.append((at_ms, me, f"asks {name} to store a hint for {hint_target[0]}"))
            elif name in behind and name in heard:
                self._notes.append((at_ms, me, f"repairs {name} before responding"))
            else:
                hint = "" if name in owners else " for a hint"
                self._notes.append((at_ms, me, f"asks {name}{hint}"))

    def trace(self) -> Trace | None:
        if not self._ops:
            return None
        first, last = self._ops[0], self._ops[-1]
        notes = sorted(self._notes, key=lambda note: note[0])
        return Trace(
            last.coordinator,
            self._answered,
            [node.shown for op in self._ops for node in op.asked],
            (last.ended_ms - first.started_ms) / 1000,
            self._owners,
            tuple(self._behind),
            tuple(Step((at - first.started_ms) / 1000, node, what) for at, node, what in notes),
        )
