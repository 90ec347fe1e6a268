"""Asks running nodes to back themselves up, each on its own machine."""

from __future__ import annotations

from pathlib import Path

from dynamo.admin.changes import check_member
from dynamo.admin.connection import AdminConnection
from dynamo.admin.progress import ProgressCallback, ProgressReport
from dynamo.admin.survey import Survey, collect_survey
from dynamo.core.base import reports

# The default timeout per node.
BACKUP_S = 600.0


def choose_nodes(connection: AdminConnection, node: str | None) -> tuple[Survey, list[str]]:
    """Return a survey, and the name of one member or of all. Raises Refused."""
    survey = collect_survey(connection)
    if node is not None:
        check_member(survey.ring.nodes, node)
    return survey, list(survey.ring.nodes) if node is None else [node]


def back_up_nodes(
    connection: AdminConnection,
    directory: Path,
    node: str | None,
    timeout: float,
    progress: ProgressCallback,
) -> tuple[list[reports.Backup], dict[str, str]]:
    """Back up one node, or all in turn. Return the backups, and the error of each other node."""
    survey, names = choose_nodes(connection, node)
    members = survey.ring.nodes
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
