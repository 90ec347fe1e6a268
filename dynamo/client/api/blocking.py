"""The blocking client, usable from any number of threads. See `thread_driver` for how."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Mapping
from types import TracebackType
from typing import TYPE_CHECKING, Any, Generic, TypeVar, cast, overload

from dynamo.client.api.arrivals import Arrival, Traveller
from dynamo.client.api.reflexes import (
    A_COUNTER,
    A_FLAG,
    A_MAP,
    A_REGISTER,
    A_SET,
    DELETE_ALL,
    Reflexes,
    one_key,
    only_a_key,
)
from dynamo.client.api.scan_iterators import Scan
from dynamo.client.api.together import Batch
from dynamo.client.api.typed import Counter, Flag, Map, Register, Set
from dynamo.client.calls import buckets, clearing, conditional
from dynamo.client.calls.answers import answered
from dynamo.client.calls.batch import MISSING, Progress
from dynamo.client.calls.buckets import Properties
from dynamo.client.calls.operations import Operations, refuse_scan
from dynamo.client.calls.results import Entry, Results, Written
from dynamo.client.calls.trace import explained
from dynamo.client.calls.view import Key, checked_merge
from dynamo.client.causality.context import AUTO, Auto, Context
from dynamo.client.drivers.thread_driver import Core
from dynamo.client.encoding.codec import Codec, Coder
from dynamo.client.errors import WrongType
from dynamo.client.merge import Merge
from dynamo.client.options import Level, Options, Seconds, resolve, take_codec
from dynamo.client.origin import unseen
from dynamo.client.protocol.op import Op, Patient
from dynamo.core.base import messages as m

if TYPE_CHECKING:
    from dynamo.client.calls.guarantees import Session

T = TypeVar("T")
D = TypeVar("D")


class Bucket(Traveller, Reflexes, Operations[T], Generic[T]):
    """Keys and values of one bucket. Not a dict: the keys are spread over the ring."""

    __slots__ = ()

    _core: Core

    _arrival = Arrival

    def _view(self) -> Callable[..., Any]:
        return Bucket

    def _carry_out(self, flow: Any) -> Any:
        return self._core.run(flow)

    @overload
    def get(
        self,
        key: Key,
        default: None = None,
        *,
        r: Level | None = None,
        pr: Level | None = None,
        sloppy: bool | None = None,
        timeout: Seconds | None = None,
        merge: Merge | None = None,
    ) -> T | None: ...
    @overload
    def get(
        self,
        key: Key,
        default: D,
        *,
        r: Level | None = None,
        pr: Level | None = None,
        sloppy: bool | None = None,
        timeout: Seconds | None = None,
        merge: Merge | None = None,
    ) -> T | D: ...
    def get(
        self,
        key: Key,
        default: Any = None,
        *,
        r: Level | None = None,
        pr: Level | None = None,
        sloppy: bool | None = None,
        timeout: Seconds | None = None,
        merge: Merge | None = None,
    ) -> Any:
        """The value, or `default`. Several values are merged, or raise ConflictError.

        `r`: how many copies must answer, a count, "one", "quorum" or "all"; `pr`: how many owners.
        `timeout` in seconds. Too few answers raise QuorumUnavailable or QuorumTimeout.
        """
        return self._core.run(self._get(key, default, r, pr, sloppy, timeout, merge))

    def read(
        self,
        key: Key,
        *,
        r: Level | None = None,
        pr: Level | None = None,
        sloppy: bool | None = None,
        timeout: Seconds | None = None,
        explain: bool = False,
    ) -> Entry[T]:
        """Everything there is to know of a key: all its values, and the context to replace them.

        `explain`: have its `trace` tell each step of the call, here as in `put` and `delete`.
        """
        flow = self._read(key, r, pr, sloppy, timeout)
        return self._core.run(explained(flow) if explain else flow)

    def put(
        self,
        key: Key,
        value: T,
        *,
        context: Context | Auto | None = AUTO,
        if_match: Entry[Any] | str | None = None,
        w: Level | None = None,
        pw: Level | None = None,
        sloppy: bool | None = None,
        durable: bool | None = None,
        ttl: Seconds | None = None,
        timeout: Seconds | None = None,
        explain: bool = False,
    ) -> Written:
        """Store a value. `context`: AUTO, one from a read, or None to keep concurrent values.

        `w`: how many nodes must have it, a count, "one", "quorum" or "all"; `pw`: how many owners.
        `ttl` and `timeout` in seconds. After QuorumTimeout the write may still appear.
        """
        if if_match is None:
            flow = self._put(key, value, context, w, pw, sloppy, durable, ttl, timeout)
        else:
            payload = self._coder.encode(key, value)
            tail = self._put_tail(w, pw, sloppy, durable, ttl)
            flow = conditional.replace(self, key, payload, if_match, context, tail, timeout)
        return self._core.run(explained(flow) if explain else flow)

    @one_key
    def delete(
        self,
        key: Key,
        *,
        context: Context | Auto | None = AUTO,
        if_match: Entry[Any] | str | None = None,
        w: Level | None = None,
        pw: Level | None = None,
        sloppy: bool | None = None,
        durable: bool | None = None,
        timeout: Seconds | None = None,
        explain: bool = False,
    ) -> Written:
        """Remove a key. Removing one that is absent is no error."""
        if if_match is None:
            flow = self._delete(key, context, w, pw, sloppy, durable, timeout)
        else:
            tail = self._put_tail(w, pw, sloppy, durable, None, m.DELETE)
            flow = conditional.replace(self, key, b"", if_match, context, tail, timeout)
        return self._core.run(explained(flow) if explain else flow)

    def add(
        self,
        key: Key,
        value: T,
        ttl: Seconds | None = None,
        *,
        w: Level | None = None,
        timeout: Seconds | None = None,
    ) -> bool:
        """Store a value only if the key has none, and return whether it was stored.

        In a healthy ring, exactly one of several racing calls returns True. This is not a lock:
        during failures several can succeed, and their values become siblings.
        """
        return self._core.run(conditional.add(self, key, value, ttl, w, timeout))

    def touch(
        self,
        key: Key,
        ttl: Seconds | None,
        *,
        w: Level | None = None,
        timeout: Seconds | None = None,
    ) -> bool:
        """Make a key expire `ttl` from now, or never if None. Returns False if it has no value.

        This writes a new version of the value, which can survive a concurrent delete during
        failures. Siblings are merged, or raise ConflictError if there is no merge function.
        """
        return self._core.run(conditional.touch(self, key, ttl, w, timeout))

    def ttl(
        self, key: Key, *, r: Level | None = None, timeout: Seconds | None = None
    ) -> float | None:
        """Return the seconds until a key expires, or None if it has no expiry.

        Raises KeyMissing if the key has no value.
        """
        return self._core.run(conditional.time_left(self, key, r, timeout))

    def modify(
        self,
        key: Key,
        fn: Callable[[Any], T],
        default: Any = None,
        *,
        w: Level | None = None,
        timeout: Seconds | None = None,
        merge: Merge | None = None,
        ttl: Seconds | None = None,
    ) -> T:
        """Store what `fn` makes of the value, and return it; `default` stands for no value.

        It is stored only over what `fn` was given. If somebody else was quicker, `fn` is called
        again; if others are so until the time is over, Overtaken is raised, and nothing was done.
        Where nodes fail or the network is cut two may succeed, and stand side by side: it is no
        lock. `ttl`: else it ends when what it replaces would have ended.
        """
        value: T = self._core.run(self._modify(key, fn, default, w, timeout, merge, ttl))
        return value

    @overload
    def pop(self, key: Key) -> T: ...
    @overload
    def pop(self, key: Key, default: D) -> T | D: ...
    def pop(self, key: Key, default: Any = MISSING) -> Any:
        """Remove a key and return what it had, or `default`; without one KeyMissing is raised.

        Of clients that do so at the same time one gets it; in a split each side may.
        """
        return self._core.run(self._pop(key, default))

    def setdefault(self, key: Key, value: T) -> T:
        """What the key has; where it has nothing, `value`, which is stored.

        Of clients that do so at the same time one stores its value; in a split each side may.
        """
        found: T = self._core.run(self._setdefault(key, value))
        return found

    def get_many(
        self,
        keys: Iterable[Key],
        *,
        r: Level | None = None,
        pr: Level | None = None,
        sloppy: bool | None = None,
        timeout: Seconds | None = None,
        merge: Merge | None = None,
        raise_on_error: bool = False,
        progress: Progress | None = None,
    ) -> Results:
        """Not a transaction: many gets at once, each key with its own outcome and timeout.

        `progress` is called now and then with the number of keys that are done.
        """
        flow = self._get_many(keys, r, pr, sloppy, timeout, merge, raise_on_error, progress)
        results = self._core.run_batch(flow)
        return results._handed_out(unseen)

    def put_many(
        self,
        items: Mapping[Any, T],
        *,
        context: Auto | None = AUTO,
        w: Level | None = None,
        pw: Level | None = None,
        sloppy: bool | None = None,
        durable: bool | None = None,
        ttl: Seconds | None = None,
        timeout: Seconds | None = None,
        raise_on_error: bool = False,
        progress: Progress | None = None,
    ) -> Results:
        """Not a transaction: many puts at once, each key with its own outcome and timeout."""
        options = context, w, pw, sloppy, durable, ttl, timeout
        flow = self._put_many(items, *options, raise_on_error, progress)
        results = self._core.run_batch(flow)
        return results._handed_out(unseen)

    def delete_many(
        self,
        keys: Iterable[Key],
        *,
        w: Level | None = None,
        durable: bool | None = None,
        timeout: Seconds | None = None,
        raise_on_error: bool = False,
        progress: Progress | None = None,
    ) -> Results:
        """Not a transaction: many deletes at once, each key with its own outcome and timeout."""
        flow = self._delete_many(keys, w, durable, timeout, raise_on_error, progress)
        results = self._core.run_batch(flow)
        return results._handed_out(unseen)

    def delete_all(
        self,
        prefix: Key = "",
        *,
        rate: float | None = clearing.RATE,
        progress: Progress | None = None,
    ) -> int:
        """Delete every key in this bucket that starts with `prefix`, and return the count.

        This scans the bucket and deletes the versions it reads, so a write made after its key was
        read survives. `rate` limits keys per second (None for no limit). `progress` is called with
        the running count. It is not atomic: after an error, call it again to delete the rest.
        """
        return self._core.run_batch(clearing.delete_all(self, prefix, rate, progress))

    def batch(self) -> Batch[T]:
        """Puts and deletes that are sent together at the end of a block. Not a transaction.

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
    ) -> Scan[T]:
        """Every key of the bucket that begins with `prefix`, as `read` gives it.

            for entry in kv.scan("user:"):
                print(entry.key, entry.value)

        Lazy, in the order of the ring, in bounded memory; keys that are UTF-8 come as str. Every
        key acknowledged before it began and not deleted meanwhile comes exactly once, while at
        most N - max(R, N-W+1) owners of it are away; what is written meanwhile may come or not.
        It never ends early without an error: ScanUnavailable names the arc whose owners are
        missing. `after`: the `.cursor` of a scan of the same keys, to go on behind its last entry.
        `partial` goes on with those that are left instead; `.missing` then names the others.
        """
        return Scan(self, self._walk(prefix, after, r, partial))

    @overload
    def bucket(
        self,
        name: str,
        type: type[D],
        codec: str | Codec | None = None,
        merge: Merge | None = None,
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
        """Another bucket of the same client. A `type` is what values come back as."""
        return cast(Bucket[Any], self._bucket(name, type, codec, merge))

    def with_options(self, **options: Any) -> Bucket[T]:
        """The same bucket with other defaults for its calls; it shares the connections."""
        return cast(Bucket[T], self._with_options(options))

    def with_session(self, session: Session) -> Bucket[T]:
        """The same bucket for one user, who is never shown less than the session has seen.

        Reads that find nothing as new ask again until their deadline, then raise StaleRead.
        """
        return cast(Bucket[T], self._with_session(session))

    def ping(self, timeout: Seconds | None = None) -> float:
        """Ask any node for the ring; the seconds it took. Raises ConnectionFailed."""
        op = Op(m.Ring, b"", self._until(timeout), (0,))
        answered(self._core.one(op))
        return (op.ended_ms - op.started_ms) / 1000

    def _wait(self) -> None:
        """Until a node answers, for as long as `wait` says: also for hosts that are to come."""
        op = Patient(m.Ring, b"", self._until(self._options.wait_ms / 1000), (0,))
        answered(self._core.one(op))

    def wait_converged(self, timeout: Seconds = 30.0, bucket: str | None = None) -> None:
        """Wait until all replicas of all keys are equal, and no write is owed to anybody.

        Covers what was acknowledged before the call; with `bucket`, the keys of that one. Raises
        NotConverged after `timeout` seconds, with the arcs that differ and the nodes in question.
        """
        self._core.run_batch(self._converging(timeout, bucket).wait())

    def properties(self) -> Properties:
        """How this bucket is served where calls do not say it."""
        return self._core.run(buckets.read(self))

    def set_properties(self, **properties: Any) -> Properties:
        """Change some of them, for all clients: `conflicts="newest"`, `ttl=3600`; None: default.

        Raises ConfigurationError for what cannot be, and then nothing has changed.
        """
        return self._core.run(buckets.change(self, properties))

    # --- values that merge by themselves --------------------------------------------------------

    @only_a_key(A_COUNTER)
    def counter(self, key: Key, *, ttl: Seconds | None = None) -> Counter:
        """The counter under a key, which need not be there yet.

        `ttl`, here and for the other types: it is gone so many seconds after the last change that
        was made with one; changes without one leave its end as it is.
        """
        return Counter(self, key, ttl)

    @only_a_key(A_SET)
    def set(self, key: Key, *, ttl: Seconds | None = None) -> Set:
        """The set under a key: `add` and `discard` of everybody are merged. (A value: `put`.)"""
        return Set(self, key, ttl)

    @only_a_key(A_REGISTER)
    def register(self, key: Key, *, ttl: Seconds | None = None) -> Register:
        """One value under a key that never has siblings: the last one written holds."""
        return Register(self, key, ttl)

    @only_a_key(A_FLAG)
    def flag(self, key: Key, *, ttl: Seconds | None = None) -> Flag:
        """The flag under a key."""
        return Flag(self, key, ttl)

    @only_a_key(A_MAP)
    def map(self, key: Key, *, ttl: Seconds | None = None) -> Map:
        """The map under a key: `with kv.map("user:42") as user:` changes it in one write."""
        return Map(self, key, ttl)

    # --- like a dict, as far as that is honest ------------------------------------------------

    def __getitem__(self, key: Key) -> T:
        return cast(T, self._core.run(self._item(key)))

    def __setitem__(self, key: Key, value: T) -> None:
        self.put(key, value)

    def __delitem__(self, key: Key) -> None:
        self.delete(key)

    def __contains__(self, key: Key) -> bool:
        return self._core.run(self._contains(key))

    def __bool__(self) -> bool:
        return True

    def __len__(self) -> int:
        raise refuse_scan("len()")

    def __iter__(self) -> Any:
        raise refuse_scan("iterating over keys")

    def clear(self) -> None:
        """Refused: there is no way to remove all keys at once."""
        raise WrongType(f"clear() is not supported: {DELETE_ALL}")


class Client(Bucket[Any]):
    """A connection to a ring, and its default bucket. Close it, or use it in a `with`."""

    __slots__ = ("__weakref__",)

    def __init__(self, options: Options, merge: Merge | None = None, codec: Any = None) -> None:
        coder = Coder(options.codec if codec is None else codec)
        super().__init__(Core(options), options, coder, checked_merge(merge), options.bucket)

    def close(self) -> None:
        """Close the connections. Calls under way in other threads end with ClientClosed."""
        self._core.close()

    def __enter__(self) -> Client:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        traceback: TracebackType | None,
    ) -> None:
        self.close()


def connect(url: str | None = None, **options: Any) -> Client:
    """A client of the ring that any of the seeds in `url` belongs to.

    Without a URL, DYNAMO_URL, else dynamo://127.0.0.1:7001. Nothing is sent until the first call,
    unless `wait=seconds` asks for a first answer. Options: see `dynamo.client.options`; further
    `merge=`, a function for all buckets, and `codec=`, which may be an object.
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
