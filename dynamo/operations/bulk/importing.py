"""Stores the records of an import idempotently.

Each line is compared with the stored key, and only missing siblings are written:

- In the source cluster, the put uses the line's context, so later writes survive.
- In another cluster, that context is invalid, so the put is blind.
- A {"key", "value"} line replaces the value just read. It is skipped if the key has siblings.
- In a last-write-wins bucket, an existing key is left unchanged. Any put there replaces all values,
  so an old export would overwrite newer data.
- In a lost range, a key is written even if it is equal, because that makes it readable again.

The comparison is needed because a put with an unknown outcome may have been applied. Retries within
one call share a put id and are deduplicated, but a new call has a new id and could create a
duplicate sibling. Each line therefore gets one call with a long deadline. Only after that fails is
the key read again, and rewritten if the value is missing.

While most keys turn out to be new, the read is skipped: a single value is first sent as a put that
succeeds only if the key does not exist, which takes one round trip instead of two.
"""

from __future__ import annotations

import time
from collections import Counter, deque
from collections.abc import Iterable, Iterator

from dynamo.admin.progress import Advance
from dynamo.client.api.raw import Raw, Stored, StoredKey
from dynamo.client.calls.batch import Flow
from dynamo.client.errors import (
    BadContext,
    ConfigurationError,
    DynamoError,
    KeyTooLong,
    OperationError,
    TooManySiblings,
    ValueTooLarge,
    WrongRing,
)
from dynamo.core.base import messages as m
from dynamo.core.cluster.ring import split_key
from dynamo.core.values.context import peek
from dynamo.core.values.crdt import covers
from dynamo.operations.bulk.crdt_states import content, is_absorbed, is_state
from dynamo.operations.bulk.import_items import ImportItem, RecordPosition, RecordProblems
from dynamo.operations.bulk.records import EXPIRED, BadLine, Record, parse_line

# A batch is completed, with retries, before the next one is read. The end of a batch leaves the
# ring idle for a moment: with 4,000 records an import took a fifth longer.
BATCH_LINES = 20_000
BATCH_BYTES = 32 << 20
TREND_MAX = 64  # how many keys it takes to switch between reading first and writing first
RETRY_S = 30.0  # for the lines of one batch, from their first failure
PAUSE_S = 0.25
# One client call, long enough to fail over from a crashed node.
CALL_S, CALL_TRIES = 10.0, 12

WRITTEN, PRESENT, NOT_RESTORED = "written", "present", "not restored"
_SIBLING = "stored as a sibling of an existing value"
_REASONS: tuple[tuple[type[Exception], str], ...] = (
    (m.Malformed, "a value that cannot be stored"),
    (KeyTooLong, "key too long"),
    (ValueTooLarge, "value too large"),
    (TooManySiblings, "too many siblings"),
    (BadContext, "context of another key"),
    (ConfigurationError, "refused by the ring"),
    (OperationError, "refused by the ring"),
)


class SkippedRecord(Exception):
    """A line cannot be imported, and retrying would not help."""


class ImportStalled(DynamoError):
    """The ring did not accept some lines before the retry deadline."""


class Importer:
    """Stores items in batches, and counts their outcomes."""

    def __init__(
        self, raw: Raw, bucket: bytes = b"default", advance: Advance | None = None
    ) -> None:
        """`bucket` is the default bucket of `run`. `advance` receives the size of each batch."""
        self._raw = raw
        raw.allow_lost()
        self._bucket = bucket
        self._advance = advance
        properties = raw.properties().items()
        self._lww_buckets = {name for name, held in properties if held["conflicts"] == "newest"}
        self._ttl_buckets = {name for name, held in properties if held["ttl_ms"]}
        self._pending: dict[RecordPosition, ImportItem] = {}  # read, but not confirmed as stored
        self._failed: dict[RecordPosition, Exception] = {}
        # For each key in progress, its later records, if it has any.
        self._queues: dict[bytes, deque[ImportItem] | None] = {}
        self._last: RecordPosition | None = None
        self._read_error: Exception | None = None
        self._trend = 0  # not negative while most keys are new
        self._retrying = False
        self._is_wrong_ring = False  # the ring was recreated, so no further line can be stored
        self.outcomes: Counter[str] = Counter()
        self.skips, self.warnings = RecordProblems(), RecordProblems()
        self.lines = 0
        self.same_cluster: bool | None = None  # whether contexts are from this cluster, once known

    @property
    def next_line(self) -> int | None:
        """The first line of the current batch that is not confirmed as stored."""
        return min(self._pending).line if self._pending else None

    @property
    def resume_at(self) -> RecordPosition | None:
        """Where to continue after an interruption, or None if no record has been read."""
        following = self._last and RecordPosition(self._last.line + 1, self._last.record + 1)
        return min(self._pending, default=following)

    def run(self, lines: Iterator[tuple[int, bytes]]) -> None:
        """Import numbered lines of an export. Raises ImportStalled."""

        def items() -> Iterator[ImportItem]:
            for number, line in lines:
                self.lines += 1
                try:
                    yield ImportItem(
                        RecordPosition(number, number), parse_line(line, self._bucket), len(line)
                    )
                except BadLine as error:
                    self.skips.add(error.reason, number)

        self.store(items(), may_block=True)

    def store(self, items: Iterator[ImportItem], may_block: bool = False) -> None:
        """Store all items. Raises ImportStalled, or an error of `items` after the earlier items.

        Items are parsed while requests are in flight, unless reading `may_block` and time them out.
        """
        while True:
            before, batch = self._last, self._batch(items)
            self._attempt(list(batch) if may_block else batch, retrying=False)
            give_up_s = time.monotonic() + RETRY_S
            while self._pending:
                if self._is_wrong_ring or time.monotonic() >= give_up_s:
                    raise self._stalled_error()
                time.sleep(PAUSE_S)
                self._attempt(list(self._pending.values()), retrying=True)
            if self._read_error is not None:
                raise self._read_error
            if self._last is before:
                return

    def _batch(self, items: Iterator[ImportItem]) -> Iterator[ImportItem]:
        count = size = 0
        try:
            for item in items:
                self._pending[item.position] = item
                self._last = item.position
                yield item
                count, size = count + 1, size + item.size
                if count >= BATCH_LINES or size >= BATCH_BYTES or self._failed:
                    break
        except (DynamoError, OSError) as error:
            self._read_error = error
        if self._advance is not None:
            self._advance(count)

    def _attempt(self, items: Iterable[ImportItem], retrying: bool) -> None:
        """Try each item once. Items with the same key are stored in order."""
        self._retrying = retrying
        self._failed.clear()
        self._queues.clear()

        def flows() -> Iterator[tuple[bytes, Flow[None]]]:
            for item in items:
                full = item.record.full
                if full not in self._queues:
                    self._queues[full] = None
                    yield full, self._drain(full, item)
                elif (queue := self._queues[full]) is not None:
                    queue.append(item)
                else:
                    self._queues[full] = deque((item,))
                if self._is_wrong_ring:
                    return

        self._raw.stream(flows(), _raise_error)

    def _drain(self, full: bytes, item: ImportItem) -> Flow[None]:
        """Store an item and its key's queue, which stays after a temporary error to hold others."""
        while True:
            try:
                outcome = yield from self._store(item)
                self.outcomes[outcome] += 1
            except SkippedRecord as error:
                self._skip(item, str(error))
            except Exception as error:
                self._is_wrong_ring |= isinstance(error, WrongRing)
                if getattr(error, "retryable", False) or isinstance(error, WrongRing):
                    self._failed[item.position] = error
                    return
                self._skip(item, _reason(error), str(error))
            del self._pending[item.position]
            if not (queue := self._queues[full]):
                del self._queues[full]
                return
            item = queue.popleft()

    def _skip(self, item: ImportItem, reason: str, advice: str = "") -> None:
        self.skips.add(reason, *item.position, advice)

    def _pending_text(self) -> str:
        return f"line {min(self._failed).line:,} and {len(self._pending) - 1:,} more"

    def _stalled_error(self) -> ImportStalled:
        failed = self._failed
        within = "" if self._is_wrong_ring else f" within {RETRY_S:g} s"
        return ImportStalled(
            f"could not store {self._pending_text()}{within}: {failed[min(failed)]}",
            maybe_applied=any(getattr(e, "maybe_applied", False) for e in failed.values()),
        )

    # --- one record ---------------------------------------------------------------------------

    def _store(self, item: ImportItem) -> Flow[str]:
        """Compare a record with the ring, and write what is missing."""
        record = item.record
        payloads = unexpired(record, self._raw.wall_ms()) if record.ends_ms else record.payloads
        if not payloads:
            raise SkippedRecord(EXPIRED)
        if self._may_write_first(record):
            reply = yield from self._write(item, payloads[0], b"", m.IF_SAME)
            if type(reply) is not m.Conflict:  # the key did not exist
                if reply.values:
                    yield from self._replace_missed(item, reply)
                if self._trend < TREND_MAX:
                    self._trend += 1
                return WRITTEN
        current = yield from self._raw.read(record.full, item.size)
        self._trend = max(-TREND_MAX, min(self._trend + (-1 if current.values else 1), TREND_MAX))
        if current.is_lost and current.values and _supersedes(record, current):
            return (yield from self._replace_lost(item, payloads, current))
        if not record.plain:
            return (yield from self._merge(item, payloads, current))
        return (yield from self._replace(item, payloads[0], current))

    def _replace(self, item: ImportItem, payload: bytes, current: StoredKey) -> Flow[str]:
        """Make a plain record the key's value, unless the key has siblings."""
        record = item.record
        wanted = Stored(payload, record.ends_ms.get(payload, 0))
        by_default = not wanted.expires_ms and split_key(record.full)[0] in self._ttl_buckets
        if not item.ttl_ms and (
            wanted in current.values or (by_default and wanted.payload in current.payloads)
        ):
            return PRESENT
        if len(current.values) > 1 and not current.identical:
            raise SkippedRecord("several values are there already")
        yield from self._write(item, payload, current.context)
        return WRITTEN

    def _replace_lost(
        self, item: ImportItem, payloads: list[bytes], current: StoredKey
    ) -> Flow[str]:
        """Replace the values that are left of a key in a lost range."""
        if _is_older(current, item.record):
            self.same_cluster = True
        for payload in reversed(payloads):
            yield from self._write(item, payload, current.context)
        return WRITTEN

    def _may_write_first(self, record: Record) -> bool:
        if self._retrying or self._trend < 0 or is_state(record.payloads[0]):
            return False
        return record.plain or (
            len(record.payloads) == 1
            and (self.same_cluster is False or not record.context)
            and split_key(record.full)[0] not in self._lww_buckets
        )

    def _replace_missed(self, item: ImportItem, reply: m.WithValues) -> Flow[None]:
        """Handle a key that was new to a stale coordinator, although another replica has it."""
        (payload,) = item.record.payloads
        stored = StoredKey.of(reply).payloads
        equal = set(stored) == {payload}
        if len(stored) == 2 and (equal or (item.record.plain and not any(map(is_state, stored)))):
            yield from self._write(item, payload, reply.context)
        else:
            self._warn(item, _SIBLING)

    def _merge(self, item: ImportItem, payloads: list[bytes], current: StoredKey) -> Flow[str]:
        """Add an exported line to the key without replacing newer data."""
        record, stored = item.record, current.payloads
        is_last_write_wins = split_key(record.full)[0] in self._lww_buckets
        if is_last_write_wins and len(set(payloads)) > 1 and not all(map(is_state, payloads)):
            self.warnings.add("siblings dropped by a last-write-wins bucket", *item.position)
            payloads = payloads[:1]
        saved = StoredKey.joined([Stored(payload) for payload in payloads])
        missing = list((Counter(payloads) - Counter(stored)).elements())
        missing = [payload for payload in missing if not is_absorbed(payload, stored)]
        if not missing or (stored and is_last_write_wins):
            if _contents(saved) <= _contents(current.values):
                return PRESENT
            self._warn(item, "not restored, because the ring has newer data")
            return NOT_RESTORED
        for payload in reversed(missing):  # oldest first, which keeps the order of siblings
            yield from self._put(item, payload)
        if not stored:
            return WRITTEN
        # The line's context may have covered siblings that were present before these puts.
        after = yield from self._raw.read(record.full)
        for payload in (Counter(payloads) - Counter(missing) - Counter(after.payloads)).elements():
            if not is_absorbed(payload, after.payloads):
                yield from self._put(item, payload)
        if _contents(after.values) - _contents(saved):
            self._warn(item, _SIBLING if len(after.values) > 1 else "merged with an existing CRDT")
        return WRITTEN

    def _warn(self, item: ImportItem, reason: str) -> None:
        self.warnings.add(reason, *item.position)

    def _put(self, item: ImportItem, payload: bytes) -> Flow[None]:
        """Write one sibling, with the line's context if that is from this cluster."""
        if item.record.context and self.same_cluster is not False:
            try:
                yield from self._write(item, payload, item.record.context)
            except BadContext:
                if self.same_cluster:
                    raise  # other contexts were valid, so this one belongs to another key
                self.same_cluster = False
            else:
                self.same_cluster = True
                return
        # Unlike a blind put, one with an empty context is not limited by `siblings_max`.
        yield from self._write(item, payload, b"" if len(item.record.payloads) > 1 else None)

    def _write(
        self, item: ImportItem, payload: bytes, context: bytes | None, flags: int = 0
    ) -> Flow[m.WithValues]:
        record = item.record
        plain, end_ms = record.plain or record.identical, record.ends_ms.get(payload, 0)
        if not record.plain:  # an exported value without an expiry is permanent
            flags |= m.NO_TTL
        return self._raw.put(record.full, payload, context, item.ttl_ms, plain, end_ms, flags)


def unexpired(record: Record, now_ms: int) -> list[bytes]:
    """Return the payloads of a record that have not expired."""
    return [x for x in record.payloads if record.ends_ms.get(x, now_ms + 1) > now_ms]


def _supersedes(record: Record, current: StoredKey) -> bool:
    """Whether a record may replace a key's values without discarding a newer one."""
    return record.plain or {*current.payloads} <= {*record.payloads} or _is_older(current, record)


def _is_older(current: StoredKey, record: Record) -> bool:
    """Whether a record was exported from this key, at its present version or a later one."""
    return covers(peek(record.context or b""), peek(current.context))


def _contents(values: list[Stored]) -> Counter[object]:
    return Counter(content(value.payload) for value in values)


def _raise_error(full: bytes, value: None, error: Exception | None) -> None:
    if error is not None:
        raise error  # not caused by a line: the client was closed, or there is a bug


def _reason(error: Exception) -> str:
    for kind, reason in _REASONS:
        if isinstance(error, kind):
            return reason
    raise error
