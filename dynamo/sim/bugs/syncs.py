"""Injected bugs in the order of syncs and messages."""

from __future__ import annotations

from contextlib import suppress
from typing import Any

from dynamo.core.base.sync_queue import SyncQueue
from dynamo.core.node import Node
from dynamo.sim.bugs.registry import BugRegistry, Patcher
from dynamo.sim.bugs.triggers import scenario_with
from dynamo.sim.hardware.machine import Disk
from dynamo.storage.contract import StoreFailed

bug = BugRegistry("swarm")


@bug("N1", "I12", trigger=scenario_with("kill", sync_ms=8))
def sent_before_the_background_sync(patcher: Patcher) -> None:
    """The end of a sync also releases the messages of writes that came after its start."""
    real = SyncQueue.on_synced

    def on_synced(self: SyncQueue, now_ms: int) -> Any:
        self._held = [(0, outgoing) for _, outgoing in self._held]
        return real(self, now_ms)

    patcher.set(SyncQueue, "on_synced", on_synced)


@bug("N1", "I12", trigger=scenario_with())
def read_sent_before_its_row(patcher: Patcher) -> None:
    """A read is sent before the commit, although its step has written its key."""
    patcher.set(Disk, "unsynced_keys", lambda self: [])


@bug("S3: fsyncgate", "I12", trigger=scenario_with("fsync", sync_ms=8))
def failed_background_sync_ignored(patcher: Patcher) -> None:
    """A node treats a failed background sync as a successful one."""
    real = Node.finish_sync

    def finish_sync(self: Node, now_ms: int, wait: bool = False) -> Any:
        with suppress(StoreFailed):
            return real(self, now_ms, wait)
        return self.syncs.on_synced(now_ms)

    patcher.set(Node, "finish_sync", finish_sync)
