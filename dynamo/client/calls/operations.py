"""The logic of each client call, shared by the blocking and asyncio drivers.

A *flow* is a generator that yields an `Op` for the driver to execute, receives it back finished,
and returns the call's result. User code (codecs, merge functions, `modify`) runs inside the flow,
and so always in the caller's own thread or task. Batch flows yield lists of operations.

Writes are in `writing`. `callers` decides which reads they are based on.

The most specific merge function applies: the call's, then the bucket's, then the client's.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Mapping
from functools import cache, partial
from typing import Any, TypeVar

from dynamo.client import merge as merges
from dynamo.client.calls import clearing, conditional, writing
from dynamo.client.calls.answers import Expiry, Identical, answered
from dynamo.client.calls.batch import (
    BATCH_BYTES,
    MISSING,
    BatchFlow,
    Flow,
    Progress,
    batch,
    failing,
    later,
)
from dynamo.client.calls.ranges import RangeWalk
from dynamo.client.calls.results import Entry, Written, expiry_of
from dynamo.client.calls.scan import Found, Position, Walk
from dynamo.client.calls.trace import summary
from dynamo.client.calls.view import Key, View
from dynamo.client.causality.context import AUTO, Auto, Context
from dynamo.client.causality.context_cache import moment
from dynamo.client.errors import (
    ConflictError,
    DynamoError,
    KeyMissing,
    PreconditionFailed,
    WrongType,
)
from dynamo.client.merge import Merge
from dynamo.client.options import Level, Seconds, level, seconds_ms
from dynamo.client.protocol.binding import Binding
from dynamo.client.protocol.op import Op
from dynamo.client.protocol.outcomes import OLD_READ, shown_group, shown_key
from dynamo.core.base import messages as m

T = TypeVar("T")


class Operations(View[T]):
    """Builds the flow for each call. Subclasses execute the flows."""

    __slots__ = ()

    # --- pieces of flows ----------------------------------------------------------------------

    def _get_op(
        self, full: bytes, until: int, r: Level | None, pr: Level | None, sloppy: bool | None
    ) -> Op:
        options = self._options
        tail = (
            options.r if r is None else level("r", r),
            options.pr if pr is None else level("pr", pr),
            self._flags(sloppy, False),
        )
        return Op(m.Get, full, until, tail, tries=options.tries)

    def _fresh(self, full: bytes, op: Op) -> Flow[Op]:
        """Return the finished get `op`, or a retry of it if it is too stale for the session."""
        if self._session is None:
            return op
        from dynamo.client.calls.guarantees import (  # only needed with a session
            Floors,
            caught_up,
        )

        assert isinstance(self._session, Floors), "the memory of a session"
        return (yield from caught_up(self._session, full, op))

    def _put_tail(
        self,
        w: Level | None,
        pw: Level | None,
        sloppy: bool | None,
        durable: bool | None,
        ttl: Seconds | None = None,
        more_flags: int = 0,
    ) -> tuple[int, int, int, int]:
        options = self._options
        return (
            options.w if w is None else level("w", w),
            options.pw if pw is None else level("pw", pw),
            self._flags(sloppy, durable) | more_flags,
            0 if ttl is None else seconds_ms("ttl", ttl),
        )

    def _decode_all(self, key: Key, values: list[Any]) -> list[Any]:
        siblings = [self._coder.decode(key, value[m.VALUE_PAYLOAD]) for value in values]
        return Identical(siblings) if isinstance(values, Identical) else siblings

    def _conflict(
        self, key: Key, siblings: list[Any], context: bytes, expiry: Expiry, maybe_applied: bool
    ) -> ConflictError:
        seen = Context(context)
        self._core.figures.conflicts += 1
        return ConflictError(
            f"{key!r} has {len(siblings)} concurrent values",
            key=key,
            siblings=siblings,
            context=seen,
            resolve=lambda value, ttl: self._carry_out(
                writing.resolve(self, key, value, seen, ttl, expiry)
            ),
            hint="Inspect .siblings and call .resolve(value). To prevent conflicts, change "
            "values with modify(key, function); use a CRDT such as kv.set(key) or "
            "kv.counter(key); or give the bucket a merge function, kv.bucket(name, merge=...). "
            "If the last write should win, use a separate bucket "
            'and configure it once: kv.bucket(name).set_properties(conflicts="newest"), or in a '
            "shell `dynamo bucket set NAME --conflicts newest`",
            maybe_applied=maybe_applied,
        )

    def _merged(
        self,
        key: Key,
        siblings: list[Any],
        context: bytes,
        merge: Merge,
        expiry: Expiry,
        maybe_applied: bool = False,
    ) -> Any:
        """Resolve siblings into one value, or raise ConflictError."""
        try:
            merged = merge(list(siblings))
        except merges.Undecided:
            if isinstance(siblings, Identical):
                return siblings[0]
            raise self._conflict(key, siblings, context, expiry, maybe_applied) from None
        self._core.figures.merges += 1
        return merged

    # --- reads --------------------------------------------------------------------------------

    def _get(
        self,
        key: Key,
        default: Any,
        r: Level | None,
        pr: Level | None,
        sloppy: bool | None,
        timeout: Seconds | None,
        merge: Merge | None,
    ) -> Flow[Any]:
        full = self._full(key)
        until = self._until(timeout)
        memory, began = self._memory(), moment()
        op = self._get_op(full, until, r, pr, sloppy)
        yield op
        if self._session is not None:
            op = yield from self._fresh(full, op)
        answer: m.GetOk = answered(op)
        context, values = answer.context, answer.values
        if not memory.tells:
            self._core.callers.common.tell(full, context, len(values))
        if len(values) < 2:
            value = self._coder.decode(key, values[0][m.VALUE_PAYLOAD]) if values else default
            memory.read(full, began, context, op.ended_ms)
            return value
        siblings = self._decode_all(key, values)
        memory.read(full, began, context, op.ended_ms, len(values))
        if isinstance(siblings, Identical) and self._merge_of(merge) is merges.raise_:
            return siblings[0]  # no write-back: another client's merge function may count them
        expiry = Expiry.of(values)
        merged = self._merged(key, siblings, context, self._merge_of(merge), expiry)
        write_back = self._options.write_back
        if merge is None if write_back is None else write_back:
            yield from self._write_back(key, full, until, context, merged, expiry)
        return merged

    def _write_back(
        self, key: Key, full: bytes, until: int, context: bytes, merged: Any, expiry: Expiry
    ) -> Flow[None]:
        """Replace siblings with their merged value. A failure does not fail the read."""
        payload = self._coder.encode(key, merged)
        memory = self._memory()
        tail = (*writing.keeping(self._put_tail(None, None, None, None), expiry), payload)
        op = Op(m.Put, full, until, tail, context=context, tries=self._options.tries)
        yield op
        if op.answer is not None:
            writing.written(self, key, full, op, answered(op), memory)

    def _read(
        self,
        key: Key,
        r: Level | None,
        pr: Level | None,
        sloppy: bool | None,
        timeout: Seconds | None,
    ) -> Flow[Entry[T]]:
        full = self._full(key)
        return self._seen(key, full, self._get_op(full, self._until(timeout), r, pr, sloppy))

    def _seen(self, key: Key, full: bytes, op: Op) -> Flow[Entry[T]]:
        """Execute a get and return its entry."""
        began = moment()
        yield op
        if self._session is not None:
            op = yield from self._fresh(full, op)
        return self._entry(key, full, began, op)

    def _entry(self, key: Key, full: bytes, began: int, op: Op) -> Entry[T]:
        """Build the entry for a finished get, and record that the caller has read the key."""
        answer: m.GetOk = answered(op)
        context, values = answer.context, answer.values
        siblings = self._decode_all(key, values)
        memory = self._memory()
        if not memory.tells:
            self._core.callers.common.tell(full, context, len(values))
        memory.read(full, began, context, op.ended_ms, len(values))
        return Entry(
            key,
            siblings,
            [value[m.VALUE_STAMP_MS] / 1000 for value in values],
            Context(context),
            summary(op, answer.acked),
            lambda: self._conflict(key, siblings, context, Expiry.of(values), False),
            expiry_of(op.answer.values),
            None if full[0] else shown_group(full),
        )

    # --- scans --------------------------------------------------------------------------------

    def _walk(self, prefix: Key, after: str | None, r: Level | None, partial: bool) -> Walk:
        """A scan of this bucket's keys that begin with `prefix`."""
        if after is not None and not isinstance(after, str):
            raise WrongType(f"after= must be a cursor string, not {type(after).__name__}")
        if self._group and not isinstance(prefix, str | bytes):
            raise WrongType(f"prefix must be str or bytes, not {type(prefix).__name__}")
        match = (self._group or self._prefix) if prefix in ("", b"") else self._full(prefix)
        return self._walk_from(match, after or None, r, partial)

    def _walk_from(
        self, match: bytes, after: Position | str | None, r: Level | None, partial: bool
    ) -> Walk:
        """A scan of all full keys that begin with `match`, whatever their bucket."""
        return Walk(
            match,
            after,
            self._options.r if r is None else level("r", r),
            self._options,
            until=self._until,
            get=lambda full, count: self._get_op(
                full, self._until(None), r if count is None else count, None, None
            ),
            clock=moment,
            partial=partial,
        )

    def _range(
        self, span: m.Span, limit: int | None, r: Level | None, timeout: Seconds | None
    ) -> RangeWalk:
        """A range read of this view's group."""
        if not self._group:
            raise WrongType(
                "range() needs a group, because a bucket's other keys have no order",
                hint="Use bucket.group(name).range(), or scan() for the whole bucket",
            )

        def get(full: bytes) -> Flow[Op]:
            op = self._get_op(full, self._until(timeout), r, None, None)
            yield op
            return (yield from self._fresh(full, op))

        return RangeWalk(
            self._group,
            span,
            limit,
            self._options.r if r is None else level("r", r),
            self._options,
            until=partial(self._until, timeout),
            get=get,
            clock=moment,
            expected=list(getattr(self._session, "floors", ())),
        )

    def _found(self, found: Found) -> Entry[T]:
        """Build a scan's next entry. Prefetched keys count as read only from this point."""
        return self._entry(shown_key(found.full), found.full, found.began, found.op)

    # --- single keys --------------------------------------------------------------------------

    def _item(self, key: Key) -> Flow[Any]:
        value = yield from self._get(key, MISSING, None, None, None, None, None)
        if value is MISSING:
            raise KeyMissing(f"{key!r} has no value", op="get", key=key)
        return value

    def _contains(self, key: Key) -> Flow[bool]:
        full = self._full(key)
        op = self._get_op(full, self._until(None), None, None, None)
        yield op
        op = yield from self._fresh(full, op)
        return bool(answered(op).values)

    def _pop(self, key: Key, default: Any) -> Flow[Any]:
        return writing.pop(self, key, default)

    def _setdefault(self, key: Key, value: Any) -> Flow[Any]:
        return writing.setdefault(self, key, value)

    # --- writes -------------------------------------------------------------------------------

    def _put(
        self,
        key: Key,
        value: Any,
        context: Context | Auto | None,
        w: Level | None,
        pw: Level | None,
        sloppy: bool | None,
        durable: bool | None,
        ttl: Seconds | None,
        timeout: Seconds | None,
    ) -> Flow[Written]:
        full = self._full(key)
        payload = self._coder.encode(key, value)
        tail = self._put_tail(w, pw, sloppy, durable, ttl)
        return writing.put(self, key, full, value, payload, context, tail, self._until(timeout))

    def _delete(
        self,
        key: Key,
        context: Context | Auto | None,
        w: Level | None,
        pw: Level | None,
        sloppy: bool | None,
        durable: bool | None,
        timeout: Seconds | None,
    ) -> Flow[Written]:
        full = self._full(key)
        tail = self._put_tail(w, pw, sloppy, durable, None, m.DELETE)
        return writing.put(self, key, full, None, b"", context, tail, self._until(timeout))

    def _replace(
        self,
        key: Key,
        payload: bytes,
        match: conditional.Match,
        context: Context | Auto | None,
        tail: writing.Tail,
        timeout: Seconds | None,
    ) -> Flow[Written]:
        """A put or delete with `if_match`."""
        try:
            return (
                yield from conditional.replace(self, key, payload, match, context, tail, timeout)
            )
        except PreconditionFailed as error:
            if self._has_switched():
                error.hint = OLD_READ
            raise

    def _put_keeping_expiry(
        self, key: Key, value: Any, context: Context | Auto, etag: str | None, tail: writing.Tail
    ) -> Flow[Written]:
        """A put that keeps the key's expiry, for callers that cannot use `modify` or `resolve`."""
        full, payload, until = self._full(key), self._coder.encode(key, value), self._until(None)
        op = self._get_op(full, until, None, None, None)
        yield op
        tail = writing.keeping(tail, Expiry.of(answered(op).values))
        if etag is not None:
            return (yield from self._replace(key, payload, etag, context, tail, None))
        return (yield from writing.put(self, key, full, value, payload, context, tail, until))

    def _has_switched(self) -> bool:
        """Whether this client has ever switched to a recreated ring."""
        engine = self._core.engine  # a fake client has none
        return engine is not None and engine.switches > 0

    def _modify(
        self,
        key: Key,
        fn: Callable[[Any], Any],
        default: Any,
        w: Level | None,
        timeout: Seconds | None,
        merge: Merge | None,
        ttl: Seconds | None = None,
    ) -> Flow[Any]:
        return writing.modify(self, key, fn, default, w, timeout, merge, ttl)

    def _one(
        self,
        key: Key,
        values: list[Any],
        context: bytes,
        chosen: Merge,
        default: Any,
        applied: bool,
    ) -> Any:
        """Decode a response's values and merge them into one."""
        siblings = self._decode_all(key, values)
        if len(siblings) < 2:
            return siblings[0] if siblings else default
        return self._merged(key, siblings, context, chosen, Expiry.of(values), applied)

    # --- many ---------------------------------------------------------------------------------

    def _batch(
        self,
        flows: Iterable[tuple[Key, Flow[Any]]],
        raise_on_error: bool,
        progress: Progress | None,
    ) -> BatchFlow:
        """Run one flow per key. If the client switches rings, all remaining keys fail."""
        flow = batch(flows, raise_on_error, self._options, progress)
        return Binding("batch").apply(flow, interrupt=False)

    def _delete_all(
        self, prefix: Key, rate: float | None, progress: Progress | None
    ) -> Generator[list[Op], list[Op], int]:
        return Binding("delete_all").apply(clearing.delete_all(self, prefix, rate, progress))

    def _wait_converged(
        self, timeout: Seconds, bucket: str | None
    ) -> Generator[list[Op], list[Op], Any]:
        return Binding("wait_converged").apply(self._converging(timeout, bucket).wait())

    def _get_many(
        self,
        keys: Iterable[Key],
        r: Level | None,
        pr: Level | None,
        sloppy: bool | None,
        timeout: Seconds | None,
        merge: Merge | None,
        raise_on_error: bool,
        progress: Progress | None = None,
    ) -> BatchFlow:
        if isinstance(keys, str | bytes):
            raise WrongType("get_many takes an iterable of keys; for one key, use get")
        unique = dict.fromkeys(keys)
        flows = ((k, self._get(k, MISSING, r, pr, sloppy, timeout, merge)) for k in unique)
        return self._batch(flows, raise_on_error, progress)

    def _put_many(
        self,
        items: Mapping[Key, Any],
        context: Context | Auto | None,
        w: Level | None,
        pw: Level | None,
        sloppy: bool | None,
        durable: bool | None,
        ttl: Seconds | None,
        timeout: Seconds | None,
        raise_on_error: bool,
        progress: Progress | None = None,
    ) -> BatchFlow:
        if not isinstance(items, Mapping):
            raise WrongType(f"put_many takes a mapping, not {type(items).__name__}")
        payloads: dict[Key, bytes] = {}  # the first BATCH_BYTES, which need not be encoded again
        if not raise_on_error:  # reject invalid keys and values before sending anything
            size = 0
            for key, value in items.items():
                self._full(key)
                payload = self._coder.encode(key, value)
                if (size := size + len(payload)) <= BATCH_BYTES:
                    payloads[key] = payload
        tail = cache(partial(self._put_tail, w, pw, sloppy, durable, ttl))

        def put(key: Key, value: Any) -> Flow[Written]:
            try:
                full = self._full(key)
                payload = payloads.pop(key, None) or self._coder.encode(key, value)
                until = self._until(timeout)
                return writing.put(self, key, full, value, payload, context, tail(), until)
            except Exception as error:  # fails only this key
                return failing(error)

        flows = ((key, put(key, value)) for key, value in items.items())
        return self._batch(flows, raise_on_error, progress)

    def _delete_many(
        self,
        keys: Iterable[Key],
        w: Level | None,
        durable: bool | None,
        timeout: Seconds | None,
        raise_on_error: bool,
        progress: Progress | None = None,
    ) -> BatchFlow:
        if isinstance(keys, str | bytes):
            raise WrongType("delete_many takes an iterable of keys; for one key, use delete")
        options = AUTO, w, None, None, durable, timeout
        flows = ((k, later(partial(self._delete, k, *options))) for k in dict.fromkeys(keys))
        return self._batch(flows, raise_on_error, progress)


def refuse_scan(what: str, grouped: bool) -> DynamoError:
    """The error for calls that would have to visit every key of the ring or of a group."""
    if grouped:
        return WrongType(f"{what} is not supported on a group: iterate over its range() instead")
    return WrongType(
        f"{what} would read the whole ring, which spans all nodes and can change meanwhile: "
        "iterate with scan(), which is lazy and resumable, or store the keys that you need "
        "in a separate value"
    )
