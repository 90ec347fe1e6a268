"""Render a plan: ownership before and after, transfers, and risks."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping
from typing import Any

from dynamo.cli.common import show
from dynamo.cli.common.changing import print_staged
from dynamo.cli.common.shared import Shell
from dynamo.cli.common.survey import STATE_STYLES

KINDS = (
    ("risks", "risk", "yellow"),
    ("warnings", "warn", "yellow"),
    ("violations", "broken", "bold red"),
)
FATES = {
    "join": "joins",
    "leave": "leaves",
    "remove": "removed",
    "reweight": "reweighted",
    "replace": "replaced",
}


def draw(shell: Shell, plan: Mapping[str, Any]) -> None:
    """Print a plan."""
    print_staged(shell, plan["staged"])
    shell.print()
    shell.print(_node_table(plan))
    shell.print()
    shell.print(show.text(_moves(plan)))
    shell.print(show.notes(_notes(plan)))


def _notes(plan: Mapping[str, Any]) -> Iterator[tuple[tuple[str, str], str]]:
    """Yield the styled label and text of each risk, warning and violation."""
    found = [
        ((mark, style), str(sentence))
        for kind, mark, style in KINDS
        for sentence in plan.get(kind, ())
    ]
    yield from found
    if plan.get("loss"):
        yield ("LOSS", "bold red"), str(plan["loss"])
    elif not found:
        yield ("ok", "green"), "No single node failure during the change would break a quorum."


def _node_table(plan: Mapping[str, Any]) -> Any:
    nodes = plan["nodes"]
    zones = any(node["zone"] for node in nodes)
    weights = any(node["weight"] != 1 for node in nodes)
    fates = _fates(plan["staged"])
    rows = []
    for node in sorted(nodes, key=lambda node: show.rank(node["node"])):
        cells: list[Any] = [node["node"]]
        cells += [node["zone"] or "–"] if zones else []
        cells += [str(node["weight"])] if weights else []
        shown = node["state"].upper() if node["state"] == "down" else node["state"]
        fate = fates.get(node["node"], "")
        state = (shown, STATE_STYLES.get(node["state"], ""))
        cells.append(show.text(state, (f", {fate}" if fate else "", "bold")))
        cells += [
            _change(node[f"{what}_now"], node[f"{what}_after"], plan["partitions"])
            for what in ("primary", "replicas")
        ]
        rows.append(cells)
    columns = ["NODE", *(["ZONE"] if zones else []), *([">WEIGHT"] if weights else []), "STATE"]
    return show.table([*columns, ">PRIMARY now → after", ">REPLICA now → after"], rows)


def _fates(staged: Iterable[Mapping[str, Any]]) -> dict[str, str]:
    fates = {}
    for change in staged:
        fates[change["node"]] = FATES.get(change["verb"], change["verb"])
        if change["verb"] == "replace" and change.get("by"):
            fates[change["by"]] = "joins"
    return fates


def _change(now: int, after: int, partitions: int) -> Any:
    """20.3 % → 25.0 %, the second in the colour of its direction."""
    style = "green" if after > now else "yellow" if after < now else "dim"
    before, behind = (f"{100 * count / partitions:5.1f} %" for count in (now, after))
    return show.text((before, "dim" if now == after else ""), (" → ", "dim"), (behind, style))


def _moves(plan: Mapping[str, Any]) -> str:
    moves, arcs = plan["moves"], plan["arcs"]
    if not arcs:
        return "No replica moves: membership changes, but partition ownership does not."
    total = max(1, sum(node["replicas_after"] for node in plan["nodes"]))
    text = (
        f"Moves {moves:,} of {total:,} replicas ({100 * moves / total:.0f} %), in {arcs:,} of "
        f"{plan['partitions']:,} partitions"
    )
    if not moves:
        return f"{text}: replicas are only reordered or dropped."
    if not plan["bytes"]:
        return f"{text}; they contain no data yet."
    limit = plan.get("limit_bytes_per_s")
    at = f" of {show.size(limit)}/s per node" if limit else " of each node"
    took = f"about {show.span(plan['seconds'])}" if plan["seconds"] >= 1 else "less than 1 s"
    return (
        f"{text}: about {show.size(plan['bytes'])}, {took} of copying at the limit{at}, plus "
        "coordination time for each partition."
    )
