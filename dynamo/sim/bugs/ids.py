"""Injected idempotency bugs: a retried put must take effect once (D5)."""

from __future__ import annotations

from dynamo.core.base.storage_keys import partition_of_storage_key
from dynamo.core.coordinator.forwarding import ForwardOperation
from dynamo.core.coordinator.visibility import Visibility
from dynamo.core.rows.put_ids import PutIds
from dynamo.core.rows.replica import Replica
from dynamo.core.values import dvv
from dynamo.sim.bugs.registry import BugRegistry, Patcher
from dynamo.sim.bugs.triggers import COORDINATOR_CRASHES, FORWARDS, crashing
from dynamo.sim.hardware.network import NetworkConditions

bug = BugRegistry()


@bug("D5, riak_kv#1046: one put, stored twice", "I2", "I4", "I6", trigger=FORWARDS)
def forwarded_again_as_new(patcher: Patcher) -> None:
    """A put forwarded to a second replica is not marked as a retry."""
    real = ForwardOperation.on_timeout

    def silent(self: ForwardOperation, now_ms: int) -> int:
        tried, self._tried = self._tried, 0
        try:
            return real(self, now_ms)
        finally:
            self._tried += tried

    patcher.set(ForwardOperation, "on_timeout", silent)


@bug(
    "D5: a retry would become a sibling of its successor",
    "I4",
    "I6",
    "I12",
    trigger=COORDINATOR_CRASHES,
)
def put_ids_not_remembered(patcher: Patcher) -> None:
    """The id of a superseded put is forgotten with its value."""
    patcher.set(PutIds, "remember_all", lambda self, put_ids, partition, storage_key: None)


@bug(
    "D5: one dot superseded, the other lived on",
    "I4",
    "I3",
    trigger=crashing(
        weather=NetworkConditions(jitter_ms=8),
        weights={"modify": 4, "auto": 1, "read": 1},
        keys=1,
        load_ms=3_000,
        clients=6,
    ),
    rare=True,
)
def ids_compared_and_not_dots(patcher: Patcher) -> None:
    """A put counts as superseded only when no dot of it is left."""

    def settle(
        self: Replica, storage_key: bytes, mine: dvv.Clock, merged: dvv.Clock
    ) -> tuple[dvv.Clock, list[bytes]]:
        kept = dvv.ids_of(merged)
        gone = [put_id for put_id in dvv.ids_of(mine) if put_id not in kept]
        for put_id in gone:
            self.ids.remember(put_id, partition_of_storage_key(storage_key))
        if self.superseded_ids and len(kept) > 1:
            merged = self._drop_superseded(storage_key, merged, kept)
        return merged, gone

    patcher.set(Replica, "apply_superseded", settle)


@bug("D5: superseding one dot supersedes the whole put", "I4", "I3", trigger=COORDINATOR_CRASHES)
def second_dot_kept(patcher: Patcher) -> None:
    """The second dot of a superseded put is neither removed nor hidden."""
    patcher.set(Replica, "_drop_superseded", lambda self, storage_key, clock, ids: clock)
    patcher.set(Visibility, "live_values", lambda self, clock: dvv.live(clock, self._turn.wall_ms))


@bug(
    "D5: a node that returns may hold the first dot of a superseded put",
    "I4",
    "I3",
    trigger=crashing(timeout_ms_max=150, timeout_ms=150, longest_ms=1_200, keys=12),
)
def ids_expire_during_an_outage(patcher: Patcher) -> None:
    """Put ids expire although a node is down or has hints."""
    patcher.set(PutIds, "extend_retention", lambda self: None)
