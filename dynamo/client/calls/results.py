"""The result types of client calls: Entry, Written and Results."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any

from dynamo.client.calls.responses import Identical
from dynamo.client.causality.context import Context
from dynamo.client.errors import BatchError, ConflictError, LocalFunction, portable
from dynamo.client.traces import Trace
from dynamo.core.base import groups, sort_keys


def etag_of(context: bytes, stamps: list[float]) -> str:
    """Identify a version of a key. The timestamps matter because expiry keeps the context."""
    from hashlib import blake2b  # slow to import, and most programs do not need it

    version = context + repr(sorted(stamps)).encode() if stamps else b""
    return blake2b(version, digest_size=16).hexdigest()


def etag_of_payload(context: bytes, payload: bytes) -> str:
    """Identify a version with one value whose timestamp is unknown. Only `if_match` accepts it."""
    return etag_of(b"%d:%b%b" % (len(context), context, payload), [0])


def expiry_of(values: list[Any]) -> float | None:
    """Return the Unix time at which the last of a response's values expires, or None."""
    latest_ms = 0
    for _, _, *expiry in values:
        if not expiry or not expiry[0]:
            return None
        latest_ms = max(latest_ms, expiry[0])
    return latest_ms / 1000 or None


class Entry[T]:
    """The full result of a read.

    `siblings` lists all values, newest first, and `stamps` their Unix timestamps. Pass `context` to
    `put` to replace exactly these values. `trace` describes how the read was served. `expires_at`
    is the Unix time at which the last value expires, or None if there is no expiry. `group` is the
    name of the key's group, or None. `key` is a str or bytes, or in a group an int or a datetime.
    `degraded` is True if `always_available` allowed the read to succeed without a quorum.
    """

    __slots__ = (
        "_conflict",
        "_identical",
        "_merge",
        "context",
        "degraded",
        "expires_at",
        "group",
        "key",
        "siblings",
        "stamps",
        "trace",
    )

    def __init__(
        self,
        key: Any,
        siblings: list[T],
        stamps: list[float],
        context: Context,
        trace: Trace,
        conflict: Callable[[], ConflictError] | None,
        expires_at: float | None = None,
        group: str | bytes | None = None,
        degraded: bool = False,
    ) -> None:
        self.degraded = degraded
        self.group = group
        self.expires_at = expires_at
        self.key = key
        self._identical = isinstance(siblings, Identical)
        self.siblings: list[T] = list(siblings) if self._identical else siblings
        self.stamps = stamps
        self.context = context
        self.trace = trace
        self._conflict = conflict
        self._merge: Callable[[], T] | None = None  # returns the merged value of a listed entry

    @property
    def etag(self) -> str:
        """A short token for this version, accepted by `if_match=` in any client or process."""
        return etag_of(bytes(self.context), self.stamps)

    @property
    def exists(self) -> bool:
        """Whether the key has a value."""
        return bool(self.siblings)

    @property
    def conflict(self) -> bool:
        """Whether there are several siblings, other than identical plain puts."""
        return len(self.siblings) > 1 and not self._identical

    @property
    def value(self) -> T | None:
        """The value, or None if there is none. Raises ConflictError if there is a conflict."""
        if self._merge is not None:
            return self._merge()
        if self.conflict:
            raise self._detached() if self._conflict is None else self._conflict()
        return self.siblings[0] if self.siblings else None

    def _detached(self) -> ConflictError:
        """The conflict of an entry that came from another process, without its client."""
        return ConflictError(
            f"{self.key!r} has {len(self.siblings)} concurrent values",
            key=self.key,
            siblings=self.siblings,
            context=self.context,
            hint="Look at .siblings, then put(key, value, context=error.context)",
        )

    def __reduce__(self) -> Any:
        conflict = None if self._conflict is None else LocalFunction(self._conflict)
        siblings = Identical(self.siblings) if self._identical else self.siblings
        parts = self.key, siblings, self.stamps, self.context, self.trace, conflict
        state = None if self._merge is None else (None, {"_merge": _picklable(self._merge)})
        return type(self), (*parts, self.expires_at, self.group, self.degraded), state

    def __repr__(self) -> str:
        group = "" if self.group is None else f" in group {self.group!r}"
        return f"<Entry {self.key!r}{group}: {self.siblings!r}>"


def _picklable[T](merge: Callable[[], T]) -> Callable[[], T]:
    """Merge now, because another process has neither the client nor its merge function."""
    try:
        return partial(_identity, merge())
    except Exception:  # in another process, `value` raises ConflictError instead
        return LocalFunction(merge)


def _identity[T](value: T) -> T:
    return value


class LiveEntry[T](Entry[T]):
    """An entry of a scan or range, which always has a value.

    If the bucket has a merge function, `value` is the merged value, which is not written back.
    `siblings` and `conflict` still describe what is stored.
    """

    __slots__ = ("_full",)

    _full: bytes

    @property
    def bucket(self) -> str | bytes:
        """The name of the key's bucket. It is bytes only if it is not UTF-8."""
        return sort_keys.text(groups.split(self._full).bucket)

    def __reduce__(self) -> Any:
        kind, arguments, state = super().__reduce__()
        slots = {"_full": getattr(self, "_full", b"")}  # absent in the pickles of 0.10.0
        return kind, arguments, (None, slots | state[1] if state else slots)

    if TYPE_CHECKING:

        @property
        def value(self) -> T:
            """The value. Siblings are merged, or raise ConflictError without a merge function."""


class Written:
    """An acknowledged put or delete.

    If concurrent values remain, `siblings` lists all values and `context` is None. `acked_by` lists
    the nodes that stored the write. `stand_ins` maps each fallback node among them to the
    unreachable replica for which it holds a hint. `trace` is None without `explain=True`.
    `degraded` is True if `always_available` allowed the write to succeed without a quorum.
    """

    __slots__ = (
        "_full",
        "_version",
        "acked_by",
        "context",
        "degraded",
        "siblings",
        "stand_ins",
        "trace",
    )

    def __init__(
        self,
        context: Context | None,
        siblings: list[Any],
        acked_by: list[str],
        stand_ins: dict[str, str],
        degraded: bool = False,
    ) -> None:
        self.degraded = degraded
        self.context = context
        self.siblings = siblings
        self.acked_by = acked_by
        self.stand_ins = stand_ins
        self.trace: Trace | None = None
        self._full = b""  # the full key
        self._version: str | int = ""  # the etag, or the value's timestamp in ms; 0 for a delete

    @property
    def etag(self) -> str:
        """A token for `if_match=` that matches while the key holds exactly what was written.

        If siblings remain it is "", which matches nothing.
        """
        if isinstance(self._version, str):
            return self._version
        return etag_of(bytes(self.context or b""), [self._version / 1000] if self._version else [])

    def __setstate__(self, state: tuple[None, dict[str, Any]]) -> None:
        added = {"degraded": False, "_full": b"", "_version": ""}  # absent before 0.5.0
        for name, value in (added | state[1]).items():
            setattr(self, name, value)

    def __repr__(self) -> str:
        beside = f", {len(self.siblings)} siblings" if self.siblings else ""
        return f"<Written by {', '.join(self.acked_by)}{beside}>"


class Results:
    """The outcome of a batch for each key. A batch is not atomic.

    `found` maps keys to their values, or to the results of `put` and `delete`. `missing` lists the
    keys without a value. `failed` maps keys to exceptions.
    """

    __slots__ = ("failed", "found", "missing")

    def __init__(self) -> None:
        self.found: dict[Any, Any] = {}
        self.missing: list[Any] = []
        self.failed: dict[Any, Exception] = {}

    def check(self) -> None:
        """Raise BatchError if any key failed."""
        if self.failed:
            total = len(self.found) + len(self.missing) + len(self.failed)
            first = next(iter(self.failed.values()))
            summary = f"{len(self.failed):,} of {total:,} keys failed, the first with: {first}"
            raise BatchError(summary, self.failed, self)

    def __reduce__(self) -> Any:
        return _results, (type(self), self.found, self.missing, portable(self.failed))

    def __copy__(self) -> Results:
        return _results(type(self), self.found, self.missing, self.failed)

    if not TYPE_CHECKING:  # type checkers should still report indexing
        __iter__ = None  # otherwise Python would iterate with `__getitem__`

        def __getitem__(self, key: object) -> Any:
            raise TypeError(
                "'Results' object is not subscriptable: use results.found[key]. Keys without a "
                "value are in results.missing, and errors are in results.failed"
            )

    def __repr__(self) -> str:
        return (
            f"<Results {len(self.found)} found, {len(self.missing)} missing, "
            f"{len(self.failed)} failed>"
        )


def _results(
    kind: type[Results],
    values: dict[Any, Any],
    missing: list[Any],
    failed: dict[Any, Exception],
    _logger: object = None,  # in the pickles of 0.10.0
) -> Results:
    results = kind()
    results.found, results.missing, results.failed = values, missing, failed
    return results
