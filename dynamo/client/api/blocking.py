"""The blocking, thread-safe client. Its I/O is in `thread_driver`."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Mapping
from types import TracebackType
from typing import TYPE_CHECKING, Any, Literal, Never, Self, cast, overload

from dynamo.client.api.batch import Batch
from dynamo.client.api.crdts import Counter, Flag, Map, Register, Set
from dynamo.client.api.pickling import Picklable, UnpickledDriver
from dynamo.client.api.range_iterators import Range
from dynamo.client.api.scan_iterators import Scan
from dynamo.client.api.unsupported import (
    A_COUNTER,
    A_FLAG,
    A_MAP,
    A_REGISTER,
    A_SET,
    DELETE_ALL,
    UnsupportedMethods,
    created_by,
    one_key,
    only_a_key,
)
from dynamo.client.api.watch_iterators import RETRY_FOR, Watch
from dynamo.client.bucket_properties import Properties
from dynamo.client.calls import buckets, clearing, conditional, modifying, operations
from dynamo.client.calls.batch import MISSING, Flow, Progress
from dynamo.client.calls.call_context import ReadArgs, WriteArgs, checked_merge
from dynamo.client.calls.operations import refuse_scan
from dynamo.client.calls.ranges import span_of
from dynamo.client.calls.responses import response_of
from dynamo.client.calls.results import Entry, Results, Written
from dynamo.client.calls.view import Key, View
from dynamo.client.causality.callers import Callers
from dynamo.client.causality.context import AUTO, Auto, Context
from dynamo.client.drivers.thread_driver import BlockingDriver
from dynamo.client.encoding.codec import Codec, Coder
from dynamo.client.errors import KeyMissing, WrongType
from dynamo.client.merge import Merge
from dynamo.client.options import Level, Options, Seconds, resolve, take_codec
from dynamo.client.protocol.op import Op, StartupOp
from dynamo.client.protocol.params import RingParams
from dynamo.core.base import messages as m

if TYPE_CHECKING:
    from dynamo.client.calls.guarantees import Session


class Bucket[T](Picklable, UnsupportedMethods, View[T]):
    """The keys under one `name`. It supports `[]` and `in`, but not `len()` or direct iteration."""

    __slots__ = ()

    _driver: BlockingDriver

    _unpickled_driver = UnpickledDriver

    if TYPE_CHECKING:

        def _run[R](self, flow: Flow[R], explain: bool = False) -> R: ...

    def _view(self) -> Callable[..., Any]:
        return Bucket

    @overload
    def get(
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
    def get[D](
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
    def get(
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
        is_plain = r is pr is sites is sloppy is timeout is None and not explain
        if is_plain and (hit := self._hit(key, default)):
            return hit[0]
        options = ReadArgs(r, pr, sloppy, timeout, sites)
        return self._run(operations.get(self._calls, key, default, options, merge), explain)

    def read(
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
        return self._run(flow, explain)

    def put(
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
        return self._run(flow, explain)

    @one_key
    def delete(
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
        return self._run(flow, explain)

    def add(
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
        return self._run(conditional.add(self._calls, key, value, options), explain)

    def touch(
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
        return self._run(conditional.touch(self._calls, key, options), explain)

    def ttl(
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
        return self._run(conditional.time_left(self._calls, key, options), explain)

    # An untyped bucket. Only Any matches Never, and `fn` need not accept None.
    @overload
    def modify(
        self: Bucket[Never],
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
    def modify(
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
    def modify(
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
    def modify(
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
    def modify[D](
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
    def modify(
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
        return self._run(flow, explain)

    @overload
    def pop(self, key: Key, *, explain: bool = False) -> T: ...
    @overload
    def pop[D](self, key: Key, default: D, *, explain: bool = False) -> T | D: ...
    def pop(self, key: Key, default: Any = MISSING, *, explain: bool = False) -> Any:
        """Delete a key and return its value. If it has none, return `default` or raise KeyMissing.

        One of several racing clients gets the value, or one per side of a network partition.
        """
        return self._run(modifying.pop(self._calls, key, default), explain)

    def setdefault(self, key: Key, value: T, *, explain: bool = False) -> T:
        """Return the key's value. If it has none, store and return `value`.

        One of several racing clients stores its value, or one per side of a network partition.
        """
        current: T = self._run(modifying.setdefault(self._calls, key, value), explain)
        return current

    def get_many(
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
        return self._driver.run_batch(flow)

    def put_many(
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
        return self._driver.run_batch(flow)

    def delete_many(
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
        return self._driver.run_batch(flow)

    def modify_many(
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
        return self._driver.run_batch(flow)

    def delete_all(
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
        return self._driver.run_batch(
            operations.delete_all(self._calls, prefix, rate, progress, all_buckets)
        )

    def batch(self) -> Batch[T]:
        """Collect puts and deletes, and send them when the block ends. This is not atomic.

            with kv.batch() as changes:
                changes.put("cart:7", ["tea"])
                changes.delete("cart:8")

        Sends nothing if the block raises; raises BatchError, with `.failed`, if any change failed.
        """
        return Batch(self)

    def scan(
        self,
        prefix: Key = "",
        *,
        after: str | None = None,
        r: Level | None = None,
        partial: bool = False,
        all_buckets: bool = False,
    ) -> Scan[T]:
        """Iterate over the keys that start with `prefix`, yielding a LiveEntry for each.

            for entry in kv.scan("user:"):
                print(entry.key, entry.value)

        `prefix` is not a pattern, so `*` matches only itself.

        The scan is lazy, runs in hash order and uses bounded memory. Keys that are valid UTF-8 are
        returned as str. Each key that was acknowledged before the scan and is not deleted during it
        appears exactly once, provided that at most N - max(R, N-W+1) of its replicas are down. Keys
        written during the scan, or in another site and not yet replicated, may or may not appear.

        If more replicas are down, it raises ScanUnavailable, which names the partition. With
        `partial=True` it continues instead, and lists the skipped nodes in `.missing`. To resume a
        scan of the same prefix, pass its `.cursor` as `after`.

        A scan visits every partition, whatever the prefix; to list related keys, use a `group`.
        It includes the groups whose names start with `prefix`; their entries have `.group` set.
        With `all_buckets`, it covers every bucket of the ring, and `.bucket` tells them apart.

        `entry.value` applies the bucket's merge function, and does not write the result back.
        """
        return Scan(self, self._calls.scan(prefix, after, r, partial, all_buckets))

    def watch(
        self,
        key: Key | None = None,
        *,
        after: Entry[Any] | str | None = None,
        r: Level | None = None,
        retry_for: Seconds = RETRY_FOR,
        from_now: bool = False,
    ) -> Watch[T]:
        """Yield an Entry with the key's current state, and then one for each change.

            for entry in kv.watch("config"):
                apply(entry.value)

        Intermediate states may be skipped, but the latest always arrives, and an older state never
        follows a newer one. Deletes, expiry and siblings are changes too. With `after`, an Entry or
        its `etag`, the first state is skipped if it is that version. After the first state, failed
        reads are retried for `retry_for` seconds before their error is raised. A watch never
        applies a merge function: if `entry.conflict` is true, call yours with `entry.siblings`.

        On a group, omit `key` to get every entry in order, and then each one that changes. The
        watch's `initial_complete` tells the two apart. With `from_now`, this call reads the current
        state, and the watch yields only later changes.
        """
        return Watch(self, key, after, r, retry_for, from_now)._started()

    def group(self, name: str | bytes) -> Bucket[T]:
        """Return a view of one group of this bucket: keys that are stored together, in order.

        The view has all the usual calls, `range` and `count`. Its keys can also be integers or
        datetimes with a time zone.
        """
        return cast(Bucket[T], self._grouped(name))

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
    ) -> Range[T]:
        """Iterate over this group's keys in order, yielding a LiveEntry for each.

            latest = list(orders.group("ada").range(reverse=True, limit=20))

        The range is `start <= key < stop`, also in `reverse` order, and `prefix` narrows it to text
        keys that start with it. For the next `limit` entries, pass the last entry's key as `after`.

        Each key has the guarantees of a read at `r`, but the result is not a snapshot. The iterator
        is lazy, and `timeout` applies to each of its requests. `entry.value` applies the bucket's
        merge function, and does not write the result back.
        """
        span = span_of(start, stop, prefix, after, reverse)
        return Range(self, self._calls.range(span, limit, ReadArgs(r=r, timeout=timeout)))

    def count(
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
        return self._driver.run_batch(flow)

    @overload
    def bucket[D](
        self,
        name: str,
        type: type[D],
        codec: str | Codec | None = None,
        merge: Callable[[list[D]], D] | None = None,
    ) -> Bucket[D]: ...
    @overload
    def bucket(
        self,
        name: str,
        type: None = None,
        codec: str | Codec | None = None,
        merge: Merge | None = None,
    ) -> Bucket[Any]: ...
    def bucket(
        self,
        name: str,
        type: Any = None,  # noqa: A002 - reads well at the call
        codec: str | Codec | None = None,
        merge: Merge | None = None,
    ) -> Bucket[Any]:
        """Return another bucket of this client. With `type`, values are read back as that type.

        `codec` is "auto", "json", "utf8", "raw", "pickle" or a `Codec`.
        """
        return cast(Bucket[Any], self._bucket(name, type, codec, merge))

    def with_options(self, **options: Any) -> Bucket[T]:
        """Return a view of this bucket with different default options and the same connections."""
        return cast(Bucket[T], self._with_options(options))

    def with_session(self, session: Session) -> Bucket[T]:
        """Return a view of this bucket with read-your-writes and monotonic reads for `session`.

        A read that finds only older data is retried until its deadline, then raises StaleRead.
        """
        return cast(Bucket[T], self._with_session(session))

    def ping(self, timeout: Seconds | None = None) -> float:
        """Return the round-trip time to a node in seconds, or raise ConnectionFailed."""
        op = Op(m.Ring, b"", self._calls.deadline_ms(timeout), RingParams())
        response_of(self._driver.run_op(op))
        return (op.ended_ms - op.started_ms) / 1000

    def _wait(self) -> None:
        """Wait up to `wait` seconds for a response, even if the host names do not resolve yet."""
        until = self._calls.deadline_ms(self._calls.options.wait_ms / 1000)
        op = StartupOp(m.Ring, b"", until, RingParams())
        response_of(self._driver.run_op(op))

    def wait_converged(self, timeout: Seconds = 30.0, bucket: str | None = None) -> None:
        """Wait until all replicas are in sync and no hints are pending.

        This covers writes acknowledged before the call, in `bucket` or else in all buckets. After
        `timeout` seconds it raises NotConverged, which lists the affected partitions and nodes.
        """
        self._driver.run_batch(operations.wait_converged(self._calls, timeout, bucket))

    def properties(self) -> Properties:
        """Return this bucket's conflict handling, type, default consistency levels and TTL."""
        return self._driver.run(buckets.read(self._calls))

    def set_properties(self, **properties: Any) -> Properties:
        """Set bucket properties for all clients, such as `conflicts="newest"` or `ttl=3600`.

        None restores a default. An invalid property raises ConfigurationError and changes nothing.
        """
        return self._driver.run(buckets.change(self._calls, properties))

    # --- CRDTs ----------------------------------------------------------------------------------

    @only_a_key(A_COUNTER)
    def counter(self, key: Key, *, ttl: Seconds | None = None, explain: bool = False) -> Counter:
        """Return a handle to the counter CRDT at `key`, which need not exist yet.

        For every CRDT type, an update through a handle with `ttl` makes the key expire that many
        seconds later. An update without `ttl` keeps the current expiry.
        """
        return Counter(self._explaining(explain), key, ttl)

    @only_a_key(A_SET)
    def set(self, key: Key, *, ttl: Seconds | None = None, explain: bool = False) -> Set:
        """Return a handle to the set CRDT at `key`. To store a plain value, use `put`."""
        return Set(self._explaining(explain), key, ttl)

    @only_a_key(A_REGISTER)
    def register(self, key: Key, *, ttl: Seconds | None = None, explain: bool = False) -> Register:
        """Return a handle to the last-write-wins register at `key`. It never has siblings."""
        return Register(self._explaining(explain), key, ttl)

    @only_a_key(A_FLAG)
    def flag(self, key: Key, *, ttl: Seconds | None = None, explain: bool = False) -> Flag:
        """Return a handle to the boolean flag CRDT at `key`."""
        return Flag(self._explaining(explain), key, ttl)

    @only_a_key(A_MAP)
    def map(self, key: Key, *, ttl: Seconds | None = None, explain: bool = False) -> Map:
        """Return a handle to the map CRDT at `key`. A `with` block updates it in one write."""
        return Map(self._explaining(explain), key, ttl)

    # --- dict-style access --------------------------------------------------------------------

    def _hit(self, key: Key, default: Any, records: bool = True) -> tuple[Any] | None:
        """Return the result of a plain `get` if the client's cache has it."""
        callers: Callers = self._calls.callers  # type: ignore[assignment]
        cached_get = callers.cached_get
        if cached_get is None or self._calls.options.explain:
            return None
        return cached_get(self._calls, key, default, records)

    def __getitem__(self, key: Key) -> T:
        if hit := self._hit(key, MISSING):
            if hit[0] is MISSING:
                raise KeyMissing(f"{key!r} has no value", op="get", key=key)
            return cast(T, hit[0])
        return cast(T, self._run(operations.get_item(self._calls, key)))

    def __setitem__(self, key: Key, value: T) -> None:
        self.put(key, value)

    def __delitem__(self, key: Key) -> None:
        self.delete(key)

    def __contains__(self, key: Key) -> bool:
        return self._run(operations.contains(self._calls, key))

    def __bool__(self) -> bool:
        return True

    def __len__(self) -> int:
        raise refuse_scan("len()", bool(self._calls.group_prefix))

    def __iter__(self) -> Any:
        raise refuse_scan("iterating over keys", bool(self._calls.group_prefix))

    def clear(self) -> None:
        """Raise WrongType. Use `delete_all`, which scans the bucket and deletes each key."""
        raise WrongType(f"clear() is not supported: {DELETE_ALL}")


class Client(Bucket[Any]):
    """A connection to a ring, and its default bucket. Call `close`, or use a `with` block."""

    __slots__ = ("__weakref__",)

    @created_by("dynamo.connect", options=Options)
    def __init__(self, options: Options, merge: Merge | None = None, codec: Any = None) -> None:
        coder = Coder(options.codec if codec is None else codec)
        super().__init__(
            BlockingDriver(options), options, coder, checked_merge(merge), options.bucket
        )

    def close(self) -> None:
        """Close the connections. Calls in progress in other threads raise ClientClosed."""
        self._driver.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.close()


def connect(url: str | None = None, **options: Any) -> Client:
    """Create a blocking client for the ring whose seed nodes are listed in `url`.

    The URL defaults to DYNAMO_URL, then to dynamo://127.0.0.1:7001. Nothing is sent until the first
    call, unless `wait=seconds` is given. See `dynamo docs client` for the options. `merge=` sets a
    merge function for all buckets, and `codec=` accepts a codec name or object.
    """
    merge = checked_merge(options.pop("merge", None))
    codec = take_codec(options)
    resolved = resolve(url, os.environ, options)
    client = Client(resolved, merge, codec)
    if resolved.wait_ms:
        try:
            client._wait()
        except BaseException:
            client.close()
            raise
    return client
