"""`dynamo doctor`: diagnose a running ring and suggest a fix for each problem."""

from __future__ import annotations

from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from typing import Any

from dynamo.admin.health.checks import CHECKS, findings
from dynamo.admin.health.findings import Facts, Finding
from dynamo.admin.health.verdict import ask, further
from dynamo.admin.survey import Survey
from dynamo.cli.common import exits, show
from dynamo.cli.common.shared import Shell, command
from dynamo.client.formatting import plural
from dynamo.core.base import reports

SOCKETS_MAX = 256  # of parallel queries; each query opens one socket per node


@command(
    examples="""
    dynamo doctor
    dynamo doctor --json | jq '.findings[].fix'
    """
)
def doctor(shell: Shell) -> int:
    """Check nodes, clocks, replicas, disks and backlogs, and suggest fixes.

    Unlike `dynamo health`, also warns of problems that have no effect yet. Changes nothing. Exits
    with 0 if there are no findings other than transient ones, 5 if there are, and 3 if no node is
    reachable.
    """
    facts = all_facts(shell)
    found = findings(facts)
    wrong = [finding for each in found.values() for finding in each if not finding.passes]
    if shell.json:
        told: dict[bool, list[dict[str, Any]]] = {False: [], True: []}
        for name, each in found.items():
            for finding in each:
                told[finding.passes].append({"check": name, **finding.as_json()})
        checks = [check.name for check in CHECKS]
        head = {"findings": told[False], "passing": told[True]}
        shell.emit(head | {"checks": checks, "silent": facts.found.silent})
    else:
        _print(shell, facts, found)
    return exits.UNHEALTHY if wrong else exits.OK


def all_facts(shell: Shell) -> Facts:
    """Collect the input of every check."""
    facts = ask(shell.connection)
    found = facts.found
    # In parallel, so that a node that fails after the survey costs one timeout rather than five.
    with ThreadPoolExecutor(max(1, SOCKETS_MAX // len(found.ring.nodes))) as pool:
        metrics = pool.submit(further, shell.connection, found, reports.METRICS)
        hints = pool.submit(further, shell.connection, found, reports.HINTS)
        transfers = pool.submit(further, shell.connection, found, reports.TRANSFERS)
        groups = pool.submit(_large_groups, shell, found)
        repair = pool.submit(
            lambda: facts.repair or further(shell.connection, found, reports.REPAIR)
        )
    return facts._replace(
        metrics=metrics.result(),
        repair=repair.result(),
        hints=hints.result(),
        transfers=transfers.result(),
        groups=groups.result(),
    )


def _large_groups(shell: Shell, found: Survey) -> dict[str, reports.LargeGroups]:
    """Ask for oversized groups, with their names if the access key may read data."""
    from dynamo.admin.transport import Denied

    replies = further(shell.connection, found, reports.LARGE_GROUPS)
    if any(reply["groups"] for reply in replies.values()):
        with suppress(Denied):
            return further(shell.connection, found, reports.LARGE_GROUPS_NAMED) or replies
    return replies


def _print(shell: Shell, facts: Facts, found: dict[str, list[Finding]]) -> None:
    from rich.table import Table

    grid = Table.grid(padding=(0, 2, 0, 0))
    grid.add_column(no_wrap=True)
    grid.add_column(no_wrap=True)
    for check in CHECKS:
        if not found[check.name]:
            grid.add_row(show.text(("ok", "green")), check.name, show.text((check.fine, "dim")))
        for finding in found[check.name]:
            mark = ("transient", "yellow") if finding.passes else ("PROBLEM", "bold red")
            means = f"; {finding.means}" if finding.means else ""
            grid.add_row(show.text(mark), check.name, show.text(finding.told, means))
            if not finding.passes:
                grid.add_row("", "", show.text(("Fix: ", "bold"), finding.fix))
    shell.print(grid)
    shell.print()
    count = sum(not finding.passes for each in found.values() for finding in each)
    nodes = facts.found.ring.nodes
    text = f"{plural(count, 'finding')}." if count else "No problems found."
    if facts.found.silent:
        answered = len(facts.found.answers)
        text += f" {answered} of {len(nodes)} nodes responded; the others were not checked."
    shell.print(show.text(text))
