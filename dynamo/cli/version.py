"""`dynamo version`: report program, storage format, protocol and node versions."""

from __future__ import annotations

import platform

from dynamo.admin.survey import FIRST_ROUND_S, Survey, runs
from dynamo.cli.common.shared import Shell, command
from dynamo.client.formatting import escaped, join_words
from dynamo.core.base import reports


@command(
    examples="""
    dynamo version
    dynamo version --json | jq .nodes
    """
)
def version(shell: Shell) -> None:
    """Show the versions of this program, its storage format, its protocol and reachable nodes.

    The build id distinguishes different checkouts with the same version number.
    """
    from dynamo.core.base.frames import VERSION as PROTOCOL
    from dynamo.core.version import VERSION
    from dynamo.server.metrics import build

    found = {
        "version": VERSION,
        "build": build(),
        "format": _format(),
        "protocol": PROTOCOL,
        "python": platform.python_version(),
    }
    ring = _ring(shell)
    if shell.json:
        told = ring and {name: ring.version(name) for name in ring.ring.nodes}
        shell.emit(found | {"nodes": told})
        return
    kept = f"storage format {found['format']}" if found["format"] else "no storage"
    shell.print(
        f"dynamo {VERSION} (build {found['build']}), {kept}, protocol {PROTOCOL}, "
        f"Python {found['python']}"
    )
    if not found["format"]:
        shell.print(
            "Disk storage requires rocksdict, which is not installed. Clients do not need it."
        )
    if ring is not None:
        silent = f"; {join_words(ring.silent)}: no response" if ring.silent else ""
        shell.print(escaped(f"Ring {ring.ring.cluster}: {runs(ring)}{silent}"))


def _format() -> int | None:
    """Return the storage format version, or None if disk storage is not installed."""
    try:
        from dynamo.storage.rocks import FORMAT
    except ModuleNotFoundError:
        return None
    return FORMAT


def _ring(shell: Shell) -> Survey | None:
    """Query the nodes, or return None if no ring is accessible."""
    from dynamo.admin.transport import Denied
    from dynamo.client.errors import ConnectionFailed

    if shell.timeout is None:
        shell.timeout = FIRST_ROUND_S
    try:
        ring = shell.connection.ring()
        answers = shell.connection.transport.status(
            ring.nodes, reports.STATUS, shell.connection.query_timeout
        )
    except ConnectionFailed:
        return None
    except Denied as error:
        shell.say(f"Could not read the node versions: {error}")
        return None
    return Survey(ring, {name: answers[name] for name in ring.nodes if name in answers})
