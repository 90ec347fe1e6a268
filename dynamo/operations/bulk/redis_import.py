"""Copies the strings of a Redis database into a bucket, in the format of the Redis listener.

Redis reports how long a key has left, and that is added to the ring's time. The clocks of Redis and
of this machine therefore do not affect an expiry, and neither does the time that a write takes.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterator
from itertools import count
from typing import Any

from dynamo.admin.connection import AdminConnection
from dynamo.admin.progress import Advance, ProgressCallback, start_step
from dynamo.client.api.raw import Raw, StoredKey
from dynamo.client.calls.batch import Flow
from dynamo.client.encoding import codec
from dynamo.client.errors import AccessDenied
from dynamo.core.cluster.ring import full_key, split_key
from dynamo.operations.bulk.import_items import LINES_LISTED, ImportItem, RecordPosition
from dynamo.operations.bulk.importing import (
    CALL_S,
    CALL_TRIES,
    PRESENT,
    WRITTEN,
    Importer,
    ImportStalled,
)
from dynamo.operations.bulk.records import EXPIRED, Record
from dynamo.operations.bulk.redis_changes import (
    EXPIRY_SLACK_MS,
    any_differs,
    has_keys,
    reimport_risk,
)
from dynamo.operations.bulk.redis_source import ErrorReply, RedisSource

FETCH_BYTES = 4 << 20  # of the values that one pipeline requests, unless a single one is larger
END_MS_MAX = 2**53
COPYABLE, GONE = "copyable", "gone"
_RAW = bytes([codec.RAW])


class SkippedKeys:
    """The keys that were not copied, by reason: their count, first names and first explanation."""

    def __init__(self) -> None:
        self.counts: Counter[str] = Counter()
        self.keys: dict[str, list[bytes]] = {}
        self.advice: dict[str, str] = {}

    def add(self, reason: str, key: bytes, advice: str = "") -> None:
        self.counts[reason] += 1
        self.advice.setdefault(reason, advice)
        if len(keys := self.keys.setdefault(reason, [])) < LINES_LISTED:
            keys.append(key)


class RedisImport:
    """Call one method only. `outcomes` and `skipped` are valid after an error too.

    A key is GONE if it expired or was deleted between the scan and its write.
    """

    def __init__(self, source: RedisSource, connection: AdminConnection, bucket: str) -> None:
        self._source = source
        self._bucket = bucket.encode()
        self._raw = Raw(connection.client(timeout=connection.timeout or CALL_S, tries=CALL_TRIES))
        self._key_bytes_max, self._value_bytes_max = self._raw.size_limits()
        self.skipped = SkippedKeys()
        self._importer = _StringImporter(self._raw, self.skipped)
        self.outcomes = self._importer.outcomes
        self.scanned = 0

    def check(self, advance: Advance) -> None:
        """Count the keys that `store` would copy, without reading their values."""
        for keys in self._fetches(advance):
            self.outcomes[COPYABLE] += len(keys)

    def changes_bucket(self, progress: ProgressCallback) -> bool:
        """Whether the bucket has keys, and `store` would change it."""
        if not has_keys(self._raw, self._bucket):
            return False
        return any_differs(self._raw, self._items(start_step(progress, "keys compared")))

    def store(self, advance: Advance) -> None:
        """Raises ImportStalled or RedisSourceError."""
        self._importer.store(self._items(advance))

    def _items(self, advance: Advance) -> Iterator[ImportItem]:
        numbers = count(1)
        for keys in self._fetches(advance):
            now_ms = self._raw.wall_ms()
            replies = self._source.run([(name, key) for key in keys for name in ("GET", "PTTL")])
            for key, value, ttl_ms in zip(keys, replies[::2], replies[1::2], strict=True):
                if self._is_error(key, value) or self._is_error(key, ttl_ms):
                    continue
                if value is None or ttl_ms == -2:
                    self.outcomes[GONE] += 1
                    continue
                payload, number = _RAW + value, next(numbers)
                ends_ms = {} if ttl_ms == -1 else {payload: min(now_ms + ttl_ms, END_MS_MAX)}
                record = Record(full_key(self._bucket, key), [payload], None, True, ends_ms)
                yield ImportItem(RecordPosition(number, number), record, len(payload))

    def _fetches(self, advance: Advance) -> Iterator[list[bytes]]:
        """Yield the keys to copy, in lists whose values fit into memory."""
        for page in self._source.key_pages():
            self.scanned += len(page)
            kinds = zip(page, self._source.run([("TYPE", key) for key in page]), strict=True)
            strings = [key for key, kind in kinds if self._is_string(key, kind)]
            sizes = self._source.run([("STRLEN", key) for key in strings])
            keys: list[bytes] = []
            total = reported = 0
            for key, size in zip(strings, sizes, strict=True):
                if self._is_error(key, size) or not self._fits(key, size):
                    continue
                if keys and total + size > FETCH_BYTES:
                    yield keys
                    advance(len(keys))
                    keys, total, reported = [], 0, reported + len(keys)
                keys.append(key)
                total += size
            yield keys
            advance(len(page) - reported)

    def _is_string(self, key: bytes, kind: Any) -> bool:
        if kind == b"none":
            self.outcomes[GONE] += 1
        elif kind != b"string" and not self._is_error(key, kind):
            self.skipped.add(f"type {kind.decode(errors='replace')}", key)
        return bool(kind == b"string")

    def _is_error(self, key: bytes, reply: object) -> bool:
        if isinstance(reply, ErrorReply):
            self.skipped.add("refused by Redis", key, reply.text)
        return isinstance(reply, ErrorReply)

    def _fits(self, key: bytes, size: int) -> bool:
        if not key:
            self.skipped.add("an empty key", key)
        elif len(key) > self._key_bytes_max:
            advice = f"the ring's key_bytes_max is {self._key_bytes_max:,}"
            self.skipped.add("key too long", key, advice)
        elif len(_RAW) + size > self._value_bytes_max:
            advice = f"the ring's value_bytes_max is {self._value_bytes_max:,}"
            self.skipped.add("value too large", key, advice)
        else:
            return True
        return False


def check_bucket(
    source: RedisSource, connection: AdminConnection, bucket: str, progress: ProgressCallback
) -> None:
    """Report the risk of an import into a bucket that differs from Redis."""
    if RedisImport(source, connection, bucket).changes_bucket(progress):
        connection.accept_risk(reimport_risk(bucket.encode()))


class _StringImporter(Importer):
    """Replaces all values of a key, as SET does, and reports problems by key instead of by line."""

    def __init__(self, raw: Raw, skipped: SkippedKeys) -> None:
        super().__init__(raw)
        self._skipped = skipped

    def _store(self, item: ImportItem) -> Flow[str]:
        try:
            return (yield from super()._store(item))
        except AccessDenied as error:
            raise ImportStalled(str(error)) from None

    def _replace(self, item: ImportItem, payload: bytes, current: StoredKey) -> Flow[str]:
        if current.payloads == [payload]:
            end_ms, stored_end_ms = (
                item.record.ends_ms.get(payload, 0),
                current.values[0].expires_ms,
            )
            if abs(end_ms - stored_end_ms) <= EXPIRY_SLACK_MS:
                return PRESENT
        yield from self._write(item, payload, current.context)
        return WRITTEN

    def _skip(self, item: ImportItem, reason: str, advice: str = "") -> None:
        if reason == EXPIRED:
            self.outcomes[GONE] += 1
        else:
            self._skipped.add(reason, split_key(item.record.full)[1], advice)

    def _pending_text(self) -> str:
        return f"{len(self._pending):,} of the keys"
