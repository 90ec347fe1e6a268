"""Cancels the slow requests of a batch that has enough responses without them.

A node that the client has found to be down is not waited for. Any other gets as long again as the
necessary responses took, and at least the time after which a read is hedged. A cancelled operation
finishes with neither a response nor an error.
"""

from __future__ import annotations

from collections.abc import Callable, Generator

from dynamo.client.calls.batch import BatchFlow
from dynamo.client.calls.node_requests import is_to_avoided_node
from dynamo.client.calls.results import Results
from dynamo.client.protocol.budget import HEDGE_MS_MIN
from dynamo.client.protocol.op import Op
from dynamo.client.protocol.waits import Interrupt, Timer
from dynamo.core.base.messages import Message


def cancelling_spare(
    flow: BatchFlow, kind: type[Message], has_enough: Callable[[], bool]
) -> BatchFlow:
    """Run `flow`, and cancel its requests of this kind if they are late after `has_enough()`.

    Nothing is left in flight, so another batch can follow in the same run of a driver.
    """
    requests: dict[Op, None] = {}  # unfinished, of this kind
    own: list[Timer] = []  # unfinished timers and interrupts
    finished: list[Op] = []
    timer: Timer | None = None
    try:
        ops = next(flow)
        while True:
            requests.update((op, None) for op in ops if op.kind is kind)
            ended = [op for op in finished if op.kind is kind]
            added: list[Timer] = []
            if timer is not None and timer in finished:
                added, timer = [Interrupt(op) for op in requests], None
            elif timer is None and requests and ended and has_enough():
                timer = Timer(_cancel_at_ms(ended[-1], list(requests)))
                added = [timer]
            own += added
            finished = yield [*ops, *added]
            others = [op for op in finished if op not in own]
            own = [op for op in own if op not in finished]
            for op in others:
                requests.pop(op, None)
            ops = flow.send(others) if others else []
    except StopIteration as stop:
        results: Results = stop.value
    yield from _finish(own)
    return results


def _cancel_at_ms(last: Op, spare: list[Op]) -> int:
    """Return when to cancel the spare requests. `last` is the one that made them spare."""
    if all(is_to_avoided_node(op) for op in spare):
        return last.ended_ms
    return last.ended_ms + max(HEDGE_MS_MIN, last.ended_ms - last.started_ms)


def _finish(timers: list[Timer]) -> Generator[list[Op], list[Op]]:
    ops: list[Op] = [Interrupt(timer) for timer in timers]
    left = len(timers) + len(ops)
    while left:
        left -= len((yield ops))
        ops = []
