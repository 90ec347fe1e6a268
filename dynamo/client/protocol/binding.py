"""Restricts a scan, watch, session or batch to the ring that first responded to it.

Their state describes that ring's data, so they must not continue after the client has switched to a
recreated ring. The engine fails their operations with WrongRing before it sends them.
"""

from __future__ import annotations

from collections.abc import Generator
from typing import Any

from dynamo.client.errors import WrongRing
from dynamo.client.protocol.op import Op
from dynamo.client.protocol.ring_identity import RingConstraint


class Binding(RingConstraint):
    """A ring constraint that can be applied to a client and to its flows."""

    __slots__ = ()

    def check(self, driver: Any) -> None:
        """Raise WrongRing if the client with this driver has switched rings."""
        engine = driver.engine  # a fake client has none
        if engine is not None and (error := self.error(engine.discovery.ring_id)):
            raise error

    def apply[Step: (Op, list[Op]), R](
        self, flow: Generator[Step, Step, R], interrupt: bool = True
    ) -> Generator[Step, Step, R]:
        """Run a flow or a batch flow with this binding.

        With `interrupt`, WrongRing is raised inside the flow, which might otherwise retry it.
        """
        try:
            step = next(flow)
            while True:
                for op in _listed(step):
                    op.binding = self
                finished = yield step
                error = _wrong_ring(_listed(finished)) if interrupt else None
                step = flow.send(finished) if error is None else flow.throw(error)
        except StopIteration as stop:
            result: R = stop.value
            return result


def _listed(step: Op | list[Op]) -> list[Op]:
    return step if isinstance(step, list) else [step]


def _wrong_ring(ops: list[Op]) -> WrongRing | None:
    errors = [op.error for op in ops if isinstance(op.error, WrongRing)]
    return max(errors, key=lambda error: error.maybe_applied) if errors else None


class BoundDriver:
    """A client's driver that applies a binding to every call, for the views of a session."""

    __slots__ = ("_binding", "driver")

    def __init__(self, driver: Any, binding: Binding) -> None:
        self.driver: Any = driver.driver if isinstance(driver, BoundDriver) else driver
        self._binding = binding

    def __getattr__(self, name: str) -> Any:
        return getattr(self.driver, name)

    def run(self, flow: Generator[Op, Op, Any]) -> Any:
        """Run a flow. The result is awaitable if the driver's is."""
        return self.driver.run(self._binding.apply(flow))

    def run_batch(self, flow: Generator[list[Op], list[Op], Any]) -> Any:
        """Run a batch flow, which reports WrongRing like any other failure."""
        return self.driver.run_batch(self._binding.apply(flow, interrupt=False))
