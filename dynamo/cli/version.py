"""`dynamo version`: report program, storage format, protocol and node versions."""

from __future__ import annotations

import os
import platform

from dynamo.admin.connection import FIRST_ROUND_S, is_rejection
from dynamo.admin.survey import Survey, describe_versions, survey_any_release
from dynamo.cli.common import show
from dynamo.cli.common.shared import Shell, command
from dynamo.client.formatting import escaped, join_words


@command(
    examples="""
    dynamo version
    dynamo version --json | jq .nodes
    """
)
def version(shell: Shell) -> None:
    """Show the versions of this program, its storage format, its protocol and reachable nodes.

    The build id distinguishes different checkouts with the same version number. Each node is
    listed with its Python version and its storage engine.
    """
    from dynamo.core.base.frames import VERSION as PROTOCOL
    from dynamo.core.version import VERSION
    from dynamo.server.monitoring.metrics import build_fingerprint
    from dynamo.storage.disk_format import FORMAT
    from dynamo.storage.engines import has_rocksdb

    program = {
        "version": VERSION,
        "build": build_fingerprint(),
        "format": FORMAT,
        "protocol": PROTOCOL,
        "python": platform.python_version(),
    }
    survey = _ring(shell)
    if shell.json:
        node_versions = survey and {name: survey.version(name) for name in survey.ring.nodes}
        runtimes = survey and {name: _runtime(survey, name) for name in survey.ring.nodes}
        shell.emit(program | {"nodes": node_versions, "runtimes": runtimes})
        return
    shell.print(
        f"dynamo {VERSION} (build {program['build']}), storage format {FORMAT}, "
        f"protocol {PROTOCOL}, Python {program['python']}"
    )
    if os.name == "posix" and not has_rocksdb():  # no node runs on Windows
        shell.print("rocksdict is not installed, so new data directories use SQLite.")
    if survey is not None:
        silent = f"; {join_words(survey.unresponsive)}: no response" if survey.unresponsive else ""
        shell.print(escaped(f"Ring {survey.ring.cluster}: {describe_versions(survey)}{silent}"))
        rows = [
            (
                name,
                survey.version(name) or "–",
                *(x or "–" for x in _runtime(survey, name).values()),
            )
            for name in survey.ring.nodes
        ]
        shell.print(show.table(("NODE", "VERSION", "PYTHON", "ENGINE"), rows))


def _runtime(survey: Survey, name: str) -> dict[str, str | None]:
    reply = survey.replies.get(name)
    return {
        "python": reply.get("python") if reply else None,
        "engine": reply["engine"] if reply else None,
    }


def _ring(shell: Shell) -> Survey | None:
    """Query the nodes, or return None if no ring is accessible."""
    from dynamo.admin.transport import Denied
    from dynamo.client.errors import ConnectionFailed

    if shell.timeout is None and not (shell.url or os.environ.get("DYNAMO_URL")):  # a local ring
        shell.timeout = FIRST_ROUND_S
    try:
        return survey_any_release(shell.connection)
    except ConnectionFailed as error:
        if is_rejection(error):
            shell.warn(f"Could not read the node versions: {error}")
        return None
    except Denied as error:
        shell.warn(f"Could not read the node versions: {error}")
        return None
