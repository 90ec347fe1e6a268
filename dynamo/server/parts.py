"""Builds the parts of a running node in dependency order, and closes them."""

from __future__ import annotations

import logging
import os
import platform
import random
import shutil
import time
from collections.abc import Callable, Mapping
from contextlib import ExitStack, closing
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import cast

from dynamo.core.admin.usage import parse_match
from dynamo.core.base import reports
from dynamo.core.base.node_context import ProcessInfo
from dynamo.core.base.spaces import RING
from dynamo.core.cluster import fixed_settings
from dynamo.core.cluster.lineage import stored_origin
from dynamo.core.node import Node
from dynamo.osutil import log_queue
from dynamo.server.cache_table import PATH_VARIABLE, CacheTable, InvalidatingStore
from dynamo.server.clock import monotonic_ms
from dynamo.server.config import COLD_START_VARIABLE, Settings
from dynamo.server.disk import rebuild
from dynamo.server.disk.monitor import DiskMonitor
from dynamo.server.disk.prefetch import Prefetcher
from dynamo.server.disk.reclaim import Reclaimer
from dynamo.server.lifecycle import Lifecycle
from dynamo.server.loop import Server
from dynamo.server.monitoring.http_process import HttpProcess
from dynamo.server.monitoring.metrics import NodeMetrics, build_fingerprint
from dynamo.server.monitoring.timing import RequestStats
from dynamo.server.network.discovery import Discovery
from dynamo.server.network.sockets import StartError
from dynamo.server.security.keyring import RingSecret
from dynamo.server.security.secret_rotation import SecretRotation
from dynamo.server.snapshots import download as backup_download
from dynamo.server.snapshots import writing as backup
from dynamo.server.snapshots.manifest import BackupError, refuse_inside_backup
from dynamo.server.startup import launch_detection, permit
from dynamo.server.startup.bootstrap_request import BootstrapRequests
from dynamo.server.startup.memory_check import MemoryCheck
from dynamo.server.startup.start_check import StartCheck
from dynamo.server.upkeep import Upkeep
from dynamo.storage import Store, StoreUnusable, open_store
from dynamo.storage.disk_store import DiskStore

log = logging.getLogger("dynamo.server")

# RocksDB's suffix for an incomplete checkpoint.
UNFINISHED = ".tmp"


class NodeParts:
    """The store, core and listeners of a node at one IP address."""

    def __init__(
        self,
        settings: Settings,
        config_file: Path,
        discovery: Discovery,
        address: str,
        memory: Store | None,
        stop_handlers: Mapping[int, Callable[[Lifecycle], None]],
        resources: ExitStack,
    ) -> None:
        """`memory` is a store that outlives the parts. `resources` closes them after an error."""
        self._config_file, self._resources = config_file, resources
        self._owns_store = memory is None
        http = None
        if settings.metrics is not None:
            http = resources.enter_context(closing(HttpProcess(settings.name, settings.metrics)))
        self._http = http
        self.store = store = memory or open_node_store(settings, resources)
        self._table = _cache_table(settings, resources)
        self.node = node = make_node(settings, config_file, store, self._table)
        if memory is None:
            launch_detection.record(settings.data_dir, settings.launch)
        self.settings = settings = replace(settings, config=node.config)
        self.lifecycle = Lifecycle(settings, node, discovery, address)
        timing = RequestStats(settings.config.timeout_ms_max)
        self._metrics = metrics = NodeMetrics(settings, node, timing, store)

        watch: dict[int, Callable[[], None]] = {
            descriptor: partial(handler, self.lifecycle)
            for descriptor, handler in stop_handlers.items()
        }
        if http is not None:
            watch[http.descriptor] = lambda: http.send_report(metrics.report())
        watch |= _watch_threads(store, lambda: self.server.finish_sync())
        self.server: Server = Server(
            settings,
            node,
            watch,
            self._begin_backup,
            timing,
            lineage=node.lineage,
            store=store,
            prefetcher=Prefetcher(node, store) if isinstance(store, DiskStore) else None,
        )
        resources.callback(self.server.close)
        self.rotation = SecretRotation(settings, node, self.server)

    def open(self) -> None:
        """Bind the ports. If one is unavailable, close all parts and raise StartError."""
        try:
            self.server.open()
            if self._http is not None:
                self._http.open()
        except StartError:
            self.close(0)
            raise

    def build_upkeep(self, start_check: StartCheck) -> Upkeep:
        """Build the jobs that run between turns, and register all parts' admin requests."""
        settings, store, node = self.settings, self.store, self.node
        replica = node.replica
        reclaimer = Reclaimer(store, lambda: replica.net_bytes)
        disk_monitor = DiskMonitor(settings.data_dir, store, node, reclaimer.error)
        self._register_admin_requests(reclaimer, disk_monitor)
        return Upkeep(
            store=store,
            cluster=node.cluster,
            server=self.server,
            start_check=start_check,
            rotation=self.rotation,
            reclaimer=reclaimer,
            disk_monitor=disk_monitor,
            peers=rebuild.PeersRecorder(settings.data_dir, node.cluster),
            memory_check=MemoryCheck(settings, node),
            bootstrap_requests=BootstrapRequests(settings, self._config_file, node),
            table=self._table,
            lifecycle=self.lifecycle,
        )

    def _register_admin_requests(self, reclaimer: Reclaimer, disk_monitor: DiskMonitor) -> None:
        """These handlers depend on the node, so its constructor cannot take them."""
        node, server = self.node, self.server
        node.components.inspection.disk = disk_monitor.report
        node.components.inspection.process = partial(_process_status, server)
        node.components.inspection.handlers |= {
            "metrics": self._metrics.report,
            "compact": reclaimer.request,
            "compaction": reclaimer.report,
            reports.SECRET: self.rotation.report,
        }
        node.components.inspection.queries |= {
            "hot": lambda match: server.hot_keys.report(parse_match(match), monotonic_ms()),
        }
        node.components.changes.handlers[reports.SET_SECRET] = self.rotation.change

    def _begin_backup(self, order: backup.BackupOrder) -> backup.Finish:
        secret = self.rotation.secret
        return begin_backup(self.store, self.settings, self._config_file, self.node, order, secret)

    def close(self, linger_ms: int) -> None:
        """Shut down cleanly, waiting up to `linger_ms` for queued responses to be sent."""
        if self._table is not None:
            self._table.close()
        if self._http is not None:
            self._http.close()
        self.server.close(linger_ms)
        self.node.close()
        if self._owns_store:
            self.store.close(clean=True)
        self._resources.pop_all()


def open_node_store(settings: Settings, resources: ExitStack) -> Store:
    """Open the store, and remove the files of interrupted backups."""
    try:
        refuse_inside_backup(settings.data_dir)
    except BackupError as error:
        raise StoreUnusable(str(error)) from None
    store = open_store(
        settings.data_dir,
        settings.durability,
        settings.label,
        settings.name,
        interval_ms=settings.interval_ms,
        monotonic=time.monotonic,
        engine=settings.engine,
        cache_bytes=settings.cache_bytes,
    )
    resources.callback(store.close, clean=False)
    for left in (backup.STAGING_DIR, backup.STAGING_DIR + UNFINISHED, backup_download.DIRECTORY):
        shutil.rmtree(settings.data_dir / left, ignore_errors=True)  # they hold old tables
    backup.remove_abandoned_draft(settings)
    return store


def _cache_table(settings: Settings, resources: ExitStack) -> CacheTable | None:
    """Return the table for client caches, if `dynamo.local` has asked for one."""
    path = os.environ.get(PATH_VARIABLE)
    if not path:
        return None
    return resources.enter_context(closing(CacheTable(Path(path), settings.client.port)))


def make_node(
    settings: Settings, config_file: Path, store: Store, table: CacheTable | None = None
) -> Node:
    """Return the core, which has created its ring if it had a permit."""
    if isinstance(store, DiskStore):
        store.allow_read_ahead()
    if table is not None:
        store = cast(Store, InvalidatingStore(store, table))
    rng = random.Random(os.urandom(16))
    config = fixed_settings.with_stored_n(settings.config, dict(store.scan(RING)))
    for mismatch in fixed_settings.mismatches(settings.config, config):
        log.warning(mismatch)
    # Without initial access keys, a new ring would reject all nodes and clients.
    founders = settings.founders if settings.key is None or settings.ring_keys else ()
    may_create, ring = permit.read(settings, config_file)
    if has_ring := stored_origin(store).ring is not None:
        may_create, ring = False, None
    # A member that looks for its ring must not add the access keys of an edited list to it.
    keys = settings.ring_keys if may_create or has_ring or not settings.members else None
    process = ProcessInfo(
        auth_mode=settings.auth_mode,
        build=build_fingerprint(),
        launch=settings.launch.encode() if settings.launch.manager else "",
        configured={"ignored_settings": fixed_settings.ignored(settings.config, config)},
    )
    node = Node(
        config,
        settings.me,
        settings.members if may_create else (),
        settings.cluster,
        store,
        rng,
        monotonic_ms(),
        settings.seeds,
        keys,
        founders,
        ring=ring,
        cold_start=int(os.environ.pop(COLD_START_VARIABLE, 0)),  # valid for the first run only
        process=process,
    )
    permit.consume(settings, config_file)
    if founders != settings.founders and not node.cluster.confirmed:
        log.warning(
            "this node can join a ring but not create one, because node.key_file is not the "
            "nodes.key from dynamo keys init"
        )
    return node


def _watch_threads(store: Store, finish_sync: Callable[[], None]) -> dict[int, Callable[[], None]]:
    """Return the descriptors that signal the end of background reads and syncs, with handlers."""
    if not isinstance(store, DiskStore):
        return {}
    reads = {store.readers.open_signal(): store.readers.clear_signal}
    return reads | _watch_syncs(store, finish_sync)


def _watch_syncs(store: DiskStore, finish: Callable[[], None]) -> dict[int, Callable[[], None]]:
    """Allow background syncs, and return the descriptor that signals their end with its handler."""
    if store.durability != "fsync":
        return {}
    syncer = store.allow_background_syncs()

    def on_signal() -> None:
        syncer.clear_signal()
        finish()

    return {syncer.descriptor: on_signal}


def begin_backup(
    store: Store,
    settings: Settings,
    path: Path,
    node: Node,
    order: backup.BackupOrder,
    secret: RingSecret | None = None,
) -> backup.Finish:
    if node.replica.empty and not node.cluster.knows_all_partitions:
        raise BackupError("the node is empty, and has not received the cluster state yet")
    contents: reports.BackupContents = {
        "keys": node.replica.keys,
        "ring_version": node.table.version,
        "members": [name for name in node.table.members if node.cluster.is_member(name)],
        "lost_ms": node.latest_loss_ms,
        "repairing": bool(node.components.loss_outcomes.view()["healing"]["arcs"]),
        "incarnations": [x.hex() for x in node.replica.identity.incarnations],
    }
    ring_ms = node.detector.clocks.at(monotonic_ms(), time.time_ns() // 1_000_000)
    return backup.begin(store, settings, path, order, contents, secret, ring_ms)


def _process_status(server: Server) -> reports.ProcessStatus:
    queue = log_queue.stderr_queue()
    return {
        "connection_limit_ratio": server.connection_limit.ratio(monotonic_ms()),
        "log_blocked_ms": int(1000 * queue.blocked_s) if queue else 0,
        "python": platform.python_version(),
        "log_lines_dropped": queue.dropped_lines if queue else 0,
    }
