"""The jobs outside the core that a node runs between two turns of its event loop."""

from __future__ import annotations

from dataclasses import dataclass

from dynamo.core.cluster.cluster_state import ClusterState
from dynamo.server.cache_table import CacheTable
from dynamo.server.disk import rebuild
from dynamo.server.disk.monitor import DiskMonitor
from dynamo.server.disk.reclaim import Reclaimer
from dynamo.server.lifecycle import Lifecycle
from dynamo.server.loop import Server
from dynamo.server.security.secret_rotation import SecretRotation
from dynamo.server.startup.bootstrap_request import BootstrapRequests
from dynamo.server.startup.memory_check import MemoryCheck
from dynamo.server.startup.start_check import StartCheck
from dynamo.storage import Store
from dynamo.storage.disk_store import DiskStore
from dynamo.storage.engines import SQLITE

CHECK_FILES_MS = 200


@dataclass(kw_only=True, slots=True)
class Upkeep:
    """Polls each job in a fixed order."""

    store: Store
    cluster: ClusterState
    server: Server
    start_check: StartCheck
    memory_check: MemoryCheck
    bootstrap_requests: BootstrapRequests
    rotation: SecretRotation
    reclaimer: Reclaimer
    disk_monitor: DiskMonitor
    peers: rebuild.PeersRecorder
    table: CacheTable | None
    lifecycle: Lifecycle
    _check_files_ms: int = 0

    def poll(self, now_ms: int) -> bool:
        """Run the jobs that are due, and return whether the event loop should end."""
        if now_ms >= self._check_files_ms:
            self._check_files_ms = now_ms + CHECK_FILES_MS
            self.store.check_files()
            self.start_check.poll()
            self.bootstrap_requests.poll()
            self.memory_check.poll(now_ms)
            if isinstance(self.store, DiskStore):
                self.server.connection_limit.tables = self.store.table_descriptors()
        self.rotation.poll(now_ms)
        self.reclaimer.poll(now_ms)
        self.disk_monitor.poll(now_ms)
        if self.store.engine == SQLITE:
            self.peers.poll(now_ms)
        if self.table is not None:
            self.table.update(self.cluster, now_ms)
        return self.lifecycle.is_over(now_ms)
