"""Runs one node process, from its configuration file to its exit code.

Exit codes (see `exit_codes`):

    0  stopped by SIGTERM, SIGINT or SIGHUP
    1  possibly temporary failure: a full or failing disk, a directory or port in use, a bug
    2  needs an operator: invalid configuration, or a corrupt or foreign data directory

Stdout carries one line, once both ports are bound and the first step has run:

    {"ready": true, "node": "n1", "client": "127.0.0.1:7001", "peer": "127.0.0.1:7101", "pid": 4711}

It includes "metrics" if that port is configured. The line means only that the node responds. It may
still be syncing partitions, for which it does not count toward R, or it may not have joined a ring
yet and reject clients. The "ready" and "closed" fields of STATUS report this.

After a failed commit, memory is ahead of the disk. The process then exits immediately, without
sending frames or running destructors, and the next start reads the actual state from disk. After
corruption in a SQLite store, it closes its sockets and starts again by itself (see `rebuild`).
"""

from __future__ import annotations

import gc
import json
import logging
import os
import random
import shutil
import sys
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import NamedTuple, cast

from dynamo import log_queue
from dynamo.core.admin.usage import Usage
from dynamo.core.base import reports
from dynamo.core.base.spaces import RING
from dynamo.core.cluster import fixed_settings
from dynamo.core.node import Node
from dynamo.net.descriptors import raise_descriptor_limit
from dynamo.net.launch import MANUAL, PROGRAM, Launch
from dynamo.ownership import (
    OwnershipError,
    acting_as,
    check_links,
    check_may_write,
    is_root,
    owner_of,
)
from dynamo.server import systemd
from dynamo.server.backups import download as backup_download
from dynamo.server.backups import writing as backup
from dynamo.server.cache_table import PATH_VARIABLE, CacheTable, InvalidatingStore
from dynamo.server.clock import monotonic_ms
from dynamo.server.config import COLD_START_VARIABLE, Settings, load
from dynamo.server.disk import rebuild
from dynamo.server.disk.monitor import DiskMonitor
from dynamo.server.disk.prefetch import Prefetcher
from dynamo.server.disk.reclaim import Reclaimer
from dynamo.server.exit_codes import (
    FAILED,
    REFUSED,
    STOPPED,
)
from dynamo.server.fatal_errors import print_error, report_error
from dynamo.server.lifecycle import Lifecycle
from dynamo.server.loop import Server
from dynamo.server.monitoring import logs
from dynamo.server.monitoring.http_process import HttpProcess
from dynamo.server.monitoring.metrics import NodeMetrics
from dynamo.server.monitoring.timing import RequestStats
from dynamo.server.network import ports
from dynamo.server.network.discovery import Discovery
from dynamo.server.network.sockets import StartError
from dynamo.server.restarts import Attempt, serve_and_rebuild, serve_when_reachable
from dynamo.server.security.keyring import RingSecret
from dynamo.server.security.secret_rotation import SecretRotation, with_current_secret
from dynamo.server.signals import catch_signals, stop_requested
from dynamo.server.startup import launch_detection, site_seeds
from dynamo.server.startup.memory_check import MemoryCheck
from dynamo.server.startup.memory_pid import record_pid
from dynamo.server.startup.start_check import StartCheck
from dynamo.storage import (
    Store,
    StoreDisplaced,
    open_store,
)
from dynamo.storage.disk_store import DiskStore
from dynamo.storage.engines import SQLITE
from dynamo.storage.locking import LOCK_FILE

log = logging.getLogger("dynamo.server")

# Time allowed for sending the last step's responses.
LINGER_MS = 100
# RocksDB's suffix for an incomplete checkpoint.
UNFINISHED = ".tmp"
CHECK_FILES_MS = 200
CLOSE_MS = 60_000  # the time to close the store after a drain


def start(
    path: Path,
    exit_with_stdin: bool = False,
    join: Sequence[str] = (),
    insecure: bool = False,
    open_metrics: bool = False,
    describe_start: Callable[[str, Launch], str] | None = None,
) -> int:
    """Run the node until it is stopped, and return the exit code.

    `join` gives the peer addresses of a ring to join, replacing the seeds in the file.
    `exit_with_stdin` stops the node when stdin closes, as it does when the parent process exits.
    `insecure` allows unauthenticated access from other machines. `open_metrics` allows that for the
    HTTP port only. `describe_start` words the advice for a node that bypasses its systemd unit.
    """
    if not __debug__:
        return print_error(
            "a node cannot run under python -O, because its assertions protect the data"
        )
    log_queue.install()
    wake = catch_signals()
    where, ownership = path, ExitStack()
    try:
        inspect = partial(load, path, os.environ, False, join, insecure, open_metrics)
        settings = inspect()
        ownership.enter_context(_as_owner(settings.data_dir, path))
        if not settings.cluster.secret:
            settings = load(path, os.environ, True, join, insecure, open_metrics)
        files = _Files(path, inspect)
        where = settings.data_dir
        logs.setup(settings.name, settings.log, settings.log_level)
        manager = PROGRAM if exit_with_stdin else MANUAL
        given = Launch(manager, join=tuple(join), insecure=insecure, open_metrics=open_metrics)
        launch = launch_detection.detect(settings, path, os.environ, given)
        if launch.manager == MANUAL and launch.unit and describe_start:
            log.warning(
                "this node has a systemd unit but was started by hand, so nothing will restart "
                f"it, and the unit cannot run. Stop it, and {describe_start(settings.name, launch)}"
            )
        settings = replace(settings, launch=launch)
        # A parent that holds stdin is told immediately if a port is in use, and can pick another.
        tries = 1 if exit_with_stdin else ports.TRIES
        stops = [wake, 0] if exit_with_stdin else [wake]
        run = partial(_run, files, stops)
        code = serve_and_rebuild(settings, partial(serve_when_reachable, run, stops, tries))
        if code == STOPPED and exit_with_stdin:
            _prevent_restart()
        return code
    except OwnershipError as error:
        return print_error(str(error))
    except StoreDisplaced as error:
        log.critical(str(error))
        if exit_with_stdin:
            _prevent_restart()  # the restore may not have finished
        log_queue.exit_now(REFUSED)
    except Exception as error:
        return report_error(error, where)
    finally:
        ownership.close()


@contextmanager
def _as_owner(data_dir: Path, config: Path) -> Iterator[None]:
    """Create files as the user whose node this is. Raises OwnershipError."""
    # The lock file is as old as the store, and a missing one counts as its directory.
    lock = data_dir / LOCK_FILE
    owner = owner_of(lock) if os.path.exists(data_dir) else owner_of(data_dir, config)
    check_links(data_dir)
    if owner is not None and is_root() and sys.platform == "linux":
        with suppress(OSError):
            os.setresuid(-1, -1, owner.uid)  # lets that user send signals to the node
    with acting_as(owner):
        check_may_write(data_dir)
        yield


def _prevent_restart() -> None:
    """Tell `dynamo.local` that this exit is no crash."""
    if run_file := os.environ.get("DYNAMO_RUN_FILE"):
        with suppress(OSError):
            os.unlink(run_file)


class _Files(NamedTuple):
    """The configuration file, and a function that loads it again without writing anything."""

    path: Path
    reload: Callable[[], Settings]


def _run(
    files: _Files,
    stops: list[int],
    discovery: Discovery,
    address: str,
    memory: Store | None,
    attempt: Attempt,
) -> int | None:
    """Run the node at one IP address. Returns the exit code, or None if the address changed."""
    settings = with_current_secret(discovery.settings_at(address))
    raise_descriptor_limit()
    if settings.key is not None:
        os.umask(0o077)  # keep the store and audit log private to this user
    resources = attempt.resources
    http = None
    if settings.metrics is not None:
        http = resources.enter_context(closing(HttpProcess(settings.name, settings.metrics)))
    store = memory or open_node_store(settings, resources)
    table = _cache_table(settings, resources)
    node = make_node(settings, store, table)
    if memory is None:
        launch_detection.record(settings.data_dir, settings.launch)
    settings = replace(settings, config=node.config)
    lifecycle = Lifecycle(settings, node, discovery, address)
    watch: dict[int, Callable[[], None]] = {x: partial(_stop, lifecycle, attempt, x) for x in stops}
    timing = RequestStats(settings.config.timeout_ms_max)
    metrics = NodeMetrics(settings, node, timing, store)
    node.inspection.handlers["metrics"] = metrics.report
    if http is not None:
        watch[http.descriptor] = lambda: http.send_report(metrics.report())
    watch |= _watch_threads(store, lambda: server.finish_sync())

    def close(linger_ms: int) -> None:
        if table is not None:
            table.close()
        if http is not None:
            http.close()
        server.close(linger_ms)
        node.close()
        if store is not memory:
            store.close(clean=True)
        resources.pop_all()

    def begin_backup(order: backup.BackupOrder) -> backup.Finish:
        return begin_backup(store, settings, files.path, node, order, rotation.secret)

    server = Server(settings, node, watch, begin_backup, timing, lineage=node.lineage, store=store)
    server.prefetcher = Prefetcher(node, store) if isinstance(store, DiskStore) else None
    resources.callback(server.close)
    rotation = SecretRotation(settings, node, server)
    try:
        server.open()
        if http is not None:
            http.open()
    except StartError:
        close(0)
        raise
    if settings.key is not None:
        logs.open_audit_log(settings.data_dir / "audit.log", settings.name)
    with closing(StartCheck(settings, store.engine, node, rotation, files.reload)) as check:
        was_duplicate = _loop(settings, store, node, server, lifecycle, table, rotation, check)
    if lifecycle.moved:
        log.warning("this node's IP address has changed: listening on the new one")
        close(0)
        gc.unfreeze()
        return None
    _announce_stop(was_duplicate)
    close(LINGER_MS)
    return FAILED if was_duplicate else STOPPED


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
    contents: reports.BackupContents = {
        "keys": node.replica.keys,
        "ring_version": node.table.version,
        "members": [name for name in node.table.members if node.cluster.is_member(name)],
        "lost_ms": node.latest_loss_ms,
        "repairing": bool(node.loss_outcomes.view()["healing"]["arcs"]),
        "incarnations": [x.hex() for x in node.replica.identity.incarnations],
    }
    ring_ms = node.detector.clocks.at(monotonic_ms(), time.time_ns() // 1_000_000)
    return backup.begin(store, settings, path, order, contents, secret, ring_ms)


def _loop(
    settings: Settings,
    store: Store,
    node: Node,
    server: Server,
    lifecycle: Lifecycle,
    table: CacheTable | None,
    rotation: SecretRotation,
    start_check: StartCheck,
) -> bool:
    """Serve until stopped. Return True if this process was a duplicate and must now restart."""
    replica = node.replica
    reclaimer = Reclaimer(store, lambda: replica.net_bytes)
    disk_monitor = DiskMonitor(settings.data_dir, store, node, reclaimer.error)
    node.inspection.disk = disk_monitor.report
    node.inspection.process = partial(_process_status, server)
    usage = Usage(node.cluster, store, replica, node.visibility, node.read_ahead)
    node.inspection.handlers |= {"compact": reclaimer.request, "compaction": reclaimer.report}
    node.inspection.queries |= {
        "usage": usage.buckets,
        "top": usage.top,
        "hot": lambda match: server.hot_keys.report(bytes.fromhex(match), monotonic_ms()),
    }
    node.inspection.handlers[reports.SECRET] = rotation.report
    node.changes.handlers[reports.SET_SECRET] = rotation.change

    peers = rebuild.PeersRecorder(settings.data_dir, node.cluster)
    seeds = site_seeds.SiteSeedsRecorder(settings, node)
    memory_check = MemoryCheck(settings, node)
    check_files_ms = 0

    def between_turns(now_ms: int) -> bool:
        nonlocal check_files_ms
        if now_ms >= check_files_ms:
            check_files_ms = now_ms + CHECK_FILES_MS
            store.check_files()
            start_check.poll()
            memory_check.poll(now_ms)
            if isinstance(store, DiskStore):
                server.connection_limit.tables = store.table_descriptors()
        seeds.poll()
        rotation.poll(now_ms)
        reclaimer.poll(now_ms)
        disk_monitor.poll(now_ms)
        if store.engine == SQLITE:
            peers.poll(now_ms)
        if table is not None:
            table.update(node.cluster, now_ms)
        return lifecycle.is_over(now_ms)

    memory_check.poll(monotonic_ms())
    _tune_gc()
    lifecycle.update_seeds()
    server.turn(0)
    if settings.durability == "memory":
        record_pid(settings)
    _announce(settings, store.engine)
    server.run(between_turns, reclaimer.wait_ms)
    server.finish_sync(wait=True)
    return node.duplicates.should_restart(monotonic_ms())


def _process_status(server: Server) -> reports.ProcessStatus:
    queue = log_queue.stderr_queue()
    return {
        "connection_limit_ratio": server.connection_limit.ratio(monotonic_ms()),
        "log_blocked_ms": int(1000 * queue.blocked_s) if queue else 0,
        "log_lines_dropped": queue.dropped_lines if queue else 0,
    }


def open_node_store(settings: Settings, resources: ExitStack) -> Store:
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


def make_node(settings: Settings, store: Store, table: CacheTable | None = None) -> Node:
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
    node = Node(
        config,
        settings.me,
        settings.members,
        settings.cluster,
        store,
        rng,
        monotonic_ms(),
        settings.seeds,
        settings.ring_keys,
        founders,
        cold_start=int(os.environ.pop(COLD_START_VARIABLE, 0)),  # valid for the first run only
    )
    if founders != settings.founders and not node.cluster.confirmed:
        log.warning(
            "this node can join a ring but not create one, because node.key_file is not the "
            "nodes.key from dynamo keys init"
        )
    initial = settings.initial_names if founders == settings.founders else ()
    node.configured = {
        "sole_founder": initial == (settings.name,),
        "ignored_settings": fixed_settings.ignored(settings.config, config),
    }
    node.inspection.auth_mode = settings.auth_mode
    node.gossip.launches.own = settings.launch.encode() if settings.launch.manager else ""
    return node


def _announce(settings: Settings, engine: str) -> None:
    addresses = {"client": str(settings.client), "peer": str(settings.peer)}
    if settings.metrics is not None:
        addresses["metrics"] = str(settings.metrics)
    line = {"ready": True, "node": settings.name, **addresses, "pid": os.getpid()}
    with suppress(OSError):  # a closed stdout is no reason to stop serving
        print(json.dumps(line), flush=True)
    systemd.notify("READY=1")
    storage = {"durability": settings.durability, "engine": engine}
    log.info("serving", extra={"data": addresses | storage})


def _announce_stop(was_duplicate: bool) -> None:
    log.info(
        "the other process with this node's name has stopped: exiting; restart this node to "
        "resume service"
        if was_duplicate
        else "stopping"
    )
    systemd.notify("STOPPING=1")


def _stop(lifecycle: Lifecycle, attempt: Attempt, descriptor: int) -> None:
    if stop_requested(descriptor):
        attempt.is_stopping = True
        lifecycle.stop(monotonic_ms())
        # The drain may be longer than the unit's TimeoutStopSec.
        systemd.notify(f"EXTEND_TIMEOUT_USEC={(lifecycle.drain_ms + CLOSE_MS) * 1000}")


def _tune_gc() -> None:
    """Exclude long-lived objects from garbage collection, and collect less often.

    A request frees about as many containers as it creates, so few collections find anything, and a
    full collection traverses every table of the ring.
    """
    gc.collect()
    gc.freeze()
    gc.set_threshold(20_000, 20, 50)
