"""Session guarantees: a session never reads a state older than one it has written or read.

A quorum read sees every acknowledged write if R + W > N and no fallback node was involved. A
session provides these guarantees without those conditions:

    read your writes     a read includes everything the session has written
    monotonic reads      a read includes everything the session has read before
    writes follow reads  after a read, a put replaces only what the session has seen

Nodes need no support for this. A context holds the key's version vector, which the client can read
but not forge, so the client can detect a stale response. It then retries, with all replicas if they
are reachable, and raises StaleRead at the deadline.

Tombstones are eventually purged (see `core.tombstones`), after which a replica responds as if the
key never existed. If all replicas look stale, the client therefore asks every node for its row and
hint. If none has the session's version, one final read is accepted whatever it returns: a hint that
was in flight during the check has arrived by then.

Scans are not covered. Concurrent calls on one key each see only the calls that finished before they
started.

Source: Terry et al., Session Guarantees for Weakly Consistent Replicated Data, 1994.
"""

from __future__ import annotations

import threading
from typing import Any

import msgspec

from dynamo.client.calls.batch import Flow
from dynamo.client.causality.context import from_text, to_text
from dynamo.client.causality.memory import Memory, moment
from dynamo.client.errors import ConfigurationError, StaleRead
from dynamo.client.origin import freed_in_children
from dynamo.client.protocol.op import PAUSE, Op
from dynamo.client.protocol.outcomes import shown_key
from dynamo.core.base import messages as m
from dynamo.core.values.context import peek
from dynamo.core.values.dvv import Context as Versions

TOKEN_VERSION = 2  # a context's is 1
KEYS_MAX = 1_000
PAUSE_MS_MIN, PAUSE_MS_MAX = 4, 128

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
        self.memory = Floors(keys_max)

    def __repr__(self) -> str:
        return f"<Session of {len(self.memory.floors)} keys>"

    def __reduce__(self) -> Any:
        return Session.from_token, (self.to_token(), self.memory._limit)

    def to_token(self) -> str:
        """Encode the session as text for a cookie or message, for use in another process."""
        return to_text(TOKEN_VERSION, msgspec.msgpack.encode(self.memory.held()))

    @classmethod
    def from_token(cls, token: str, keys_max: int = KEYS_MAX) -> Session:
        """Decode the result of `to_token`. Raises ValueError for any other input."""
        session = cls(keys_max)
        try:
            held = msgspec.msgpack.decode(from_text(TOKEN_VERSION, token, "session"), type=_Held)
            session.memory.hold(held)
        except (msgspec.DecodeError, m.Malformed) as error:
            raise ValueError(f"not a session token: {error}") from None
        return session


class Floors(Memory):
    """A session's contexts, and for each key the minimum version that a read must return."""

    __slots__ = ("floors",)

    def __init__(self, limit: int) -> None:
        super().__init__(limit, freed_in_children(threading.RLock()))
        self.floors: dict[bytes, Versions] = {}  # least recently raised first

    def read(
        self, key: bytes, began: int, context: bytes, now_ms: int = 0, values: int = 1
    ) -> None:
        """As `Memory.read`; later reads show at least this."""
        super().read(key, began, context, now_ms, values)
        self._raise(key, peek(context))

    def put(
        self, key: bytes, context: bytes, now_ms: int = 0, is_read: bool = False, values: int = 1
    ) -> None:
        """As `Memory.put`; later reads show at least this."""
        super().put(key, context, now_ms, is_read, values)
        self._raise(key, peek(context))

    def wrote(self, key: bytes, context: bytes) -> None:
        """Later reads show at least this."""
        self._raise(key, peek(context))

    def updated(self, key: bytes, context: bytes) -> None:
        """As `Memory.updated`; later reads show at least this."""
        super().updated(key, context)
        self._raise(key, peek(context))

    def _raise(self, key: bytes, versions: Versions) -> None:
        with self._lock:
            floor = self.floors.pop(key, {})
            self.floors[key] = {
                actor: max(floor.get(actor, 0), versions.get(actor, 0))
                for actor in {**floor, **versions}
            }
            while len(self.floors) > self._limit:
                self.floors.pop(next(iter(self.floors)), None)

    def lacks(self, key: bytes, versions: Versions) -> bool:
        """Whether `versions` is missing something that this session has seen."""
        floor = self.floors.get(key, {})
        return any(versions.get(actor, 0) < n for actor, n in floor.items())

    def forget(self, key: bytes) -> None:
        """Drop a key whose versions have been purged from every node."""
        with self._lock:
            self.floors.pop(key, None)
            self._drop(key)

    def held(self) -> _Held:
        """Export the state for a token. A key that was only written gets an empty context."""
        held: _Held = []
        for key, floor in list(self.floors.items()):
            seen = self.get(key)
            context = seen.context if seen is not None and seen.is_read else b""
            known = peek(context)
            beyond = {actor: n for actor, n in floor.items() if known.get(actor, 0) < n}
            held.append((key, context, beyond))
        return held

    def hold(self, held: _Held) -> None:
        """Import the result of `held`."""
        for key, context, beyond in held:
            if context:
                self.read(key, moment(), context)
            self._raise(key, beyond)


def caught_up(floors: Floors, full: bytes, op: Op) -> Flow[Op]:
    """Return the finished get `op` if it is recent enough for the session, or else retry it.

    Raises StaleRead.
    """
    if op.answer is None or not floors.lacks(full, peek(op.answer.context)):
        return op
    began_ms, now_ms, until_ms = op.started_ms, op.ended_ms, op.deadline_ms
    as_asked, all_owners = op.tail, (m.ALL, m.ALL, 0)
    tail, pause_ms = all_owners, PAUSE_MS_MIN
    while now_ms + pause_ms < until_ms:
        limit_ms = now_ms + max(
            pause_ms, (until_ms - now_ms) // 4
        )  # a replica that is down may never respond
        op = Op(m.Get, full, limit_ms, tail, tries=op.tries)
        yield op
        if op.answer is not None:
            if not floors.lacks(full, peek(op.answer.context)):
                return op
            if tail is all_owners and (yield from _nobody_has(floors, full, limit_ms)):
                op = Op(m.Get, full, until_ms, all_owners, tries=op.tries)
                yield op
                if op.answer is not None:
                    floors.forget(full)
                    return op
        tail = as_asked if tail is all_owners else all_owners
        pause = Op(PAUSE, b"", op.ended_ms + pause_ms, ())
        yield pause
        now_ms = pause.ended_ms
        pause_ms = min(2 * pause_ms, PAUSE_MS_MAX)
    raise StaleRead(
        f"{shown_key(full)!r} is older than this session's version after "
        f"{until_ms - began_ms:,} ms: the nodes with the newer version are unreachable",
        op="get",
        key=shown_key(full),
        elapsed=(now_ms - began_ms) / 1000,
        hint="Try again later, or read without the session to accept stale data",
    )


def _nobody_has(floors: Floors, full: bytes, until_ms: int) -> Flow[bool]:
    """Whether no node holds what the session has seen, as a row or as a hint. False if unsure."""
    ring = Op(m.Ring, b"", until_ms, (0,))
    yield ring
    if ring.answer is None:
        return False
    known: Versions = {}
    for name, *_ in ring.answer.members:
        op = Op(m.Status, b"", until_ms, (f"key {full.hex()}",), pin=name, tries=1)
        yield op
        if op.answer is None:
            return False
        held = msgspec.json.decode(op.answer.body)
        if held.get("corrupt", True):
            return False
        for rows in (held["row"], (held["hint"] or {}).get("obj")):
            for entry in rows["entries"] if rows else ():
                actor = bytes.fromhex(entry["actor"])
                known[actor] = max(known.get(actor, 0), entry["n"])
    return floors.lacks(full, known)
