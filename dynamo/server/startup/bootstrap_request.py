"""The node's side of `dynamo node bootstrap`, and its report while it has no ring.

The command creates REQUEST_FILE in the data directory of a running node. That proves the operator's
access without an access key, and works where configuration files are read-only or absent. The node
deletes the file once it has created the ring. If it finds a ring instead, it renames the file to
REFUSED_FILE. A request counts only while the command holds its lock, so a file that a killed
command has left cannot create a ring later.
"""

from __future__ import annotations

from contextlib import suppress
from pathlib import Path
from shlex import quote

from dynamo.core.cluster.bootstrap import NewRing
from dynamo.core.node import Node
from dynamo.osutil.fsync import try_lock
from dynamo.server.config import DEFAULT_FILE, Settings
from dynamo.server.startup import permit

REQUEST_FILE, REFUSED_FILE = "bootstrap", "bootstrap.refused"
NO_RING_FILE = "no-ring"  # exists while the node has no ring, for `dynamo hosts start`


def _bootstrap_command(config: Path) -> str:
    """Return the command that creates a ring through the node of a configuration file."""
    if config == DEFAULT_FILE and not config.exists():
        return "dynamo node bootstrap"
    return f"dynamo node bootstrap -c {quote(str(config.absolute()))}"


def _awaited(settings: Settings, config: Path) -> str:
    """Explain why a node with an empty store serves nothing, and what an operator can do."""
    text = (
        f"its ring, because {settings.data_dir} was empty at the start. If its disk is not mounted "
        "or node.data_dir is wrong, correct that and restart the node. Otherwise, start or "
        "reconnect another member. If every member has lost its data, stop them and run `dynamo "
        "restore` (see `dynamo docs disaster-recovery`)"
    )
    if settings.members or settings.name in settings.founders:
        return f"{text}. For a new, empty ring, run `{_bootstrap_command(config)}` on one member"
    return f"{text}. For a new, empty ring, see `dynamo docs disaster-recovery#reset-a-ring`"


class BootstrapRequests:
    """Passes a request to the node, and reports the result through the request's file."""

    def __init__(self, settings: Settings, config: Path, node: Node) -> None:
        self._settings, self._config, self._node = settings, config, node
        self._bootstrap = node.components.bootstrap
        self._file = settings.data_dir / REQUEST_FILE
        self._has_reported_ring = self._has_marked_permits = False
        if settings.durability == "memory":
            self._bootstrap.request = NewRing() if settings.founders else None
        elif not node.cluster.is_complete:
            self._bootstrap.awaited = awaited = _awaited(settings, config)
            node.cluster.wait_for(awaited)
            with suppress(OSError):
                (settings.data_dir / NO_RING_FILE).touch()

    def poll(self) -> None:
        """Call this between steps, when the store is synced."""
        settings, bootstrap, ring = self._settings, self._bootstrap, self._node.lineage.origin.ring
        if settings.durability == "memory":
            return
        if self._node.cluster.is_complete and not self._has_reported_ring:
            self._has_reported_ring = True
            with suppress(OSError):
                (settings.data_dir / NO_RING_FILE).unlink()
        if self._node.cluster.confirmed and not self._has_marked_permits:
            self._has_marked_permits = True
            permit.mark_used(settings, self._config, ring)
        if not self._is_requested():
            bootstrap.request = None
        elif ring is None:
            bootstrap.request = NewRing(settings.members, settings.ring_keys)
        else:
            self._finish(has_created=bootstrap.request is not None and bootstrap.is_creator)
            bootstrap.request = None

    def _is_requested(self) -> bool:
        with suppress(OSError), self._file.open("rb") as file:
            return not try_lock(file.fileno())
        return False

    def _finish(self, has_created: bool) -> None:
        with suppress(OSError):  # the command has withdrawn its request, or will time out
            if has_created:
                self._file.unlink()
            else:
                self._file.replace(self._file.with_name(REFUSED_FILE))
