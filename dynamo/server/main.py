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
import sys
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import NamedTuple

from dynamo.net.descriptors import raise_descriptor_limit
from dynamo.net.launch import MANUAL, PROGRAM, Launch
from dynamo.osutil import log_queue
from dynamo.osutil.file_owners import (
    OwnershipError,
    acting_as,
    check_links,
    check_may_write,
    is_root,
    owner_of,
)
from dynamo.server import systemd
from dynamo.server.clock import monotonic_ms
from dynamo.server.config import Settings, load
from dynamo.server.exit_codes import FAILED, REFUSED, STOPPED
from dynamo.server.fatal_errors import print_error, report_error
from dynamo.server.lifecycle import Lifecycle
from dynamo.server.monitoring import logs
from dynamo.server.network import ports
from dynamo.server.network.discovery import Discovery
from dynamo.server.parts import NodeParts
from dynamo.server.restarts import Attempt, serve_and_rebuild, serve_when_reachable
from dynamo.server.security.secret_rotation import with_current_secret
from dynamo.server.signals import catch_signals, stop_requested, watch_stdin
from dynamo.server.startup import launch_detection
from dynamo.server.startup.memory_pid import record_pid
from dynamo.server.startup.start_check import StartCheck
from dynamo.server.upkeep import Upkeep
from dynamo.storage import Store, StoreDisplaced
from dynamo.storage.locking import LOCK_FILE

log = logging.getLogger("dynamo.server")

# Time allowed for sending the last step's responses.
LINGER_MS = 100
CLOSE_MS = 60_000  # the time to close the store after a drain


class _Files(NamedTuple):
    """The configuration file, and a function that loads it again without writing anything."""

    path: Path
    reload: Callable[[], Settings]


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
        os.umask(0o077)  # keep the store, its backups and the audit log private to this user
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
        stops = [wake, watch_stdin()] if exit_with_stdin else [wake]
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
    handlers = {x: partial(_drain_if_requested, attempt, x) for x in stops}
    parts = NodeParts(settings, files.path, discovery, address, memory, handlers, attempt.resources)
    parts.open()
    if settings.key is not None:
        logs.open_audit_log(settings.data_dir / "audit.log", settings.name)
    check = StartCheck(parts.settings, parts.store.engine, parts.node, parts.rotation, files.reload)
    with closing(check):
        was_duplicate = _serve(parts, parts.build_upkeep(check))
    return _stop(parts, was_duplicate)


def _serve(parts: NodeParts, upkeep: Upkeep) -> bool:
    """Serve until stopped. Return True if this process was a duplicate and must now restart."""
    settings, server = parts.settings, parts.server
    upkeep.memory_check.poll(monotonic_ms())
    _tune_gc()
    parts.lifecycle.update_seeds()
    server.turn(0)
    if settings.durability == "memory":
        record_pid(settings)
    _announce(settings, parts.store.engine)
    server.run(upkeep.poll, upkeep.reclaimer.wait_ms)
    server.finish_sync(wait=True)
    return parts.node.components.duplicates.should_restart(monotonic_ms())


def _drain_if_requested(attempt: Attempt, descriptor: int, lifecycle: Lifecycle) -> None:
    if stop_requested(descriptor):
        attempt.is_stopping = True
        lifecycle.stop(monotonic_ms())
        # The drain may be longer than the unit's TimeoutStopSec.
        systemd.notify(f"EXTEND_TIMEOUT_USEC={(lifecycle.drain_ms + CLOSE_MS) * 1000}")


def _stop(parts: NodeParts, was_duplicate: bool) -> int | None:
    """Close the node. Returns the exit code, or None if its address has changed."""
    if parts.lifecycle.moved:
        log.warning("this node's IP address has changed: listening on the new one")
        parts.close(0)
        gc.unfreeze()
        return None
    _announce_stop(was_duplicate)
    parts.close(LINGER_MS)
    return FAILED if was_duplicate else STOPPED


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


def _tune_gc() -> None:
    """Exclude long-lived objects from garbage collection, and collect less often.

    A request frees about as many containers as it creates, so few collections find anything, and a
    full collection traverses every table of the ring.
    """
    gc.collect()
    gc.freeze()
    gc.set_threshold(20_000, 20, 50)
