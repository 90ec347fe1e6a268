"""The reads and writes of a Redis database, which is one bucket. The newest sibling wins.

Every command that depends on a key's state is an *update*: a function of that state, whose result
is written on the condition that the key has not changed. Updates that arrive while one is in
progress share the next read and write, so a counter does not slow down under contention.

The Python client's `modify` does not fit. When it cannot tell whether its put was stored, it writes
a sibling, which would lose an increment without an error.

An update that keeps the payload that it was given is an expiry change. It does not make the value
newer than a concurrent write or delete (see `core.values.rewrites`).
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from contextlib import suppress
from typing import Any, NamedTuple

from msgspec.structs import replace

from dynamo.client import merge
from dynamo.client.api.aio import AsyncBucket, AsyncClient
from dynamo.client.calls import conditional, deleting, writing
from dynamo.client.calls.batch import Flow
from dynamo.client.calls.call_context import CallContext
from dynamo.client.calls.responses import response_of
from dynamo.client.causality.context import AUTO
from dynamo.client.causality.context_cache import ContextCache, SharedContexts
from dynamo.client.deadlines import SystemClock
from dynamo.client.errors import DynamoError, Overtaken
from dynamo.client.protocol.params import PutParams
from dynamo.core.base import messages as m
from dynamo.frontends.gateway import limits
from dynamo.frontends.gateway.pacing import Pacer
from dynamo.frontends.gateway.redis import refusals
from dynamo.frontends.gateway.redis.replies import Reply, ReplyError

REPEATS_MAX = 3

wall_ms = SystemClock.wall_ms


class Expiry(NamedTuple):
    """When a value expires, as the fields of a put. By default, the bucket's TTL applies."""

    ttl_ms: int = 0
    expires_ms: int = 0  # if 0, the TTL starts at the write, on the ring's clock
    flags: int = 0

    @classmethod
    def after(cls, ttl_ms: int) -> Expiry:
        return cls(min(ttl_ms, 1000 * limits.TTL_S_MAX)) if ttl_ms > 0 else cls.at(0)

    @classmethod
    def at(cls, unix_ms: int) -> Expiry:
        unix_ms = max(1, min(unix_ms, 1000 * limits.TTL_S_MAX))
        return cls(max(1, unix_ms - wall_ms()), unix_ms)

    def end_ms(self) -> int | None:
        """Return the Unix time of the expiry, or None if there is none."""
        return (self.expires_ms or wall_ms() + self.ttl_ms) if self.ttl_ms else None

    def left_ms(self) -> int:
        """Return the remaining time. A wrong local clock cannot take it beyond the TTL."""
        return max(0, min(self.ttl_ms, (self.end_ms() or 0) - wall_ms()))


DEFAULT_EXPIRY, NEVER = Expiry(), Expiry(flags=m.NO_TTL)


class Item(NamedTuple):
    """A key's value and its expiry."""

    payload: bytes
    expiry: Expiry


# Returns a command's reply and the key's next state. Returning the given state writes nothing.
Change = Callable[[Item | None], tuple[Reply, Item | None]]


class _StoredPayload(bytes):
    """A payload that was read from the ring, as opposed to an equal one that a command has set."""

    __slots__ = ()


class _Update(NamedTuple):
    change: Change
    is_exclusive: bool  # whether a concurrent write or a repeat would make its reply wrong
    deletes: bool  # whether it must also remove a value that has not arrived here yet
    reply: asyncio.Future[Reply]


class _WithoutReads:
    """The contexts of a caller that remembers no read, so that its puts always overwrite."""

    def __init__(self, shared: SharedContexts) -> None:
        self.shared = shared
        self._cache = ContextCache(limit=0)

    def current_cache(self) -> ContextCache:
        return self._cache


class Database:
    """One bucket, accessed with the rights of one ring client."""

    def __init__(self, client: AsyncClient, bucket: str, allows_nx: bool | None = None) -> None:
        """By default, NX is allowed in a ring with one site, unless writes are always available."""
        self._allows_nx = allows_nx
        self.view: AsyncBucket[bytes] = client._derived(merge=merge.newest, name=bucket)
        self._calls = calls = self.view._calls
        calls.callers = _WithoutReads(calls.callers.shared)
        calls.conditional_availability = calls.availability  # as in the web caches
        calls.use_one_coordinator()
        self._run = self.view._driver.run
        self._waiting: dict[bytes, list[_Update]] = {}  # for the keys with an update in progress
        self._tasks: set[asyncio.Task[None]] = set()

    def pacer(self, *, reads: bool, writes: bool) -> Pacer:
        """Return the pacer for one command on several keys."""
        return Pacer(self.view, reads=reads, writes=writes)

    def check_nx(self) -> None:
        """Raise if NX is refused. The ring's sites are unknown until the client's first request."""
        if self._allows_nx is not None:
            if not self._allows_nx:
                raise refusals.nx_turned_off()
        elif self._calls.availability:
            raise refusals.not_a_lock("with --always-available")
        elif self._calls.has_several_sites():
            raise refusals.not_a_lock("in a ring with several sites")

    async def get(self, key: bytes) -> Item | None:
        calls = self._calls
        op = calls.get_op(calls.full_key(key), calls.deadline_ms(), flags=calls.availability)
        read: m.GetOk = response_of(await self.view._driver.run_op(op))
        calls.classify_read(op)
        calls.callers.shared.record_context(op.key, read.context, len(read.values))
        return _item(read.values[0]) if read.values else None

    async def set(self, key: bytes, item: Item) -> None:
        calls = self._calls
        full, params, until = calls.full_key(key), _put_params(calls, item), calls.deadline_ms()
        await self._run(writing.put(calls, key, full, item.payload, AUTO, params, until))

    async def update(
        self, key: bytes, change: Change, is_exclusive: bool = False, deletes: bool = False
    ) -> Reply:
        """Apply `change` to a key and return its reply. It may be called several times.

        With `deletes`, a last-write-wins bucket gets a tombstone even if the key has no value.
        """
        update = _Update(change, is_exclusive, deletes, asyncio.get_running_loop().create_future())
        if key not in self._waiting:
            self._waiting[key] = []
            task = asyncio.create_task(self._apply_waiting(key))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)
        self._waiting[key].append(update)
        return await update.reply

    async def _apply_waiting(self, key: bytes) -> None:
        while updates := self._waiting[key]:
            self._waiting[key] = []
            outcomes: list[Reply] | list[Exception]
            try:
                outcomes = await self._run(_apply_repeatedly(self._calls, key, updates))
            except Exception as error:
                outcomes = [error] * len(updates)
            for update, outcome in zip(updates, outcomes, strict=True):
                if update.reply.cancelled():
                    continue
                if isinstance(outcome, Exception):
                    update.reply.set_exception(outcome)
                else:
                    update.reply.set_result(outcome)
        del self._waiting[key]


def _apply_repeatedly(calls: CallContext, key: bytes, updates: list[_Update]) -> Flow[list[Reply]]:
    """Apply updates and return their replies. Repeat them after an unknown outcome, if possible.

    A put that is resent and then meets a concurrent write has one, even in a healthy ring.
    """
    target = conditional.Target(calls.full_key(key), calls.put_params(), calls.deadline_ms())
    replies: list[Reply] = []
    try:
        yield from _apply(calls, key, target, updates, replies)
    except Overtaken as error:
        if not error.maybe_applied or any(update.is_exclusive for update in updates):
            raise
        for _ in range(REPEATS_MAX):
            with suppress(DynamoError):
                yield from _apply(calls, key, target, updates, [])
                return replies  # the repeat may have seen the effect of the first attempt
        raise
    return replies


def _apply(
    calls: CallContext,
    key: bytes,
    target: conditional.Target,
    updates: list[_Update],
    replies: list[Reply],
) -> Flow[None]:
    """Apply updates in order with one conditional write, and put their replies into `replies`."""

    def decide(read: m.GetOk) -> PutParams | None:
        item = stored = _stored_item(read)
        replies.clear()
        for update in updates:
            try:
                reply, item = update.change(item)
            except ReplyError as error:
                reply = error
            replies.append(reply)
        needs_tombstone = item is None and read.last_write_wins and any(x.deletes for x in updates)
        if item is stored and not needs_tombstone:
            return None
        params = _put_params(calls, item).with_flags(m.RESERVE)
        if isinstance(params.payload, _StoredPayload):
            params = replace(params, payload=read.values[0][m.VALUE_PAYLOAD])
            return conditional.as_touch(params, read)
        return params

    op = yield from conditional.write_if(calls, target, decide)
    if op is None:
        return
    op = yield from deleting.remove_read_changes(calls, key, op)
    written: m.PutOk = response_of(op)
    calls.callers.shared.record_context(op.key, written.context, len(written.values))
    if written.values and any(update.is_exclusive for update in updates):
        text = f"another node accepted a concurrent write of {key!r}, and only the newest counts"
        raise Overtaken(text, op="put", key=key, maybe_applied=True)
    if written.values and op.flags & m.DELETE:
        yield from deleting.delete_survivors(op)  # a concurrent write would undo a logout


def _item(value: list[Any]) -> Item:
    """Convert one value of a response."""
    stamp_ms, payload, *ends = value
    return Item(payload, Expiry(max(1, ends[0] - stamp_ms), ends[0]) if any(ends) else NEVER)


def _stored_item(read: m.GetOk) -> Item | None:
    """Return the state to which updates apply."""
    if not read.values:
        return None
    payload, expiry = _item(read.values[0])
    return Item(_StoredPayload(payload), expiry)


def _put_params(calls: CallContext, item: Item | None) -> PutParams:
    if item is None:
        return calls.put_params(flags=m.DELETE)
    ttl_ms, expires_ms, flags = item.expiry
    params = calls.put_params(payload=item.payload, flags=flags)
    return replace(params, ttl_ms=ttl_ms, expires_ms=expires_ms) if ttl_ms else params
