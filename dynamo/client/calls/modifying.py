"""The flows behind `modify`, `pop` and `setdefault`, which retry if the key has changed."""

from __future__ import annotations

from collections.abc import Callable
from copy import deepcopy
from typing import Any

from msgspec.structs import replace

from dynamo.client import merge as merges
from dynamo.client.calls import deleting, writing
from dynamo.client.calls.batch import MISSING, Flow, Key
from dynamo.client.calls.call_context import DEFAULT_WRITE, CallContext, WriteArgs
from dynamo.client.calls.forcing import keeps_both_changes, keeps_equal_changes
from dynamo.client.calls.merging import refuse_coroutine
from dynamo.client.calls.responses import (
    Expiry,
    ValuesResponse,
    response_of,
)
from dynamo.client.calls.rounds import is_last_round, next_round, overtaken, send
from dynamo.client.calls.siblings import encode_replacement, payloads_of, single_value
from dynamo.client.causality.context_cache import logical_time
from dynamo.client.errors import KeyMissing, QuorumUnavailable, WrongType
from dynamo.client.merge import Merge
from dynamo.client.protocol.op import Op, QueueTicket
from dynamo.client.protocol.params import PutParams
from dynamo.client.unknown_fields import inherit
from dynamo.core.base import messages as m
from dynamo.core.quorum.levels import is_degradable
from dynamo.core.values.intents import Action

MUTABLE = (list, dict, set)
USE_A_CRDT = "Retry with a longer timeout, or use a CRDT such as a counter or a set"
AWAIT_OUTSIDE = (
    "Define it with `def`, also for an asyncio client, and await what it needs before modify(). "
    "Or call read(key), await your function, and call put(key, value, if_match=entry)"
)

# Returns the payload and flags that replace a response's values, or None to leave them unchanged.
Choose = Callable[[ValuesResponse], tuple[bytes, int] | None]


class _Modification:
    """The attempts of one `modify`. `value` is the result of the latest one."""

    def __init__(
        self, calls: CallContext, key: Key, change: Callable[[Any], Any], default: Any, merge: Merge
    ) -> None:
        self._calls, self._key, self._merge = calls, key, merge
        self._change, self._default = change, default
        self._prepared: tuple[Any, bytes] | None = None
        self.value: Any = None

    def _apply(self, read: ValuesResponse) -> tuple[Any, bytes]:
        calls, key, merge = self._calls, self._key, self._merge
        value = changed_value(calls, key, read, self._change, self._default, merge)
        return value, encode_replacement(calls, key, value, read, merge)

    def choose(self, read: ValuesResponse) -> tuple[bytes, int]:
        """Return the next attempt's payload and flags."""
        self.value, payload = self._prepared or self._apply(read)
        self._prepared = None
        return payload, 0

    def may_force(self, conflict: ValuesResponse, maybe_applied: bool) -> bool:
        """Whether the change may be stored as a sibling, after losing to these values."""
        # The bucket's function merges the siblings if another call finds them first.
        functions = [self._merge, self._calls.merge or merges.raise_]
        if self._merge is merges.raise_ or any(map(merges.discards_siblings, functions)):
            return False
        try:
            twice = self._change(deepcopy(self.value))
            self._prepared = self._apply(conflict)  # last, because its result may be stored
            theirs = self._calls.decode_all(self._key, conflict.values)
            return all(
                keeps_both_changes(merge, self.value, theirs, self._prepared[0], maybe_applied)
                and keeps_equal_changes(merge, self.value, twice)
                for merge in functions
                if merge is not merges.raise_
            )
        except Exception:  # the caller must learn whether an attempt may have been stored
            return False


def modify(
    calls: CallContext,
    key: Key,
    change: Callable[[Any], Any],
    default: Any,
    options: WriteArgs = DEFAULT_WRITE,
    merge: Merge | None = None,
) -> Flow[Any]:
    """Apply `change` to the current value and store the result, retrying on concurrent writes."""
    chosen, contexts = calls.merge_function(merge), calls.context_cache()
    attempts = _Modification(calls, key, change, default, chosen)
    params, flags = calls.put_params(options), calls.conditional_availability
    # A merge must not discard the values that a degraded read could not see.
    if not (flags or merges.discards_siblings(chosen) or merges.discards_siblings(calls.merge)):
        # Without the option, MODIFY only makes errors suggest it.
        could_help = calls.availability or is_degradable(params.w, params.flags)
        flags = calls.availability | m.MODIFY if could_help else 0
    params = params.with_flags(flags | m.RESERVE)
    until = calls.deadline_ms(options.timeout)
    with_siblings = yield from read_modify_write(
        calls, key, attempts.choose, params, until, attempts.may_force, default is not None
    )
    if with_siblings is None or chosen is merges.raise_:
        return attempts.value
    # Concurrent writes elsewhere created siblings. Merge them once: while those writes continue,
    # further puts would only create new siblings.
    op, response = with_siblings
    value = single_value(calls, key, response, chosen, default, True)
    try:
        payload = calls.coder.encode_derived(key, value, payloads_of(response.values), chosen)
    except merges.Undecided:  # the siblings remain for a reader with a newer class
        return value
    params = replace(writing.with_expiry(params, Expiry.of(response)), payload=payload)
    params = params.as_rewrite(response.values[0][m.VALUE_STAMP_MS])
    repeat = calls.put_op(op.key, op.deadline_ms, params, response.context, Action.REWRITE)
    yield from send(calls, repeat, contexts)
    if type(repeat.response) is m.PutOk:  # otherwise the change is still stored
        writing.record_write(calls, key, repeat, contexts)
    return value


def check_function(change: object) -> None:
    """Raise WrongType unless `change` can be the function of `modify`."""
    if not callable(change):
        raise WrongType(
            f"modify() takes a function of the current value, not {type(change).__name__}",
            hint="To store a value, use put(key, value)",
        )


def changed_value(
    calls: CallContext,
    key: Key,
    read: ValuesResponse,
    change: Callable[[Any], Any],
    default: Any,
    merge: Merge,
) -> Any:
    """Call the function of `modify` with a response's value, and return its result."""
    values = read.values
    # A function that mutates its argument must not change the caller's default.
    start = deepcopy(default) if isinstance(default, MUTABLE) else default
    given = single_value(calls, key, read, merge, start, False)
    can_change = isinstance(given, MUTABLE)
    before = calls.coder.encode(key, given) if can_change and values else b""
    changed = change(given)
    refuse_coroutine(changed, "the function of modify()", AWAIT_OUTSIDE)
    # Compare a default directly, because the bucket may be unable to encode it.
    if (
        changed is None
        and can_change
        and (calls.coder.encode(key, given) != before if values else given != default)
    ):
        raise WrongType(
            f"the function has changed its argument and returned None, so {key!r} would have "
            "lost its value; nothing was stored",
            hint="Return the new value: lambda items: [*items, item], not items.append(item)",
        )
    return inherit(changed, given)


def pop(calls: CallContext, key: Key, default: Any) -> Flow[Any]:
    """Delete the current value and return it."""
    chosen = calls.merge_function()
    current: list[Any] = []

    def choose(read: ValuesResponse) -> tuple[bytes, int] | None:
        if not read.values and calls.callers.shared.is_partial(read.context):
            text = f"no replica can confirm that {key!r} has no value; nothing was done"
            raise QuorumUnavailable(text, op="delete", key=key, hint="Try again later")
        current[:] = [single_value(calls, key, read, chosen, MISSING, False)]
        return (b"", m.DELETE) if read.values else None

    params = calls.put_params(flags=calls.conditional_availability | m.RESERVE)
    yield from read_modify_write(calls, key, choose, params, calls.deadline_ms())
    if current[0] is not MISSING:
        return current[0]
    if default is MISSING:
        raise KeyMissing(f"{key!r} has no value", op="get", key=key)
    return default


def setdefault(calls: CallContext, key: Key, value: Any) -> Flow[Any]:
    """Store `value` if the key has none, and return the key's value."""
    chosen = calls.merge_function()
    payload = calls.coder.encode(key, value)
    current: list[Any] = []

    def choose(read: ValuesResponse) -> tuple[bytes, int] | None:
        current[:] = [single_value(calls, key, read, chosen, value, False)]
        return None if read.values else (payload, 0)

    params = calls.put_params()
    with_siblings = yield from read_modify_write(calls, key, choose, params, calls.deadline_ms())
    if with_siblings is None:
        return current[0]
    _, response = with_siblings
    return single_value(calls, key, response, chosen, value, True)


def read_modify_write(
    calls: CallContext,
    key: Key,
    choose: Choose,
    params: PutParams,
    until: int,
    may_force: Callable[[ValuesResponse, bool], bool] = lambda *_: False,
    has_default: bool = False,
) -> Flow[tuple[Op, m.PutOk] | None]:
    """Read a key and write what `choose` returns, choosing again if the key has changed.

    Returns the put and its response if it has siblings. If `may_force` agrees, a call that keeps
    losing the race writes a sibling instead of raising Overtaken, except under last write wins. The
    read may degrade if the write may, and with `has_default` it needs no replica.
    """
    full, contexts, ticket = calls.full_key(key), calls.context_cache(), QueueTicket()
    first = calls.get_before(params, full, until, params.flags & (m.ALWAYS_AVAILABLE | m.MODIFY))
    first.ticket = ticket
    began, is_last_write_wins = logical_time(), False

    def attempt(latest: ValuesResponse, action: Action) -> Op | None:
        nonlocal began
        contexts.read(full, began, latest.context, len(latest.values))
        if (chosen := choose(latest)) is None:
            return None
        payload, flags = chosen
        proposed = replace(params, flags=params.flags | flags, payload=payload)
        proposed = writing.with_expiry(proposed, Expiry.of(latest))
        began = logical_time()
        op = calls.put_op(full, until, proposed, latest.context, action)
        op.ticket = ticket
        return op

    def choose_again(op: Op) -> Op | None:
        nonlocal params, is_last_write_wins
        if op.kind is m.Get:
            read: m.GetOk = calls.read_before_write(op) if has_default else response_of(op)
            calls.classify_read(op)
            if read.degraded:  # looking for a quorum again would use up the remaining time
                params = params.with_flags(m.DEGRADE)
            is_last_write_wins = bool(read.last_write_wins)
            return attempt(read, Action.IF_SAME)
        conflict = response_of(op)
        if not op.maybe_applied and not is_last_round(op, first.started_ms):
            return attempt(conflict, Action.IF_SAME)
        if is_last_write_wins or not may_force(conflict, op.maybe_applied):
            raise overtaken(full, op.maybe_applied, USE_A_CRDT)
        if op.maybe_applied:  # choosing again could apply the change twice
            return next_round(op, Action.REPLACE, op.context)
        return attempt(conflict, Action.REWRITE)

    op = yield from send(calls, first, contexts, choose_again)
    if op.kind is m.Get or type(response_of(op)) is m.Conflict:
        return None
    op = yield from deleting.remove_read_changes(calls, key, op)
    writing.record_write(calls, key, op, contexts)
    return (op, response_of(op)) if op.response.values else None
