"""`dynamo doctor`: diagnose a running ring and suggest a fix for each problem."""

from __future__ import annotations

from typing import Any

from dynamo.admin.health.checks import CHECKS, findings
from dynamo.admin.health.collect import collect_all
from dynamo.admin.health.deployment_checks import uncompiled_nodes
from dynamo.admin.health.findings import CheckInput, Finding
from dynamo.cli.common import exits, show
from dynamo.cli.common.shared import Shell, command
from dynamo.client.formatting import join_words, plural

COMPILATION_ADVICE = (
    "Compiled nodes need less CPU for each request; see `dynamo docs upgrade#rolling-upgrade`"
)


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
    reachable. A note about uncompiled nodes does not affect the exit code.
    """
    inputs = collect_all(shell.connection)
    by_check = findings(inputs)
    problems = [finding for each in by_check.values() for finding in each if not finding.transient]
    if shell.json:
        by_transience: dict[bool, list[dict[str, Any]]] = {False: [], True: []}
        for name, each in by_check.items():
            for finding in each:
                by_transience[finding.transient].append({"check": name, **finding.as_json()})
        checks = [check.name for check in CHECKS]
        head = {"findings": by_transience[False], "passing": by_transience[True]}
        passed = [name for name in checks if not by_check[name]]
        unchecked = {check.name: names for check in CHECKS if (names := check.unchecked(inputs))}
        coverage = {"silent": inputs.survey.silent, "unchecked": unchecked}
        notes = {"uncompiled": uncompiled_nodes(inputs.survey)}
        shell.emit(head | {"checks": checks, "passed": passed} | coverage | notes)
    else:
        _print(shell, inputs, by_check)
    return exits.UNHEALTHY if problems else exits.OK


def _print(shell: Shell, inputs: CheckInput, by_check: dict[str, list[Finding]]) -> None:
    from rich.table import Table

    grid = Table.grid(padding=(0, 2, 0, 0))
    grid.add_column(no_wrap=True)
    grid.add_column(no_wrap=True)
    for check in CHECKS:
        if not by_check[check.name]:
            mark = ("partial", "yellow") if check.unchecked(inputs) else ("ok", "green")
            text = check.passed_text(inputs)
            grid.add_row(show.text(mark), check.label, show.text((text, "dim")))
        for finding in by_check[check.name]:
            mark = ("transient", "yellow") if finding.transient else ("PROBLEM", "bold red")
            means = f"; {finding.effect}" if finding.effect else ""
            grid.add_row(show.text(mark), check.label, show.text(finding.message, means))
            if not finding.transient:
                grid.add_row("", "", show.text(("Fix: ", "bold"), finding.fix))
    if names := uncompiled_nodes(inputs.survey):
        verb = "is" if len(names) == 1 else "are"
        note = f"{join_words(names)} {verb} not compiled. {COMPILATION_ADVICE}"
        grid.add_row(show.text(("note", "cyan")), "build", show.text(note))
    shell.print(grid)
    shell.print()
    count = sum(not finding.transient for each in by_check.values() for finding in each)
    nodes = inputs.survey.ring.nodes
    text = f"{plural(count, 'finding')}." if count else "No problems found."
    if inputs.survey.silent:
        responding = len(inputs.survey.replies)
        text += f" {responding} of {len(nodes)} nodes responded; the others were not checked."
    shell.print(show.text(text))
