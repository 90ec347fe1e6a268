"""Session guarantees: a session never reads a state older than one it has written or read.

A quorum read sees every acknowledged write if R + W > N and no fallback node was involved. A
session provides these guarantees without those conditions:

    read your writes     a read includes everything the session has written
    monotonic reads      a read includes everything the session has read before
    writes follow reads  after a read, a put replaces only what the session has seen

Nodes keep no state for this. A context holds the key's version vector, which the client can read
but not forge, so the client can detect a stale response. It then retries, with all replicas if they
are reachable, and raises StaleRead at the deadline (see `freshness`).

A session belongs to the ring that it first used (see `binding`). Its token records that ring as a
key that starts with `RING_PREFIX`.

Scans are not covered. Concurrent calls on one key each see only the calls that finished before they
started.

Source: Terry et al., Session Guarantees for Weakly Consistent Replicated Data, 1994.
"""

from __future__ import annotations

import threading
from functools import partial
from typing import Any

import msgspec

from dynamo.client.calls.batch import Flow
from dynamo.client.calls.call_context import SessionCache
from dynamo.client.calls.freshness import at_least, uncovered
from dynamo.client.causality.context import from_text, to_text
from dynamo.client.causality.context_cache import logical_time
from dynamo.client.errors import ConfigurationError
from dynamo.client.origin import reset_on_fork
from dynamo.client.protocol.binding import Binding
from dynamo.client.protocol.op import Op
from dynamo.core.base import messages as m
from dynamo.core.values.context import peek
from dynamo.core.values.crdt import merge_contexts
from dynamo.core.values.dvv import Context as Versions

TOKEN_VERSION = 2  # a context's is 1
KEYS_MAX = 1_000
ABSENT_ACTORS_MAX = 16  # beyond this, each new actor of a key displaces one that its response lacks
RING_PREFIX = b"\xff"  # no full key starts with it; followed by the cluster tag and the ring name
TAG_BYTES = 8

_Held = list[tuple[bytes, bytes, Versions]]  # full key, context or b"", versions beyond it


class Session:
    """Read-your-writes and monotonic reads for one user: pass it to `bucket.with_session`.

    It tracks the `keys_max` most recently used keys, at about 50 bytes each plus the key. Do not
    share a session between users: one user's writes would replace values that only the other read.
    """

    __slots__ = ("memory",)

    def __init__(self, keys_max: int = KEYS_MAX) -> None:
        if type(keys_max) is not int or keys_max < 1:
            raise ConfigurationError(f"keys_max must be a whole number above 0, not {keys_max!r}")
        self.memory = SessionContexts(keys_max)

    def __repr__(self) -> str:
        return f"<Session of {len(self.memory.min_versions)} keys>"

    def __reduce__(self) -> Any:
        return Session.from_token, (self.to_token(), self.memory._limit)

    def to_token(self) -> str:
        """Encode the session as text for a cookie or message, for use in another process."""
        return to_text(TOKEN_VERSION, msgspec.msgpack.encode(self.memory.held()))

    @classmethod
    def from_token(cls, token: str, keys_max: int = KEYS_MAX) -> Session:
        """Restore a session from `to_token`. Raises ValueError for any other input."""
        session = cls(keys_max)
        try:
            held = msgspec.msgpack.decode(from_text(TOKEN_VERSION, token, "session"), type=_Held)
            session.memory.hold(held)
        except (msgspec.DecodeError, m.Malformed) as error:
            raise ValueError(f"not a session token: {error}") from None
        return session


class SessionContexts(SessionCache):
    """A session's contexts, and for each key the minimum version that a read must return."""

    __slots__ = ("binding", "min_versions")

    def __init__(self, limit: int) -> None:
        super().__init__(limit, reset_on_fork(threading.RLock()))
        self.binding = Binding("Session")
        self.min_versions: dict[bytes, Versions] = {}  # least recently raised first

    def read(self, key: bytes, began: int, context: bytes, values: int = 1) -> None:
        """Like `ContextCache.read`, and raise the minimum version for later reads."""
        super().read(key, began, context, values)
        self._raise(key, peek(context))

    def put(self, key: bytes, context: bytes, is_read: bool = False, values: int = 1) -> None:
        """Like `ContextCache.put`, and raise the minimum version for later reads."""
        super().put(key, context, is_read, values)
        self._raise(key, peek(context))

    def wrote(self, key: bytes, context: bytes) -> None:
        """Raise the minimum version for later reads."""
        self._raise(key, peek(context))

    def updated(self, key: bytes, context: bytes) -> None:
        """Like `ContextCache.updated`, and raise the minimum version for later reads."""
        super().updated(key, context)
        self._raise(key, peek(context))

    def _raise(self, key: bytes, versions: Versions) -> None:
        with self._lock:
            minimum = self.min_versions.pop(key, {})
            raised = self.min_versions[key] = merge_contexts(minimum, versions)
            # A key that is written between purges and never read may get a new actor each time.
            absent = [actor for actor in minimum if actor not in versions]
            surplus = min(len(absent) - ABSENT_ACTORS_MAX, len(raised) - len(minimum))
            for actor in absent[: max(surplus, 0)]:
                del raised[actor]
            while len(self.min_versions) > self._limit:
                self.min_versions.pop(next(iter(self.min_versions)), None)

    def lacks(self, key: bytes, versions: Versions) -> Versions:
        """Return what this session has seen and `versions` does not cover."""
        return uncovered(self.min_versions.get(key, {}), versions)

    def fresh(self, full: bytes, op: Op) -> Flow[Op]:
        """See `caught_up`."""
        return caught_up(self, full, op)

    def forget(self, key: bytes) -> None:
        """Stop requiring a key's versions, which every node has purged. Its read still counts."""
        with self._lock:
            self.min_versions.pop(key, None)

    def held(self) -> _Held:
        """Export the state for a token. A key that was only written gets an empty context."""
        held: _Held = []
        for key, minimum in list(self.min_versions.items()):
            seen = self.get(key)
            context = seen.context if seen is not None and seen.is_read else b""
            known = peek(context)
            beyond = {actor: n for actor, n in minimum.items() if known.get(actor, 0) < n}
            held.append((key, context, beyond))
        rings = list(self.binding.tags.items())
        return held + [(RING_PREFIX + tag + name.encode(), b"", {}) for name, tag in rings]

    def hold(self, held: _Held) -> None:
        """Import the result of `held`."""
        for key, context, beyond in held:
            if key.startswith(RING_PREFIX):
                ring = key.removeprefix(RING_PREFIX)
                self.binding.tags[ring[TAG_BYTES:].decode(errors="replace")] = ring[:TAG_BYTES]
                continue
            if context:
                self.read(key, logical_time(), context)
            self._raise(key, beyond)


def caught_up(session: SessionContexts, full: bytes, op: Op) -> Flow[Op]:
    """Return the finished get `op` if it is recent enough for the session, or else retry it.

    Raises StaleRead.
    """
    if op.response is None:
        return op
    op, purged = yield from at_least(partial(session.lacks, full), op, "session")
    if purged:
        session.forget(full)
    return op
