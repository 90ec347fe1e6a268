"""Finds changes to a running node's files that would stop its next start, or lock it out.

A thread loads the settings as a start does, as the node's own user and in its environment, and
compares them with what the store and the other nodes expect. The event loop only publishes the
result, as `start_problem` in the node's status.
"""

from __future__ import annotations

import logging
import os
import re
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple

from dynamo.core.cluster import fixed_settings
from dynamo.core.cluster.access import Access
from dynamo.core.cluster.failure_detector import UP
from dynamo.core.node import Node
from dynamo.net.addresses import Address
from dynamo.net.resolver import is_name
from dynamo.server.config import ANY, AUTO, ConfigError, Settings
from dynamo.server.monitoring.exposition import missing_dependency
from dynamo.server.network import ports
from dynamo.server.security.keyring import RingSecret
from dynamo.server.security.secret_rotation import SecretRotation, can_restart_with
from dynamo.storage import engines

log = logging.getLogger("dynamo.server")

INTERVAL_S = 2.0
CPU_SHARE_MAX = 0.005  # a long member list or a large store lengthens the interval
PROBLEM_CHARS_MAX = 600
# The files in a data directory that a start reads, and those that it writes in place.
_READ = re.compile(r"\d+\.(sst|log)|MANIFEST-\d+|CURRENT|IDENTITY|ENGINE")
_WRITTEN = re.compile(r"LOCK|store\.sqlite(-wal)?|audit\.log|rocksdict-config\.json")


class _Result(NamedTuple):
    """The outcome of one check, which holds while the node uses `secret`."""

    secret: RingSecret
    problem: str
    loaded: Settings | None = None


class StartCheck:
    """Repeats the checks of a start until it is closed. Call `poll` between turns."""

    def __init__(
        self,
        settings: Settings,
        engine: str,
        node: Node,
        rotation: SecretRotation,
        reload: Callable[[], Settings],
    ) -> None:
        self._settings, self._engine, self._node = settings, engine, node
        self._rotation, self._reload = rotation, reload
        self._result = _Result(rotation.secret, "")
        self._closed = threading.Event()
        threading.Thread(target=self._repeat, name="start check", daemon=True).start()

    def close(self) -> None:
        """Stop the checks."""
        self._closed.set()

    def poll(self) -> None:
        """Publish the latest result, and log a new problem."""
        secret, problem, loaded = self._result
        if loaded and not problem:
            problem = self._rejection_by_peers(loaded)
        if secret is not self._rotation.secret:  # the node has rewritten its secret file since
            problem = ""
        problem = problem[:PROBLEM_CHARS_MAX]
        if problem and problem != self._node.configured.get("start_problem"):
            log.warning(f"this node would fail after a restart: {problem}")
        self._node.configured["start_problem"] = problem

    def _repeat(self) -> None:
        wait_s = INTERVAL_S
        while not self._closed.wait(wait_s):
            began_s = time.thread_time()
            self._result = self._check(self._rotation.secret)
            wait_s = max(INTERVAL_S, (time.thread_time() - began_s) / CPU_SHARE_MAX)

    def _check(self, secret: RingSecret) -> _Result:
        running = replace(self._settings, ring_secret=secret)
        try:
            loaded = self._reload()
            return _Result(secret, next(problems(running, self._engine, loaded), ""), loaded)
        except OSError as error:
            return _Result(secret, f"cannot access {error.filename or 'a file'}: {error.strerror}")
        except (ConfigError, ValueError, RuntimeError) as error:  # the last for a loop of links
            return _Result(secret, str(error))

    def _rejection_by_peers(self, loaded: Settings) -> str:
        """Make the checks that need the cluster state, which only the event loop may read."""
        running, cluster = self._settings, self._node.cluster
        new_key = loaded.key if loaded.key != running.key else None
        if new_key and not Access(cluster).speaks_for(new_key.public, running.name):
            return "the ring does not accept the access key in node.key_file"
        config = running.config
        r, w = min(loaded.config.r, config.n), min(loaded.config.w, config.n)
        if (r, w) == (config.r, config.w) or UP not in self._node.detector.states().values():
            return ""  # without a peer, the change may be a correction
        if fixed_settings.shared(replace(config, r=r, w=w)) == fixed_settings.shared(config):
            return ""
        return "cluster.r or cluster.w has changed, so the running nodes would reject this one"


def problems(running: Settings, engine: str, loaded: Settings) -> Iterator[str]:
    """Yield the reasons why a node that runs with `engine` cannot restart with `loaded`."""
    if not loaded.cluster.secret:
        yield f"there is no secret file {loaded.secret_file}"
    elif not can_restart_with(loaded.ring_secret, running.ring_secret):
        yield (
            f"{loaded.secret_file} is not the secret file that the node uses. Unless the node "
            "has missed a rotation, put back the ring's current file, which a new backup contains"
        )
    fixed: list[tuple[str, object, object]] = [
        ("node.name", running.name, loaded.name),
        ("cluster.name", running.cluster.name, loaded.cluster.name),
        ("cluster.partitions", running.config.partitions, loaded.config.partitions),
    ]
    if running.durability != "memory":
        fixed.append(("node.data_dir", running.data_dir.resolve(), loaded.data_dir.resolve()))
        if loaded.engine != engines.AUTO:
            fixed.append(("node.engine", engine, loaded.engine))
        if loaded.durability == "memory":
            fixed.append(("node.durability", running.durability, loaded.durability))
    for name, used, configured in fixed:
        if used != configured:
            yield f"{name} is now {configured}, but the node's data needs {used}"
    if bool(loaded.key) != bool(running.key):
        yield f"node.key_file was {'added' if loaded.key else 'removed'}, so peers cannot connect"
    if loaded.metrics and not running.metrics and (reason := missing_dependency()):
        yield reason
    yield from _unavailable_addresses(running, loaded)
    if running.durability != "memory":
        yield from _inaccessible_files(running.data_dir)


def _bound(settings: Settings) -> list[Address]:
    addresses = [settings.bound(settings.client), settings.bound(settings.peer)]
    return addresses if settings.metrics is None else [*addresses, settings.metrics]


def _unavailable_addresses(running: Settings, loaded: Settings) -> Iterator[str]:
    """Try the addresses that have changed. The node releases its own ports when it stops."""
    own = _bound(running)
    names = [
        x for x in (running.client, running.peer) if is_name(str(x))
    ]  # `own` has them resolved
    for address in _bound(loaded):
        host = ANY if address.host == AUTO else address.host
        port = 0 if address.port in [x.port for x in own] else address.port
        if address not in own + names and not ports.can_bind(Address(host, port)):
            yield f"cannot listen on {address}: it is in use, or is no address of this machine"


def _inaccessible_files(data_dir: Path) -> Iterator[str]:
    needed = {str(data_dir): os.R_OK | os.W_OK | os.X_OK}
    for entry in list(os.scandir(data_dir)):
        if _WRITTEN.fullmatch(entry.name):
            needed[entry.path] = os.R_OK | os.W_OK
        elif _READ.fullmatch(entry.name):
            needed[entry.path] = os.R_OK
    for path, mode in needed.items():
        if not os.access(path, mode) and os.path.lexists(path):  # the store deletes files meanwhile
            yield f"the node's user lacks access to {path}: correct its owner and mode"
