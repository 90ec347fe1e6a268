"""`dynamo node drain`: stop accepting client requests and deliver hints before a shutdown."""

from __future__ import annotations

import time

from dynamo.admin import suggest
from dynamo.admin.errors import Refused, Unfinished
from dynamo.admin.survey import Survey, survey
from dynamo.cli.common import exits
from dynamo.cli.common.changing import Contact, change
from dynamo.cli.common.shared import Shell
from dynamo.client.formatting import duration_text, join_words, plural
from dynamo.core.base import reports

WAIT_S, POLL_S, SAY_EVERY_S = 60.0, 0.1, 3.0


def drain(shell: Shell, node: str, off: bool, dry_run: bool) -> int:
    """Drain a node, wait for its hints to be delivered, and return the exit code."""
    found = survey(shell.connection)
    if node not in found.ring.nodes:
        known = join_words(found.ring.nodes)
        raise Refused(f"there is no member {node!r}; members: {known}")
    if node not in found.answers:
        raise Refused(
            f"{node} is not responding, so it cannot be drained", then=suggest.command("status")
        )
    owed = sum(found.answers[node]["hints"].values())
    if dry_run:
        what = "accept requests again" if off else f"refuse requests and deliver {_hints(owed)}"
        shell.print_result({"node": node, "would_drain": not off}, f"{node} would {what}.", "")
        return exits.OK
    at = Contact(node, found.ring.nodes[node])
    change(shell, at, reports.DRAIN, {"node": node, **({"off": True} if off else {})})
    if off:
        shell.print_result(
            {"node": node, "draining": False}, f"{node} is accepting requests again.", ""
        )
        return exits.OK
    shell.say(f"{node} has stopped accepting requests; clients will use the other nodes.")
    left = _await(shell, found, node)
    stuck = {hint_target: count for hint_target, count in left.items() if count}
    text = f"{node} is drained: it accepts no requests and has no pending hints."
    if stuck:
        text = (
            f"{node} accepts no requests. {_hints(sum(stuck.values()))} for {join_words(stuck)} "
            "will stay on its disk until delivery is possible."
        )
    told = {"node": node, "draining": True, "hints": sum(stuck.values())}
    shell.print_result(
        told,
        text,
        f"dynamo node stop -c FILE for {node}, or {suggest.command('node drain', node, off=True)}",
    )
    return exits.OK


def _hints(count: int) -> str:
    return plural(count, "hint") if count else "no hints"


def _await(shell: Shell, found: Survey, node: str) -> dict[str, int]:
    """Wait until all remaining hints are for nodes that are down, and return their counts."""
    began = said = time.monotonic()
    address = {node: found.ring.nodes[node]}
    while True:
        answer = shell.connection.transport.status(
            address, reports.STATUS, shell.connection.query_timeout
        ).get(node)
        now = time.monotonic()
        if answer is not None:
            hints: dict[str, int] = answer["hints"]
            if not any(
                count and answer["peers"].get(hint_target) != "down"
                for hint_target, count in hints.items()
            ):
                return hints
        if now - began > (shell.timeout or WAIT_S):
            raise Unfinished(
                f"{node} accepts no requests, but still has pending hints after "
                f"{duration_text(now - began)}",
                hint=f"Delivery continues in the background: see {suggest.command('hints')}",
            )
        if now - said > SAY_EVERY_S and answer is not None:
            said = now
            shell.say(f"  still delivering {_hints(sum(answer['hints'].values()))}")
        time.sleep(POLL_S)
