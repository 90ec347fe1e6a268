"""Asks running nodes to back themselves up, each on its own machine."""

from __future__ import annotations

from pathlib import Path

from dynamo.admin.changes import check_member
from dynamo.admin.connection import AdminConnection
from dynamo.admin.progress import ProgressCallback, ProgressReport
from dynamo.admin.survey import collect_survey
from dynamo.core.base import reports

# The default timeout per node.
BACKUP_S = 600.0


def back_up_nodes(
    connection: AdminConnection,
    directory: Path,
    node: str | None,
    timeout: float,
    progress: ProgressCallback,
) -> tuple[list[reports.Backup], dict[str, str]]:
    """Back up one node, or all in turn. Return the backups, and the error of each other node."""
    survey = collect_survey(connection)
    members = survey.ring.nodes
    if node is not None:
        check_member(members, node)
    names = list(members) if node is None else [node]
    backups: list[reports.Backup] = []
    errors: dict[str, str] = {}
    progress(ProgressReport("nodes", 0, len(names)))
    for done, name in enumerate(names, 1):
        error = "no response"
        if name in survey.replies:
            backup, error = connection.transport.backup(members[name], str(directory), timeout)
            backups += [backup] if backup else []
        if error:
            errors[name] = error
        progress(ProgressReport("nodes", done, len(names)))
    return backups, errors
