"""`dynamo links`: a matrix of connectivity and latency between nodes."""

from __future__ import annotations

from collections.abc import Iterator, Sequence
from statistics import median_low
from typing import Any

import click

from dynamo.admin import suggest
from dynamo.admin.changes import check_member
from dynamo.admin.health.findings import CheckInput, Finding
from dynamo.admin.health.link_checks import OUTLIER_FACTOR, SLOW_MS, probe_stats, speed
from dynamo.admin.health.node_checks import describe_unavailable
from dynamo.admin.health.node_checks import links as cuts
from dynamo.admin.links import link_summary
from dynamo.admin.membership import Membership
from dynamo.admin.survey import Survey, collect_survey
from dynamo.cli.common import show
from dynamo.cli.common.shared import Shell, command

NODES_MAX = 20  # larger rings show only the outliers
NAME_CHARS = 24
GAP = 2  # between columns
MARKS = {
    "down": "down: the sender considers the target down",
    "silent": "silent: recent probes got no response",
    "lost": "lost: share of probes with a late or missing response",
    "?": "?: unknown, for example because the node did not respond",
}
LINK_STYLES = {
    "self": "dim",
    "unknown": "dim",
    "down": "bold red",
    "silent": "bold red",
    "lossy": "yellow",
}

Cell = tuple[str, str]  # a text and its style


@command(
    examples="""
    dynamo links                       from each node to every other
    dynamo links n2                    between n2 and all others, both ways
    dynamo links n1 n3 n5              between these
    dynamo links --json | jq '.links[] | select(.ms > 50)'
    """
)
@click.argument("nodes", metavar="[NODE]...", nargs=-1)
def links(shell: Shell, nodes: tuple[str, ...]) -> None:
    """Show connectivity and latency from each node (row) to every other node (column).

    Each number is the typical round-trip time of recent probes, in ms. It depends on the load of
    both nodes, so compare it with the others: a slow column indicates a slow node, and a slow pair
    a slow link. `dynamo doctor` reports both and suggests fixes.

    With one NODE, shows its links to and from all others. With several, shows those between them.
    """
    survey = collect_survey(shell.connection)
    for name in nodes:
        check_member(survey.ring.nodes, name)
    inputs = CheckInput(survey, Membership({}, None, []))
    findings = [*cuts(inputs), *speed(inputs)]
    if shell.json:
        shell.emit(_as_json(survey, findings))
        return
    names = [name for name in survey.names_by_site() if name in nodes or not nodes]
    if len(names) == 1 < len(survey.ring.nodes):
        _print_one(shell, survey, names[0])
    elif len(names) > NODES_MAX and not nodes:
        _print_outliers(shell, survey, names)
    else:
        _print_matrix(shell, survey, names)
    if survey.ring.is_multi_site:
        sites = "; ".join(f"{x}: {' '.join(y.ring.nodes)}" for x, y in survey.by_site().items())
        shell.print(show.text(f"The distance between sites is not a fault ({sites})."))
    if findings:
        shell.print()
        shell.print(show.notes((("PROBLEM", "bold red"), finding.what) for finding in findings))
        shell.notify(f"\nNext: {findings[0].fix}")


def _as_json(survey: Survey, findings: list[Finding]) -> dict[str, Any]:
    entries = []
    for one, reply in survey.replies.items():
        for other in survey.ring.nodes:
            if other == one:
                continue
            stats = probe_stats(survey, one, other)
            fields = stats._asdict() if stats else {}
            state = reply["peers"].get(other)
            entries.append({"from": one, "to": other, "state": state, **fields})
    return {
        "links": entries,
        "late_ms": {name: reply["late_ms"] for name, reply in survey.replies.items()},
        "silent": survey.silent,
        "findings": [finding.as_json() for finding in findings],
    }


def link_cell(survey: Survey, one: str, other: str) -> Cell:
    """Format the link from one node to another."""
    link = link_summary(survey, one, other)
    return link.text, LINK_STYLES.get(link.state, "")


# --- on the screen --------------------------------------------------------------------------------


def _print_matrix(shell: Shell, survey: Survey, names: list[str]) -> None:
    """Print the matrix. If it is too wide, number the columns and split it into blocks."""
    cells = [[link_cell(survey, one, other) for other in names] for one in names]
    heads, labels = names, names
    if sum(_widths(heads, cells)) + max(map(len, labels)) > show.columns():
        heads = [str(at) for at in range(1, len(names) + 1)]
        longest = len(heads[-1])
        labels = [
            f"{head:>{longest}} {_short(name)}" for head, name in zip(heads, names, strict=True)
        ]
    room = show.columns() - max(map(len, labels))
    for start, end in _blocks(_widths(heads, cells), room):
        columns = ["", *(f">{head}" for head in heads[start:end])]
        rows = [
            (label, *map(show.text, row[start:end]))
            for label, row in zip(labels, cells, strict=True)
        ]
        shell.print(show.table(columns, rows))
        shell.print()
    _print_legend(shell, [cell for row in cells for cell in row])


def _short(name: str) -> str:
    """Names of one ring often differ at either end."""
    half = NAME_CHARS // 2
    return name if len(name) <= NAME_CHARS else f"{name[: half - 1]}…{name[-half:]}"


def _widths(heads: Sequence[str], cells: list[list[Cell]]) -> list[int]:
    columns = zip(*cells, strict=True)
    return [
        GAP + max(len(head), *(len(text) for text, _ in column))
        for head, column in zip(heads, columns, strict=True)
    ]


def _blocks(widths: list[int], room: int) -> Iterator[tuple[int, int]]:
    """From where to where columns fit, block by block."""
    start = used = 0
    for at, width in enumerate(widths):
        if used + width > room and at > start:
            yield start, at
            start, used = at, 0
        used += width
    yield start, len(widths)


def _print_legend(shell: Shell, cells: list[Cell]) -> None:
    seen = {text.split(" ")[0] for text, _ in cells}
    sentences = ["Probe round-trip times in ms, from row to column."]
    sentences += [f"{text}." for mark, text in MARKS.items() if mark in seen]
    shell.print(show.text(" ".join(sentences)))


def _print_one(shell: Shell, survey: Survey, name: str) -> None:
    """One node and all others."""
    others = [other for other in survey.ring.nodes if other != name]
    both = [(link_cell(survey, other, name), link_cell(survey, name, other)) for other in others]
    rows = [(other, *map(show.text, cells)) for other, cells in zip(others, both, strict=True)]
    shell.print(show.text((name, "bold"), " and its peers"))
    shell.print()
    shell.print(show.table(("NODE", ">INBOUND", ">OUTBOUND"), rows))
    shell.print()
    _print_legend(shell, [cell for cells in both for cell in cells])


def _print_outliers(shell: Shell, survey: Survey, names: list[str]) -> None:
    """Print only the outliers of a large ring."""
    measured = {
        (one, other): stats
        for one in survey.replies
        for other in names
        if (stats := probe_stats(survey, one, other)) is not None and stats.ms >= 0
    }
    usual_ms = median_low(each.ms for each in measured.values()) if measured else 0
    odd = {name: 0 for name in names if name not in survey.unavailable}
    for one in odd:
        for other in odd:
            link = link_summary(survey, one, other)
            if link.state not in ("self", "up") or link.excess_ms >= max(
                SLOW_MS, OUTLIER_FACTOR * usual_ms
            ):
                odd[one] += 1
                odd[other] += 1
    most = sorted((name for name in odd if odd[name]), key=lambda name: -odd[name])[:NODES_MAX]
    if most:
        _print_matrix(shell, survey, [name for name in names if name in most])
        shell.print()
    if survey.unavailable:
        shell.print(show.text(f"{describe_unavailable(survey)}."))
    count = f"{len(most)} of {len(odd):,} nodes stand out" if most else "No node stands out"
    shell.print(
        show.text(
            f"{count}; the median round trip is {usual_ms} ms. "
            f"{suggest.command('links', 'NODE')} shows all links of one node."
        )
    )
