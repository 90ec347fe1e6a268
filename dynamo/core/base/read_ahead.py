"""Keeps scans and background work from blocking requests on a slow disk.

Before a component reads a page, it asks how many of its rows are cached. If the disk has to be
waited for, the answer is 0, and a *load* reads the rows into the engine's cache over the next
steps, one disk read at a time. The component then asks again, and reads its page as usual.

A load only changes when a page is read and where it ends. Its rows are discarded, so they may be
outdated, and writes need not know about it.

A request that has waited for a load pauses all loads for `PAUSE_FACTOR` times as long. Without
requests, loads run continuously and in longer slices. The load for a message with a timeout does
not wait for a pause with its first read, or once it is *urgent*. It then also goes first.

Loads also detect the slow disk. A job whose loads have not waited for `TRUST_ROWS` rows runs only
one in every `TRUST_MS`, so a fast disk rarely reads a page twice.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any

from dynamo.core.base import messages as m
from dynamo.core.base.node_context import NodeContext
from dynamo.core.base.turn import NEVER_MS

LOAD_MS = 200  # after this long, a page ends at the rows that are loaded
TIMEOUT_SHARE = 4  # a load is urgent, and its page ends, after one part in this many of a timeout
LOAD_BYTES = 1 << 20
PAUSE_FACTOR, PAUSE_MS_MAX = 2, 200
IDLE_MS, IDLE_SLICE_US = 1_000, 10_000  # after this long without requests, slices are this long
SLOW_MS = 5_000  # the disk counts as slow for this long after a load has waited
TRUST_ROWS, TRUST_MS = 1_000, 100
RETRY_MS = 10  # the least interval of background timers while one of them waits for a load
RESULT_MS = 1_000  # how long a finished load waits for its component
WAITING_MAX = 512  # loads, and callbacks; beyond that, pages are read without a load

Reference = Callable[[bytes, bytes], tuple[int, bytes]]  # a row -> the space and key of another
Received = tuple[Any, m.Message, int]  # an entry of a step's inbox
_FOREGROUND = frozenset(
    (m.Get, m.Put, m.Fetch, m.Forward, m.AskId, m.AskIdUnlessSame, m.LookupBatch, m.ReplicateBatch)
)


class NotLoaded(Exception):
    """A query cannot make progress, because `ReadAhead` has refused its rows."""


class _Load:
    """The reads for one page. `rows` is the number that are cached so far."""

    __slots__ = ("callbacks", "ends_ms", "is_whole", "reads", "rows", "urgent_ms")

    def __init__(self, now_ms: int, timeout_ms: int) -> None:
        self.urgent_ms = now_ms + timeout_ms // TIMEOUT_SHARE if timeout_ms else NEVER_MS
        self.ends_ms = min(now_ms + LOAD_MS, self.urgent_ms)
        self.rows = 0
        self.is_whole = False  # no row follows them
        self.reads: Iterator[None] = iter(())
        self.callbacks: list[Callable[[], None]] = []

    def allowed(self, limit: int) -> int:
        """Return the limit for a page that reads only these rows."""
        return limit if self.is_whole else min(limit, self.rows)


_Name = tuple[str, int, bytes, int]  # the job, space, first key and number of ranges or keys


class ReadAhead:
    """A node's loads, which take turns."""

    def __init__(self, context: NodeContext) -> None:
        self._store = context.store
        self._loader = context.store.loader
        self._turn = context.turn
        self.is_slow = False  # if so, every step must call `run`
        self.due_ms = NEVER_MS
        self.waited_step = -1  # the latest step in which a load waited for the disk
        self._loads: dict[_Name, _Load] = {}
        self._results: dict[_Name, tuple[_Load, int]] = {}  # and when each is forgotten
        self._used: list[_Name] = []  # the results that this step has returned
        self._last_refused = _Load(0, 0)
        self._callbacks = 0  # of all loads
        self._resumed: list[Received] = []
        self._trust: dict[str, tuple[int, int]] = {}  # job -> rows without a wait, next load's time
        self._slow_until_ms = self._resume_ms = self._request_ms = -NEVER_MS
        self._refused_step = -1
        self._waited_us = 0  # in `waited_step`

    @property
    def has_requests(self) -> bool:
        """Whether the disk is slow, and there have been requests since it became so."""
        return self._turn.now_ms < self._request_ms + IDLE_MS

    # --- for components ---------------------------------------------------------------------------

    def rows(
        self,
        job: str,
        space: int,
        ranges: Sequence[Sequence[Any]],
        limit: int,
        *,
        reverse: bool = False,
        referenced: Reference | None = None,
        timeout_ms: int = 0,
    ) -> int:
        """Return how many of the first `limit` rows of some ranges may be read now, or 0.

        A range is a start and an end. `referenced` names another row to load for each row.
        """
        if not ranges or self._is_trusted(job):
            return limit
        name = job, space, ranges[0][1 if reverse else 0], len(ranges)
        reads = partial(self._read_ranges, space, ranges, limit, reverse, referenced)
        return self._ask(name, reads, limit, timeout_ms)

    def has_rows(
        self,
        job: str,
        space: int,
        keys: list[bytes],
        referenced: Reference | None = None,
        *,
        timeout_ms: int = 0,
    ) -> bool:
        """Return whether the rows of all these keys may be read now."""
        if not keys or self._is_trusted(job):
            return True
        reads = partial(self._read_rows, space, keys, referenced)
        return bool(self._ask((job, space, keys[0], len(keys)), reads, len(keys), timeout_ms))

    def when_loaded(self, callback: Callable[[], None]) -> None:
        """Call `callback` once the rows that were just refused are loaded.

        A component with a timer needs no callback. It only has to remain due.
        """
        self._last_refused.callbacks.append(callback)
        self._callbacks += 1

    def postpone(self, sender: Any, message: m.Message, sent_at_ms: int) -> None:
        """Handle a message again once the rows that were just refused are loaded."""
        self.when_loaded(partial(self._resumed.append, (sender, message, sent_at_ms)))

    def _is_trusted(self, job: str) -> bool:
        if self._loader is None:
            return True
        trusted_until_ms = self._trust.get(job, (0, -NEVER_MS))[1]
        return self._turn.now_ms < trusted_until_ms and not self._store.slow_reads

    def _ask(
        self, name: _Name, reads: Callable[[_Load], Iterator[None]], limit: int, timeout_ms: int
    ) -> int:
        if name in self._results:
            self._used.append(name)
            return self._results[name][0].allowed(limit)
        if max(len(self._loads), self._callbacks) >= WAITING_MAX:
            return limit
        load = self._loads.get(name)
        if load is None:
            load = _Load(self._turn.now_ms, timeout_ms)
            load.reads = reads(load)
            may_read = timeout_ms > 0 or self._turn.now_ms >= self._resume_ms
            if may_read and self.waited_step != self._turn.step and self._advance(load):
                if self.is_slow:
                    return load.allowed(limit)
                self._record_fast_load(name[0], max(1, load.rows))
                return limit
            self._loads[name] = load
            self._schedule()
        self._last_refused, self._refused_step = load, self._turn.step
        return 0

    def _record_fast_load(self, job: str, rows: int) -> None:
        rows += self._trust.get(job, (0, 0))[0]
        self._trust[job] = rows, self._turn.now_ms + TRUST_MS if rows >= TRUST_ROWS else -NEVER_MS

    # --- loads ------------------------------------------------------------------------------------

    def _read_ranges(
        self,
        space: int,
        ranges: Sequence[Sequence[Any]],
        limit: int,
        reverse: bool,
        referenced: Reference | None,
        load: _Load,
    ) -> Iterator[None]:
        """Load a page and the row after it, which a scan also reads."""
        assert self._loader is not None
        size = 0
        for start, end in ranges:
            for key, value in self._loader.rows(space, start, end, limit - load.rows, reverse):
                is_late = load.rows > 0 and self._turn.now_ms > load.ends_ms
                if load.rows == limit or size >= LOAD_BYTES or is_late:
                    return
                size += len(value)
                yield
                if referenced is not None:
                    size += len(self._loader.row(*referenced(key, value)) or b"")
                    yield
                load.rows += 1
            yield
        load.is_whole = True

    def _read_rows(
        self, space: int, keys: list[bytes], referenced: Reference | None, load: _Load
    ) -> Iterator[None]:
        assert self._loader is not None
        size = 0
        for key in keys:
            if size >= LOAD_BYTES:  # pages are no larger, and more might not stay in the cache
                return
            value = self._loader.row(space, key) or b""
            size += len(value)
            load.rows += 1
            yield
            if value and referenced is not None:
                size += len(self._loader.row(*referenced(key, value)) or b"")
                yield

    def _next_load(self) -> _Name | None:
        """Return the load that may read now, if any."""
        if not self._loads or self.waited_step == self._turn.step:
            return None
        name = min(self._loads, key=lambda name: self._loads[name].urgent_ms)
        if self._loads[name].urgent_ms <= self._turn.now_ms:
            return name
        return next(iter(self._loads)) if self._turn.now_ms >= self._resume_ms else None

    def _schedule(self) -> None:
        times = (min(load.urgent_ms, self._resume_ms) for load in self._loads.values())
        self.due_ms = max(self._turn.now_ms, min(times, default=NEVER_MS))

    def _advance(self, load: _Load) -> bool:
        """Run one slice of a load, and return whether it has finished."""
        assert self._loader is not None
        is_done, waited_us = self._loader.run(load.reads, 0 if self.has_requests else IDLE_SLICE_US)
        if waited_us:
            self.waited_step, self._waited_us = self._turn.step, waited_us
            self.is_slow, self._slow_until_ms = True, self._turn.now_ms + SLOW_MS
            self._trust.clear()
        return is_done

    # --- for the node -----------------------------------------------------------------------------

    def begin_step(self, inbox: list[Received]) -> None:
        """Forget old results, and pause if the inbox has requests that waited for a load."""
        now_ms = self._turn.now_ms
        for name in self._used + [x for x, (_, at_ms) in self._results.items() if at_ms <= now_ms]:
            self._results.pop(name, None)
        self._used.clear()
        if any(_is_foreground(message) for _, message, _ in inbox):
            self._request_ms = now_ms
            if self.waited_step == self._turn.step - 1:
                pause_ms = 1 + PAUSE_FACTOR * self._waited_us // 1_000
                self._resume_ms = now_ms + min(pause_ms, PAUSE_MS_MAX)

    def run(self) -> list[Received]:
        """Continue the loads until one has waited. Return the messages to handle again."""
        now_ms = self._turn.now_ms
        while (name := self._next_load()) is not None:
            load = self._loads.pop(name)
            if not self._advance(load):
                self._loads[name] = load
                continue
            self._results[name] = load, now_ms + RESULT_MS
            self._callbacks -= len(load.callbacks)
            for callback in load.callbacks:
                callback()
            self._turn.awake = True
        self._schedule()
        self.is_slow = bool(self._loads or self._results) or now_ms < self._slow_until_ms
        resumed = self._resumed[:]
        self._resumed.clear()
        return resumed

    def earliest_retry_ms(self) -> int:
        """Return the time before which timers need not run, unless a load finishes."""
        is_refused = self._refused_step == self._turn.step
        return self._turn.now_ms + RETRY_MS if is_refused else -NEVER_MS


def _is_foreground(message: m.Message) -> bool:
    """Whether a client waits for this message. Hints and repairs have no actor."""
    return type(message) in _FOREGROUND or (type(message) is m.Replicate and bool(message.actor))
