"""`dynamo doctor`: diagnose a running ring and suggest a fix for each problem."""

from __future__ import annotations

from typing import Any

import click

from dynamo.admin.health.checks import CHECKS, Check, findings
from dynamo.admin.health.collect import collect_all, collect_health
from dynamo.admin.health.findings import LEVELS, CheckInput, Finding
from dynamo.cli.common import exits, show
from dynamo.cli.common.shared import Shell, command
from dynamo.client.formatting import escaped, join_words, plural


@command(
    examples="""
    dynamo doctor
    dynamo doctor --all                also list the checks that passed
    dynamo doctor --json | jq '.findings[].fix'
    """
)
@click.option("--all", "show_all", is_flag=True, help="List the checks that passed, too.")
def doctor(shell: Shell, show_all: bool = False) -> int:
    """Check nodes, clocks, replicas, disks and backlogs, and suggest fixes.

    Unlike `dynamo health`, also warns of problems that have no effect yet. Changes nothing. Exits
    with 0 if there are no findings other than transient ones, 5 if there are, and 3 if no node is
    reachable.
    """
    inputs = collect_health(shell.connection, collect_all)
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
        shell.emit(head | {"checks": checks, "passed": passed, "uncompiled": []} | coverage)
    else:
        _print_passed(shell, inputs, [x for x in CHECKS if not by_check[x.name]], show_all)
        _print_findings(shell, inputs, by_check)
        shell.print()
        _print_summary(shell, inputs, len(problems))
    return exits.UNHEALTHY if problems else exits.OK


def _print_passed(shell: Shell, inputs: CheckInput, passed: list[Check], show_all: bool) -> None:
    """List or count the checks that have no findings."""
    if inputs.survey.refusal:
        return
    if show_all:
        for check in passed:
            mark = ("partial", "yellow") if check.unchecked(inputs) else ("ok", "green")
            _print_row(shell, mark, check.label, (check.passed_text(inputs), "dim"))
        return
    text = f"{len(passed)} of {len(CHECKS)} checks passed"
    if partial := [names for check in passed if (names := check.unchecked(inputs))]:
        unchecked = [name for name in inputs.survey.ring.nodes if any(name in x for x in partial)]
        text += f", {len(partial)} of them without {join_words(unchecked)}"
    shell.print(show.text(f"{text}. Add --all to list them."))


def _print_findings(shell: Shell, inputs: CheckInput, by_check: dict[str, list[Finding]]) -> None:
    """Print the most serious findings last, so that they stay on the screen."""
    rows = [(check.label, finding) for check in CHECKS for finding in by_check[check.name]]
    rows.sort(key=lambda row: (not row[1].transient, LEVELS.index(row[1].level)))
    for label, finding in rows:
        mark = ("transient", "yellow") if finding.transient else ("PROBLEM", "bold red")
        means = f"; {finding.effect}" if finding.effect else ""
        _print_row(shell, mark, label, finding.message + means)
        if not finding.transient:
            # A table would break or truncate the commands, which must be copied whole.
            shell.print(show.filled(f"  Fix: {escaped(finding.fix)}", show.columns()))


def _print_row(
    shell: Shell, mark: tuple[str, str], label: str, text: str | tuple[str, str]
) -> None:
    from rich.table import Table

    grid = Table.grid(padding=(0, 2, 0, 0))
    grid.add_column(no_wrap=True)
    grid.add_column(overflow="fold")
    label_width = max(len(check.label) for check in CHECKS)
    head = show.text((mark[0].ljust(len("transient")), mark[1]), f"  {label:{label_width}}")
    grid.add_row(head, show.text(text))
    shell.print(grid)


def _print_summary(shell: Shell, inputs: CheckInput, count: int) -> None:
    nodes = inputs.survey.ring.nodes
    text = f"{plural(count, 'finding')}." if count else "No problems found."
    if inputs.survey.refusal:
        text += " The other checks cannot run on this ring."
    elif inputs.survey.silent:
        responding = len(inputs.survey.replies)
        text += f" {responding} of {len(nodes)} nodes responded; the others were not checked."
    shell.print(show.text(text))
