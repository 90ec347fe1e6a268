"""Triggers and controls anti-entropy and scrubbing, and compares the replicas of partitions."""

from __future__ import annotations

import time
from collections.abc import Iterable
from contextlib import suppress
from typing import Any, NamedTuple

from dynamo.admin import suggest
from dynamo.admin.changes import check_member
from dynamo.admin.connection import AdminConnection
from dynamo.admin.errors import Refused, Unfinished
from dynamo.admin.progress import ProgressCallback, ProgressReport, wait_until
from dynamo.admin.survey import (
    Survey,
    collect_survey,
    permanent_loss,
    query_responding,
    survey_live_nodes,
)
from dynamo.admin.transport import Denied
from dynamo.client.errors import DynamoError
from dynamo.client.formatting import join_words, plural
from dynamo.core.base import reports

REPAIR_S = 600.0  # the default timeout of the scrub, and of the sync
POLL_S, RETRIGGER_S = 0.2, 1.0
READY_S = 10.0
CONFIRM_S = 0.3  # shorter differences are writes in flight
EMPTY_ROOT = "0" * 16

Roots = dict[int, list[str | None]]  # partition -> each replica's Merkle root, or None


class RepairOutcome(NamedTuple):
    """The state of the selected partitions after a repair."""

    differing: list[int]
    not_compared: list[int]  # because a replica is not responding
    rows_transferred: int
    took_s: float
    corrupt_keys: list[bytes]
    losses: dict[str, reports.Loss]
    unresponsive: list[str]

    @property
    def ok(self) -> bool:
        return not (self.differing or self.not_compared or self.corrupt_keys or self.losses)


class Acceptance(NamedTuple):
    """The result of accepting the permanent losses."""

    accepted: dict[str, reports.Loss]  # by node
    unconfirmed: list[str]  # the other nodes that report a loss
    undecided: list[int]  # partitions whose lost rows another replica may still supply

    @property
    def problem(self) -> str:
        """Why some reads may still fail, or ""."""
        if self.unconfirmed:
            return f"Not confirmed by {join_words(self.unconfirmed)}"
        if self.undecided:
            return (
                f"The repair of lost rows in {plural(len(self.undecided), 'partition')} has not "
                "ended. Start or remove any node that is down, and try again"
            )
        return ""


def select_partitions(survey: Survey, partition_ids: range | None, node: str | None) -> list[int]:
    """Return the partitions in a range that `node` replicates. None stands for any."""
    owners = survey.ring.owners
    if node is not None:
        check_member(survey.ring.nodes, node)
    if partition_ids is not None and partition_ids[-1] >= len(owners):
        raise Refused(
            f"there is no partition {partition_ids[-1]}: "
            f"this ring has partitions 0..{len(owners) - 1}",
            code="not_found",
        )
    return [
        partition
        for partition in partition_ids or range(len(owners))
        if node is None or node in owners[partition]
    ]


def send_repair_command(
    connection: AdminConnection,
    survey: Survey,
    command: dict[str, Any],
    names: Iterable[str] | None = None,
) -> list[str]:
    """Send a repair command to `names`, or all responding nodes; return those that confirm."""
    confirmed = []
    for name in survey.replies if names is None else names:
        address = survey.ring.nodes[name]
        response = connection.transport.change(address, "repair", command, connection.query_timeout)
        if response is not None and response[0]:
            confirmed.append(name)
    return confirmed


def serve_unsynced(connection: AdminConnection, survey: Survey) -> tuple[list[str], list[str]]:
    """Count the unsynced nodes that reads wait for. Return those that count now, and the rest."""
    names = [name for site in survey.by_site().values() for name in site.awaited_by_reads()]
    send_repair_command(connection, survey, {"do": "serve-unsynced"}, names)
    after = survey._replace(replies=query_responding(connection, survey, reports.STATUS))
    missing = [name for site in after.by_site().values() for name in site.awaited_by_reads()]
    return [name for name in names if name in after.replies and name not in missing], missing


def corrupt_keys(replies: dict[str, reports.Repair]) -> list[bytes]:
    """Return the quarantined full keys that no replica has been able to repair."""
    keys = {bytes.fromhex(key) for report in replies.values() for key in report["lost"]}
    return sorted(keys)


def permanent_losses(survey: Survey) -> dict[str, reports.Loss]:
    """Return the keys that each node's disk has lost and that no other node has."""
    losses = {name: permanent_loss(status) for name, status in survey.replies.items()}
    return {name: loss for name, loss in losses.items() if loss is not None}


def healing_partitions(survey: Survey) -> set[int]:
    """Return the partitions with lost rows of which it is not yet known whether they come back."""
    losses = [status["gaps"] for status in survey.replies.values()]
    return {partition for loss in losses for partition in loss["healing"]["arcs"]}


def accept_losses(connection: AdminConnection) -> Acceptance:
    """Accept the permanent losses. A node that has just started may need a moment to find them."""
    survey = _await_ready(connection)
    losses, partitions = permanent_losses(survey), _lost_partitions(survey)
    heirs = {name for partition in partitions for name in survey.ring.owners[partition]}
    names = [name for name in survey.replies if name in heirs or name in losses]
    done = send_repair_command(connection, survey, {"do": "accept", "arcs": partitions}, names)
    accepted = {name: losses[name] for name in done if name in losses}
    unconfirmed = [name for name in losses if name not in done]
    return Acceptance(accepted, unconfirmed, sorted(healing_partitions(survey)))


class LossRecovery:
    """Has the nodes count the lost keys that an import or rollback creates again.

    Call `finish` when it has completed. Otherwise the count continues with the next attempt.
    """

    def __init__(self, connection: AdminConnection) -> None:
        self._connection = connection
        self._survey: Survey | None = None
        with suppress(Denied):  # an access key without the admin role leaves the report as it is
            if permanent_losses(survey := survey_live_nodes(connection)):
                self._send(survey, {"do": "restoring"})
                self._survey = survey

    def finish(self, from_backup: bool, is_whole: bool) -> None:
        """End the report of the keys that are back. `is_whole` means all of the backup."""
        if (survey := self._survey) is None:
            return
        if from_backup:  # a write is acknowledged before it has reached every replica
            partitions = _lost_partitions(survey)
            _await_sync(self._connection, survey, partitions, READY_S, lambda report: None)
            is_whole = is_whole and not self._has_old_values()
        self._send(survey, {"do": "restored", "from_backup": from_backup, "whole": is_whole})

    def warning(self) -> str:
        """Return what to do about a loss that remains after `finish`, or "" if none does."""
        if self._survey is None or not permanent_losses(survey_live_nodes(self._connection)):
            return ""
        return (
            "the ring still reports lost keys, so reads of other keys in their ranges fail. If you "
            f"have no further copy, run `{suggest.command('repair accept')}`"
        )

    def _has_old_values(self) -> bool:
        """Whether a value from before a loss is left. It may have been replaced or deleted."""
        from dynamo.client.api.raw import Raw  # `dynamo status` needs no client

        raw = Raw(self._connection.client(timeout=READY_S))
        raw.allow_lost()
        walk = raw.walk()
        try:
            while keys := raw.fetch(walk):
                if any(key.response.lost for key in keys):
                    return True
        except DynamoError:
            return True  # unknown, so the loss remains
        return False

    def _send(self, survey: Survey, command: dict[str, Any]) -> None:
        send_repair_command(self._connection, survey, command, permanent_losses(survey))


def _lost_partitions(survey: Survey) -> list[int]:
    return sorted({x for loss in permanent_losses(survey).values() for x in loss["arcs"]})


# --- comparing replicas ---------------------------------------------------------------------------


def differing_partitions(
    connection: AdminConnection, survey: Survey, partition_ids: list[int]
) -> list[int]:
    """Return the partitions whose replicas differ in two successive comparisons."""
    differing = _unequal(_merkle_roots(connection, survey, partition_ids))
    if differing:
        time.sleep(CONFIRM_S)
        differing = _unequal(_merkle_roots(connection, survey, differing))
    return differing


def _merkle_roots(connection: AdminConnection, survey: Survey, partition_ids: list[int]) -> Roots:
    replies = query_responding(connection, survey, reports.ROOTS)

    def root(name: str, partition: int) -> str | None:
        reply = replies.get(name)
        if reply is None or partition in reply["unknown"]:
            return None
        return str(reply["roots"].get(str(partition), EMPTY_ROOT))

    return {
        partition: [root(name, partition) for name in survey.ring.owners[partition]]
        for partition in partition_ids
    }


def _unequal(roots: Roots) -> list[int]:
    return [
        partition for partition, hashes in roots.items() if None in hashes or len(set(hashes)) > 1
    ]


def _has_unresponsive_replica(survey: Survey, partition: int) -> bool:
    return any(name not in survey.replies for name in survey.ring.owners[partition])


# --- repairing ------------------------------------------------------------------------------------


def run_repair(
    connection: AdminConnection,
    survey: Survey,
    partition_ids: list[int],
    *,
    bucket: str | None = None,
    scrub: bool,
    timeout: float,
    progress: ProgressCallback,
) -> RepairOutcome:
    """Start anti-entropy, and wait for the partitions to sync, or else for one bucket."""
    began = time.monotonic()
    if scrub:  # first, so that anti-entropy repairs what it finds
        _scrub(connection, survey, timeout, progress)
    query_responding(connection, survey, reports.EXCHANGE)
    unsynced: list[int] = []
    if bucket is not None:
        connection.client(timeout=None).wait_converged(timeout, bucket=bucket)
    else:
        unsynced = _await_sync(connection, survey, partition_ids, timeout, progress)
    after = _await_ready(connection)
    if bucket is None:
        unsynced = sorted({*unsynced, *healing_partitions(after).intersection(partition_ids)})
    return RepairOutcome(
        differing=[x for x in unsynced if not _has_unresponsive_replica(survey, x)],
        not_compared=[x for x in unsynced if _has_unresponsive_replica(survey, x)],
        rows_transferred=max(0, _rows_transferred(after) - _rows_transferred(survey)),
        corrupt_keys=corrupt_keys(query_responding(connection, after, reports.REPAIR)),
        losses=permanent_losses(after),
        unresponsive=after.silent,
        took_s=time.monotonic() - began,
    )


def _scrub(
    connection: AdminConnection, survey: Survey, timeout: float, progress: ProgressCallback
) -> None:
    """Have every node read all its rows, and wait for that."""
    statuses = survey.replies.values()
    step = f"rows read, of about {sum(status['keys'] for status in statuses):,}"
    before = sum(status["stats"].get("rows_scrubbed", 0) for status in statuses)
    done = 0

    def is_finished() -> bool:
        nonlocal done
        scrubs = [x["scrub"] for x in query_responding(connection, survey, reports.REPAIR).values()]
        done = max(done, sum(scrub["read"] for scrub in scrubs) - before)
        progress(ProgressReport(step, done, None))
        return not any(scrub["hurried"] for scrub in scrubs)

    send_repair_command(connection, survey, {"do": "read"})
    if not wait_until(is_finished, timeout, POLL_S):
        raise Unfinished(
            "the scrub did not finish in time and continues in the background",
            hint=f"See {suggest.command('repair status')}",
        )


def _await_sync(
    connection: AdminConnection,
    survey: Survey,
    partition_ids: list[int],
    timeout: float,
    progress: ProgressCallback,
) -> list[int]:
    """Wait for the partitions to sync, and return those that did not."""
    unsynced, total = partition_ids, len(partition_ids)
    triggered_at = time.monotonic()
    sides = survey.site_sides() or [[site.name for site in survey.ring.sites]]

    def is_finished() -> bool:
        nonlocal unsynced, triggered_at
        if time.monotonic() - triggered_at >= RETRIGGER_S:
            triggered_at = time.monotonic()
            query_responding(connection, survey, reports.EXCHANGE)
        roots = _merkle_roots(connection, survey, unsynced)
        unsynced = _unequal(roots)
        progress(ProgressReport("partitions", total - len(unsynced), total))
        return not any(_can_sync(survey, sides, x, roots[x]) for x in unsynced)

    wait_until(is_finished, timeout, POLL_S)
    return unsynced


def _can_sync(
    survey: Survey, sides: list[list[str]], partition: int, roots: list[str | None]
) -> bool:
    """Whether replicas differ among the connected sites in which all of them respond."""
    if not survey.ring.is_multi_site:
        return not _has_unresponsive_replica(survey, partition)
    owners, site_of = survey.ring.owners[partition], survey.ring.site_of
    incomplete = {site_of(name) for name in owners if name not in survey.replies}
    for side in sides:
        sites = {*side} - incomplete
        hashes = [root for name, root in zip(owners, roots, strict=True) if site_of(name) in sites]
        if _unequal({partition: hashes}):
            return True
    return False


def _await_ready(connection: AdminConnection) -> Survey:
    """Survey the nodes once they have synced. Data still missing then has no replica."""

    def survey_if_ready() -> Survey | None:
        latest = collect_survey(connection)
        is_ready = all(status["ready"] for status in latest.replies.values())
        return latest if is_ready and not healing_partitions(latest) else None

    return wait_until(survey_if_ready, READY_S, POLL_S) or collect_survey(connection)


def _rows_transferred(survey: Survey) -> int:
    """Count the rows transferred by anti-entropy since the nodes started."""
    stats = [status["stats"] for status in survey.replies.values()]
    return sum(x.get("exchange_pulled", 0) + x.get("exchange_pushed", 0) for x in stats)
