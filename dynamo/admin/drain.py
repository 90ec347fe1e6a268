"""Prepares a node for a shutdown: drains it, and checks that the ring can do without it."""

from __future__ import annotations

import time
from collections.abc import Callable
from functools import partial
from typing import NamedTuple

from dynamo.admin import suggest
from dynamo.admin.changes import ContactNode, check_member, send_change
from dynamo.admin.connection import AdminConnection
from dynamo.admin.consequences import Risk, unsafe
from dynamo.admin.errors import Refused, Unfinished
from dynamo.admin.health.findings import WAIT_COMMAND
from dynamo.admin.progress import ProgressCallback, ProgressReport, wait_until
from dynamo.admin.survey import Survey, collect_survey
from dynamo.client.formatting import duration_text, join_words
from dynamo.core.base import reports

DRAIN_S, POLL_S = 60.0, 0.1
BRING_BACK = "Bring the other nodes back first (see {})"


def drain_target(
    connection: AdminConnection, name: str, survey: Survey | None = None
) -> tuple[ContactNode, int]:
    """Return a member and its number of pending hints. Raises Refused if it does not respond."""
    survey = survey or collect_survey(connection)
    check_member(survey.ring.nodes, name)
    if name not in survey.replies:
        raise Refused(
            connection.explained(name, f"{name} is not responding, so it cannot be drained"),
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
        can_deliver = any(count and peers.get(target) != "down" for target, count in hints.items())
        if not can_deliver and not status["hints_uncounted"]:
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


def last_node_warning(survey: Survey, name: str) -> str:
    """Return a warning if no other node of this node's site accepts client requests, or ""."""
    site = survey.ring.site_of(name) if survey.ring.is_multi_site else ""
    survey = survey.by_site().get(site, survey)
    accepting = survey.replies.keys() - {name, *survey.drained, *survey.not_serving}
    if accepting or not survey.serves_clients:
        return ""
    warning = f"without {name}, no node{site and f' of site {site}'} accepts client requests"
    if drained := [x for x in survey.drained if x != name]:
        resume = suggest.command("node drain", drained[0], off=True)
        verb = "is" if len(drained) == 1 else "are"
        warning += f", because {join_words(drained)} {verb} drained. To resume, run {resume}"
    return warning


def check_drain(connection: AdminConnection, survey: Survey, name: str) -> str:
    """Report the risk in `last_node_warning`, and return that warning."""
    if warning := last_node_warning(survey, name):
        undo = suggest.command("node drain", name, off=True)
        effect, _, resume = warning.partition(". ")
        connection.accept_risk(Risk(effect, resume or f"To resume, run {undo}"))
    return warning


class QuorumLoss(NamedTuple):
    """The keys that would lose a quorum, and what would avoid that."""

    effect: str
    remedy: str


def check_safe_to_stop(survey: Survey, name: str) -> None:
    """Raise Refused if a partition would lose its read quorum or its write quorum."""
    if loss := quorum_loss(survey, [name]):
        raise unsafe(
            f"stopping {name} now would leave {loss.effect}",
            f"{loss.remedy}, or override with --force",
        )


def quorum_loss(survey: Survey, without: list[str]) -> QuorumLoss | None:
    """Describe the first quorum that exists now, and would not without these nodes."""
    losses = (_site_quorum_loss(part, site, without) for site, part in survey.by_site().items())
    return next(filter(None, losses), None)


def _site_quorum_loss(survey: Survey, site: str, without: list[str]) -> QuorumLoss | None:
    ring, full = survey.ring, [*survey.disk_full, *survey.directory_errors]
    idle = [*full, *survey.not_serving]
    quorums: tuple[tuple[str, Callable[[list[str]], list[int]], list[str]], ...] = (
        (f"W={survey.w} live replicas", partial(survey.partitions_without_quorum, ring.w), idle),
        (f"W={survey.w} writable nodes", partial(survey.unwritable_partitions, ring.w), []),
        (f"R={survey.r} synced replicas", partial(survey.unreadable_partitions, ring.r), []),
    )
    for needed, lacking, unable in quorums if survey.serves_clients else ():
        if not (affected := {*lacking([*unable, *without])} - {*lacking(unable)}):
            continue
        syncing = [x for x, ids in survey.unsynced().items() if not ids.isdisjoint(affected)]
        cause, hint = "", "Add nodes or lower the quorum first"
        for names, state, remedy in (
            (syncing, "still syncing", f"Run {suggest.from_node(WAIT_COMMAND)} first"),
            (full, "rejecting writes", "Free disk space first"),
            (survey.unavailable, "unavailable", BRING_BACK.format(suggest.command("status"))),
        ):
            if names := [x for x in names if x not in without]:
                cause = (
                    f", because {join_words(names)} {'is' if len(names) == 1 else 'are'} {state}"
                )
                hint = remedy
        share = 100 * len(affected) / len(ring.owners)
        effect = f"{share:.0f} % of the keys with fewer than {needed}{site and f' in site {site}'}"
        return QuorumLoss(effect + cause, hint)
    return None
