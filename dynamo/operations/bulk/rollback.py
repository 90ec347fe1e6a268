"""Returns keys in a live ring to a saved state, for `dynamo rollback`.

1. `save` copies the selected keys from the source into a temporary table.
2. `compare` scans the ring and records an action for each key that differs.
3. `apply` reads each of those keys again, and replaces exactly the versions that it read.
4. A second `compare` finds the keys that still differ.

A rollback consists of ordinary writes, so stale replicas and late hints cannot undo it. It keeps no
state between runs: a repeated run finds the remaining work by comparing again.
"""

from __future__ import annotations

import sqlite3
import time
from collections import Counter
from collections.abc import Iterator
from typing import NamedTuple

import msgspec

from dynamo.admin.progress import Advance
from dynamo.client.api.raw import Raw, Stored, StoredKey
from dynamo.client.calls.batch import Flow
from dynamo.client.errors import AccessDenied, DynamoError, WrongType
from dynamo.client.options import Level
from dynamo.core.base import groups, sort_keys
from dynamo.core.base import messages as m
from dynamo.core.cluster.ring import full_key
from dynamo.operations.bulk.crdt_states import content, is_state, reissued
from dynamo.operations.bulk.importing import PAUSE_S, RETRY_S

CREATE, OVERWRITE, EXPIRE, NEW, SAME = "create", "overwrite", "expire", "new", "same"
_DELETION = Stored(b"")
ROUNDS = 3  # attempts at a key that other clients keep writing


class KeySelection(NamedTuple):
    """A bucket or one of its groups, narrowed to a prefix or to single full keys.

    In a bucket, a prefix also selects groups by name.
    """

    bucket: bytes
    prefix: bytes = b""
    keys: frozenset[bytes] = frozenset()
    group: bytes = b""

    @property
    def match(self) -> bytes:
        if not self.group:
            return full_key(self.bucket, self.prefix)
        prefix = sort_keys.encode(self.prefix) if self.prefix else b""
        return groups.prefix(self.bucket, self.group) + prefix

    def includes(self, full: bytes) -> bool:
        return full in self.keys if self.keys else groups.matches(full, self.match)

    def is_within(self, prefix: bytes) -> bool:
        """Whether a scan of the bucket for `prefix` includes every key that can be selected."""
        if self.keys:
            return all(groups.matches(full, full_key(self.bucket, prefix)) for full in self.keys)
        return (self.group or self.prefix).startswith(prefix)


class SavedKey(NamedTuple):
    """A key's saved values, newest first."""

    values: list[Stored]
    identical: bool = False


class Difference(NamedTuple):
    """A key that is not in its saved state. `error` is why the ring refused to change it."""

    full: bytes
    action: str
    error: str


_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(SavedKey).decode


class Reverter:
    """Restores keys. Reads use all replicas if `all_up`, and a quorum after any failure."""

    def __init__(
        self, raw: Raw, scratch: sqlite3.Connection, selection: KeySelection, all_up: bool
    ) -> None:
        self._raw = raw
        raw.allow_lost()
        self._db = scratch
        self._selection = selection
        self._r: Level = "all" if all_up else "quorum"
        properties = raw.properties().get(selection.bucket)
        self._last_write_wins = properties is not None and properties["conflicts"] == "newest"
        self._typed = properties is not None and properties["type"] is not None
        self._stalled_s: float | None = None
        self.changed = 0
        scratch.executescript(
            """
            CREATE TABLE saved (key BLOB PRIMARY KEY, ends_ms INTEGER, state BLOB);
            CREATE TABLE plan (key BLOB PRIMARY KEY, action TEXT);
            CREATE TABLE refused (key BLOB PRIMARY KEY, error TEXT);
            """
        )

    @property
    def reads_all_replicas(self) -> bool:
        return self._r == "all"

    def save(self, full: bytes, saved: SavedKey) -> bool:
        """Record a key's saved state. Returns False if it already has one."""
        ends = [value.expires_ms for value in saved.values]
        row = full, max(ends) if all(ends) else None, _encode(saved)
        return self._db.execute("INSERT OR IGNORE INTO saved VALUES (?, ?, ?)", row).rowcount > 0

    def _saved(self, full: bytes) -> SavedKey | None:
        """Return the values that the key should have now, or None if it was not saved."""
        row = self._db.execute("SELECT state FROM saved WHERE key = ?", (full,)).fetchone()
        if row is None:
            return None
        saved = _decode(row[0])
        values = StoredKey.joined(self._unexpired(saved.values))
        return SavedKey(values[:1] if self._last_write_wins else values, saved.identical)

    def _unexpired(self, values: list[Stored]) -> list[Stored]:
        return [x for x in values if not x.expires_ms or x.expires_ms > self._raw.wall_ms()]

    # --- comparing ----------------------------------------------------------------------------

    def compare(self, advance: Advance) -> Counter[str]:
        """Compare the ring with the saved state, and return the number of keys by action."""
        self._db.execute("DELETE FROM plan")
        for full, current in self._live():
            if (saved := self._saved(full)) is None:
                action = NEW
            elif self._matches(saved, current):
                action = SAME
            else:
                action = OVERWRITE if saved.values else EXPIRE
            self._db.execute("INSERT OR REPLACE INTO plan VALUES (?, ?)", (full, action))
            advance(1)
        self._db.execute(
            "INSERT OR IGNORE INTO plan SELECT key, ? FROM saved "
            "WHERE ends_ms IS NULL OR ends_ms > ?",
            (CREATE, self._raw.wall_ms()),
        )
        return Counter(dict(self._db.execute("SELECT action, count(*) FROM plan GROUP BY action")))

    def _matches(self, saved: SavedKey, current: StoredKey) -> bool:
        if current.is_lost and (saved.values or current.values):
            return False  # only a write makes the key readable again
        values = self._unexpired(current.values)
        if len(values) != len(saved.values) or (
            values[1:] and saved.identical != current.identical
        ):
            return False
        if values == saved.values:
            return True
        unmatched = [(content(payload), end_ms) for payload, end_ms in sorted(values)]
        for payload, end_ms in sorted(saved.values):
            wanted = content(payload)
            equal = [x for x in unmatched if x[0] == wanted and x[1] == end_ms]
            if not equal:
                return False
            unmatched.remove(equal[0])
        return True

    def _live(self) -> Iterator[tuple[bytes, StoredKey]]:
        """Yield the selected keys that have a value."""
        raw, selection = self._raw, self._selection
        keys = sorted(selection.keys, reverse=True)
        walk = raw.walk(selection.match, None, self._r)
        while keys if selection.keys else not walk.complete:
            try:
                if keys:
                    rows = [(keys[-1], raw.run(raw.read(keys[-1], 0, self._r)))]
                    keys.pop()
                else:
                    rows = [(each.full, StoredKey.of(each.response)) for each in raw.fetch(walk)]
            except DynamoError as error:
                self._wait(error)
                walk = raw.walk(selection.match, walk.position, self._r)
            else:
                self._stalled_s = None
                yield from (each for each in rows if each[1].values)

    def _wait(self, error: DynamoError) -> None:
        """Pause before a retry, or raise the error if it is permanent or has lasted too long."""
        self._stalled_s = self._stalled_s or time.monotonic()
        if not error.retryable or time.monotonic() - self._stalled_s >= RETRY_S:
            raise error
        self._r = "quorum"
        time.sleep(PAUSE_S)

    def differences(self, delete_new: bool) -> Iterator[Difference]:
        """Yield the keys that the last comparison found to need a change."""
        rows = self._db.execute(
            "SELECT key, action, coalesce(error, '') FROM plan LEFT JOIN refused USING (key) "
            "WHERE action NOT IN (?, ?) ORDER BY key",
            (SAME, SAME if delete_new else NEW),
        )
        return map(Difference._make, rows)

    # --- writing ------------------------------------------------------------------------------

    def apply(self, delete_new: bool, advance: Advance) -> None:
        """Change the keys that the last comparison found. Raises if the ring stays unavailable."""
        keys = (each.full for each in self.differences(delete_new))
        failed: dict[bytes, DynamoError] = {}

        def ended(full: bytes, changed: bool | None, error: Exception | None) -> None:
            if error is None:
                self.changed += bool(changed)
            elif not isinstance(error, DynamoError) or isinstance(error, AccessDenied):
                raise error
            elif error.retryable:
                failed[full] = error
                return
            else:
                self._db.execute("INSERT OR REPLACE INTO refused VALUES (?, ?)", (full, str(error)))
            advance(1)

        def until_failure() -> Iterator[bytes]:
            while not failed and (full := next(keys, None)) is not None:
                yield full

        while True:
            self._raw.stream(((full, self._revert(full)) for full in until_failure()), ended)
            if not failed:
                return
            while failed:
                self._wait(next(iter(failed.values())))
                again = list(failed)
                failed.clear()
                self._raw.stream(((full, self._revert(full)) for full in again), ended)
            self._stalled_s = None

    def _revert(self, full: bytes) -> Flow[bool]:
        """Return a key to its saved state, and return whether that took a write."""
        saved = self._saved(full) or SavedKey([])
        size = sum(len(value.payload) for value in saved.values)
        for _ in range(ROUNDS):
            current = yield from self._raw.read(full, size, self._r)
            if self._matches(saved, current):
                return False
            if (yield from self._replace(full, saved, current)):
                return True
        return False

    def _replace(self, full: bytes, saved: SavedKey, current: StoredKey) -> Flow[bool]:
        """Replace the versions in `current`. Returns False if another write came first."""
        # Oldest first keeps the order of siblings. A plain value cannot be added to a CRDT.
        ordered = sorted(saved.values, key=lambda value: not is_state(value.payload))[::-1]
        values = [Stored(reissued(x, current.payloads, current.context), end) for x, end in ordered]
        first, *others = values or [_DELETION]
        context, plain = current.context, saved.identical
        try:
            reply = yield from self._put_if_same(full, first, context, plain)
        except WrongType:
            if self._typed:
                raise  # the bucket would still refuse the value after a delete
            reply = yield from self._put_if_same(full, _DELETION, context, False)
            if isinstance(reply, m.PutOk):
                context = reply.context
                reply = yield from self._put_if_same(full, first, context, plain)
        if isinstance(reply, m.Conflict):
            return False
        for payload, end_ms in others:
            yield from self._raw.put(full, payload, context, 0, plain, end_ms, m.NO_TTL)
        return True

    def _put_if_same(
        self, full: bytes, value: Stored, context: bytes, plain: bool
    ) -> Flow[m.WithValues]:
        flags = m.DELETE if value is _DELETION else m.NO_TTL
        put = full, value.payload, context, 0, plain, value.expires_ms
        return (yield from self._raw.put(*put, flags | m.IF_SAME))
