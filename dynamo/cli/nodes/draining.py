"""`dynamo node drain`: stop accepting client requests and deliver hints before a shutdown."""

from __future__ import annotations

import time

from dynamo.admin import suggest
from dynamo.admin.changes import ContactNode
from dynamo.admin.drain import (
    DRAIN_S,
    await_hint_delivery,
    check_drain,
    drain_target,
    set_draining,
)
from dynamo.admin.node_advice import STOP
from dynamo.admin.progress import ProgressReport
from dynamo.admin.survey import collect_survey
from dynamo.cli.common import exits
from dynamo.cli.common.shared import Shell
from dynamo.client.formatting import join_words, plural

SAY_EVERY_S = 3.0


def drain(shell: Shell, node: str, off: bool, dry_run: bool) -> int:
    """Drain a node, wait for its hints to be delivered, and return the exit code."""
    survey = collect_survey(shell.connection)
    contact, pending = drain_target(shell.connection, node, survey)
    warning = "" if off else check_drain(shell.connection, survey, node)
    common = {"node": node, "warnings": [warning]} if warning else {"node": node}
    if dry_run:
        what = "accept requests again" if off else f"refuse requests and deliver {_hints(pending)}"
        shell.print_result(common | {"would_drain": not off}, f"{node} would {what}.", "")
        return exits.OK
    set_draining(shell.connection, contact, not off)
    if off:
        shell.print_result(
            {"node": node, "draining": False}, f"{node} is accepting requests again.", ""
        )
        return exits.OK
    if not warning:
        shell.notify(f"{node} has stopped accepting requests; clients will use the other nodes.")
    stuck = _await_delivery(shell, contact)
    text = f"{node} is drained: it accepts no requests and has no pending hints."
    if stuck:
        text = (
            f"{node} accepts no requests. {_hints(sum(stuck.values()))} for {join_words(stuck)} "
            "will stay on its disk until delivery is possible."
        )
    result = common | {"draining": True, "hints": sum(stuck.values())}
    resume = suggest.command("node drain", node, off=True)
    then = f"{survey.advice(STOP, [node])}; or to resume, {resume}"
    shell.print_result(result, text, then)
    return exits.OK


def _hints(count: int) -> str:
    return plural(count, "hint") if count else "no hints"


def _await_delivery(shell: Shell, node: ContactNode) -> dict[str, int]:
    reported_at = time.monotonic()

    def show_progress(report: ProgressReport) -> None:
        nonlocal reported_at
        if (now := time.monotonic()) - reported_at > SAY_EVERY_S:
            reported_at = now
            shell.notify(f"  still delivering {_hints((report.total or 0) - report.done)}")

    return await_hint_delivery(shell.connection, node, shell.timeout or DRAIN_S, show_progress)
