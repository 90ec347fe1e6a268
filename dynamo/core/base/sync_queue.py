"""Commits each step, and holds messages until the writes that they depend on are synced (N1).

On a fast disk, every step ends with a sync. On a slow one, the store syncs in the background while
the node runs further steps, whose writes share the next sync:

    step 7   writes key a      sync 1 begins; the acknowledgement waits for it
    step 8   reads key b       the response is sent immediately
    step 9   writes key c      the acknowledgement waits for sync 2
             sync 1 ends       a is acknowledged; sync 2 begins

A message waits for all writes up to its own step, with three exceptions:

    a probe                    waits for nothing
    the response to a read     waits only for the writes to its key, as does a CONFLICT
    the response to a put      waits only for the step that stored the put

These are safe because only rows are synced in the background (`spaces.DEFERRABLE`). A step that
writes anything else, or makes a promise (`Turn.sync`), blocks until everything is synced. So does
any step after a sync has run for `STALL_MS`. That bounds the queue, and makes a node whose disk
hangs stop responding, so that clients and peers use the other replicas.
"""

from __future__ import annotations

from typing import Any, NamedTuple, cast

from dynamo.core.base import messages as m
from dynamo.core.base.messages import Message
from dynamo.core.base.node_context import NodeContext
from dynamo.core.base.store import DeferringStore

STALL_MS = 250
PROBES = frozenset((m.Ping, m.Pong, m.PingFor, m.PongFor))

Outgoing = tuple[Any, Message]  # receiver, message


class Response(NamedTuple):
    """A message that depends on the writes up to `step`, or only on those to a storage key."""

    outgoing: Outgoing
    step: int
    storage_key: bytes


class SyncQueue:
    """The messages that wait for a sync, and the steps and keys that are not synced yet."""

    def __init__(self, context: NodeContext) -> None:
        self._store = cast(DeferringStore, context.store)  # used as one only while `slow_syncs`
        self._turn = context.turn
        self._stats = context.stats
        self.synced_step = 0  # the writes of all steps up to this one are durable
        self.unsynced_keys: dict[bytes, int] = {}  # key -> the last step that wrote it
        self.responses: list[Response] = []  # of the current step
        self._held: list[tuple[int, Outgoing]] = []  # with the step that each waits for
        self._written_step = 0  # the last step whose sync was deferred
        self._syncing_step = 0  # the last step that the running sync covers, or 0
        self._began_ms = 0

    def commit(self, outbox: list[Outgoing], sync: bool) -> list[Outgoing]:
        """Commit the current step, and return the messages that may be sent now."""
        store, turn = self._store, self._turn
        if store.slow_syncs and not sync:
            is_stalled = self._syncing_step and turn.now_ms - self._began_ms >= STALL_MS
            if not is_stalled and (keys := store.defer()) is not None:
                return self._hold(keys, outbox)
        store.commit(sync=sync)
        self.synced_step = turn.step
        if self._syncing_step or self.responses:
            outbox = [x for _, x in self._held] + [x.outgoing for x in self.responses] + outbox
            self._held, self.responses, self.unsynced_keys = [], [], {}
            self._syncing_step = 0
        return outbox

    def _hold(self, keys: list[bytes], outbox: list[Outgoing]) -> list[Outgoing]:
        if keys:
            self._written_step = self._turn.step
            self.unsynced_keys.update(dict.fromkeys(keys, self._turn.step))
        if not self._syncing_step:
            self._begin_sync(self._turn.now_ms)
        written, unsynced = self._written_step, self.unsynced_keys
        waiting = [
            (min(step, unsynced.get(storage_key, 0) if storage_key else written), outgoing)
            for outgoing, step, storage_key in self.responses
        ]
        self.responses.clear()
        waiting += [(0 if type(x[1]) in PROBES else written, x) for x in outbox]
        return self._release(waiting)

    def _begin_sync(self, now_ms: int) -> None:
        if self._written_step > self.synced_step:
            self._store.begin_sync()
            self._syncing_step, self._began_ms = self._turn.step, now_ms
            self._stats["background_syncs"] += 1
        else:
            self._syncing_step, self.synced_step = 0, self._turn.step

    def _release(self, waiting: list[tuple[int, Outgoing]]) -> list[Outgoing]:
        synced = self.synced_step
        self._held += [x for x in waiting if x[0] > synced]
        return [outgoing for step, outgoing in waiting if step <= synced]

    @property
    def is_syncing(self) -> bool:
        return bool(self._syncing_step)

    def on_synced(self, now_ms: int) -> list[Outgoing]:
        """Begin the next sync, and return the messages that waited for the one that has ended."""
        synced = self.synced_step = self._syncing_step
        self.unsynced_keys = {key: at for key, at in self.unsynced_keys.items() if at > synced}
        self._begin_sync(now_ms)
        waiting, self._held = self._held, []
        return self._release(waiting)
