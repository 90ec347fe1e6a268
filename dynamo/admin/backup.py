"""Takes the snapshots of one backup run, so that together they have every earlier write.

Data moves between nodes all the time, as a hint that is delivered or a partition that is handed
over. If the receiver took its snapshot before the move and the sender after it, both would lack the
data. A run therefore has two steps:

    prepare    every node stops removing such data, and stops purging tombstones
    snapshot   once all have confirmed, all take their snapshots at once, and each then resumes

Between the steps, every acknowledged write is on some node, which keeps it until its snapshot. The
run is complete if every node was still prepared at its snapshot, and knew of no other member.
"""

from __future__ import annotations

import json
import os
from collections.abc import Mapping, Sequence
from pathlib import Path
from statistics import median_low
from time import monotonic, sleep
from typing import Any, NamedTuple

from dynamo.admin.changes import check_member
from dynamo.admin.connection import AdminConnection
from dynamo.admin.progress import ProgressCallback, ProgressReport
from dynamo.admin.survey import Survey, collect_survey
from dynamo.admin.transport import REQ, Denied
from dynamo.client.errors import DynamoError
from dynamo.core.base import messages as m
from dynamo.core.base import reports
from dynamo.net.addresses import Address

# The default timeout per node.
BACKUP_S = 600.0
PREPARE_S = 10.0  # half of the time for which a node stays prepared
BUSY_S, BUSY_POLL_S = 25.0, 0.5  # outlasts what an interrupted command leaves on the nodes
REPORT_TRIES = 2
NO_RESPONSE = "no response"


class BackupRun(NamedTuple):
    """The snapshots of one run."""

    id: str  # "" for the backup of a single node
    notes: dict[str, Any]  # each node's `Backup`, or its `HeldBackup` if it is to be fetched
    errors: dict[str, str]  # by node
    is_disturbed: bool = False  # the snapshots may lack writes, which another run may have


def choose_nodes(connection: AdminConnection, node: str | None) -> tuple[Survey, list[str]]:
    """Return a survey, and the name of one member or of all. Raises Refused."""
    survey = collect_survey(connection)
    if node is not None:
        check_member(survey.ring.nodes, node)
    return survey, list(survey.ring.nodes) if node is None else [node]


def ask_nodes(
    connection: AdminConnection,
    requests: Mapping[str, Mapping[str, Any]],
    addresses: Mapping[str, Address],
    timeout: float,
) -> tuple[dict[str, bytes], dict[str, str]]:
    """Send nodes a BACKUP with the given fields, and return the responses and the errors.

    Raises Denied if the access key may not fetch.
    """
    if not requests:
        return {}, {}
    messages = {
        name: m.Backup(REQ, int(timeout * 1000), **{"path": "", **fields})
        for name, fields in requests.items()
    }
    replies = connection.transport.request_each(
        {name: addresses[name] for name in requests}, messages, timeout
    )
    bodies, errors = {}, {}
    for name, message in messages.items():
        reply = replies.get(name)
        if isinstance(reply, m.StatusIs):
            bodies[name] = reply.body
        elif not isinstance(reply, m.Failed):
            late = "; the backup may still complete" if message.path else ""
            errors[name] = f"{NO_RESPONSE} within {timeout:g} s{late}"
        elif reply.code == m.DENIED and message.action in (reports.TAKE, reports.READ):
            raise Denied(reply.text)
        else:
            errors[name] = reply.text
    return bodies, errors


def take_snapshots(
    connection: AdminConnection, survey: Survey, node: str | None, into: str, timeout: float
) -> BackupRun:
    """Back up one node or all, to `into` on their machines. With "", they hold the backups."""
    addresses = survey.ring.nodes
    names = list(addresses) if node is None else [node]
    errors = {x: connection.explained(x, NO_RESPONSE) for x in names if x not in survey.replies}
    run = os.urandom(8).hex() if node is None else ""
    if run:
        unable, conflicts = _prepare(connection, [*survey.replies], addresses, run, into, timeout)
        if conflicts:
            name, why = next(iter(conflicts.items()))
            skipped = dict.fromkeys(names, f"skipped because of {name} ({why})")
            return BackupRun(run, {}, skipped | conflicts)
        errors |= unable
    request = {"path": into} if into else {"action": reports.TAKE}
    request |= {"id": run, "file": " ".join(names)}
    requests = {name: request for name in names if name not in errors}
    bodies, failed = ask_nodes(connection, requests, addresses, timeout)
    notes = {name: json.loads(body) for name, body in bodies.items()}
    disturbed = _find_disturbances(notes, names) if run else {}
    return BackupRun(run, notes, disturbed | errors | failed, bool(disturbed))


def _prepare(
    connection: AdminConnection,
    names: list[str],
    addresses: Mapping[str, Address],
    run: str,
    into: str,
    timeout: float,
) -> tuple[dict[str, str], dict[str, str]]:
    """Prepare the nodes. Return those that are silent or lack space, and those with a backup."""
    prepare = {name: {"action": reports.PREPARE, "id": run, "file": into} for name in names}
    cancel = {name: {"action": reports.CANCEL, "id": run} for name in names}
    deadline = monotonic() + min(BUSY_S, timeout)
    while True:
        bodies, errors = ask_nodes(connection, prepare, addresses, min(PREPARE_S, timeout))
        existing = {name: why for name, why in errors.items() if reports.BACKUP_EXISTS in why}
        busy = {name: why for name, why in errors.items() if why.startswith(reports.BACKUP_BUSY)}
        if not existing and not busy:  # after any other error, the snapshot is not prepared
            full = _find_shared_shortages(bodies, into)
            ask_nodes(connection, {x: cancel[x] for x in full}, addresses, connection.query_timeout)
            return {x: why for x, why in errors.items() if why.startswith(NO_RESPONSE)} | full, {}
        ask_nodes(connection, cancel, addresses, connection.query_timeout)
        if existing or monotonic() >= deadline:
            return {}, existing or busy
        sleep(BUSY_POLL_S * (1 + int(run[:2], 16) / 256))  # two callers retry at different times


def _find_shared_shortages(bodies: Mapping[str, bytes], into: str) -> dict[str, str]:
    """Explain, by node, why the copies of nodes that share a disk would not fit on it together.

    Some of them would otherwise succeed, and fill the disk with parts of an incomplete backup.
    """
    data_dirs = "the nodes' data directories"
    by_disk: dict[str, list[tuple[str, str, reports.PreparedBackup]]] = {}
    for name, body in bodies.items():
        prepared = json.loads(body)
        for place, copy in ((into or data_dirs, prepared), (data_dirs, prepared.get("checkpoint"))):
            if copy and copy["copy_bytes"]:
                by_disk.setdefault(copy["disk"]["id"], []).append((name, place, copy))
    errors: dict[str, str] = {}
    for entries in by_disk.values():
        nodes, places, copies = zip(*entries, strict=True)
        needed = sum(x["copy_bytes"] for x in copies)
        free = min(x["disk"]["free_bytes"] for x in copies)
        keep = max(x["disk"]["keep_bytes"] for x in copies)
        if len({*nodes}) > 1 and free < needed + keep:
            where = " and ".join(dict.fromkeys(places))
            errors |= dict.fromkeys(nodes, reports.no_space_text(where, needed, free, keep))
    return errors


def _find_disturbances(notes: Mapping[str, reports.Backup], names: list[str]) -> dict[str, str]:
    """Explain, by node, why the snapshots may not have every write."""
    errors = {}
    for name, note in notes.items():
        for member in set(note["members"]) - set(names):
            errors[member] = "it joined the ring during the backup"
        if not note["prepared"]:
            errors[name] = "it restarted or stalled before its snapshot"
    return errors


def report_success(
    connection: AdminConnection, survey: Survey, backups: Sequence[reports.Backup]
) -> None:
    """Tell the nodes of a finished backup its time, for their metrics."""
    taken_ms = median_low(x["wall_ms"] - x["took_ms"] for x in backups)
    requests = {x["node"]: {"action": reports.SUCCEEDED, "offset": taken_ms} for x in backups}
    for _ in range(REPORT_TRIES):
        try:
            errors = ask_nodes(connection, requests, survey.ring.nodes, connection.query_timeout)[1]
        except DynamoError:  # the ring was recreated meanwhile, which does not affect the backup
            return
        requests = {x: requests[x] for x, why in errors.items() if why.startswith(NO_RESPONSE)}


def describe_backup(note: reports.BackupNote, folder: Path | str) -> reports.Backup:
    """Describe a node's backup for the caller, without the lists in its note."""
    backup: reports.Backup = {**note, "path": str(folder)}
    backup.pop("files", None)
    backup.pop("checksums", None)
    backup.pop("members", None)
    backup.pop("incarnations", None)
    backup.pop("table_hashes", None)
    backup.pop("state", None)
    return backup


def back_up_nodes(
    connection: AdminConnection,
    directory: Path,
    node: str | None,
    timeout: float,
    progress: ProgressCallback,
) -> tuple[list[reports.Backup], dict[str, str]]:
    """Back up one node or all. Return the backups, and the error of each node that has one."""
    survey, names = choose_nodes(connection, node)
    progress(ProgressReport("nodes", 0, len(names)))
    run = take_snapshots(connection, survey, node, str(directory), timeout)
    for done in range(1, len(names) + 1):
        progress(ProgressReport("nodes", done, len(names)))
    backups = [describe_backup(note, note["path"]) for note in run.notes.values()]
    if not run.errors:
        report_success(connection, survey, backups)
    return backups, run.errors
