"""Replaces the clocks, sockets and randomness of the production commands by those of a ring."""

from __future__ import annotations

import pkgutil
import random
import socket
import threading
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from functools import cache
from importlib import import_module
from pathlib import Path
from types import ModuleType, SimpleNamespace
from typing import TYPE_CHECKING, Any

import pytest

from dynamo.admin.progress import ignore_progress
from dynamo.admin.transport import AdminTransport, _Response
from dynamo.net import tcp_probe
from dynamo.operations.backups import check as backup_check
from dynamo.operations.backups import parallel
from dynamo.server import clock, parts
from dynamo.server.snapshots import download as backup_download
from dynamo.server.snapshots import writing as backup
from dynamo.server.snapshots.manifest import BackupError

if TYPE_CHECKING:
    from tests.operations.backups.ring import BackupSimulatedRing

PACKAGES = (
    "dynamo.admin",
    "dynamo.operations.backups",
    "dynamo.operations.bulk",
    "dynamo.cli.nodes",
    "dynamo.server",
)
_rings: list[BackupSimulatedRing] = []  # commands and clocks belong to the last one


@contextmanager
def using(ring: BackupSimulatedRing) -> Iterator[None]:
    _rings.append(ring)
    try:
        yield
    finally:
        _rings.pop()


@cache
def _modules() -> list[ModuleType]:
    return [
        import_module(module.name)
        for package in PACKAGES
        for module in pkgutil.walk_packages(import_module(package).__path__, f"{package}.")
    ]


def install(monkeypatch: pytest.MonkeyPatch) -> None:
    """Apply all replacements. No command opens a connection afterwards."""
    _install_clocks(monkeypatch)
    seeded = SimpleNamespace(Random=lambda _: random.Random(_rings[-1].rng.random()))
    monkeypatch.setattr(parts, "random", seeded)
    run_ids = SimpleNamespace(urandom=lambda size: _rings[-1].rng.randbytes(size))
    monkeypatch.setattr("dynamo.admin.backup.os", run_ids)
    monkeypatch.setattr(backup, "verify_draft", _verify_draft)
    monkeypatch.setattr(parallel, "THREADS_MAX", 1)  # a request advances the ring in its thread
    # Short enough to run out while a command stalls, and for a seed to wait for them.
    monkeypatch.setattr(backup_download, "PREPARED_MS", 3_000)
    monkeypatch.setattr(backup_download, "BUSY_MS", 1_000)
    monkeypatch.setattr(AdminTransport, "_exchange", _exchange)
    monkeypatch.setattr(AdminTransport, "probe", _probe)
    monkeypatch.setattr(AdminTransport, "handshakes", lambda *_, **__: {})
    monkeypatch.delattr(AdminTransport, "_socket")
    monkeypatch.setattr(socket, "create_connection", _refuse)


def _install_clocks(monkeypatch: pytest.MonkeyPatch) -> None:
    functions = {
        "time": lambda: _rings[-1].local_wall_ms / 1000,
        "time_ns": lambda: _rings[-1].local_wall_ms * 1_000_000,
        "monotonic": lambda: _rings[-1].now_ms / 1000,
        "sleep": _sleep,
    }
    replacements = [(name, getattr(time, name), x) for name, x in functions.items()]
    replacements.append(("time", time, SimpleNamespace(**vars(time) | functions)))
    replacements.append(("monotonic_ms", clock.monotonic_ms, lambda: _rings[-1].now_ms))
    for module in _modules():
        for name, real, virtual in replacements:
            if vars(module).get(name) is real:
                monkeypatch.setattr(module, name, virtual)


def _sleep(seconds: float) -> None:
    if threading.current_thread() is threading.main_thread():
        _rings[-1].run(round(seconds * 1000))
    else:  # a node's thread is waiting for its storage engine
        time.sleep(seconds)


def _verify_draft(draft: Path) -> None:
    if problems := backup_check.check_node(draft, ignore_progress).problems:
        raise BackupError(f"the backup failed verification: {problems}")


def _exchange(
    transport: AdminTransport,
    nodes: Mapping[str, Any],
    messages: Mapping[str, Any],
    timeout: float,
    enough: int,
) -> dict[str, _Response]:
    ring = _rings[-1]
    requests = {name: (str(address), messages[name]) for name, address in nodes.items()}
    responses = ring.exchange(requests, round(timeout * 1000), enough)
    return {name: _Response(message, ring.tag) for name, message in responses.items()}


def _probe(transport: AdminTransport, nodes: Mapping[str, Any], timeout: float) -> dict[str, str]:
    return dict.fromkeys(nodes, tcp_probe.REFUSED)


def _refuse(*arguments: object, **options: object) -> None:
    raise ConnectionRefusedError
