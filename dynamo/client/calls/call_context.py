"""What every call flow depends on: one bucket's settings, its client's state, and a clock.

Nothing here performs I/O or reads the time by itself, so the simulator runs the same flows with its
own driver, clock and codec.
"""

from __future__ import annotations

from functools import partial
from typing import Any, Protocol

import msgspec
from msgspec.structs import replace

from dynamo.client import merge as merges
from dynamo.client.calls.batch import Flow, Key
from dynamo.client.calls.pacing import Pacing
from dynamo.client.calls.ranges import RangeWalk, encoded
from dynamo.client.calls.responses import Identical, response_of
from dynamo.client.calls.scan import ScanWalk
from dynamo.client.calls.scan_cursors import Position
from dynamo.client.causality.context_cache import ContextCache, SharedContexts, logical_time
from dynamo.client.errors import ConfigurationError, KeyInvalid, WrongType
from dynamo.client.merge import Merge
from dynamo.client.options import Level, Options, Seconds, level, seconds_ms, site_count
from dynamo.client.protocol.degrading import found_no_replica
from dynamo.client.protocol.engine import Engine
from dynamo.client.protocol.metrics import ClientMetrics
from dynamo.client.protocol.op import Op
from dynamo.client.protocol.params import GetParams, PutParams
from dynamo.core.base import groups
from dynamo.core.base import messages as m
from dynamo.core.values.context import peek
from dynamo.core.values.crdt import covers
from dynamo.core.values.dvv import Context as Versions
from dynamo.core.values.intents import Action


class ReadArgs(msgspec.Struct, frozen=True, gc=False):
    """The unvalidated options of one read. None selects the bucket's default."""

    r: Level | None = None
    pr: Level | None = None
    sloppy: bool | None = None
    timeout: Seconds | None = None
    sites: Level | None = None


class WriteArgs(msgspec.Struct, frozen=True, gc=False):
    """The unvalidated options of one write. None selects the bucket's default."""

    w: Level | None = None
    pw: Level | None = None
    sloppy: bool | None = None
    durable: bool | None = None
    ttl: Seconds | None = None
    timeout: Seconds | None = None
    sites: Level | None = None


DEFAULT_READ, DEFAULT_WRITE = ReadArgs(), WriteArgs()


class CallClock(Protocol):
    """The real or virtual time of a client, in milliseconds."""

    def now_ms(self) -> int:
        """Return the time on the monotonic clock that operations use."""

    def until_ms(self, timeout_ms: int) -> int:
        """Return the deadline of an operation that starts now."""

    def wall_ms(self) -> int:
        """Return the Unix time, for comparison with expiry times."""


class ValueCoder(Protocol):
    """Converts between values and payloads; see `encoding.codec`."""

    def encode(self, key: Any, value: Any) -> bytes: ...
    def decode(self, key: Any, payload: bytes) -> Any: ...

    def encode_derived(self, key: Any, value: Any, sources: list[bytes], merge: Merge) -> bytes:
        """Encode a value that was computed from these stored payloads."""
        return self.encode(key, value)


class ContextCaches(Protocol):
    """The causal contexts that a client's callers have seen; see `causality.callers`."""

    shared: SharedContexts

    def current_cache(self) -> ContextCache:
        """Return the current caller's cache."""


class CallDriver(Protocol):
    """The state of a client that its buckets share."""

    @property
    def callers(self) -> ContextCaches: ...
    @property
    def metrics(self) -> ClientMetrics: ...
    @property
    def engine(self) -> Engine | None: ...

    def run(self, flow: Flow[Any]) -> Any:
        """Run a flow. The result is awaitable for an asyncio client."""


class SessionCache(ContextCache):
    """The contexts of a session, and the minimum version of each key; see `guarantees`."""

    __slots__ = ()

    min_versions: dict[bytes, Versions]

    def fresh(self, full: bytes, op: Op) -> Flow[Op]:
        """See `CallContext.fresh`."""
        raise AssertionError("implemented by guarantees.SessionContexts")


class CallContext:
    """Validates the arguments of calls on one bucket, and builds their operations."""

    __slots__ = (
        "_default_get",
        "_default_put_flags",
        "availability",
        "callers",
        "clock",
        "coder",
        "conditional_availability",
        "driver",
        "group_prefix",
        "merge",
        "options",
        "prefix",
        "session",
    )

    def __init__(
        self,
        driver: CallDriver,
        clock: CallClock,
        options: Options,
        coder: ValueCoder,
        merge: Merge | None,
        prefix: bytes,
    ) -> None:
        self.driver = driver
        self.callers = driver.callers
        self.clock = clock
        self.options = options
        self.coder = coder
        self.merge = merge
        self.prefix = prefix  # of the bucket's full keys: the length of its name, and the name
        self.group_prefix = b""  # replaces `prefix` in the view of one group
        self.session: SessionCache | None = None
        # The flags of requests that may degrade. Conditional calls do only in a web cache.
        self.availability = m.ALWAYS_AVAILABLE if options.always_available else 0
        self.conditional_availability = 0
        # Most calls give no options of their own.
        self._default_get = GetParams(
            r=options.r, pr=options.pr, flags=self._flags(None, False), sites=options.sites
        )
        self._default_put_flags = self._flags(None, None)

    @property
    def bucket(self) -> str:
        """The bucket's name."""
        return self.prefix[1:].decode()

    def context_cache(self) -> ContextCache:
        """Return the current caller's context cache."""
        return self.callers.current_cache() if self.session is None else self.session

    def pacing(self) -> Pacing:
        """Return what a bulk call on this bucket needs to size its window."""
        last_calls = self.callers.shared.last_bulk_calls
        return Pacing(self.options, self.clock, self.driver.engine, last_calls, self.prefix)

    def has_switched_ring(self) -> bool:
        """Whether this client has ever switched to a recreated ring."""
        engine = self.driver.engine  # a fake client has none
        return engine is not None and engine.discovery.switches > 0

    def has_several_sites(self) -> bool:
        """Whether several sites have replicas or are getting them, as far as this client knows."""
        engine = self.driver.engine
        ring = None if engine is None else engine.discovery.ring
        return ring is not None and sum(site.state != m.EMPTY for site in ring.sites) > 1

    def site_position(self) -> int:
        """Return the number of sites with replicas that precede the client's site by name."""
        engine = self.driver.engine
        ring = None if engine is None else engine.discovery.ring
        if ring is None:
            return 0
        return sum(site.state != m.EMPTY and site.name < ring.site for site in ring.sites)

    def use_one_coordinator(self) -> None:
        """Make a `via` node forward this view's writes to the replica that other clients use."""
        if self.options.via:
            self._default_put_flags |= m.WITH_EDITS

    # --- arguments ----------------------------------------------------------------------------

    def full_key(self, key: Key) -> bytes:
        """Return the key with its bucket and group."""
        if self.group_prefix:
            return self.group_prefix + encoded(key)
        if isinstance(key, str):
            try:
                raw = key.encode()
            except UnicodeEncodeError:
                raise KeyInvalid(f"the key {key!r} cannot be encoded as UTF-8", key=key) from None
        elif isinstance(key, bytes):
            raw = key if type(key) is bytes else bytes(key)
        else:
            raise WrongType(f"keys must be str or bytes, not {type(key).__name__}: {key!r:.40}")
        if not raw:
            raise KeyInvalid("the key must not be empty", key=key)
        return self.prefix + raw

    def deadline_ms(self, timeout: Seconds | None = None) -> int:
        """Return the deadline of a call that starts now."""
        if timeout is None:
            return self.clock.until_ms(self.options.timeout_ms)
        return self.clock.until_ms(seconds_ms("timeout", timeout))

    def merge_function(self, merge: Merge | None = None) -> Merge:
        """Return the most specific merge function: the call's, the bucket's or the client's."""
        chosen = self.merge if merge is None else checked_merge(merge)
        return chosen or merges.raise_

    def _flags(self, sloppy: bool | None, durable: bool | None) -> int:
        options = self.options
        if sloppy is None:
            sloppy = options.sloppy
        elif type(sloppy) is not bool:
            raise ConfigurationError(f"sloppy must be True or False, not {sloppy!r}")
        if durable is None:
            durable = options.durable
        elif type(durable) is not bool:
            raise ConfigurationError(f"durable must be True or False, not {durable!r}")
        return (m.SLOPPY if sloppy else 0) | (m.DURABLE if durable else 0)

    # --- gets and puts ------------------------------------------------------------------------

    def get_op(self, full: bytes, until: int, read: ReadArgs = DEFAULT_READ, flags: int = 0) -> Op:
        """Build a get with additional `flags`."""
        options, params = self.options, self._default_get
        if read.r is not None or read.pr is not None or read.sloppy is not None:
            params = GetParams(
                r=options.r if read.r is None else level("r", read.r),
                pr=options.pr if read.pr is None else level("pr", read.pr),
                flags=self._flags(read.sloppy, False),
                sites=options.sites,
            )
        if read.sites is not None:
            params = replace(params, sites=site_count("sites", read.sites))
        if flags:
            params = params.with_flags(flags)
        return Op(m.Get, full, until, params, m.CAUSAL, b"", options.tries)

    def get_before(self, put: PutParams, full: bytes, until: int, flags: int) -> Op:
        """Build the get on which a put depends. It covers as many sites as the put."""
        if put.sites == self.options.sites:
            return self.get_op(full, until, flags=flags)
        sites = "all" if put.sites == m.ALL else put.sites or 1
        return self.get_op(full, until, ReadArgs(sites=sites), flags)

    def fresh(self, full: bytes, op: Op) -> Flow[Op]:
        """Return the finished get `op`, or a retry of it if it is too stale for the session."""
        if self.session is None:
            return op
        return (yield from self.session.fresh(full, op))

    def classify_read(self, op: Op) -> None:
        """Record whether a get's context is partial. Call this before the read itself is recorded.

        A context that includes the caller's earlier read of a replica is not.
        """
        shared, response = self.callers.shared, op.response
        if response is None:
            return
        if not response.no_replica:
            shared.record_complete(response.context)
            return
        seen = self.context_cache().get(op.key)
        if (
            seen is None
            or not seen.is_read
            or shared.is_partial(seen.context)
            or not covers(peek(response.context), peek(seen.context))
        ):
            shared.record_partial(response.context)

    def read_before_write(self, op: Op) -> m.GetOk:
        """Return the response to a finished get that only prepares a write, or raise its error.

        If no replica is reachable, the key counts as empty, so the write will replace nothing.
        """
        if found_no_replica(op) and (
            self.session is None or op.key not in self.session.min_versions
        ):
            return m.GetOk(req=0, context=b"", values=[], acked=[], degraded=1)
        response: m.GetOk = response_of(op)
        return response

    def decode_all(self, key: Key, values: list[Any]) -> list[Any]:
        """Decode the values of a response."""
        siblings = [self.coder.decode(key, value[m.VALUE_PAYLOAD]) for value in values]
        return Identical(siblings) if isinstance(values, Identical) else siblings

    def put_params(
        self, write: WriteArgs = DEFAULT_WRITE, payload: bytes = b"", flags: int = 0
    ) -> PutParams:
        """Validate the options of a write, and fill in the bucket's defaults."""
        options = self.options
        if write.sloppy is None and write.durable is None:
            flags |= self._default_put_flags
        else:
            flags |= self._flags(write.sloppy, write.durable)
        return PutParams(
            w=options.w if write.w is None else level("w", write.w),
            pw=options.pw if write.pw is None else level("pw", write.pw),
            flags=flags,
            ttl_ms=0 if write.ttl is None else seconds_ms("ttl", write.ttl),
            payload=payload,
            sites=options.sites if write.sites is None else site_count("sites", write.sites),
        )

    def put_op(
        self,
        full: bytes,
        until: int,
        params: PutParams,
        context: bytes,
        action: Action = Action.REPLACE,
    ) -> Op:
        """Build a put."""
        params = params.for_action(action)
        return Op(m.Put, full, until, params, action.mode, context, self.options.tries)

    # --- scans and ranges ---------------------------------------------------------------------

    def check_local(self, what: str) -> None:
        """Reject `sites` for a call that can use only the client's own site."""
        if self.options.sites:
            raise ConfigurationError(
                f"{what} covers only the client's site, so it cannot be used with sites=",
                hint="Set sites=1 for this call, as in with_options(sites=1)",
            )

    def scan(
        self,
        prefix: Key,
        after: str | None = None,
        r: Level | None = None,
        partial: bool = False,
        all_buckets: bool = False,
    ) -> ScanWalk:
        """Start a scan of the keys that begin with `prefix`, in this bucket or in all."""
        if after is not None and not isinstance(after, str):
            raise WrongType(f"after= must be a cursor string, not {type(after).__name__}")
        if self.group_prefix and not isinstance(prefix, str | bytes):
            raise WrongType(f"prefix must be str or bytes, not {type(prefix).__name__}")
        if type(all_buckets) is not bool:
            raise ConfigurationError(f"all_buckets must be True or False, not {all_buckets!r}")
        if all_buckets and self.group_prefix:
            raise ConfigurationError("a scan of all buckets cannot be limited to one group")
        match = (self.group_prefix or self.prefix) if prefix in ("", b"") else self.full_key(prefix)
        if all_buckets:
            match = groups.in_all_buckets(match.removeprefix(self.prefix))
        return self.scan_full_keys(match, after or None, r, partial)

    def scan_full_keys(
        self,
        match: bytes,
        after: Position | str | None,
        r: Level | None,
        partial: bool,
        flags: int = 0,
    ) -> ScanWalk:
        """Start a scan of all full keys that begin with `match`. Its gets also have `flags`."""
        self.check_local("a scan")

        def get(full: bytes, count: int | None) -> Op:
            read = ReadArgs(r if count is None else count)
            return self.get_op(full, self.deadline_ms(), read, flags)

        return ScanWalk(
            match,
            after,
            self.options.r if r is None else level("r", r),
            Pacing(self.options, self.clock, self.driver.engine),
            until=self.deadline_ms,
            get=get,
            clock=logical_time,
            partial=partial,
            allows_lost=bool(flags & m.ALLOW_LOST),
        )

    def range(self, span: m.Span, limit: int | None, read: ReadArgs) -> RangeWalk:
        """Start a range read of this group."""
        self.check_local("a range")
        if not self.group_prefix:
            raise WrongType(
                "range() needs a group, because a bucket's other keys have no order",
                hint="Use bucket.group(name).range(), or scan() for the whole bucket",
            )

        def get(full: bytes) -> Flow[Op]:
            op = self.get_op(full, self.deadline_ms(read.timeout), read)
            yield op
            return (yield from self.fresh(full, op))

        params = self.get_op(b"", 0, read).params
        min_versions = {} if self.session is None else self.session.min_versions

        def needs_get(full: bytes) -> bool:
            return params.pr not in (0, params.r) or full in min_versions

        return RangeWalk(
            self.group_prefix,
            span,
            limit,
            self.options.r if read.r is None else level("r", read.r),
            self.pacing(),
            until=partial(self.deadline_ms, read.timeout),
            get=get,
            clock=logical_time,
            needs_get=needs_get,
            expected=list(min_versions),
        )


def checked_merge(merge: Any) -> Merge | None:
    """Validate a user's merge function, which may be None."""
    if merge is not None and not callable(merge):
        raise ConfigurationError(f"merge must be a function of a list of values, not {merge!r}")
    chosen: Merge | None = merge
    return chosen
