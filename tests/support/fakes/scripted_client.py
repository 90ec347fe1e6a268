"""A client whose responses are scripted by the test."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import dynamo
from dynamo.client.calls import modifying, operations
from dynamo.client.calls.call_context import WriteArgs
from dynamo.client.calls.view import View
from dynamo.client.causality.callers import Callers
from dynamo.client.deadlines import SystemClock
from dynamo.client.encoding.codec import Coder
from dynamo.client.options import Options
from dynamo.client.protocol.metrics import ClientMetrics
from dynamo.client.protocol.op import PAUSE, Op
from dynamo.core.base import messages as m
from dynamo.core.base.messages import Message

N = None
CODER = Coder()


def stored(*values: Any) -> list[list[Any]]:
    """Encode values in their wire format. Pass the newest first."""
    return [[100 - i, CODER.encode("k", value)] for i, value in enumerate(values)]


def get_ok(context: bytes, *values: Any) -> Message:
    return m.GetOk(1, context, stored(*values), ["n1", "n2"], expiry_origin=0)


def put_ok(context: bytes, *siblings: Any) -> Message:
    return m.PutOk(1, context, stored(*siblings), ["n1", "n4"], [["n4", "n2"]], b"own")


class ScriptedDriver:
    def __init__(self, run: Callable[[Any], Any]) -> None:
        self.run = run
        self.engine = None
        self.clock = SystemClock()
        self.callers = Callers()
        self.metrics = ClientMetrics()


class ScriptedClient(View[Any]):
    """A client whose operations get scripted responses. `ops` records the operations sent."""

    def __init__(self, merge: Any = None, **options: Any) -> None:
        driver = ScriptedDriver(lambda flow: self.run(flow, put_ok(b"resolved")))
        super().__init__(driver, Options(**options), Coder(), merge, "default")
        self.ops: list[Op] = []

    __slots__ = ("ops",)

    def run(self, flow: Any, *responses: Message | Exception) -> Any:
        pending = list(responses)
        try:
            op = next(flow)
            while True:
                if op.kind == PAUSE:  # the operation yields its turn on the key
                    op = flow.send(op)
                    continue
                self.ops.append(op)
                given = pending.pop(0)
                if isinstance(given, Exception):
                    op.error = given  # type: ignore[assignment]
                else:
                    op.response = given
                op.done = True
                op = flow.send(op)
        except StopIteration as stop:
            assert pending == [], "some scripted responses were not used"
            return stop.value

    def put(
        self, value: Any, *responses: Message, context: Any = dynamo.AUTO, key: Any = "k"
    ) -> Any:
        return self.run(operations.put(self._calls, key, value, context, WriteArgs()), *responses)

    def delete(self, *responses: Message, context: Any = dynamo.AUTO) -> Any:
        return self.run(operations.delete(self._calls, "k", context, WriteArgs()), *responses)

    def get(self, *responses: Message, default: Any = None, merge: Any = None) -> Any:
        return self.run(operations.get(self._calls, "k", default, merge=merge), *responses)

    def read(self, *responses: Message) -> Any:
        return self.run(operations.read(self._calls, "k"), *responses)

    def modify(self, fn: Callable[[Any], Any], *responses: Message, default: Any = None) -> Any:
        return self.run(modifying.modify(self._calls, "k", fn, default), *responses)

    @property
    def last(self) -> tuple[int, bytes, Any]:
        """The mode, context and value of the last put."""
        op = self.ops[-1]
        payload = op.params.payload
        return op.mode, op.context, CODER.decode("k", payload) if payload else None
