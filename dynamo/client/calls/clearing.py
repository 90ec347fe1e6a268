"""The flows behind `delete_all` and a cache's invalidations: scan a bucket, and delete its keys.

A range delete is impossible because a bucket's keys are hashed over all partitions. Values are
never decoded, so the flows work with any codec.

`delete_all` removes only the versions that the scan read. In a last-write-wins bucket, an ordinary
delete would also remove newer versions. Its deletes therefore use IF_SAME and carry the scanned
version's timestamp (see `core.values.last_write_wins`).

An invalidation also removes a newer version into which a touch or an increment may have carried the
old value: one with the same payload, or any that follows a number. That may be a new value, whose
loss costs a cache only a miss.
"""

from __future__ import annotations

from collections.abc import Callable, Generator
from itertools import islice

from msgspec.structs import replace

from dynamo.client.calls.batch import Flow, Key, Progress, batch
from dynamo.client.calls.call_context import CallContext
from dynamo.client.calls.conditional import Target, conditional_put, covers_values
from dynamo.client.calls.overwrite import Overwrite
from dynamo.client.calls.responses import response_of
from dynamo.client.calls.rounds import next_round, overtaken, send
from dynamo.client.calls.scan import ScannedKey, with_pr
from dynamo.client.errors import ConfigurationError, DynamoError
from dynamo.client.protocol.op import PAUSE, Op
from dynamo.core.base import messages as m
from dynamo.core.values.context import peek
from dynamo.core.values.crdt import covers
from dynamo.core.values.intents import Action

RATE = 5_000  # default limit, in keys per second
GROUP_KEYS = 100  # deletes in flight at once
ATTEMPTS = 4  # per key


def delete_all(
    calls: CallContext,
    prefix: Key,
    rate: float | None,
    progress: Progress | None,
    selects: Callable[[ScannedKey], bool] | None = None,
    delete: Callable[[CallContext, ScannedKey], Flow[bool]] | None = None,
    all_buckets: bool = False,
) -> Generator[list[Op], list[Op], int]:
    """Delete the keys that start with `prefix` and pass `selects`, and return their number.

    `delete` is the flow for one key, by default `delete_scanned`. With another, a failure is raised
    only at the end, unless every key of a full group fails. A shorter group, such as the last of a
    page, may consist of one contended key, so its failure does not show an outage.
    """
    if rate is not None and (type(rate) not in (int, float) or not rate > 0):
        raise ConfigurationError(f"rate must be a positive number of keys per second, not {rate!r}")
    if progress is not None and not callable(progress):
        raise ConfigurationError(f"progress must be a function, not {progress!r}")
    if all_buckets and not prefix:
        raise ConfigurationError("deleting from all buckets needs a prefix")
    walk, flow_of = calls.scan(prefix, all_buckets=all_buckets), delete or delete_scanned
    failure: Exception | None = None
    size = GROUP_KEYS if rate is None else int(max(1, min(GROUP_KEYS, rate / 10)))
    deleted = next_ms = 0
    try:
        while not walk.complete:
            yield from walk.fetch()
            while group := list(islice(filter(selects, iter(walk.take, None)), size)):
                yield from _pause(calls, next_ms)
                if rate is not None:
                    next_ms = calls.clock.now_ms() + round(1000 * len(group) / rate)
                group = [scanned._replace(pr=walk.covering_pr(scanned.full)) for scanned in group]
                flows = ((scanned.full, flow_of(calls, scanned)) for scanned in group)
                results = yield from batch(flows, False, calls.pacing())
                deleted += sum(results.found.values())
                if progress is not None:
                    progress(deleted)
                if results.failed:
                    errors = [*results.failed.values(), *filter(None, [failure])]
                    failure = max(errors, key=lambda error: getattr(error, "maybe_applied", False))
                    if delete is None or len(results.failed) == size:
                        raise failure
        if failure is not None:
            raise failure
    except DynamoError as error:
        error.maybe_applied |= deleted > 0
        if error.retryable or deleted:
            error.hint = f"Keys deleted so far: {deleted:,}. Run it again to delete the rest"
        raise
    return deleted


def _pause(calls: CallContext, until_ms: int) -> Generator[list[Op], list[Op]]:
    wait_ms = until_ms - calls.clock.now_ms()
    if wait_ms > 0:
        pause = Op(PAUSE, b"", calls.deadline_ms(wait_ms / 1000))
        yield [pause]
        while not pause.done:
            yield []


def delete_scanned(calls: CallContext, scanned: ScannedKey) -> Flow[bool]:
    """Delete the scanned versions of a key. Returns False if another write got there first."""
    full, latest = scanned.full, scanned.response
    stamp_ms = max((value[m.VALUE_STAMP_MS] for value in latest.values), default=0)
    params = replace(calls.put_params(flags=m.DELETE), stamp_ms=stamp_ms)
    payloads = [value[m.VALUE_PAYLOAD] for value in latest.values]
    maybe_applied = False
    for _ in range(ATTEMPTS):
        target = Target(full, params, calls.deadline_ms())
        old = [value in scanned.response.values for value in latest.values]
        # A retried put may have a second copy, with another timestamp, that hides the scanned one.
        if not any(value[m.VALUE_PAYLOAD] in payloads for value in latest.values):
            return maybe_applied and not latest.values
        # On a busy key, a later put of the same bytes can also have the same timestamp.
        if all(old) and (latest.dots is None or covers_values(scanned.response.context, latest)):
            op = conditional_put(calls, target, latest.context)
        else:  # there is another value, which the scan's context does not cover
            op = calls.put_op(full, target.until, params, scanned.response.context)
        yield op
        if isinstance(op.response, m.PutOk):
            calls.context_cache().wrote(full, op.response.context)
            if any(old):
                return not op.response.values
            payloads, maybe_applied = [], True  # the next read shows whether it was such a copy
        maybe_applied |= op.maybe_applied
        if op.error is None:
            op = with_pr(calls.get_op(full, calls.deadline_ms(), flags=m.WITH_DOTS), scanned.pr)
            yield op
            latest = op.response or latest
        if op.error is not None and not getattr(op.error, "retryable", False):
            response_of(op)
    error = op.error or overtaken(full, maybe_applied)
    error.maybe_applied = maybe_applied
    raise error


def invalidate(
    calls: CallContext, scanned: ScannedKey, is_number: Callable[[bytes], bool]
) -> Flow[bool]:
    """Delete a scanned key, even if it has changed. Returns False if another delete came first.

    A newer value may stay, unless a touch or an increment can have produced it.
    """
    old = {value[m.VALUE_PAYLOAD] for value in scanned.response.values}

    def may_be_old(op: Op) -> bool:
        payloads = {value[m.VALUE_PAYLOAD] for value in op.response.values}
        return bool(payloads & old or (payloads and any(map(is_number, old))))

    full, context = scanned.full, scanned.response.context
    params = calls.put_params(flags=m.DELETE | m.RESERVE)
    maybe_applied = False
    for _ in range(ATTEMPTS):
        # With IF_SAME, even a last-write-wins bucket reports that the value has gone.
        op = calls.put_op(full, calls.deadline_ms(), params, context, Action.IF_SAME)
        yield op
        is_changed = isinstance(op.response, m.Conflict) and bool(op.response.values)
        is_replaced = is_changed and not may_be_old(op)
        if is_changed and not is_replaced:
            op = next_round(op, Action.OVERWRITE, op.response.context, params.flags)
            op = yield from send(calls, op, calls.context_cache(), Overwrite(op, lambda *_: b""))
        maybe_applied |= isinstance(op.response, m.PutOk) or op.maybe_applied
        is_lagging = op.response and not covers(peek(op.response.context), peek(context))
        if is_replaced or is_lagging:
            op = calls.put_op(full, calls.deadline_ms(), params, context)
            yield op
            maybe_applied |= op.error is None or op.maybe_applied
        if op.response is not None:
            if not may_be_old(op):
                return maybe_applied
            context = op.response.context  # other replicas have returned further values
        elif not getattr(op.error, "retryable", False):
            response_of(op)
    error = op.error or overtaken(full, maybe_applied)
    error.maybe_applied = maybe_applied
    raise error
