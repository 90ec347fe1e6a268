"""Runs many flows concurrently, for get_many, put_many, scans and imports.

A batch is a flow of lists: it yields the operations to start and receives those that have finished.
It limits the operations in flight so that neither the client nor the nodes have to shed load, and
their bytes so that they do not time out on a slow link (see `pacing`). Each flow's timeout starts
when its first request is sent. Keys whose replicas are failing go last (see `failing_keys`).
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Generator, Iterable, Iterator
from typing import Any

from dynamo.client.calls.backlog import wait_for_backlog
from dynamo.client.calls.failing_keys import FailingKeys
from dynamo.client.calls.pacing import BATCH_BYTES as BATCH_BYTES
from dynamo.client.calls.pacing import TIMEOUTS, ByteWindow, Pacing
from dynamo.client.calls.results import Results
from dynamo.client.errors import QuorumUnavailable
from dynamo.client.protocol.op import Op
from dynamo.core.base.large_messages import value_bytes
from dynamo.core.base.messages import OVERLOADED, VALUE_PAYLOAD, Conflict, Get, GetOk, Put, PutOk
from dynamo.core.base.sort_keys import SortKey

Key = SortKey
type Flow[R] = Generator[Op, Op, R]
BatchFlow = Generator[list[Op], list[Op], Results]
Progress = Callable[[int], Any]  # receives the number of finished keys
Ended = Callable[[Any, Any, Exception | None], None]  # receives the key, and the value or the error

BATCH_OPS = 512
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
_FINAL = frozenset((GetOk, PutOk))


class _Batch:
    """The flows in progress. `ended` is called for each one that finishes."""

    __slots__ = (
        "_bytes",
        "_failing",
        "_fastest_ms",
        "_held",
        "_is_postponed",
        "_late",
        "_listings",
        "_lone",
        "_overhead",
        "_pacing",
        "_received",
        "_rejected",
        "_repeats",
        "_room",
        "_will_write",
        "_window_max",
        "_writes",
        "active",
        "byte_window",
        "ended",
        "issue",
        "window",
    )

    def __init__(
        self,
        ended: Ended,
        pacing: Pacing,
        will_write: bool,
        failing: FailingKeys,
        is_postponed: bool,
    ) -> None:
        self.ended = ended
        self._failing = failing
        self._is_postponed = is_postponed  # whether it runs the keys that `failing` has postponed
        self._pacing = pacing
        self._window_max = min(BATCH_OPS, pacing.options.max_in_flight)
        self.window = float(self._window_max)  # the limit on operations in flight
        self.byte_window: ByteWindow | None = None  # from the first get or put on
        self._writes = False  # whether any operation was a put
        self._will_write = will_write
        self._rejected = False  # whether any operation met an overloaded node
        self._fastest_ms: dict[str, int] = {}  # the lowest put latency of each coordinator
        self.issue: list[Op] = []
        self.active = 0
        self._listings = 0  # active operations without a key, which do not count as bytes
        self._bytes = 0  # the size of the active operations
        self._received = 0  # bytes of values that the byte window has not recorded yet
        self._room = self._overhead = 0  # see `_update_room`
        self._held: deque[tuple[Op, int]] = deque()  # waiting for room, each with its timeout
        self._late: list[Op] = []  # those that may have left a backlog on the link
        self._repeats: list[Op] = []  # the reads among them
        self._lone: Op | None = None  # the active operation, if it has been alone since its start

    @property
    def must_recover(self) -> bool:
        """Whether operations were late, and others wait to be sent after them."""
        return bool(self._late and (self._held or self._repeats))

    def run(self, flows: Iterator[tuple[Any, Flow[Any]]]) -> Generator[list[Op], list[Op]]:
        """Run flows until none is active, and no further one can start."""
        while True:
            self.start(flows)
            if self.active:
                issue, self.issue = self.issue, []
                self.resume((yield issue))
            elif self.must_recover:
                yield from self.recover()
            else:
                return

    # --- starting operations ------------------------------------------------------------------

    def start(self, flows: Iterator[tuple[Any, Flow[Any]]]) -> None:
        """Start the held operations and then new flows, as far as there is room."""
        if self._held and not self._late:
            self._release()
        failing = self._failing if self._failing.sets and not self._is_postponed else None
        while (self.active < self.window and self._room > self._overhead) or not (
            self.active or self._held or self._repeats
        ):
            job = next(flows, None) if failing is None else failing.next_job(flows)
            if job is None:
                break
            key, flow = job
            self._advance(key, flow, None)
        if self.issue:
            self._lone = self.issue[0] if self.active == 1 else None

    def _advance(self, key: Any, flow: Flow[Any], ended: Op | None) -> None:
        """Run one flow until it needs the next operation, or is over."""
        try:
            op = next(flow) if ended is None else flow.send(ended)
        except StopIteration as stop:
            self.ended(key, stop.value, None)
        except Exception as error:
            self.ended(key, None, error)
        else:
            op.batch_entry = (key, flow)
            if not self._writes and op.kind is Put:
                self._writes = True
                self.window = min(self.window, WRITE_OPS)
                self._room = 0
            room = self._room - op.size - self._overhead
            if room < 0 or not op.key:
                self._start_or_hold(op)
            else:
                self._room = room
                self._bytes += op.size
                self.active += 1
                self.issue.append(op)

    def _start_or_hold(self, op: Op) -> None:
        """Handle an operation that may not fit. A later round of a put is never delayed."""
        if op.kind not in (Get, Put) or op.put_id:
            self._issue(op)
            return
        timeout_ms = op.deadline_ms - self._pacing.clock.now_ms()
        if self.byte_window is None:
            self.byte_window = ByteWindow(self._pacing, max(timeout_ms, 1), op.kind is Get)
        if self._held or self._late or not self._fits(op):
            self._held.append((op, timeout_ms))
            self._room = 0
            if self._pacing.on_hold is not None:
                self._pacing.on_hold(op)
        else:
            self._issue(op)

    def _release(self) -> None:
        """Start the held operations that fit. The time that they have waited does not count."""
        clock = self._pacing.clock
        while self._held and self._fits(self._held[0][0]):
            op, timeout_ms = self._held.popleft()
            op.deadline_ms = clock.until_ms(timeout_ms)
            if op.done:  # a read to repeat
                assert self.byte_window is not None, "it has recorded the timeout"
                if not self.byte_window.is_paced or op.deadline_ms <= clock.now_ms():
                    key, flow = op.batch_entry
                    self._advance(key, flow, op)  # with its first error
                    continue
                op.begin_again()
                op.error, op.sent = None, 0
            self._issue(op)
        self._update_room()

    def _fits(self, op: Op) -> bool:
        return self.active == self._listings or op.size + self._overhead <= self._free_bytes()

    def _issue(self, op: Op) -> None:
        self.active += 1
        self._listings += not op.key
        self._bytes += op.size
        self.issue.append(op)
        self._update_room()

    def _free_bytes(self) -> int:
        """Return the bytes that may still be started, including the overhead of each operation."""
        limits, requests = self.byte_window, self.active - self._listings
        if limits is None:
            return 1  # enough to start a flow, but not a get or put
        self._overhead = limits.overhead_bytes
        return limits.free_bytes(requests, self._bytes, self._writes or self._will_write)

    def _update_room(self) -> None:
        """Set `_room` to the bytes that `_advance` may start without further checks."""
        self._room = self._free_bytes()
        if self._held or self._late:
            self._room = 0
        elif self.byte_window is not None and self.byte_window.requests_max < self._window_max:
            self._room = min(self._room, self._overhead + 1)  # each one must be counted

    # --- finishing operations -----------------------------------------------------------------

    def resume(self, finished: list[Op]) -> None:
        """Give operations back to their flows, except for reads that will be repeated."""
        repeated = self._measure(finished)
        self._update_room()
        for op in [op for op in finished if op not in repeated] if repeated else finished:
            if op.failure is not None and op.failure[1].code == OVERLOADED:
                self.window = max(self.window - 1, min(BATCH_OPS_MIN, self._window_max))
                self._rejected = True
            elif op.kind is Put and op.response is not None and self._was_queued(op):
                if self.window > WRITE_OPS_MIN:
                    self.window -= WRITE_STEP
            elif self.window < self._window_max:
                step = WRITE_STEP if op.kind is Put and not self._rejected else 1 / GROWS_EVERY
                self.window = min(self.window + step, self._window_max)
            key, flow = op.batch_entry
            self._advance(key, flow, op)

    def _measure(self, finished: list[Op]) -> list[Op]:
        """Pass the outcomes to the byte window, and return the reads that will be repeated."""
        others: list[Op] = []
        sent, received = 0, self._received
        for op in finished:
            sent += op.size
            if type(op.response) in _FINAL:
                for value in op.response.values:
                    received += len(value[VALUE_PAYLOAD])
            else:
                others.append(op)
        self.active -= len(finished)
        self._bytes -= sent
        for op in others:
            self._listings -= not op.key
            sent -= op.size
            if type(op.response) is Conflict:  # it counts once the put's last round has ended
                received += value_bytes(op.response)
        self._received = received
        if self.byte_window is not None and len(finished) > len(others):
            oldest = next(op for op in finished if type(op.response) in _FINAL)
            took_ms = oldest.ended_ms - oldest.started_ms
            count = len(finished) - len(others)
            self.byte_window.record(count, sent, received, took_ms, type(oldest.response))
            self._received = self._failing.sets_in_a_row = 0
            was_resent = oldest.asked_ms > oldest.started_ms and oldest.failure is None
            if was_resent and self.byte_window.was_queued(took_ms):
                self._late.append(oldest)
        return [op for op in others if self._record_failure(op)]

    def _record_failure(self, op: Op) -> bool:
        """Record an operation that has not succeeded, and return whether it will be repeated."""
        if self.byte_window is None or not op.key:
            return False
        if not self._is_postponed and self._failing.explains(op):
            return False
        if isinstance(op.error, QuorumUnavailable):
            self.byte_window.stop_pacing()
        is_timeout = type(op.error) in TIMEOUTS and (op.sent or op.ended_ms >= op.deadline_ms)
        if not is_timeout:
            return False
        if not self.byte_window.timed_out(op is self._lone, op.failure is not None):
            return False
        self._late.append(op)
        is_repeated = op.kind is Get and op.ticket is None and self.byte_window.may_repeat
        if is_repeated:
            self._repeats.append(op)
        return is_repeated

    def recover(self) -> Generator[list[Op], list[Op]]:
        """Wait for any backlog, and queue the reads to repeat. No operation may be active."""
        assert self.byte_window is not None, "it has recorded the late operations"
        late, self._late = self._late, []
        repeats, self._repeats = self._repeats, []
        # After a successful retry, the node that was asked first may be down.
        since_ms = min(self.byte_window.since_ms if op.error else op.asked_ms for op in late)
        timeout_ms = max(op.deadline_ms - op.started_ms for op in late)
        waited_ms = yield from wait_for_backlog(
            self._pacing, since_ms, timeout_ms, self._failing.silent
        )
        self.byte_window.waited(waited_ms)
        for op in reversed(repeats):
            self._held.appendleft((op, op.deadline_ms - op.started_ms))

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
    flows: Iterable[tuple[Any, Flow[Any]]], ended: Ended, pacing: Pacing, will_write: bool = False
) -> Generator[list[Op], list[Op]]:
    """Run `flows` as capacity allows, and call `ended` with the key and outcome of each.

    With `will_write`, reads get the lower limits of writes, which would queue behind them.
    """
    failing, waiting = FailingKeys(pacing, ended), iter(flows)
    state, postponed_state = _Batch(ended, pacing, will_write, failing, False), None
    yield from state.run(waiting)
    while failing.sets and (postponed := failing.take_postponed()):
        postponed_state = postponed_state or _Batch(ended, pacing, will_write, failing, True)
        yield from postponed_state.run(iter(postponed))
        yield from state.run(waiting)
    if state.byte_window is not None:
        state.byte_window.finish()


def batch(
    flows: Iterable[tuple[Any, Flow[Any]]],
    raise_on_error: bool,
    pacing: Pacing,
    progress: Progress | None = None,
    will_write: bool = False,
) -> BatchFlow:
    """Run (key, flow) pairs and collect the outcomes by key. For `will_write`, see `stream`."""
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

    yield from stream(flows, ended, pacing, will_write)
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
