"""Finds the addresses of a running ring from its directory, without opening the ring.

Nothing is written or started. The files of a ring can outlast its nodes, and other programs can
then take their ports. So only nodes that hold their pid file count, and the caller must check the
ring's identity.
"""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import quote

from dynamo.client.errors import ConfigurationError, ConnectionFailed
from dynamo.client.protocol.ring_identity import RingId
from dynamo.embedded import copies, layout
from dynamo.embedded.access_keys import CLIENT_FILE
from dynamo.embedded.pidfile import PidFile
from dynamo.osutil.file_owners import check_links
from dynamo.server.config import identity_of
from dynamo.server.security.keyring import read_ring_file


class RunningRing(NamedTuple):
    """How to reach a ring. `key_file` is "" without authentication, and is also in `url`."""

    url: str
    key_file: str
    ring_id: RingId


def locate(directory: str) -> RunningRing | None:
    """Return the ring that runs in `directory`, or None if that is not a ring's directory.

    Raises ConnectionFailed if it is not running, and ConfigurationError if it is inaccessible.
    """
    try:
        path = layout.resolve_path(directory)
        state = _published_layout(path)
        if state is None and not any((path / x).exists() for x in ("ring.json", "ring.run")):
            return None
    except PermissionError:
        raise ConfigurationError(
            f"this user cannot read the ring's files in {directory}",
            hint="Run the command as the owner of that directory, or as root",
        ) from None
    if state is None or copies.is_copy(path) or not (seeds := _running_nodes(path, state)):
        raise ConnectionFailed(
            f"the embedded ring at {path} is not running",
            hint="Start the program that opens it. Commands never start an embedded ring",
        )
    layout.check_network(path, state)
    check_links(path / CLIENT_FILE, path / copies.SECRET)
    key_file = str(path / CLIENT_FILE) if state["options"].get(layout.AUTH) else ""
    url = f"dynamo://{','.join(seeds)}" + (key_file and f"?key={quote(key_file)}")
    identity = identity_of(layout.CLUSTER, read_ring_file(path / copies.SECRET, private=False))
    return RunningRing(url, key_file, RingId(layout.CLUSTER, identity.tag))


def _published_layout(path: Path) -> dict[str, Any] | None:
    try:
        return dict(json.loads((path / "ring.run" / "now").read_bytes()))
    except FileNotFoundError, NotADirectoryError, ValueError:
        return None


def _running_nodes(path: Path, state: dict[str, Any]) -> list[str]:
    """Return the client addresses of the members whose processes are running."""
    return [
        f"{layout.HOST}:{int(entry.client_port)}"
        for entry in (layout.NodeEntry(*place) for place in state["places"])
        if entry.name in state["nodes"] and PidFile(path / entry.name / "node.pid").runs
    ]
