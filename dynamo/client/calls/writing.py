"""The flows behind `put`, `delete`, `modify` and related calls. What each write replaces:

    the caller has not read the key        the current value; see `overwrite`
    the caller has read it                 what it read, and its own writes since
    context=entry.context                  exactly what that read returned
    context=None                           nothing
    modify, pop, setdefault                only the value they read; they retry if it has changed

`callers` identifies the caller.
"""

from __future__ import annotations

import warnings
from collections.abc import Callable
from copy import deepcopy
from typing import Any, Protocol

from dynamo.client import merge as merges
from dynamo.client.calls.answers import Expiry, Identical, answered
from dynamo.client.calls.batch import MISSING, Flow
from dynamo.client.calls.overwrite import again, further, is_last
from dynamo.client.calls.results import Written
from dynamo.client.causality.context import AUTO, Auto, Context
from dynamo.client.causality.context_cache import ContextCache, moment
from dynamo.client.errors import ConflictError, ContextLost, KeyMissing, Overtaken, WrongType
from dynamo.client.merge import Merge
from dynamo.client.options import Level, Options, Seconds
from dynamo.client.protocol.op import PAUSE, TAIL_PAYLOAD, Op, QueueTicket
from dynamo.client.protocol.outcomes import shown_key
from dynamo.core.base import messages as m
from dynamo.core.base.sort_keys import SortKey

Key = SortKey
Tail = tuple[int, int, int, int]  # w, pw, flags and ttl of a put
CHANGEABLE = (list, dict, set)

# Takes a response's values and context. Returns the payload and flags that replace the values, or
# None to leave them unchanged.
Choose = Callable[[list[Any], bytes], tuple[bytes, int] | None]


class Writer(Protocol):
    """The interface that writes need from a bucket: `Operations`, or the simulator's version."""

    _coder: Any
    _core: Any
    _merge: Merge | None
    _options: Options

    def _memory(self) -> ContextCache: ...
    def _now(self) -> int: ...
    def _full(self, key: Key) -> bytes: ...
    def _until(self, timeout: Seconds | None) -> int: ...
    def _merge_of(self, merge: Merge | None) -> Merge: ...
    def _decode_all(self, key: Key, values: list[Any]) -> list[Any]: ...
    def _fresh(self, full: bytes, op: Op) -> Flow[Op]: ...

    def _get_op(
        self, full: bytes, until: int, r: Level | None, pr: Level | None, sloppy: bool | None
    ) -> Op: ...

    def _put_tail(
        self,
        w: Level | None,
        pw: Level | None,
        sloppy: bool | None,
        durable: bool | None,
        ttl: Seconds | None = None,
    ) -> Tail: ...

    def _one(
        self,
        key: Key,
        values: list[Any],
        context: bytes,
        chosen: Merge,
        default: Any,
        applied: bool,
    ) -> Any: ...

    def _conflict(
        self, key: Key, siblings: list[Any], context: bytes, expiry: Expiry, maybe_applied: bool
    ) -> ConflictError: ...


def put(
    view: Writer,
    key: Key,
    full: bytes,
    value: Any,
    payload: bytes,
    context: Context | Auto | None,
    tail: Tail,
    until: int,
) -> Flow[Written]:
    """One put or delete."""
    memory, common, tries = view._memory(), view._core.callers.common, view._options.tries
    if context is AUTO:
        seen = memory.get(full, view._now())
        if seen is None or not seen.is_read:
            is_forgotten = memory.has_forgotten(full)
            # After a forgotten read, only the caller's own last write is safe to replace silently.
            raw = (seen.context if seen else b"") if is_forgotten else common.told(full)
            tail = tail if is_forgotten else _plain(tail)
            op = Op(m.Put, full, until, (*tail, payload), m.AUTO, raw, tries)
            op.place = None if is_forgotten else QueueTicket()  # a queue passes newer contexts on
            yield op
            if type(op.answer) is m.Conflict:
                if is_forgotten:
                    _report_forgotten(view, key, op)
                op = yield from _over(view, key, value, payload, op)
            return written(view, key, full, op, _settled(view, op, memory), memory, False)
        mode, raw = m.CAUSAL, seen.context
    elif context is None:
        mode, raw = m.BLIND, b""
        seen = memory.get(full, view._now())
        if (seen is None or not seen.is_read) and not memory.has_forgotten(full):
            tail = _plain(tail)
    elif isinstance(context, Context):
        mode, raw = m.CAUSAL, bytes(context)
    else:
        raise WrongType(
            f"context must be a Context, None or dynamo.AUTO, not {type(context).__name__}"
        )
    op = Op(m.Put, full, until, (*tail, payload), mode, raw, tries)
    yield op
    answer = _settled(view, op, memory)
    if answer.values and mode != m.BLIND and common.are_own(full, memory, payload, answer.values):
        over = _causal(view, op, answer.context, tail, payload)
        yield over
        if over.answer is not None:  # otherwise they remain siblings
            op, answer = over, answered(over)
    return written(view, key, full, op, answer, memory, mode != m.BLIND)


def _plain(tail: Tail) -> Tail:
    """Mark a put as not based on a read, so that repeating it does not cause a conflict."""
    w, pw, flags, ttl_ms = tail
    return tail if flags & m.DELETE else (w, pw, flags | m.PLAIN, ttl_ms)


def _report_forgotten(view: Writer, key: Key, op: Op) -> None:
    """Warn or raise before a write replaces a value that may be newer than the caller's read."""
    options = view._options
    cause = f"the client's read contexts exceeded max_context_bytes={options.max_context_bytes}"
    advice = "Increase max_context_bytes, read and write in smaller batches, or use modify()"
    if options.on_context_lost == "raise":
        raise ContextLost(
            f"writing {key!r} could overwrite a newer value: {cause}",
            op="delete" if op.flags & m.DELETE else "put",
            key=key,
            maybe_applied=op.maybe_applied,
            hint=advice,
        )
    # Without the key in the text, Python shows the warning once rather than once per key.
    text = f"dynamo: writes may overwrite newer values: {cause}. {advice}"
    warnings.warn(text, RuntimeWarning, stacklevel=1)


def _over(view: Writer, key: Key, value: Any, payload: bytes, op: Op) -> Flow[Op]:
    """Continue a put or delete that found values which its caller has not read."""
    merge, is_delete = view._merge, op.flags & m.DELETE

    def absorb(values: list[Any], context: bytes, maybe_applied: bool) -> bytes | None:
        # An explicit `raise_` means that the caller resolves every conflict itself.
        if merge is merges.raise_ and not isinstance(values, Identical):
            siblings = view._decode_all(key, values)
            raise view._conflict(key, siblings, context, Expiry.of(values), maybe_applied)
        if is_delete:
            return payload
        if merge is None or merge is merges.raise_:
            return None
        try:
            merged = merge([value, *view._decode_all(key, values)])
        except merges.Undecided:
            return None
        view._core.figures.merges += 1
        encoded: bytes = view._coder.encode(key, merged)
        return encoded

    try:
        return (yield from further(op, absorb))
    except Exception:
        yield _leaving(op)
        raise


def resolve(
    view: Writer, key: Key, value: Any, context: Context, ttl: Seconds | None, expiry: Expiry
) -> Flow[Written]:
    """Replace the siblings of a conflict, keeping their `expiry` unless there is a `ttl`."""
    tail = keeping(view._put_tail(None, None, None, None, ttl), expiry)
    full, payload = view._full(key), view._coder.encode(key, value)
    return put(view, key, full, value, payload, context, tail, view._until(None))


def keeping(tail: Tail, expiry: Expiry) -> Tail:
    """Make a put keep an existing expiry, unless it has a TTL of its own or is a delete."""
    w, pw, flags, ttl_ms = tail
    return tail if ttl_ms or flags & m.DELETE else (w, pw, flags | expiry.flags, expiry.ttl_ms)


def _sent(view: Writer, op: Op, memory: ContextCache) -> Flow[Any]:
    yield op
    return _settled(view, op, memory)


def _settled(view: Writer, op: Op, memory: ContextCache) -> Any:
    """Return a put's response, or raise its error and remember an unknown outcome."""
    if op.error is not None and op.maybe_applied:
        view._core.callers.common.doubt(op.key, memory, op.tail[TAIL_PAYLOAD])
    return answered(op)


def _leaving(op: Op) -> Op:
    """Release the call's place in the key's queue when it ends without a final write."""
    leaving = Op(PAUSE, op.key, 0, ())
    leaving.place = op.place
    return leaving


def _causal(view: Writer, op: Op, context: bytes, tail: Tail, payload: bytes) -> Op:
    """Build another put for the same call, replacing what `context` covers."""
    tries = view._options.tries
    return Op(m.Put, op.key, op.deadline_ms, (*tail, payload), context=context, tries=tries)


def written(
    view: Writer,
    key: Key,
    full: bytes,
    op: Op,
    answer: m.PutOk,
    memory: ContextCache,
    is_read: bool = True,
) -> Written:
    """Process a PUT_OK. `is_read` means that the caller has read what the put replaced."""
    context, values = answer.context, answer.values
    common = view._core.callers.common
    if not values:
        common.settle(full)
    # 0.1.0 nodes do not send `own`, so fall back to the context that the put replaced.
    covered = answer.own or op.context if values else context
    if is_read or not values:
        memory.put(full, covered, op.ended_ms, is_read, len(values))
    else:
        memory.wrote(full, covered)
    if not memory.tells or (values and not is_read):
        common.tell(full, context, len(values))
    fallbacks = dict(answer.stand_ins) if answer.stand_ins else {}
    if not values:
        return Written(Context(context), [], answer.acked, fallbacks)
    return Written(None, view._decode_all(key, values), answer.acked, fallbacks)


# --- read, decide, write --------------------------------------------------------------------------


def modify(
    view: Writer,
    key: Key,
    change: Callable[[Any], Any],
    default: Any,
    w: Level | None,
    timeout: Seconds | None,
    merge: Merge | None,
    ttl: Seconds | None,
) -> Flow[Any]:
    """Apply `change` to the current value and store the result, retrying on concurrent writes."""
    chosen = view._merge_of(merge)
    made: list[Any] = []

    def choose(values: list[Any], context: bytes) -> tuple[bytes, int]:
        # A function that mutates its argument must not change the caller's default.
        start = deepcopy(default) if isinstance(default, CHANGEABLE) else default
        given = view._one(key, values, context, chosen, start, False)
        can_change = isinstance(given, CHANGEABLE)
        before = view._coder.encode(key, given) if can_change and values else b""
        made[:] = [change(given)]
        # Compare a default directly, because the bucket may be unable to encode it.
        if (
            made[0] is None
            and can_change
            and (view._coder.encode(key, given) != before if values else given != default)
        ):
            raise WrongType(
                f"the function has changed its argument and returned None, so {key!r} would have "
                "lost its value; nothing was stored",
                hint="Return the new value: lambda items: [*items, item], not items.append(item)",
            )
        return view._coder.encode(key, made[0]), 0

    tail = view._put_tail(w, None, None, None, ttl)
    can_merge = chosen is not merges.raise_
    beside = yield from _decide(view, key, choose, tail, view._until(timeout), can_merge)
    if beside is None or not can_merge:
        return made[0]
    # Concurrent writes elsewhere created siblings. Merge them once: while those writes continue,
    # further puts would only create new siblings.
    op, answer = beside
    context, values = answer.context, answer.values
    value = view._one(key, values, context, chosen, default, True)
    tail = keeping(tail, Expiry.of(values))
    over = _causal(view, op, context, tail, view._coder.encode(key, value))
    memory = view._memory()
    yield over
    if over.answer is not None:  # otherwise the change is still stored
        written(view, key, op.key, over, over.answer, memory)
    return value


def pop(view: Writer, key: Key, default: Any) -> Flow[Any]:
    """Delete the current value and return it."""
    chosen = view._merge_of(None)
    found: list[Any] = []

    def choose(values: list[Any], context: bytes) -> tuple[bytes, int] | None:
        found[:] = [view._one(key, values, context, chosen, MISSING, False)]
        return (b"", m.DELETE) if values else None

    tail = view._put_tail(None, None, None, None)
    yield from _decide(view, key, choose, tail, view._until(None), False)
    if found[0] is not MISSING:
        return found[0]
    if default is MISSING:
        raise KeyMissing(f"{key!r} has no value", op="get", key=key)
    return default


def setdefault(view: Writer, key: Key, value: Any) -> Flow[Any]:
    """Store `value` if the key has none, and return the key's value."""
    chosen = view._merge_of(None)
    payload = view._coder.encode(key, value)
    found: list[Any] = []

    def choose(values: list[Any], context: bytes) -> tuple[bytes, int] | None:
        found[:] = [view._one(key, values, context, chosen, value, False)]
        return None if values else (payload, 0)

    tail = view._put_tail(None, None, None, None)
    beside = yield from _decide(view, key, choose, tail, view._until(None), False)
    if beside is None:
        return found[0]
    _, answer = beside
    return view._one(key, answer.values, answer.context, chosen, value, True)


def _decide(
    view: Writer, key: Key, choose: Choose, tail: Tail, until: int, can_merge: bool
) -> Flow[tuple[Op, m.PutOk] | None]:
    """Read a key and write what `choose` returns, choosing again if the key has changed.

    Returns the put and its response if it has siblings. With `can_merge`, a call that keeps losing
    the race writes a sibling instead of raising Overtaken.
    """
    full, memory, place = view._full(key), view._memory(), QueueTicket()
    began = moment()
    op = view._get_op(full, until, None, None, None)
    op.place = place
    try:
        yield op
        began_ms = op.started_ms
        op = yield from view._fresh(full, op)
        found: m.GetOk = answered(op)
        context, values = found.context, found.values
        mode, rounds = m.AUTO, 0
        while True:
            memory.read(full, began, context, op.ended_ms)
            chosen = choose(values, context)
            if chosen is None:
                yield _leaving(op)
                return None
            payload, flags = chosen
            w, pw, usual, ttl_ms = tail
            options = keeping((w, pw, usual | flags | m.IF_SAME, ttl_ms), Expiry.of(values))
            began, rounds = moment(), rounds + 1
            op = Op(
                m.Put,
                full,
                until,
                (*options, payload),
                mode=mode,
                context=context,
                tries=view._options.tries,
            )
            op.place = place
            answer = yield from _sent(view, op, memory)
            if isinstance(answer, m.Conflict) and answer.context == context:
                # A 0.1.0 node responds like this to any context: see `overwrite`.
                op = again(op, context, m.CAUSAL, op.flags & ~m.IF_SAME)
                answer = yield from _sent(view, op, memory)
            if not isinstance(answer, m.Conflict):
                written(view, key, full, op, answer, memory)
                return (op, answer) if answer.values else None
            if op.maybe_applied:
                # Choosing again would apply the change twice if the first attempt was stored.
                if not can_merge:
                    raise _overtaken(op, rounds, "one attempt may have been stored", True)
                op = again(op, op.context, m.CAUSAL, op.flags & ~m.IF_SAME)
                answer = yield from _sent(view, op, memory)
                written(view, key, full, op, answer, memory)
                return (op, answer) if answer.values else None
            if is_last(op, began_ms):
                if not can_merge:
                    raise _overtaken(op, rounds, "nothing was stored", False)
                mode = m.CAUSAL
            context, values = answer.context, answer.values
    except Exception:
        if op.answer is not None:
            yield _leaving(op)
        raise


def _overtaken(op: Op, rounds: int, what: str, maybe_applied: bool) -> Overtaken:
    key = shown_key(op.key)
    tries = "once" if rounds == 1 else f"{rounds} times"
    return Overtaken(
        f"concurrent writes changed {key!r} {tries} during this call; {what}",
        op="put",
        key=key,
        maybe_applied=maybe_applied,
        hint="Read the key before retrying"
        if maybe_applied
        else "Retry with a longer timeout, or use a CRDT such as a counter or a set",
    )
