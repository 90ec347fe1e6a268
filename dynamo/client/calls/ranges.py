"""The state machine of a range read over one group. It does no I/O.

    list    a coordinator returns the next keys that any of R replicas has (see core `ranges`)
    read    each of them is read at R, and yielded if it has a value

A page has the small values on which those replicas agree, and these need no get. A count needs none
for any key on which they agree.

The limit counts entries after they are read, so tombstones and stale replicas cannot shorten the
result. A page may be empty and still have a successor. Nothing is in flight between fetches.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Generator, Iterable
from itertools import islice

from msgspec.structs import replace

from dynamo.client.calls.batch import Flow, batch
from dynamo.client.calls.pacing import Pacing
from dynamo.client.calls.page_limit import PageLimit, page_bytes
from dynamo.client.calls.responses import response_of
from dynamo.client.calls.scan import READ_BYTES, Fetch, ScannedKey, as_read
from dynamo.client.calls.scan_pages import Agreed
from dynamo.client.errors import (
    ConfigurationError,
    KeyInvalid,
    KeyTooLong,
    QuorumTimeout,
    WrongType,
)
from dynamo.client.protocol.op import Op
from dynamo.client.protocol.outcomes import refused
from dynamo.client.protocol.params import GetParams, RangeParams
from dynamo.core.base import messages as m
from dynamo.core.base import sort_keys
from dynamo.core.base.sort_keys import SortKey

PAGE_KEYS = 256  # listed per request
BOUND_BYTES_MAX = 65_536


def affordable(largest: int) -> int:
    """Return how many keys to read at once if their values have up to `largest` bytes."""
    return max(READ_BYTES // max(largest, 1), 1)


def encoded(key: SortKey) -> bytes:
    """Encode a caller's sort key, or raise WrongType or KeyInvalid."""
    try:
        return sort_keys.encode(key)
    except TypeError as error:
        raise WrongType(str(error)) from None
    except ValueError as error:
        raise KeyInvalid(str(error), key=key) from None


def span_of(
    start: SortKey | None = None,
    stop: SortKey | None = None,
    prefix: str | bytes = "",
    after: SortKey | None = None,
    reverse: bool = False,
) -> m.Span:
    """Intersect the bounds of a `range` call."""
    if type(reverse) is not bool:
        raise ConfigurationError(f"reverse must be True or False, not {reverse!r}")
    if not isinstance(prefix, str | bytes):
        raise WrongType(
            f"prefix must be str or bytes, not {type(prefix).__name__}",
            hint="Use start and stop for integers and datetimes",
        )
    low = b"" if start is None else _bound(start)
    high = sort_keys.END if stop is None else _bound(stop)
    if reverse and low > high:
        raise ConfigurationError(
            f"start={start!r} is above stop={stop!r}: start is the lower bound, also with reverse"
        )
    if prefix:
        low, high = max(low, _bound(prefix)), min(high, sort_keys.after_prefix(encoded(prefix)))
    span = m.Span(low, high, reverse, PAGE_KEYS)
    return span if after is None else _beyond(span, _bound(after))


def _bound(key: SortKey) -> bytes:
    raw = sort_keys.TEXT if isinstance(key, str | bytes) and not key else encoded(key)
    if (size := len(raw) - len(sort_keys.TEXT)) > BOUND_BYTES_MAX:
        raise KeyTooLong(f"a range bound has {size:,} bytes; the limit is {BOUND_BYTES_MAX:,}")
    return raw


def _beyond(span: m.Span, key: bytes) -> m.Span:
    """Return the part of a span that follows `key` in its direction."""
    if span.reverse:
        return replace(span, high=min(span.high, key))
    return replace(span, low=max(span.low, key + b"\0"))


class RangeWalk:
    """One range read. Like `scan.ScanWalk`, it alternates between `fetch` and `take`."""

    def __init__(
        self,
        head: bytes,
        span: m.Span,
        limit: int | None,
        level: int,
        pacing: Pacing,
        until: Callable[[], int],
        get: Callable[[bytes], Flow[Op]],
        clock: Callable[[], int],
        needs_get: Callable[[bytes], bool],
        expected: Iterable[bytes] = (),
    ) -> None:
        """`head` is the group prefix, `level` the wire value of r, `clock` is `logical_time`.

        `until` returns a request's deadline, and `get` reads a full key. The full keys in
        `expected` are read even if no replica lists them, for a session's read-your-writes.
        `needs_get` selects the full keys for which the agreement of R replicas is not enough.
        """
        if limit is not None and (type(limit) is not int or limit < 0):
            raise ConfigurationError(f"limit must be a whole number, 0 or more, not {limit!r}")
        self._head = head
        self._span = span  # not listed yet
        self._left = limit
        self._level = level
        self._options = pacing.options
        self._pacing = pacing
        self._until = until
        self._get = get
        self._clock = clock
        self._needs_get = needs_get
        self._expected = [full[len(head) :] for full in expected if full.startswith(head)]
        self._keys: deque[bytes] = deque()  # listed and not read
        self._agreed: dict[bytes, Agreed] = {}  # those among them that need no get
        self._limit = PageLimit(self._options.timeout_ms)
        self._ready: deque[ScannedKey] = deque()
        self.largest = 0  # the size of the largest row in `_keys` when it was listed
        self._absent = 0  # listed keys without a value; later pages allow for as many again

    @property
    def complete(self) -> bool:
        """Whether every entry has been taken."""
        exhausted = not self._keys and self._span.low >= self._span.high
        return not self._ready and (exhausted or self._left == 0)

    def take(self) -> ScannedKey | None:
        """Return the next key, or None if `fetch` must run first."""
        return self._ready.popleft() if self._ready else None

    def fetch(self) -> Fetch:
        """Fetch until a key is ready or the range is complete. It can be repeated after errors."""
        while not self._ready and not self.complete:
            yield from self._read() if self._keys else self._list(self._limit.bytes)

    def list_keys(self) -> Generator[list[Op], list[Op], list[bytes]]:
        """Return the full keys that may have a value, without reading them."""
        while self._span.low < self._span.high:
            yield from self._list(0)
        return [self._head + key for key in self._keys]

    def count(self) -> Generator[list[Op], list[Op], int]:
        """Take all remaining entries, and return their number."""
        total = 0
        while not self.complete:
            if self._keys:
                yield from self._read()
            else:
                agreed = yield from self._list(0)
                counted = {*islice([key for key in self._keys if key in agreed], self._left)}
                self._keys = deque(key for key in self._keys if key not in counted)
                total += len(counted)
                if self._left is not None:
                    self._left -= len(counted)
            total += len(self._ready)
            self._ready.clear()
        return total

    def _wanted(self) -> int:
        return PAGE_KEYS if self._left is None else min(self._left + self._absent, PAGE_KEYS)

    def _list(self, value_bytes: int) -> Generator[list[Op], list[Op], set[bytes]]:
        """List the next page, and return its keys that are known to have a value."""
        span = replace(self._span, limit=self._wanted())
        params = RangeParams(r=self._level, span=span, value_bytes=value_bytes)
        began = self._clock()
        op = Op(m.Range, self._head, self._until(), params, tries=self._options.tries)
        yield [op]
        if op.sent > 1 or op.error is not None:
            self._limit.restart()
        if isinstance(op.error, QuorumTimeout) and op.failure is None:
            yield from self._check_release(op)
        page: m.RangeIs = response_of(op)
        named = [*page.keys, page.upto] if page.upto else page.keys
        if not all(span.low <= key < span.high for key in named):
            raise m.Malformed(f"{op.coordinator} listed a key outside the range")
        rest = self._span = _beyond(span, page.upto) if page.upto else replace(span, high=b"")
        expected = [
            key
            for key in self._expected
            if span.low <= key < span.high and not rest.low <= key < rest.high
        ]
        self.largest = max(page.largest, self.largest if self._keys else 0)
        self._keys.extend(sorted({*page.keys, *expected}, reverse=span.reverse))
        if op.sent <= 1:
            size = page_bytes(page.keys, page.agreed.values())
            self._limit.record(size, op.ended_ms - op.started_ms)
        agreed = {key for key in page.agreed if not self._needs_get(self._head + key)}
        self._agreed = {
            key: Agreed(row, page.acked, op, op.started_ms, began)
            for key in agreed
            if (row := page.agreed[key]) is not None
        }
        return agreed

    def _check_release(self, unanswered: Op) -> Fetch:
        """Raise the reason if the nodes predate groups. They ignore RANGE, but reject a get."""
        until = unanswered.ended_ms + (unanswered.deadline_ms - unanswered.started_ms) // 8
        probe = Op(m.Get, self._head + encoded(0), min(until, self._until()), GetParams(r=1))
        yield [probe]
        if isinstance(probe.error, ConfigurationError) and probe.failure is not None:
            raise refused(unanswered, *probe.failure, probe.ended_ms)

    def _read(self) -> Fetch:
        keys = list(islice(self._keys, self._wanted()))
        unread, count = [key for key in keys if key not in self._agreed], affordable(self.largest)
        if len(unread) > count:
            del keys[keys.index(unread[count]) :], unread[count:]
        began = self._clock()
        reads = ((key, self._get(self._head + key)) for key in unread)
        results = yield from batch(reads, False, self._pacing)
        for key in keys:
            agreed = self._agreed.get(key)
            error = None if agreed else results.failed.get(key) or results.found[key].error
            if self._left == 0 or (error is not None and self._ready):
                break
            if error is not None:
                raise error
            self._keys.popleft()
            full = self._head + key
            scanned = (
                as_read(full, agreed) if agreed else ScannedKey(full, results.found[key], began)
            )
            if not scanned.response.values:
                self._absent += 1
                continue
            self._ready.append(scanned)
            if self._left is not None:
                self._left -= 1
