"""Rebuilds a corrupt SQLite store from the other replicas.

The database is quarantined, and the node starts with an empty one, as after a disk replacement.
That is safe only if its data has other replicas. A corrupt database cannot say so, which is why the
node keeps that fact and the addresses of its peers in a separate file.

During a rebuild, the node also uses those peers as seeds, because the configured ones may be gone.

The new store reports all rows as lost, so that the node checks whether they come back.
"""

from __future__ import annotations

import logging
from contextlib import suppress
from pathlib import Path

import msgspec

from dynamo.core.base.spaces import OBJECTS
from dynamo.core.cluster.cluster_state import ClusterState
from dynamo.osutil.fsync import write_synced
from dynamo.server.config import Settings
from dynamo.storage import StoreDamaged
from dynamo.storage.engines import SQLITE, engine_of
from dynamo.storage.losses import Gap, Losses

log = logging.getLogger("dynamo.server")

PEERS_FILE = "peers.json"
PEERS_MAX = 16
CHECK_MS = 1_000


class Peers(msgspec.Struct):
    """The contents of PEERS_FILE."""

    replicated: bool = False  # every partition of this node has another replica
    addresses: list[str] = []
    rebuilding: bool = False  # the new store has not received the ring yet


def _read(data_dir: Path) -> Peers:
    try:
        return msgspec.json.decode((data_dir / PEERS_FILE).read_bytes(), type=Peers)
    except OSError, msgspec.MsgspecError:
        return Peers()


def _write(data_dir: Path, peers: Peers) -> None:
    write_synced(data_dir / PEERS_FILE, msgspec.json.encode(peers))


class PeersRecorder:
    """Keeps PEERS_FILE current."""

    def __init__(self, data_dir: Path, cluster: ClusterState) -> None:
        self._data_dir = data_dir
        self._cluster = cluster
        self._recorded = _read(data_dir)
        self._version = -1
        self._check_ms = 0

    def poll(self, now_ms: int) -> None:
        """Rewrite the file if the ring has changed. Call this between steps."""
        cluster = self._cluster
        version = cluster.membership_version + cluster.table.changes
        if version == self._version or now_ms < self._check_ms or not cluster.confirmed:
            return
        self._check_ms = now_ms + CHECK_MS
        with suppress(OSError):  # retried at the next check
            if (peers := self._current()) != self._recorded:
                _write(self._data_dir, peers)
            self._recorded, self._version = peers, version

    def _current(self) -> Peers:
        cluster = self._cluster
        others = set(cluster.peers())
        replica_sets = {each.readers for each in cluster.table.ownerships}
        replicated = all(others.intersection(x) for x in replica_sets if cluster.name in x)
        records = [cluster.records[name] for name in sorted(others)[:PEERS_MAX]]
        return Peers(replicated and bool(others), [f"{x.host}:{x.peer_port}" for x in records])


def begin(data_dir: Path, error: StoreDamaged) -> None:
    """Quarantine a store that `error` reports as corrupt. Raises StoreError if it must stay."""
    if engine_of(data_dir) != SQLITE:
        raise error
    from dynamo.storage.sqlite.corruption import quarantine

    peers = _read(data_dir)
    if not peers.replicated:
        raise StoreDamaged(f"{error} No other replica is known to have all of its data.")
    _write(data_dir, msgspec.structs.replace(peers, rebuilding=True))
    kept = quarantine(data_dir)
    Losses(data_dir).add(Gap(bytes([OBJECTS]), bytes([OBJECTS + 1]), []))
    log.error(
        "the store is corrupt: quarantined it, and rebuilding it from the other replicas",
        extra={"data": {"why": str(error.__cause__), "kept": str(kept)}},
    )


def effective_settings(settings: Settings) -> Settings:
    """Return the settings with which to run, which have further seeds during a rebuild."""
    peers = _read(settings.data_dir)
    if not peers.rebuilding or settings.durability == "memory":
        return settings
    return settings.with_seeds(peers.addresses)
