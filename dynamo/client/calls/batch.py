"""Runs many flows concurrently, for get_many, put_many, scans and imports.

A batch is a flow of lists: it yields the operations to start and receives those that have finished.
It limits the operations in flight so that neither the client nor the nodes have to shed load. Each
flow's timeout starts when that flow starts.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable
from typing import Any, TypeVar

from dynamo.client.calls.results import Results
from dynamo.client.options import Options
from dynamo.client.protocol.op import Op
from dynamo.core.base.messages import OVERLOADED, Put
from dynamo.core.base.sort_keys import SortKey

R = TypeVar("R")
Key = SortKey
Flow = Generator[Op, Op, R]
BatchFlow = Generator[list[Op], list[Op], Results]
Progress = Callable[[int], Any]  # receives the number of finished keys
Ended = Callable[[Any, Any, Exception | None], None]  # receives the key, and the value or the error

BATCH_OPS = 512
BATCH_BYTES = 16 << 20
# The window shrinks by one for each overload rejection, and grows by one per GROWS_EVERY other
# responses. Otherwise a few batches can keep a ring busy with refusals.
BATCH_OPS_MIN = 16
GROWS_EVERY = 32
# Writes start with a smaller window, which follows their latency: it grows until they queue for
# QUEUED_MS, which is less than the wait at which a node rejects them (`admission.WAIT_MS`).
WRITE_OPS, WRITE_OPS_MIN = 100, 64
QUEUED_MS = 25
WRITE_STEP = 0.25  # per response, so the window changes by a quarter per round trip
# Drivers resume this many operations at a time, and send their successors before taking more. If a
# whole window travelled together, the client, coordinator and replicas would take turns to idle.
SLICE_OPS = 128
PROGRESS_KEYS = 100  # finished keys between calls of `progress`
MISSING: Any = object()  # what a get in a batch returns for a key without a value


class _Batch:
    """The flows in progress. `ended` is called for each one that finishes."""

    __slots__ = (
        "_fastest_ms",
        "_rejected",
        "_window_max",
        "_writes",
        "active",
        "bytes",
        "ended",
        "issue",
        "window",
    )

    def __init__(self, ended: Ended, most: int) -> None:
        self.ended = ended
        self._window_max = most
        self.window = float(most)  # the limit on operations in flight
        self._writes = False  # whether any operation was a put
        self._rejected = False  # whether any operation met an overloaded node
        self._fastest_ms: dict[str, int] = {}  # the lowest put latency of each coordinator
        self.issue: list[Op] = []
        self.active = 0
        self.bytes = 0

    def advance(self, key: Any, flow: Flow[Any], ended: Op | None) -> None:
        """Run one flow until it needs the next operation, or is over."""
        try:
            op = next(flow) if ended is None else flow.send(ended)
        except StopIteration as stop:
            self.ended(key, stop.value, None)
        except Exception as error:
            self.ended(key, None, error)
        else:
            if not self._writes and op.kind is Put:
                self._writes = True
                self.window = min(self.window, WRITE_OPS)
            op.batch_entry = (key, flow)
            self.issue.append(op)
            self.active += 1
            self.bytes += op.size

    def resume(self, ended: Op) -> None:
        """Give an operation back to its flow."""
        self.active -= 1
        self.bytes -= ended.size
        if ended.failure is not None and ended.failure[1].code == OVERLOADED:
            self.window = max(self.window - 1, min(BATCH_OPS_MIN, self._window_max))
            self._rejected = True
        elif ended.kind is Put and ended.response is not None and self._was_queued(ended):
            if self.window > WRITE_OPS_MIN:
                self.window -= WRITE_STEP
        elif self.window < self._window_max:
            step = WRITE_STEP if ended.kind is Put and not self._rejected else 1 / GROWS_EVERY
            self.window = min(self.window + step, self._window_max)
        key, flow = ended.batch_entry
        self.advance(key, flow, ended)

    def _was_queued(self, put: Op) -> bool:
        """Whether a put took longer than the network and the disks explain."""
        took_ms = put.ended_ms - put.asked_ms
        fastest_ms = self._fastest_ms.get(put.coordinator)
        if fastest_ms is None or took_ms < fastest_ms:
            self._fastest_ms[put.coordinator] = fastest_ms = took_ms
        return took_ms > fastest_ms + QUEUED_MS


def take_slice(finished: list[Op]) -> list[Op]:
    """Remove and return the oldest finished operations. Another thread may be appending more."""
    taken = finished[:SLICE_OPS]
    del finished[: len(taken)]
    return taken


def stream(
    flows: Iterable[tuple[Any, Flow[Any]]], ended: Ended, options: Options
) -> Generator[list[Op], list[Op], None]:
    """Run `flows` as capacity allows, and call `ended` with the key and outcome of each."""
    state = _Batch(ended, min(BATCH_OPS, options.max_in_flight))
    waiting = iter(flows)
    bytes_max = min(BATCH_BYTES, options.max_queued_bytes // 2)
    exhausted = False
    while True:
        while not exhausted and state.active < state.window and state.bytes < bytes_max:
            job = next(waiting, None)
            if job is None:
                exhausted = True
            else:
                key, flow = job
                state.advance(key, flow, None)
        if not state.active:
            return
        issue, state.issue = state.issue, []
        for op in (yield issue):
            state.resume(op)


def batch(
    flows: Iterable[tuple[Any, Flow[Any]]],
    raise_on_error: bool,
    options: Options,
    progress: Progress | None = None,
) -> BatchFlow:
    """Run (key, flow) pairs and collect the outcomes by key."""
    results = Results()
    done = 0

    def ended(key: Any, value: Any, error: Exception | None) -> None:
        nonlocal done
        done += 1
        if progress is not None and not done % PROGRESS_KEYS:
            progress(done)
        if error is not None:
            results.failed[key] = error
        elif value is MISSING:
            results.missing.append(key)
        else:
            results.found[key] = value

    yield from stream(flows, ended, options)
    if progress is not None and done % PROGRESS_KEYS:
        progress(done)
    if raise_on_error:
        results.check()
    return results


def deferred(begin: Callable[[], Flow[Any]]) -> Flow[Any]:
    """Create a flow lazily, so that a value that cannot be encoded fails only its own key."""
    return (yield from begin())


def failing(error: Exception) -> Flow[Any]:
    """A flow that raises `error` when it starts. Unlike `deferred`, it costs other keys nothing."""
    yield from ()
    raise error
