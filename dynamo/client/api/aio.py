# Generated from blocking.py. Do not edit: run `python -m tests.tools.generate_aio`.
"""The asyncio client: the blocking client's methods as coroutines. See `asyncio_driver` for I/O."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Mapping
from types import TracebackType
from typing import TYPE_CHECKING, Any, Literal, Never, Self, cast, overload

from dynamo.client.api.batch import AsyncBatch
from dynamo.client.api.crdts import AsyncCounter, AsyncFlag, AsyncMap, AsyncRegister, AsyncSet
from dynamo.client.api.pickling import Picklable, UnpickledAsyncioDriver
from dynamo.client.api.range_iterators import AsyncRange
from dynamo.client.api.scan_iterators import AsyncScan
from dynamo.client.api.unsupported import (
    A_COUNTER,
    A_FLAG,
    A_MAP,
    A_REGISTER,
    A_SET,
    DELETE_ALL,
    Unsupported,
    UnsupportedMethods,
    created_by,
    one_key,
    only_a_key,
    refuse_dict_access,
)
from dynamo.client.api.watch_iterators import RETRY_FOR, AsyncWatch
from dynamo.client.bucket_properties import Properties
from dynamo.client.calls import buckets, clearing, conditional, modifying, operations
from dynamo.client.calls.batch import MISSING, Flow, Progress
from dynamo.client.calls.call_context import ReadArgs, WriteArgs, checked_merge
from dynamo.client.calls.ranges import span_of
from dynamo.client.calls.responses import response_of
from dynamo.client.calls.results import Entry, Results, Written
from dynamo.client.calls.view import Key, View
from dynamo.client.causality.context import AUTO, Auto, Context
from dynamo.client.drivers.asyncio_driver import AsyncioDriver
from dynamo.client.encoding.codec import Codec, Coder
from dynamo.client.merge import Merge
from dynamo.client.options import Level, Options, Seconds, resolve, take_codec
from dynamo.client.protocol.op import Op, StartupOp
from dynamo.client.protocol.params import RingParams
from dynamo.core.base import messages as m

if TYPE_CHECKING:
    from dynamo.client.calls.guarantees import Session


class AsyncBucket[T](Picklable, UnsupportedMethods, View[T]):
    """A namespace of keys, with the methods of `Bucket` as coroutines."""

    __slots__ = ()

    _driver: AsyncioDriver

    _unpickled_driver = UnpickledAsyncioDriver

    if TYPE_CHECKING:

        async def _run[R](self, flow: Flow[R], explain: bool = False) -> R: ...

    def _view(self) -> Callable[..., Any]:
        return AsyncBucket

    @overload
    async def get(
        self,
        key: Key,
        default: None = None,
        *,
        r: Level | None = None,
        pr: Level | None = None,
        sites: Level | None = None,
        sloppy: bool | None = None,
        timeout: Seconds | None = None,
        merge: Callable[[list[T]], T] | None = None,
        explain: bool = False,
    ) -> T | None: ...
    @overload
    async def get[D](
        self,
        key: Key,
        default: D,
        *,
        r: Level | None = None,
        pr: Level | None = None,
        sites: Level | None = None,
        sloppy: bool | None = None,
        timeout: Seconds | None = None,
        merge: Callable[[list[T]], T] | None = None,
        explain: bool = False,
    ) -> T | D: ...
    async def get(
        self,
        key: Key,
        default: Any = None,
        *,
        r: Level | None = None,
        pr: Level | None = None,
        sites: Level | None = None,
        sloppy: bool | None = None,
        timeout: Seconds | None = None,
        merge: Merge | None = None,
        explain: bool = False,
    ) -> Any:
        """Return the key's value, or `default` if it has none.

        Siblings are merged, or raise ConflictError if there is no merge function. `r` is the read
        consistency level: a count, "one", "quorum" or "all". `pr` is how many of the responses must
        come from replicas, not fallback nodes. `sites` is how many sites must each meet that level:
        a count or "all". `timeout` is in seconds. Raises QuorumUnavailable or QuorumTimeout if too
        few replicas respond. With `explain=True`, `dynamo.last_trace()` has the steps of the call.
        """
        options = ReadArgs(r, pr, sloppy, timeout, sites)
        return await self._run(operations.get(self._calls, key, default, options, merge), explain)

    async def read(
        self,
        key: Key,
        *,
        r: Level | None = None,
        pr: Level | None = None,
        sites: Level | None = None,
        sloppy: bool | None = None,
        timeout: Seconds | None = None,
        explain: bool = False,
    ) -> Entry[T]:
        """Return an Entry with all of the key's siblings, its context and its expiry.

        It never applies a merge function. With `explain=True`, the entry's `trace` lists each step
        of the request, as for `put` and `delete`.
        """
        flow = operations.read(self._calls, key, ReadArgs(r, pr, sloppy, timeout, sites))
        return await self._run(flow, explain)

    async def put(
        self,
        key: Key,
        value: T,
        *,
        context: Context | Auto | None = AUTO,
        if_match: Entry[Any] | Written | str | None = None,
        w: Level | None = None,
        pw: Level | None = None,
        sites: Level | None = None,
        sloppy: bool | None = None,
        durable: bool | None = None,
        ttl: Seconds | None = None,
        timeout: Seconds | None = None,
        explain: bool = False,
    ) -> Written:
        """Store a value.

        `context` selects the versions to replace: AUTO, the context of a read, or None to keep
        existing values as siblings. With `if_match`, an Entry, a Written or the `etag` of either,
        the call raises PreconditionFailed if the key has changed since that read or write. Like
        `add`, this is not a lock during failures.

        `w` is the write consistency level: a count, "one", "quorum" or "all". `pw` is how many
        acknowledgements must come from replicas, not fallback nodes. `sites` is how many sites must
        each meet that level: a count or "all". `ttl` and `timeout` are seconds or a timedelta.
        After QuorumTimeout, the write may still be applied.
        """
        options = WriteArgs(w, pw, sloppy, durable, ttl, timeout, sites)
        flow = operations.put(self._calls, key, value, context, options, if_match)
        return await self._run(flow, explain)

    @one_key
    async def delete(
        self,
        key: Key,
        *,
        context: Context | Auto | None = AUTO,
        if_match: Entry[Any] | Written | str | None = None,
        w: Level | None = None,
        pw: Level | None = None,
        sites: Level | None = None,
        sloppy: bool | None = None,
        durable: bool | None = None,
        timeout: Seconds | None = None,
        explain: bool = False,
    ) -> Written:
        """Delete a key. A missing key is not an error. The options are those of `put`.

        After a read, or with `context`, it removes only what was read, also from a CRDT. Otherwise
        it needs a replica of the key, even with `always_available`, except under last write wins.
        """
        options = WriteArgs(w, pw, sloppy, durable, timeout=timeout, sites=sites)
        flow = operations.delete(self._calls, key, context, options, if_match)
        return await self._run(flow, explain)

    async def add(
        self,
        key: Key,
        value: T,
        ttl: Seconds | None = None,
        *,
        w: Level | None = None,
        sites: Level | None = None,
        timeout: Seconds | None = None,
        explain: bool = False,
    ) -> bool:
        """Store a value only if the key has none, and return whether it was stored.

        In a healthy ring, exactly one of several racing calls returns True. This is not a lock:
        during failures several can succeed, and their values become siblings.
        """
        options = WriteArgs(w=w, ttl=ttl, timeout=timeout, sites=sites)
        return await self._run(conditional.add(self._calls, key, value, options), explain)

    async def touch(
        self,
        key: Key,
        ttl: Seconds | None,
        *,
        w: Level | None = None,
        sites: Level | None = None,
        timeout: Seconds | None = None,
        explain: bool = False,
    ) -> bool:
        """Make a key expire `ttl` from now, or never if None. Returns False if it has no value.

        A concurrent put or delete still replaces the value. Siblings all get the new expiry, or
        raise ConflictError if there is no merge function.
        """
        options = WriteArgs(w=w, ttl=ttl, timeout=timeout, sites=sites)
        return await self._run(conditional.touch(self._calls, key, options), explain)

    async def ttl(
        self,
        key: Key,
        *,
        r: Level | None = None,
        sites: Level | None = None,
        timeout: Seconds | None = None,
        explain: bool = False,
    ) -> float | None:
        """Return the seconds until a key expires, or None if it has no expiry.

        Raises KeyMissing if the key has no value.
        """
        options = ReadArgs(r=r, timeout=timeout, sites=sites)
        return await self._run(conditional.time_left(self._calls, key, options), explain)

    # An untyped bucket. Only Any matches Never, and `fn` need not accept None.
    @overload
    async def modify(
        self: AsyncBucket[Never],
        key: Key,
        fn: Callable[[Any], Any],
        default: Any = None,
        *,
        must_exist: bool = False,
        w: Level | None = None,
        sites: Level | None = None,
        timeout: Seconds | None = None,
        merge: Merge | None = None,
        ttl: Seconds | None = None,
        explain: bool = False,
    ) -> Any: ...
    @overload
    async def modify(
        self,
        key: Key,
        fn: Callable[[T], T],
        default: T,
        *,
        must_exist: Literal[False] = False,
        w: Level | None = None,
        sites: Level | None = None,
        timeout: Seconds | None = None,
        merge: Callable[[list[T]], T] | None = None,
        ttl: Seconds | None = None,
        explain: bool = False,
    ) -> T: ...
    @overload
    async def modify(
        self,
        key: Key,
        fn: Callable[[T], T],
        default: None = None,
        *,
        must_exist: Literal[True],
        w: Level | None = None,
        sites: Level | None = None,
        timeout: Seconds | None = None,
        merge: Callable[[list[T]], T] | None = None,
        ttl: Seconds | None = None,
        explain: bool = False,
    ) -> T: ...
    @overload
    async def modify(
        self,
        key: Key,
        fn: Callable[[T | None], T],
        default: None = None,
        *,
        must_exist: bool = False,
        w: Level | None = None,
        sites: Level | None = None,
        timeout: Seconds | None = None,
        merge: Callable[[list[T]], T] | None = None,
        ttl: Seconds | None = None,
        explain: bool = False,
    ) -> T: ...
    @overload
    async def modify[D](
        self,
        key: Key,
        fn: Callable[[T | D], T],
        default: D,
        *,
        must_exist: Literal[False] = False,
        w: Level | None = None,
        sites: Level | None = None,
        timeout: Seconds | None = None,
        merge: Callable[[list[T]], T] | None = None,
        ttl: Seconds | None = None,
        explain: bool = False,
    ) -> T: ...
    async def modify(
        self,
        key: Key,
        fn: Callable[[Any], Any],
        default: Any = None,
        *,
        must_exist: bool = False,
        w: Level | None = None,
        sites: Level | None = None,
        timeout: Seconds | None = None,
        merge: Merge | None = None,
        ttl: Seconds | None = None,
        explain: bool = False,
    ) -> Any:
        """Replace the value with `fn(value)` and return the result.

        `fn` receives `default` if the key has no value. If another client writes first, `fn` is
        called again with the new value; Overtaken is raised if that continues until the timeout.
        This is not a lock: during node failures or network partitions, two calls can succeed and
        create siblings. The existing expiry is kept unless `ttl` is given. With a merge function
        that discards siblings, it needs a quorum even with `always_available` (see `dynamo.merge`).

        With `must_exist=True`, it raises KeyMissing if the key has no value. In a healthy ring,
        that includes a key that is deleted or expires before the result is stored. Such a call
        takes no `default`, always needs a quorum, and never adds a sibling under contention.

        Type checkers check `fn` against the bucket's type. In an untyped bucket, any `fn` passes.
        """
        options = WriteArgs(w=w, ttl=ttl, timeout=timeout, sites=sites)
        flow = operations.modify(self._calls, key, fn, default, must_exist, options, merge)
        return await self._run(flow, explain)

    @overload
    async def pop(self, key: Key, *, explain: bool = False) -> T: ...
    @overload
    async def pop[D](self, key: Key, default: D, *, explain: bool = False) -> T | D: ...
    async def pop(self, key: Key, default: Any = MISSING, *, explain: bool = False) -> Any:
        """Delete a key and return its value. If it has none, return `default` or raise KeyMissing.

        One of several racing clients gets the value, or one per side of a network partition.
        """
        return await self._run(modifying.pop(self._calls, key, default), explain)

    async def setdefault(self, key: Key, value: T, *, explain: bool = False) -> T:
        """Return the key's value. If it has none, store and return `value`.

        One of several racing clients stores its value, or one per side of a network partition.
        """
        current: T = await self._run(modifying.setdefault(self._calls, key, value), explain)
        return current

    async def get_many(
        self,
        keys: Iterable[Key],
        *,
        r: Level | None = None,
        pr: Level | None = None,
        sites: Level | None = None,
        sloppy: bool | None = None,
        timeout: Seconds | None = None,
        merge: Callable[[list[T]], T] | None = None,
        raise_on_error: bool = True,
        progress: Progress | None = None,
    ) -> Results:
        """Read many keys concurrently, not atomically. Each has its own result and timeout.

        Raises BatchError, with the partial `.results`, if a key fails or has siblings that are not
        merged. `progress` is called periodically with the number of completed keys.
        """
        options = ReadArgs(r, pr, sloppy, timeout, sites)
        flow = operations.get_many(self._calls, keys, options, merge, raise_on_error, progress)
        return await self._driver.run_batch(flow)

    async def put_many(
        self,
        items: Mapping[Any, T],
        *,
        context: Auto | None = AUTO,
        w: Level | None = None,
        pw: Level | None = None,
        sites: Level | None = None,
        sloppy: bool | None = None,
        durable: bool | None = None,
        ttl: Seconds | None = None,
        timeout: Seconds | None = None,
        raise_on_error: bool | None = None,
        progress: Progress | None = None,
    ) -> Results:
        """Store many keys concurrently, not atomically. Each has its own result and timeout.

        Raises BatchError, with the partial `.results`, if a key fails. An invalid key or value
        raises its own error before anything is sent; with `raise_on_error=True`, it fails alone.
        """
        options = WriteArgs(w, pw, sloppy, durable, ttl, timeout, sites)
        flow = operations.put_many(self._calls, items, context, options, raise_on_error, progress)
        return await self._driver.run_batch(flow)

    async def delete_many(
        self,
        keys: Iterable[Key],
        *,
        w: Level | None = None,
        sites: Level | None = None,
        durable: bool | None = None,
        timeout: Seconds | None = None,
        raise_on_error: bool = True,
        progress: Progress | None = None,
    ) -> Results:
        """Delete many keys concurrently, not atomically. Each has its own result and timeout.

        Raises BatchError, with the partial `.results`, if a key fails.
        """
        options = WriteArgs(w=w, durable=durable, timeout=timeout, sites=sites)
        flow = operations.delete_many(self._calls, keys, options, raise_on_error, progress)
        return await self._driver.run_batch(flow)

    async def modify_many(
        self,
        keys: Iterable[Key],
        fn: Callable[[T], T],
        default: T | None = None,
        *,
        must_exist: bool = False,
        w: Level | None = None,
        sites: Level | None = None,
        timeout: Seconds | None = None,
        merge: Callable[[list[T]], T] | None = None,
        ttl: Seconds | None = None,
        raise_on_error: bool = True,
        progress: Progress | None = None,
    ) -> Results:
        """Call `modify` on many keys concurrently, not atomically. Each has its own timeout.

        `.found` has the new values. `fn` receives `default` for a key that has no value, or with
        `must_exist=True`, that key is in `.missing`. Raises BatchError, with the partial
        `.results`, if a key fails or `fn` raises an exception for it.
        """
        options = WriteArgs(w=w, ttl=ttl, timeout=timeout, sites=sites)
        modifier = operations.modifier(self._calls, fn, default, must_exist, options, merge)
        flow = operations.modify_many(self._calls, keys, modifier, raise_on_error, progress)
        return await self._driver.run_batch(flow)

    async def delete_all(
        self,
        prefix: Key = "",
        *,
        rate: float | None = clearing.RATE,
        progress: Progress | None = None,
        all_buckets: bool = False,
    ) -> int:
        """Delete every key in this bucket that starts with `prefix`, and return the count.

        This scans the bucket and deletes the versions it reads, so a write made after its key was
        read survives. `rate` limits keys per second (None for no limit). `progress` is called with
        the running count. It is not atomic: after an error, call it again to delete the rest.

        `prefix` is not a pattern: pass "user:", because "user:*" matches only a literal `*`. It
        includes the groups whose names start with it. With `all_buckets`, which needs a prefix,
        the keys are deleted from every bucket of the ring.
        """
        return await self._driver.run_batch(
            operations.delete_all(self._calls, prefix, rate, progress, all_buckets)
        )

    def batch(self) -> AsyncBatch[T]:
        """Collect puts and deletes, and send them when the block ends. This is not atomic.

            async with kv.batch() as changes:
                changes.put("cart:7", ["tea"])
                changes.delete("cart:8")

        Sends nothing if the block raises; raises BatchError, with `.failed`, if any change failed.
        """
        return AsyncBatch(self)

    def scan(
        self,
        prefix: Key = "",
        *,
        after: str | None = None,
        r: Level | None = None,
        partial: bool = False,
        all_buckets: bool = False,
    ) -> AsyncScan[T]:
        """Iterate with `async for` over the keys that start with `prefix`, yielding entries.

        Do not await this call. See `Bucket.scan` for the options and guarantees.
        """
        return AsyncScan(self, self._calls.scan(prefix, after, r, partial, all_buckets))

    def watch(
        self,
        key: Key | None = None,
        *,
        after: Entry[Any] | str | None = None,
        r: Level | None = None,
        retry_for: Seconds = RETRY_FOR,
        from_now: bool = False,
    ) -> AsyncWatch[T]:
        """Iterate with `async for` over the key's current state and each change.

        Do not await this call. See `Bucket.watch` for the options and guarantees.

        With `from_now`, enter the watch with `async with`, because this call itself cannot read.
        It reports the changes from then on. Iterating without that raises ConfigurationError.
        """
        return AsyncWatch(self, key, after, r, retry_for, from_now)

    def group(self, name: str | bytes) -> AsyncBucket[T]:
        """Return a view of one group of this bucket: keys that are stored together, in order.

        The view has all the usual calls, `range` and `count`. Its keys can also be integers or
        datetimes with a time zone.
        """
        return cast(AsyncBucket[T], self._grouped(name))

    def range(
        self,
        start: Key | None = None,
        stop: Key | None = None,
        *,
        prefix: str | bytes = "",
        after: Key | None = None,
        reverse: bool = False,
        limit: int | None = None,
        r: Level | None = None,
        timeout: Seconds | None = None,
    ) -> AsyncRange[T]:
        """Iterate with `async for` over this group's keys in order, yielding entries.

        Do not await this call. See `Bucket.range` for the options and guarantees.
        """
        span = span_of(start, stop, prefix, after, reverse)
        return AsyncRange(self, self._calls.range(span, limit, ReadArgs(r=r, timeout=timeout)))

    async def count(
        self,
        start: Key | None = None,
        stop: Key | None = None,
        *,
        prefix: str | bytes = "",
        after: Key | None = None,
        reverse: bool = False,
        limit: int | None = None,
        r: Level | None = None,
        timeout: Seconds | None = None,
    ) -> int:
        """Return the number of entries that `range` would yield with the same arguments.

        `start`, `stop`, `prefix`, `after` and `reverse` select the keys, and `limit` stops the
        count early. It takes one request for every 256 keys, and reads a key only if its replicas
        differ. The result is not a snapshot, and `timeout` applies to each request. Values are not
        decoded, and a later put does not count as following a read.
        """
        span = span_of(start, stop, prefix, after, reverse)
        flow = operations.count(self._calls, span, limit, ReadArgs(r=r, timeout=timeout))
        return await self._driver.run_batch(flow)

    @overload
    def bucket[D](
        self,
        name: str,
        type: type[D],
        codec: str | Codec | None = None,
        merge: Callable[[list[D]], D] | None = None,
    ) -> AsyncBucket[D]: ...
    @overload
    def bucket(
        self,
        name: str,
        type: None = None,
        codec: str | Codec | None = None,
        merge: Merge | None = None,
    ) -> AsyncBucket[Any]: ...
    def bucket(
        self,
        name: str,
        type: Any = None,  # noqa: A002 - reads well at the call
        codec: str | Codec | None = None,
        merge: Merge | None = None,
    ) -> AsyncBucket[Any]:
        """Return another bucket of this client. With `type`, values are read back as that type.

        `codec` is "auto", "json", "utf8", "raw", "pickle" or a `Codec`.
        """
        return cast(AsyncBucket[Any], self._bucket(name, type, codec, merge))

    def with_options(self, **options: Any) -> AsyncBucket[T]:
        """Return a view of this bucket with different default options and the same connections."""
        return cast(AsyncBucket[T], self._with_options(options))

    def with_session(self, session: Session) -> AsyncBucket[T]:
        """Return a view of this bucket with read-your-writes and monotonic reads for `session`.

        A read that finds only older data is retried until its deadline, then raises StaleRead.
        """
        return cast(AsyncBucket[T], self._with_session(session))

    async def ping(self, timeout: Seconds | None = None) -> float:
        """Return the round-trip time to a node in seconds, or raise ConnectionFailed."""
        op = Op(m.Ring, b"", self._calls.deadline_ms(timeout), RingParams())
        response_of(await self._driver.run_op(op))
        return (op.ended_ms - op.started_ms) / 1000

    async def _wait(self) -> None:
        """Wait up to `wait` seconds for a response, even if the host names do not resolve yet."""
        until = self._calls.deadline_ms(self._calls.options.wait_ms / 1000)
        op = StartupOp(m.Ring, b"", until, RingParams())
        response_of(await self._driver.run_op(op))

    async def wait_converged(self, timeout: Seconds = 30.0, bucket: str | None = None) -> None:
        """Wait until all replicas are in sync and no hints are pending.

        This covers writes acknowledged before the call, in `bucket` or else in all buckets. After
        `timeout` seconds it raises NotConverged, which lists the affected partitions and nodes.
        """
        await self._driver.run_batch(operations.wait_converged(self._calls, timeout, bucket))

    async def properties(self) -> Properties:
        """Return this bucket's conflict handling, type, default consistency levels and TTL."""
        return await self._driver.run(buckets.read(self._calls))

    async def set_properties(self, **properties: Any) -> Properties:
        """Set bucket properties for all clients, such as `conflicts="newest"` or `ttl=3600`.

        None restores a default. An invalid property raises ConfigurationError and changes nothing.
        """
        return await self._driver.run(buckets.change(self._calls, properties))

    # --- CRDTs ----------------------------------------------------------------------------------

    @only_a_key(A_COUNTER)
    def counter(
        self, key: Key, *, ttl: Seconds | None = None, explain: bool = False
    ) -> AsyncCounter:
        """Return a handle to the counter CRDT at `key`, which need not exist yet.

        For every CRDT type, an update through a handle with `ttl` makes the key expire that many
        seconds later. An update without `ttl` keeps the current expiry.
        """
        return AsyncCounter(self._explaining(explain), key, ttl)

    @only_a_key(A_SET)
    def set(self, key: Key, *, ttl: Seconds | None = None, explain: bool = False) -> AsyncSet:
        """Return a handle to the set CRDT at `key`. To store a plain value, use `put`."""
        return AsyncSet(self._explaining(explain), key, ttl)

    @only_a_key(A_REGISTER)
    def register(
        self, key: Key, *, ttl: Seconds | None = None, explain: bool = False
    ) -> AsyncRegister:
        """Return a handle to the last-write-wins register at `key`. It never has siblings."""
        return AsyncRegister(self._explaining(explain), key, ttl)

    @only_a_key(A_FLAG)
    def flag(self, key: Key, *, ttl: Seconds | None = None, explain: bool = False) -> AsyncFlag:
        """Return a handle to the boolean flag CRDT at `key`."""
        return AsyncFlag(self._explaining(explain), key, ttl)

    @only_a_key(A_MAP)
    def map(self, key: Key, *, ttl: Seconds | None = None, explain: bool = False) -> AsyncMap:
        """Return a handle to the map CRDT at `key`. A `with` block updates it in one write."""
        return AsyncMap(self._explaining(explain), key, ttl)

    if not TYPE_CHECKING:
        clear = Unsupported("clear", DELETE_ALL)
        __getitem__ = __setitem__ = __delitem__ = __contains__ = refuse_dict_access
        __iter__ = None


class AsyncClient(AsyncBucket[Any]):
    """An asyncio connection to a ring, and its default bucket. Use `aclose` or `async with`."""

    __slots__ = ("__weakref__",)

    @created_by("dynamo.connect_async", options=Options)
    def __init__(self, options: Options, merge: Merge | None = None, codec: Any = None) -> None:
        coder = Coder(options.codec if codec is None else codec)
        super().__init__(
            AsyncioDriver(options), options, coder, checked_merge(merge), options.bucket
        )

    async def aclose(self) -> None:
        """Close the connections. Calls in progress in other tasks raise ClientClosed."""
        self._driver.close()

    async def __aenter__(self) -> Self:
        if self._calls.options.wait_ms:
            try:
                await self._wait()
            except BaseException:
                self._driver.close()
                raise
        return self

    async def __aexit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self._driver.close()


def connect_async(url: str | None = None, **options: Any) -> AsyncClient:
    """Create an asyncio client, with the `url` and options of `connect`.

    Do not await this call. `wait=` takes effect when the client is entered with `async with`.
    """
    merge = checked_merge(options.pop("merge", None))
    codec = take_codec(options)
    resolved = resolve(url, os.environ, options)
    return AsyncClient(resolved, merge, codec)
