"""A view is one bucket of a client, with its options, codec and merge function.

Views are cheap: `with_options`, `with_session`, `bucket` and `group` each return one that shares
the client.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any

from dynamo.client.calls.batch import Flow
from dynamo.client.calls.call_context import CallContext, ValueCoder, checked_merge
from dynamo.client.calls.trace import explained
from dynamo.client.encoding.codec import Codec, Coder
from dynamo.client.errors import KeyInvalid, KeyTooLong, WrongType
from dynamo.client.merge import Merge
from dynamo.client.options import Options, bucket_name, bucket_prefix, for_view
from dynamo.client.protocol.binding import BoundDriver
from dynamo.core.base import groups, sort_keys
from dynamo.core.base.sort_keys import SortKey

if TYPE_CHECKING:
    from dynamo.client.calls.guarantees import Session

Key = SortKey  # integers and datetimes only in a group


class View[T]:
    """The base class of buckets. It holds the call context, and derives other views."""

    __slots__ = ("_calls", "_driver", "name")

    def __init__(
        self, core: Any, options: Options, coder: ValueCoder, merge: Merge | None, name: str
    ) -> None:
        self._driver = core
        core.callers.shared.archive.set_budget(options.max_context_bytes)
        self._calls = CallContext(core, core.clock, options, coder, merge, bucket_prefix(name))
        self.name = name

    def __repr__(self) -> str:
        name = sort_keys.text(groups.split(self._calls.group_prefix).group)
        group = f", group {name!r}" if name else ""
        return f"<{type(self).__name__} {self.name!r}{group}>"

    def metrics(self) -> dict[str, Any]:
        """Return this client's metrics since its creation, for all buckets. Sends no request.

        The result is plain data, with times in seconds. `dynamo.Collector` exports it to
        Prometheus. One call can count as several requests: `modify` is a get and a put. Deletes
        and CRDT updates are puts.

        * `requests`: counts by kind (`get`, `put`, `scan`, `range`) and outcome (`ok`, an error
          name, or `conflict` for a put that found an unseen version).
        * `latency`: by kind, at 1 ms resolution: `count`, `sum`, `p50`, `p99`, `max`, and
          `buckets`, each of which is `[upper bound, cumulative count]`.
        * `by_bucket`: the `requests` and `latency` of each bucket. Those beyond the first 100, and
          scans of all buckets, are counted under "".
        * `maybe_applied`: failed writes that may have been applied.
        * `degraded`: calls that succeeded without a quorum.
        * `conflicts`, `merges`: conflicts that were raised, and that were merged.
        * `retries`: requests that were retried on another node.
        * `hedges`: slow reads that were sent to a second node.
        * `retries_spared`: retries that were skipped or delayed during overload.
        * `lost`, `late`, `malformed`: requests whose connection broke, late responses, and invalid
          frames.
        * `in_flight`, `queued_bytes`: the number and size of pending requests.
        * `cache_hits`, `cache_misses`, `cache_bytes`: the read cache, whose hits `requests` omits.
        * `nodes`: each node's `in_flight`, its moving average `latency`, and whether it is
          `avoided`, which means that the client tries other nodes first.
        """
        metrics: dict[str, Any] = self._driver.metrics.snapshot(self._driver.engine)
        return metrics

    def _run(self, flow: Flow[Any], explain: bool = False) -> Any:
        """Run the flow of a single-key call. The result is awaitable for an asyncio client."""
        return self._driver.run(explained(flow) if explain or self._calls.options.explain else flow)

    def _explaining(self, explain: bool) -> Any:
        return self._with_options({"explain": explain}) if explain else self

    def _with_options(self, options: Mapping[str, Any]) -> Any:
        return self._derived(options=for_view(self._calls.options, options))

    def _with_session(self, session: Session) -> Any:
        from dynamo.client.calls.guarantees import Session  # imported lazily

        if not isinstance(session, Session):
            raise WrongType(f"with_session takes a dynamo.Session, not {type(session).__name__}")
        view = self._derived()
        view._join(session)
        if session.memory.archive is None:
            session.memory.archive = self._driver.callers.shared.archive
        return view

    def _join(self, session: Session) -> None:
        """Make all calls of this view part of a session."""
        self._calls.session = session.memory
        self._driver = self._calls.driver = BoundDriver(self._driver, session.memory.binding)

    def _derived(
        self,
        options: Options | None = None,
        coder: ValueCoder | None = None,
        merge: Merge | None = None,
        name: str | None = None,
    ) -> Any:
        """Return a view like this one, except for the given settings."""
        calls = self._calls
        view = self._view()(
            self._driver,
            options or calls.options,
            coder or calls.coder,
            calls.merge if merge is None else merge,
            self.name if name is None else name,
        )
        view._calls.session = calls.session
        view._calls.group_prefix = calls.group_prefix
        return view

    def _bucket(self, name: str, type_: Any, codec: str | Codec | None, merge: Merge | None) -> Any:
        coder = Coder(codec if codec is not None else self._calls.options.codec, type_)
        view = self._derived(None, coder, checked_merge(merge), bucket_name("bucket", name))
        view._calls.group_prefix = b""
        return view

    def _grouped(self, name: str | bytes) -> Any:
        if self._calls.group_prefix:
            raise WrongType("groups cannot be nested: call group() on the bucket")
        if not isinstance(name, str | bytes):
            raise WrongType(f"group names must be str or bytes, not {type(name).__name__}")
        if not name:
            raise KeyInvalid("the group name must not be empty", key=name)
        bucket, _, raw = groups.split(self._calls.full_key(name))
        if len(raw) > groups.GROUP_BYTES_MAX:
            raise KeyTooLong(
                f"the group name has {len(raw):,} bytes; the limit is {groups.GROUP_BYTES_MAX}",
                key=name,
            )
        view = self._derived()
        view._calls.group_prefix = groups.prefix(bucket, raw)
        return view

    def _view(self) -> Callable[..., Any]:
        raise AssertionError("implemented by each driver")
