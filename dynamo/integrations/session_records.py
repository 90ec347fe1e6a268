"""One read and one write of a web session. `core.values.web_session` describes what is stored.

A session is one key, named by its id. A save sends its changed fields, which the coordinator merges
into the session unless it has ended. Every other write stores a whole `Record` with the context of
a read, so concurrent records become siblings, each with its own TTL. A request that has not read a
revocation marker can therefore neither replace it nor shorten its lifetime.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator
from functools import wraps
from typing import Any, Concatenate, NamedTuple

from msgspec.structs import replace

from dynamo.client.calls.batch import Flow
from dynamo.client.calls.call_context import CallContext, ReadArgs, WriteArgs
from dynamo.client.calls.changes import PLAIN
from dynamo.client.calls.conditional import Target, conditional_put
from dynamo.client.calls.edits import edit
from dynamo.client.calls.responses import left_ms, response_of
from dynamo.client.calls.rounds import overtaken
from dynamo.client.errors import CodecError, ConnectionFailed, DynamoError, OperationError
from dynamo.client.options import Level
from dynamo.client.protocol.degrading import found_no_replica
from dynamo.client.protocol.op import OptionalOp
from dynamo.core.base import messages as m
from dynamo.core.values import crdt, web_session
from dynamo.core.values.edits import SessionChange
from dynamo.core.values.web_session import GRACE_MS, Field, Record, merge

LARGE_BYTES = 64 << 10
# A read of all sites gets this fraction of the timeout, because a local read can follow it.
ALL_REPLICAS_SHARE = 2
ID_CHARS_SHOWN = 6  # enough to match log lines, and too few to log in with


class Stored(NamedTuple):
    """The result of reading a session id."""

    record: Record
    context: bytes
    live: bool  # it exists, and has not ended or expired


def shorten_id(error: DynamoError, key: str) -> None:
    """Shorten a session id in an error, because the id is the user's cookie."""
    shown = key[:ID_CHARS_SHOWN]
    pattern, short = re.compile(rf"{re.escape(shown)}[\w-]+"), f"{shown}..."
    for name, value in list(vars(error).items()):
        if isinstance(value, str):
            setattr(error, name, pattern.sub(short, value))
    hint, error.hint = error.hint, None  # otherwise `str` includes it
    error.args, error.hint = (pattern.sub(short, str(error)),), hint


def _hides_id[**P, R](
    function: Callable[Concatenate[CallContext, str, P], Flow[R]],
) -> Callable[Concatenate[CallContext, str, P], Flow[R]]:
    """Shorten the session id in the errors of a flow."""

    @wraps(function)
    def flow(calls: CallContext, key: str, /, *args: P.args, **kwargs: P.kwargs) -> Flow[R]:
        try:
            return (yield from function(calls, key, *args, **kwargs))
        except DynamoError as error:
            shorten_id(error, key)
            raise

    return flow


@_hides_id
def read(
    calls: CallContext,
    key: str,
    pr: Level | None = None,
    known: Record | None = None,
    *,
    all_sites: bool = False,
    no_hints: bool = False,
) -> Flow[Stored]:
    """Read a session id and merge its siblings.

    With `always_available`, `known` is the result if no replica is reachable.
    """
    flags, timeout = calls.availability, None
    if pr is not None:
        # Only with `always_available` can a logout succeed without any replica.
        flags = m.NO_HINTS if flags or no_hints else 0
    if all_sites:
        timeout = calls.options.timeout_ms / ALL_REPLICAS_SHARE / 1000
    op = calls.get_op(calls.full_key(key), calls.deadline_ms(timeout), ReadArgs(pr, pr), flags)
    if all_sites:
        op = OptionalOp(
            m.Get, op.key, op.deadline_ms, replace(op.params, sites=m.ALL), tries=op.tries
        )
    yield op
    if known is not None and found_no_replica(op):
        siblings, context = [known] if known != Record() else [], b""
    else:
        response: m.GetOk = response_of(op)
        siblings, context = list(_decode(response.values)), response.context
    return _stored(calls, siblings, context)


def from_values(calls: CallContext, values: list[Any], context: bytes) -> Stored:
    """Return the session in the result of a scan."""
    return _stored(calls, list(_decode(values)), context)


def _stored(calls: CallContext, siblings: list[Record], context: bytes) -> Stored:
    record = merge(siblings)
    expired = 0 < record.expires_ms <= calls.clock.wall_ms()
    return Stored(record, context, bool(siblings) and not record.ended and not expired)


def read_everywhere(calls: CallContext, key: str) -> Flow[Stored | None]:
    """Read every replica in every site. Return None if the result could have missed a write."""
    try:
        return (yield from read(calls, key, "all", all_sites=True, no_hints=True))
    except OperationError, ConnectionFailed:
        return None


@_hides_id
def write(
    calls: CallContext, key: str, record: Record, context: bytes, can_retry: bool = False
) -> Flow[Record]:
    """Replace what `context` covers. Returns the record merged with any concurrent ones.

    With `can_retry`, a large record raises Overtaken instead of becoming a sibling, because every
    later write would have to copy all the siblings.
    """
    payload = web_session.encode(record)
    params = calls.put_params(_expiry(calls, record), payload, calls.availability)
    full, until = calls.full_key(key), calls.deadline_ms()
    if can_retry and len(payload) >= LARGE_BYTES:
        op = conditional_put(calls, Target(full, params, until), context)
    else:
        op = calls.put_op(full, until, params, context)
    yield op
    if isinstance(op.response, m.Conflict):
        raise overtaken(full, op.maybe_applied)
    return merge([record, *_decode(response_of(op).values)])


@_hides_id
def write_fields(
    calls: CallContext, key: str, record: Record, names: Iterable[str], context: bytes
) -> Flow[Record]:
    """Like `write`, but send only the named fields. Raises EditRejected."""
    change = SessionChange(replace(record, fields={name: record.fields[name] for name in names}))
    values = yield from edit(calls, calls.full_key(key), change, context, _expiry(calls, record))
    return merge([record, *_decode(values)])


def _expiry(calls: CallContext, record: Record) -> WriteArgs:
    ttl_ms = (
        record.lifetime_ms if record.ended else max(1, record.expires_ms - calls.clock.wall_ms())
    )
    if record.ended or not all(field.data for field in record.fields.values()):
        ttl_ms += GRACE_MS  # outlive siblings that still hold what this record removes
    return WriteArgs(ttl=ttl_ms / 1000)


def _decode(values: list[Any]) -> Iterator[Record]:
    """Yield the records in a response. Values that are not sessions are skipped."""
    for stamp_ms, payload, *_ in values:
        if payload[:1] == crdt.CRDT_TAG:
            yield from web_session.decode(payload)
            continue
        try:
            value = PLAIN.decode("", payload)
        except CodecError:
            continue
        if isinstance(value, dict):
            yield Record(dict(_legacy_fields(value, stamp_ms)), left_ms(values))


def _legacy_fields(session: dict[Any, Any], stamp_ms: int) -> Iterator[tuple[str, Field]]:
    """Convert {name: value} from the 0.3 manual, or {name: (version, value)} from `websessions`."""
    versioned = all(
        type(pair) is tuple and len(pair) == 2 and type(pair[0]) is int and pair[0] > 0
        for pair in session.values()
    )
    for name, stored in session.items():
        version, value = stored if versioned else (stamp_ms, stored)
        removed = versioned and value is None
        yield str(name), Field(version, b"" if removed else PLAIN.encode("", {name: value}), True)
