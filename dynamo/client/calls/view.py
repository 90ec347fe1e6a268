"""A view is one bucket of a client, with its options, codec and merge function.

Views are cheap: `with_options`, `with_session`, `bucket` and `group` each return one that shares
the client.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any, Generic, TypeVar

from dynamo.client import merge as merges
from dynamo.client.calls.converged import SHORTEST_MS, Convergence
from dynamo.client.calls.ranges import encoded
from dynamo.client.causality.context_cache import ContextCache
from dynamo.client.deadlines import now_ms, until_ms
from dynamo.client.encoding.codec import Codec, Coder
from dynamo.client.errors import (
    ConfigurationError,
    KeyInvalid,
    KeyTooLong,
    WrongType,
)
from dynamo.client.merge import Merge
from dynamo.client.options import Options, Seconds, bucket_name, for_view, seconds_ms
from dynamo.client.protocol.binding import BoundCore
from dynamo.core.base import groups, sort_keys
from dynamo.core.base import messages as m
from dynamo.core.base.sort_keys import SortKey

if TYPE_CHECKING:
    from dynamo.client.calls.guarantees import Session

T = TypeVar("T")
Key = SortKey  # integers and datetimes only in a group


class View(Generic[T]):
    """One bucket of a client with its options. It validates and converts call arguments."""

    __slots__ = ("_coder", "_core", "_group", "_merge", "_options", "_prefix", "_session", "name")

    def __init__(
        self, core: Any, options: Options, coder: Coder, merge: Merge | None, name: str
    ) -> None:
        self._core = core
        core.callers.common.archive.set_budget(options.max_context_bytes)
        self._session: ContextCache | None = None  # the session's cache, if there is one
        self._options = options
        self._coder = coder
        self._merge = merge
        self.name = name
        self._group = b""  # the group prefix, if this is a view of one group
        raw = bucket_name("bucket", name).encode()
        self._prefix = bytes([len(raw)]) + raw

    def __repr__(self) -> str:
        name = sort_keys.text(groups.split(self._group).group)
        group = f", group {name!r}" if name else ""
        return f"<{type(self).__name__} {self.name!r}{group}>"

    def metrics(self) -> dict[str, Any]:
        """Return this client's metrics since its creation, for all buckets. Sends no request.

        The result is plain data, with times in seconds: `requests` by kind and outcome ("ok" or an
        error name), `latency` by kind, counters such as retries, and the client's view of the
        `nodes`. docs/client.md lists every name. `dynamo.Collector` exports them to Prometheus.
        """
        metrics: dict[str, Any] = self._core.figures.metrics(self._core.engine)
        return metrics

    def _with_options(self, options: Mapping[str, Any]) -> Any:
        changed = for_view(self._options, options)
        return self._derived(changed, self._coder, self._merge, self.name)

    def _with_session(self, session: Session) -> Any:
        from dynamo.client.calls.guarantees import Session  # imported lazily

        if not isinstance(session, Session):
            raise WrongType(f"with_session takes a dynamo.Session, not {type(session).__name__}")
        view = self._derived(self._options, self._coder, self._merge, self.name)
        view._join(session)
        if session.memory.archive is None:
            session.memory.archive = self._core.callers.common.archive
        return view

    def _join(self, session: Session) -> None:
        """Make all calls of this view part of a session."""
        self._session = session.memory
        self._core = BoundCore(self._core, session.memory.binding)

    def _derived(self, options: Options, coder: Coder, merge: Merge | None, name: str) -> Any:
        view = self._view()(self._core, options, coder, merge, name)
        view._session = self._session
        view._group = self._group
        return view

    def _bucket(self, name: str, type_: Any, codec: str | Codec | None, merge: Merge | None) -> Any:
        coder = Coder(codec if codec is not None else self._options.codec, type_)
        chosen = merge if merge is not None else self._merge
        view = self._derived(self._options, coder, checked_merge(chosen), name)
        view._group = b""
        return view

    def _grouped(self, name: str | bytes) -> Any:
        if self._group:
            raise WrongType("groups cannot be nested: call group() on the bucket")
        if not isinstance(name, str | bytes):
            raise WrongType(f"group names must be str or bytes, not {type(name).__name__}")
        if not name:
            raise KeyInvalid("the group name must not be empty", key=name)
        bucket, _, raw = groups.split(self._full(name))
        if len(raw) > groups.GROUP_BYTES_MAX:
            raise KeyTooLong(
                f"the group name has {len(raw):,} bytes; the limit is {groups.GROUP_BYTES_MAX}",
                key=name,
            )
        view = self._derived(self._options, self._coder, self._merge, self.name)
        view._group = groups.prefix(bucket, raw)
        return view

    def _view(self) -> Callable[..., Any]:
        raise AssertionError("implemented by each driver")

    def _carry_out(self, flow: Any) -> Any:
        """Run a flow with the driver, for ConflictError.resolve."""
        raise AssertionError("implemented by each driver")

    # --- read contexts ------------------------------------------------------------------------

    def _memory(self) -> ContextCache:
        """Return the current caller's context cache."""
        if self._session is not None:
            return self._session
        memory: ContextCache = self._core.callers.memory()
        return memory

    def _now(self) -> int:
        """Return the time on the clock that operations use, in milliseconds."""
        return now_ms()

    def _wall_ms(self) -> int:
        """Return the Unix time in milliseconds, for comparison with expiry times."""
        return time.time_ns() // 1_000_000

    # --- checks -------------------------------------------------------------------------------

    def _full(self, key: Key) -> bytes:
        if self._group:
            return self._group + encoded(key)
        if type(key) is bytes:
            raw = key
        elif isinstance(key, str):
            try:
                raw = key.encode()
            except UnicodeEncodeError:
                raise KeyInvalid(f"the key {key!r} cannot be encoded as UTF-8", key=key) from None
        elif isinstance(key, bytes):
            raw = bytes(key)
        else:
            raise WrongType(f"keys must be str or bytes, not {type(key).__name__}: {key!r:.40}")
        if not raw:
            raise KeyInvalid("the key must not be empty", key=key)
        return self._prefix + raw

    def _until(self, timeout: Seconds | None) -> int:
        if timeout is None:
            return until_ms(self._options.timeout_ms)
        return until_ms(seconds_ms("timeout", timeout))

    def _flags(self, sloppy: bool | None, durable: bool | None = None) -> int:
        options = self._options
        if sloppy is None:
            sloppy = options.sloppy
        elif type(sloppy) is not bool:
            raise ConfigurationError(f"sloppy must be True or False, not {sloppy!r}")
        if durable is None:
            durable = options.durable
        elif type(durable) is not bool:
            raise ConfigurationError(f"durable must be True or False, not {durable!r}")
        return (m.SLOPPY if sloppy else 0) | (m.DURABLE if durable else 0)

    def _merge_of(self, merge: Merge | None) -> Merge:
        chosen = self._merge if merge is None else checked_merge(merge)
        return chosen or merges.raise_

    def _converging(self, timeout: Seconds, bucket: str | None) -> Convergence:
        prefix = b""
        if bucket is not None:
            raw = bucket_name("bucket", bucket).encode()
            prefix = bytes([len(raw)]) + raw
        until = self._until(timeout)
        return Convergence(prefix, until, max(until, self._until(SHORTEST_MS / 1000)))


def checked_merge(merge: Any) -> Merge | None:
    """Validate a user's merge function, which may be None."""
    if merge is not None and not callable(merge):
        raise ConfigurationError(f"merge must be a function of a list of values, not {merge!r}")
    chosen: Merge | None = merge
    return chosen
