"""A production node on a real store, wired as in `dynamo.server`, but without sockets."""

from __future__ import annotations

import os
import threading
from contextlib import ExitStack, suppress
from dataclasses import replace
from functools import partial
from pathlib import Path
from typing import Any

from dynamo.core.base import messages as m
from dynamo.core.base.spaces import ALL, HINTS, OBJECTS
from dynamo.core.base.storage_keys import full_key_of
from dynamo.core.node import Node
from dynamo.core.values import dvv
from dynamo.core.values.records import CHECKSUM_BYTES, decode_hint
from dynamo.server import parts
from dynamo.server.config import load
from dynamo.server.disk import rebuild
from dynamo.server.snapshots.download import BackupDownload
from dynamo.server.snapshots.writing import BackupRunner
from dynamo.server.startup.bootstrap_request import BootstrapRequests
from dynamo.storage import StoreDamaged, StoreError, StoreFailed, disk_store
from dynamo.storage.engines import SQLITE

Envelope = tuple[Any, m.Message]  # a node's name or a client's token, and a message
Rows = list[tuple[bytes, dvv.Clock]]
STARTS_MAX = 4


class Machine:
    """One node's configuration file, data directory and process."""

    def __init__(self, file: Path) -> None:
        self.file = file
        self.settings = load(file, {}, make=False)
        self.name = self.settings.name
        self.node: Node | None = None
        self.inbox: list[tuple[Any, m.Message, int]] = []
        self.is_damaged = False  # its store may have corruption that the node has not found yet
        self.damaged_keys: list[bytes] = []  # those that it had at that time
        self._rows_when_stopped: Rows = []

    def start(self) -> None:
        """Start the node, as often as a supervisor would. A corrupt store may keep it down."""
        for _ in range(STARTS_MAX):
            try:
                self._open()
                return
            except StoreError as error:
                self._on_store_error(error)

    def _open(self) -> None:
        disk_store._stopped.pop(os.path.realpath(self.settings.data_dir), None)  # a new process
        self._resources = ExitStack()
        settings = rebuild.effective_settings(load(self.file, {}))
        self._store = parts.open_node_store(settings, self._resources)
        node = parts.make_node(settings, self.file, self._store)
        self.settings = settings = replace(settings, config=node.config)
        self._runner = BackupRunner(
            partial(parts.begin_backup, self._store, settings, self.file, node)
        )
        self._download = BackupDownload(settings, self._runner, node.cluster.turn, self._store)
        self._peers = rebuild.PeersRecorder(settings.data_dir, node.cluster)
        self._bootstrap_requests = BootstrapRequests(settings, self.file, node)
        self.node, self.inbox = node, []

    def _on_store_error(self, error: StoreError) -> None:
        if not self.is_damaged:
            raise error
        self.node = None
        with suppress(StoreError):
            self._resources.close()
        if isinstance(error, StoreDamaged):
            with suppress(StoreError):
                rebuild.begin(self.settings.data_dir, error)

    def stop(self, clean: bool = False) -> None:
        if self.node is None:
            return
        self._rows_when_stopped = self.rows()
        try:
            if clean:
                self.node.close()
                self._store.close(clean=True)
            self._resources.close()
        except StoreError as error:
            self._on_store_error(error)
        self.node = None

    def step(self, now_ms: int, wall_ms: int) -> list[Envelope]:
        """Handle the inbox and any due work, and return the messages to send."""
        inbox, self.inbox = self.inbox, []
        try:
            for client, request, _ in inbox:
                if type(request) is m.Backup:
                    self._back_up(client, request, now_ms)
            inbox = [entry for entry in inbox if type(entry[1]) is not m.Backup]
            outbox = self.node.step(now_ms, inbox, wall_ms)
        except StoreFailed as error:
            self._on_store_error(error)
            self.start()
            return []
        self._download.expire(now_ms)
        self._bootstrap_requests.poll()
        if self._store.engine == SQLITE:
            self._peers.poll(now_ms)
        while self._runner.responses:
            outbox.append(self._runner.responses.popleft())
        return outbox

    def _back_up(self, client: bytes, request: m.Backup, now_ms: int) -> None:
        """Handle a request, and wait for its threads so that a seed is reproducible."""
        others = set(threading.enumerate())
        self._download.handle(client, request, now_ms)
        for thread in set(threading.enumerate()) - others:
            thread.join()

    def mark_damaged(self) -> None:
        self.damaged_keys, self.is_damaged = [key for key, _ in self.rows()], True

    def mark_repaired(self) -> None:
        self.damaged_keys, self.is_damaged = [], False

    def is_readable(self) -> bool:
        """Read the whole store of the running node, which also reveals any remaining damage."""
        try:
            for space in ALL:
                list(self._store.scan(space))
        except StoreError as error:
            self._on_store_error(error)
        return self.node is not None

    def rows(self) -> Rows:
        """Return the stored objects and hints. Reading a damaged store would change it."""
        if self.is_damaged:
            return []
        if self.node is None:
            return self._rows_when_stopped
        objects = [(key, row[CHECKSUM_BYTES:]) for key, row in self._store.scan(OBJECTS)]
        for key, row in self._store.scan(HINTS):
            objects.append((key, decode_hint(row[CHECKSUM_BYTES:]).obj))
        return [(full_key_of(key), dvv.decode(body)) for key, body in objects]
