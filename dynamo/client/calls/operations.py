"""The logic of each client call, shared by the blocking and asyncio drivers.

A *flow* is a generator that yields an `Op` for the driver to execute, receives it back finished,
and returns the call's result. User code (codecs, merge functions, `modify`) runs inside the flow,
and so always in the caller's own thread or task. Batch flows yield lists of operations.

The rounds of a write are in `writing`. `callers` decides which reads they are based on.
"""

from __future__ import annotations

from collections.abc import Callable, Generator, Iterable, Mapping
from functools import cache, partial
from typing import Any

from msgspec.structs import replace

from dynamo.client import merge as merges
from dynamo.client.calls import clearing, conditional, modifying, writing
from dynamo.client.calls.batch import (
    BATCH_BYTES,
    MISSING,
    BatchFlow,
    Flow,
    Key,
    Progress,
    batch,
    deferred,
    failing,
)
from dynamo.client.calls.call_context import DEFAULT_READ, CallContext, ReadArgs, WriteArgs
from dynamo.client.calls.converged import SHORTEST_MS, Convergence
from dynamo.client.calls.responses import Expiry, Identical, response_of
from dynamo.client.calls.results import Entry, LiveEntry, Written, expiry_of
from dynamo.client.calls.scan import ScannedKey
from dynamo.client.calls.siblings import merge_siblings, single_value
from dynamo.client.calls.trace import summary
from dynamo.client.calls.write_back import MANY_SIBLINGS, write_back
from dynamo.client.causality.context import AUTO, Auto, Context
from dynamo.client.causality.context_cache import ContextCache, logical_time
from dynamo.client.errors import (
    CodecError,
    ConfigurationError,
    ConflictError,
    DynamoError,
    KeyMissing,
    WrongType,
)
from dynamo.client.merge import Merge
from dynamo.client.options import Seconds, bucket_prefix
from dynamo.client.protocol.binding import Binding
from dynamo.client.protocol.op import Op
from dynamo.client.protocol.outcomes import shown_group, shown_key
from dynamo.client.protocol.params import PutParams
from dynamo.core.base import messages as m

KEEP_EXPIRY_ATTEMPTS = 4  # conditional writes, before a put that cannot lose the race

# --- reads ----------------------------------------------------------------------------------------


def get(
    calls: CallContext,
    key: Key,
    default: Any,
    options: ReadArgs = DEFAULT_READ,
    merge: Merge | None = None,
    contexts: ContextCache | None = None,
) -> Flow[Any]:
    """Read a key's value, merging its siblings. A batch passes its caller's `contexts`."""
    full = calls.full_key(key)
    until = calls.deadline_ms(options.timeout)
    if contexts is None:
        contexts = calls.callers.current_cache() if calls.session is None else calls.session
    began = logical_time()
    op = calls.get_op(full, until, options, calls.availability)
    yield op
    if calls.session is not None:
        op = yield from calls.fresh(full, op)
    response: m.GetOk = op.response
    if op.error is not None or len(response.values) > 1:
        response = response_of(op)
    context, values = response.context, response.values
    if response.no_replica or calls.callers.shared.partial:
        calls.classify_read(op)
    if not contexts.updates_shared:
        calls.callers.shared.record_context(full, context, len(values))
    if len(values) < 2:
        value = calls.coder.decode(key, values[0][m.VALUE_PAYLOAD]) if values else default
        contexts.read(full, began, context)
        return value
    siblings = calls.decode_all(key, values)
    contexts.read(full, began, context, len(values))
    chosen = calls.merge_function(merge)
    if isinstance(siblings, Identical) and chosen is merges.raise_:
        return siblings[0]  # no write-back: another client's merge function may count them
    merged = merge_siblings(calls, key, siblings, response, chosen)
    option, is_due = calls.options.write_back, merge is None and len(values) >= MANY_SIBLINGS
    if (is_due if option is None else option) and not response.degraded:
        yield from write_back(calls, key, until, response, merged, chosen, contexts)
    return merged


def get_item(calls: CallContext, key: Key) -> Flow[Any]:
    """Like `get`, but raise KeyMissing if the key has no value."""
    value = yield from get(calls, key, MISSING)
    if value is MISSING:
        raise KeyMissing(f"{key!r} has no value", op="get", key=key)
    return value


def contains(calls: CallContext, key: Key) -> Flow[bool]:
    """Return whether a key has a value, without decoding it."""
    full = calls.full_key(key)
    op = calls.get_op(full, calls.deadline_ms(), flags=calls.availability)
    yield op
    op = yield from calls.fresh(full, op)
    return bool(response_of(op).values)


def read(calls: CallContext, key: Key, options: ReadArgs = DEFAULT_READ) -> Flow[Entry[Any]]:
    """Read a key's entry. Invalid arguments raise before the flow starts."""
    full, until = calls.full_key(key), calls.deadline_ms(options.timeout)
    return _read(calls, key, calls.get_op(full, until, options, calls.availability))


def _read(calls: CallContext, key: Key, op: Op) -> Flow[Entry[Any]]:
    contexts, began = calls.context_cache(), logical_time()  # its request may end meanwhile
    yield op
    if calls.session is not None:
        op = yield from calls.fresh(op.key, op)
    return entry_of(calls, key, began, op, Entry, contexts)


def entry_of[E: Entry[Any]](
    calls: CallContext, key: Key, began: int, op: Op, kind: type[E], contexts: ContextCache
) -> E:
    """Build the entry for a finished get, and record that the caller has read the key."""
    response: m.GetOk = response_of(op)
    full, context, values = op.key, response.context, response.values
    siblings = calls.decode_all(key, values)
    calls.classify_read(op)
    if not contexts.updates_shared:
        calls.callers.shared.record_context(full, context, len(values))
    contexts.read(full, began, context, len(values))

    def conflict() -> ConflictError:
        hint = writing.conflict_hint(calls, siblings, None if kind is Entry else merges.raise_)
        return writing.conflict_error(calls, key, siblings, response, False, hint)

    return kind(
        key,
        siblings,
        [value[m.VALUE_STAMP_MS] / 1000 for value in values],
        Context(context),
        summary(op, response.acked),
        conflict,
        expiry_of(op.response.values),
        None if full[0] else shown_group(full),
        bool(response.degraded),
    )


def scanned_entry[E: Entry[Any]](calls: CallContext, scanned: ScannedKey, kind: type[E]) -> E:
    """Build a scan's next entry. Prefetched keys count as read only from this point."""
    key = shown_key(scanned.full)
    return entry_of(calls, key, scanned.began, scanned.op, kind, calls.context_cache())


def listed_entry(calls: CallContext, scanned: ScannedKey) -> LiveEntry[Any]:
    """Build the next entry of a scan or range. Its siblings are merged when `value` is first used.

    An error of the merge function therefore does not end the listing.
    """
    entry = scanned_entry(calls, scanned, LiveEntry)
    entry._full = scanned.full
    if len(entry.siblings) > 1 and (merge := calls.merge_function()) is not merges.raise_:
        # This decodes the siblings again, in case the function changes its arguments.
        arguments = calls, entry.key, response_of(scanned.op), merge, None, False
        entry._merge = cache(partial(single_value, *arguments))
    return entry


# --- writes ---------------------------------------------------------------------------------------


def put(
    calls: CallContext,
    key: Key,
    value: Any,
    context: Context | Auto | None,
    options: WriteArgs,
    if_match: conditional.Match | None = None,
) -> Flow[Written]:
    """Store a value."""
    full = calls.full_key(key)
    params = calls.put_params(options, calls.coder.encode(key, value))
    if if_match is not None:
        return conditional.replace(calls, key, if_match, context, params, options.timeout)
    return writing.put(calls, key, full, value, context, params, calls.deadline_ms(options.timeout))


def prepared_put(
    calls: CallContext, key: Key, value: Any, context: Auto | None, options: WriteArgs
) -> Callable[[], Flow[Written]]:
    """Encode a value now, because it may be mutated. Return a function that starts its put."""
    try:
        payload = calls.coder.encode(key, value)
    except CodecError as error:  # fails only this key
        return partial(failing, error)

    def begin() -> Flow[Written]:
        params, until = calls.put_params(options, payload), calls.deadline_ms(options.timeout)
        return writing.put(calls, key, calls.full_key(key), value, context, params, until)

    return begin


def delete(
    calls: CallContext,
    key: Key,
    context: Context | Auto | None,
    options: WriteArgs,
    if_match: conditional.Match | None = None,
) -> Flow[Written]:
    """Delete a key."""
    full = calls.full_key(key)
    params = calls.put_params(options, flags=m.DELETE)
    if if_match is not None:
        return conditional.replace(calls, key, if_match, context, params, options.timeout)
    return writing.put(calls, key, full, None, context, params, calls.deadline_ms(options.timeout))


def modify(
    calls: CallContext,
    key: Key,
    change: Callable[[Any], Any],
    default: Any,
    must_exist: bool,
    options: WriteArgs,
    merge: Merge | None,
) -> Flow[Any]:
    """Replace a key's value with the result of `change`."""
    return modifier(calls, change, default, must_exist, options, merge, False)(key)


def modifier(
    calls: CallContext,
    change: Callable[[Any], Any],
    default: Any,
    must_exist: bool,
    options: WriteArgs,
    merge: Merge | None,
    is_bulk: bool = True,
) -> Callable[[Key], Flow[Any]]:
    """Validate the arguments of `modify`, and return a function that starts it for a key."""
    if type(must_exist) is not bool:
        raise ConfigurationError(f"must_exist must be True or False, not {must_exist!r}")
    if must_exist and default is not None:
        raise ConfigurationError("must_exist=True cannot be combined with a default")
    modifying.check_function(change)
    if is_bulk:
        calls.put_params(options)
        calls.merge_function(merge)
    if must_exist:
        return lambda key: conditional.modify_existing(calls, key, change, options, merge, is_bulk)
    return lambda key: modifying.modify(calls, key, change, default, options, merge)


def put_keeping_expiry(
    calls: CallContext,
    key: Key,
    value: Any,
    context: Context | Auto,
    options: WriteArgs,
    etag: str | None = None,
) -> Flow[Written]:
    """A put that keeps the key's expiry, for callers that cannot use `modify` or `resolve`."""
    full, until = calls.full_key(key), calls.deadline_ms()
    params = calls.put_params(options, calls.coder.encode(key, value))
    is_overwrite = context is AUTO and etag is None and not (params.ttl_ms or calls.availability)
    if is_overwrite and (written := (yield from _overwrite_with_expiry(calls, key, params, until))):
        return written
    op = calls.get_op(full, until, flags=calls.availability if etag is None else 0)
    yield op
    expiry = Expiry.of(calls.read_before_write(op))
    if etag is not None:
        params = writing.with_expiry(params, expiry)
        return (yield from conditional.replace(calls, key, etag, context, params, None))
    # This put may replace other values than those of the read, so the node decides.
    params = writing.with_expiry(params, expiry._replace(expires_ms=0))
    return (yield from writing.put(calls, key, full, value, context, params, until))


def _overwrite_with_expiry(
    calls: CallContext, key: Key, params: PutParams, until: int
) -> Flow[Written | None]:
    """Replace the value whose expiry was read. Return None for siblings, or a contended key."""
    contexts, attempts = calls.context_cache(), iter(range(KEEP_EXPIRY_ATTEMPTS))

    def decide(read: m.GetOk) -> PutParams | None:
        if len(read.values) > 1 or next(attempts, None) is None:
            return None
        return writing.with_expiry(params.with_flags(m.PLAIN), Expiry.of(read))

    target = conditional.Target(calls.full_key(key), params, until)
    if (op := (yield from conditional.write_if(calls, target, decide))) is None:
        return None
    return writing.record_write(calls, key, op, contexts, False)


# --- batches --------------------------------------------------------------------------------------


def _batch(
    calls: CallContext,
    flows: Iterable[tuple[Key, Flow[Any]]],
    raise_on_error: bool | None,
    progress: Progress | None,
    will_write: bool = False,
) -> BatchFlow:
    """Run one flow per key. If the client switches rings, all remaining keys fail."""
    raises = raise_on_error is None or bool(raise_on_error)
    flow = batch(flows, raises, calls.pacing(), progress, will_write)
    return Binding("batch").apply(flow, interrupt=False)


def get_many(
    calls: CallContext,
    keys: Iterable[Key],
    options: ReadArgs,
    merge: Merge | None = None,
    raise_on_error: bool = False,
    progress: Progress | None = None,
) -> BatchFlow:
    """Read keys concurrently."""
    if isinstance(keys, str | bytes):
        raise WrongType("get_many takes an iterable of keys; for one key, use get")
    unique, contexts = dict.fromkeys(keys), calls.context_cache()
    flows = ((key, get(calls, key, MISSING, options, merge, contexts)) for key in unique)
    return _batch(calls, flows, raise_on_error, progress)


def put_many(
    calls: CallContext,
    items: Mapping[Key, Any],
    context: Context | Auto | None,
    options: WriteArgs,
    raise_on_error: bool | None = False,
    progress: Progress | None = None,
) -> BatchFlow:
    """Store values concurrently. If `raise_on_error` is None, it both validates and raises."""
    if not isinstance(items, Mapping):
        raise WrongType(f"put_many takes a mapping, not {type(items).__name__}")
    encoded: dict[Key, tuple[bytes, bytes]] = {}  # the first BATCH_BYTES, to encode them only once
    if not raise_on_error:  # reject invalid keys and values before sending anything
        size = 0
        for key, value in items.items():
            full, payload = calls.full_key(key), calls.coder.encode(key, value)
            if (size := size + len(payload)) <= BATCH_BYTES:
                encoded[key] = full, payload
    shared_params, contexts = cache(partial(calls.put_params, options)), calls.context_cache()

    def put_one(key: Key, value: Any) -> Flow[Written]:
        try:
            parts = encoded.pop(key, None)
            full, payload = parts or (calls.full_key(key), calls.coder.encode(key, value))
            until = calls.deadline_ms(options.timeout)
            params = replace(shared_params(), payload=payload)
            return writing.put(calls, key, full, value, context, params, until, contexts)
        except Exception as error:  # fails only this key
            return failing(error)

    flows = ((key, put_one(key, value)) for key, value in items.items())
    return _batch(calls, flows, raise_on_error, progress)


def delete_many(
    calls: CallContext,
    keys: Iterable[Key],
    options: WriteArgs,
    raise_on_error: bool = False,
    progress: Progress | None = None,
) -> BatchFlow:
    """Delete keys concurrently."""
    if isinstance(keys, str | bytes):
        raise WrongType("delete_many takes an iterable of keys; for one key, use delete")
    unique = dict.fromkeys(keys)
    flows = ((key, deferred(partial(delete, calls, key, AUTO, options))) for key in unique)
    return _batch(calls, flows, raise_on_error, progress)


def modify_many(
    calls: CallContext,
    keys: Iterable[Key],
    modify_one: Callable[[Key], Flow[Any]],
    raise_on_error: bool,
    progress: Progress | None,
) -> BatchFlow:
    """Run the flows of a `modifier` concurrently. An invalid key raises before any request."""
    if isinstance(keys, str | bytes):
        raise WrongType("modify_many takes an iterable of keys; for one key, use modify")
    unique = {calls.full_key(key): key for key in keys}
    flows = ((key, deferred(partial(modify_one, key))) for key in unique.values())
    return _batch(calls, flows, raise_on_error, progress, will_write=True)


def delete_all(
    calls: CallContext,
    prefix: Key,
    rate: float | None,
    progress: Progress | None,
    all_buckets: bool = False,
) -> Generator[list[Op], list[Op], int]:
    """Run `clearing.delete_all`, which fails if the client switches rings."""
    flow = clearing.delete_all(calls, prefix, rate, progress, all_buckets=all_buckets)
    return Binding("delete_all").apply(flow)


def count(
    calls: CallContext, span: m.Span, limit: int | None, options: ReadArgs
) -> Generator[list[Op], list[Op], int]:
    """Count the entries of a range. The keys do not count as read by the caller."""
    if not calls.group_prefix:
        raise WrongType(
            "count() needs a group, because a bucket's other keys are spread over the whole ring",
            hint="Use bucket.group(name).count(), or count the entries of scan()",
        )
    return Binding("count").apply(calls.range(span, limit, options).count())


def wait_converged(
    calls: CallContext, timeout: Seconds, bucket: str | None
) -> Generator[list[Op], list[Op], Any]:
    """Wait until the replicas of one bucket, or of all, are in sync."""
    prefix = b"" if bucket is None else bucket_prefix(bucket)
    until = calls.deadline_ms(timeout)
    check = Convergence(prefix, until, max(until, calls.deadline_ms(SHORTEST_MS / 1000)))
    return Binding("wait_converged").apply(check.wait())


def refuse_scan(what: str, grouped: bool) -> DynamoError:
    """The error for calls that would have to visit every key of the ring or of a group."""
    if grouped:
        return WrongType(
            f"{what} is not supported on a group: iterate over its range(), or call count()"
        )
    return WrongType(
        f"{what} would read the whole ring, which spans all nodes and can change meanwhile: "
        "iterate with scan(), which is lazy and resumable, or store the keys that you need "
        "in a separate value"
    )
