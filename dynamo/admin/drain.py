"""Prepares a node for a shutdown: drains it, and checks that the ring can do without it."""

from __future__ import annotations

import time

from dynamo.admin import suggest
from dynamo.admin.changes import ContactNode, check_member, send_change
from dynamo.admin.connection import AdminConnection
from dynamo.admin.errors import Refused, Unfinished
from dynamo.admin.health.findings import WAIT_COMMAND
from dynamo.admin.progress import ProgressCallback, ProgressReport, wait_until
from dynamo.admin.survey import Survey, collect_survey
from dynamo.client.formatting import duration_text, join_words
from dynamo.core.base import reports

DRAIN_S, POLL_S = 60.0, 0.1


def drain_target(connection: AdminConnection, name: str) -> tuple[ContactNode, int]:
    """Return a member and its number of pending hints. Raises Refused if it does not respond."""
    survey = collect_survey(connection)
    check_member(survey.ring.nodes, name)
    if name not in survey.replies:
        raise Refused(
            f"{name} is not responding, so it cannot be drained",
            then=suggest.command("status"),
            code="node_down",
        )
    hints = sum(survey.replies[name]["hints"].values())
    return ContactNode(name, survey.ring.nodes[name]), hints


def set_draining(connection: AdminConnection, node: ContactNode, draining: bool) -> None:
    """Make a node refuse client requests, or accept them again."""
    body = {"node": node.name} if draining else {"node": node.name, "off": True}
    send_change(connection, node, reports.DRAIN, body)


def await_hint_delivery(
    connection: AdminConnection, node: ContactNode, timeout: float, progress: ProgressCallback
) -> dict[str, int]:
    """Wait until a node's only hints are for nodes that are down, and return their counts."""
    began, total = time.monotonic(), 0

    def final_status() -> reports.Status | None:
        nonlocal total
        status: reports.Status | None = connection.transport.status(
            {node.name: node.address}, reports.STATUS, connection.query_timeout
        ).get(node.name)
        if status is None:
            return None
        hints, peers = status["hints"], status["peers"]
        if not any(count and peers.get(target) != "down" for target, count in hints.items()):
            return status
        pending = sum(hints.values())
        total = max(total, pending)
        progress(ProgressReport("hints delivered", total - pending, total))
        return None

    status = wait_until(final_status, timeout, POLL_S)
    if status is None:
        raise Unfinished(
            f"{node.name} accepts no requests, but still has pending hints after "
            f"{duration_text(time.monotonic() - began)}",
            hint=f"Delivery continues in the background: see {suggest.command('hints')}",
        )
    return {target: count for target, count in status["hints"].items() if count}


def check_safe_to_stop(survey: Survey, name: str) -> None:
    """Raise Refused if a partition would fall below W live replicas, or R synced ones."""
    site = survey.ring.site_of(name) if survey.ring.is_multi_site else ""
    survey = survey.by_site().get(site, survey)
    before = survey.partitions_without_quorum(survey.ring.w)
    affected = {*survey.partitions_without_quorum(survey.ring.w, without=[name])} - {*before}
    if not survey.serves_clients:
        return
    if not affected:
        _check_stays_readable(survey, name)
        return
    part = 100 * len(affected) / len(survey.ring.owners)
    away = [other for other in survey.unavailable if other != name]
    because = (
        f", because {join_words(away)} {'is' if len(away) == 1 else 'are'} unavailable"
        if away
        else ""
    )
    raise Refused(
        f"stopping {name} now would leave {part:.0f} % of the keys with fewer than "
        f"W={survey.w} live replicas{site and f' in site {site}'}{because}",
        hint=f"Bring the other nodes back first (see {suggest.command('status')}), or override "
        "with --force",
        code="unsafe",
    )


def _check_stays_readable(survey: Survey, name: str) -> None:
    unread = survey.unreadable_partitions
    affected = {*unread(survey.ring.r, without=[name])} - {*unread(survey.ring.r)}
    syncing = [x for x, lacking in survey.unsynced().items() if not lacking.isdisjoint(affected)]
    if syncing:
        part = 100 * len(affected) / len(survey.ring.owners)
        raise Refused(
            f"stopping {name} now would leave {part:.0f} % of the keys with fewer than "
            f"R={survey.r} synced replicas, because "
            f"{join_words(syncing)} {'is' if len(syncing) == 1 else 'are'} still syncing",
            hint=f"Run {suggest.from_node(WAIT_COMMAND)} first, or override with --force",
            code="unsafe",
        )
