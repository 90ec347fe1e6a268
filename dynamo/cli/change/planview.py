"""Render a plan: ownership before and after, transfers, and risks."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

from dynamo.admin import suggest
from dynamo.admin.transfer_space import unchecked_notes
from dynamo.cli.common import show
from dynamo.cli.common.changing import print_staged
from dynamo.cli.common.shared import Shell
from dynamo.client.formatting import duration_text, natural_order, size_text
from dynamo.core.base import reports

VERB_LABELS = {
    "join": "joins",
    "leave": "leaves",
    "remove": "removed",
    "reweight": "reweighted",
    "replace": "replaced",
}


def draw(shell: Shell, plan: reports.Plan) -> None:
    """Print a plan."""
    print_staged(shell, plan["staged"])
    shell.print()
    sites = plan["sites"]
    if len(sites) > 1 or any(site["n_now"] != site["n_after"] for site in sites):
        rows = [(x["site"], x["nodes"], f"{x['n_now']} → {x['n_after']}") for x in sites]
        shell.print(show.table(["SITE", ">NODES", ">N now → after"], rows))
        shell.print()
    shell.print(_node_table(plan))
    shell.print()
    if scatter := plan["scatter"]:
        shell.print(_scatter_table(scatter))
        shell.print()
    shell.print(show.text(_moves(plan)))
    if crossing := plan["bytes_between_sites"]:
        shell.print(f"About {size_text(crossing)} will be sent between sites.")
    shell.print(show.notes(_notes(plan)))


def lowered_notes(plan: reports.Plan) -> list[tuple[tuple[str, str], str]]:
    """Return the styled label and text for each site whose replication factor falls."""
    return [(("lowered", "bold yellow"), text) for text in plan["lowered"]]


def commit_notes(plan: reports.Plan) -> list[tuple[tuple[str, str], str]]:
    """Return the notes that a commit prints even if it does not show the plan."""
    return [(label, text) for label, text in _notes(plan) if label[0] != "ok"]


def _warning_notes(plan: reports.Plan) -> list[tuple[tuple[str, str], str]]:
    return [(("warn", "yellow"), suggest.from_node(text)) for text in plan["warnings"]]


def _second_site_notes(plan: reports.Plan) -> list[tuple[tuple[str, str], str]]:
    """Return the note for a change that gives replicas to a second site."""
    sites = plan["sites"]
    now, after = sum(x["n_now"] > 0 for x in sites), sum(x["n_after"] > 0 for x in sites)
    text = (
        "With a second site, gateways refuse the Redis commands SET NX and SETNX, because a client "
        "in each site can succeed. If applications use them and can accept that, first restart the "
        "gateways with --redis-allow-nx."
    )
    return [(("note", "yellow"), text)] if now == 1 < after else []


def _notes(plan: reports.Plan) -> Iterator[tuple[tuple[str, str], str]]:
    """Yield the styled label and text of each risk, warning and violation."""
    notes = [(("risk", "yellow"), suggest.from_node(text)) for text in plan["risks"]]
    notes += _warning_notes(plan)
    notes += [(("broken", "bold red"), text) for text in plan["violations"]]
    notes += lowered_notes(plan)
    yield from notes
    if plan["loss"]:
        yield ("LOSS", "bold red"), str(plan["loss"])
    elif not notes:
        yield ("ok", "green"), "No single node failure during the change would break a quorum."
    yield from ((("note", "yellow"), text) for text in unchecked_notes(plan))
    yield from _second_site_notes(plan)


def _node_table(plan: reports.Plan) -> Any:
    nodes = plan["nodes"]
    zones = any(node["zone"] for node in nodes)
    weights = any(node["weight"] != 1 for node in nodes)
    labels = _labels_by_node(plan["staged"])
    sites = len(plan["sites"]) > 1
    rows = []
    for node in sorted(nodes, key=lambda node: (node["site"], natural_order(node["node"]))):
        cells: list[Any] = [node["node"]]
        cells += [node["site"] or "–"] if sites else []
        cells += [node["zone"] or "–"] if zones else []
        cells += [str(node["weight"])] if weights else []
        shown = node["state"].upper() if node["state"] == "down" else node["state"]
        label = labels.get(node["node"], "")
        state = (shown, show.STATE_STYLES.get(node["state"], ""))
        cells.append(show.text(state, (f", {label}" if label else "", "bold")))
        cells += [
            _change(node["primary_now"], node["primary_after"], plan["partitions"]),
            _change(node["replicas_now"], node["replicas_after"], plan["partitions"]),
        ]
        rows.append(cells)
    optional = {"SITE": sites, "ZONE": zones, ">WEIGHT": weights}
    columns = ["NODE", *(name for name, is_shown in optional.items() if is_shown), "STATE"]
    return show.table([*columns, ">PRIMARY now → after", ">REPLICA now → after"], rows)


def _scatter_table(scatter: list[reports.PlanScatter]) -> Any:
    rows = [
        (
            x["site"],
            f"{x['now']['width'] or 'off'} → {x['after']['width'] or 'off'}",
            f"{x['now']['peers']} → {x['after']['peers']}",
            f"{x['now']['replica_sets']:,} → {x['after']['replica_sets']:,}",
        )
        for x in scatter
    ]
    return show.table(["SITE", ">SCATTER WIDTH", ">MOST PEERS", ">REPLICA SETS"], rows)


def _labels_by_node(staged: Iterable[reports.StagedChange]) -> dict[str, str]:
    labels = {}
    for change in staged:
        if change["verb"] in ("replicas", "scatter-width"):
            continue
        labels[change["node"]] = VERB_LABELS.get(change["verb"], change["verb"])
        if change["verb"] == "replace" and change.get("by"):
            labels[change["by"]] = "joins"
    return labels


def _change(now: int, after: int, partitions: int) -> Any:
    """Format a share as "20.3 % → 25.0 %", coloured by the direction of the change."""
    style = "green" if after > now else "yellow" if after < now else "dim"
    before, behind = (f"{100 * count / partitions:5.1f} %" for count in (now, after))
    return show.text((before, "dim" if now == after else ""), (" → ", "dim"), (behind, style))


def _moves(plan: reports.Plan) -> str:
    moves, partitions = plan["moves"], plan["arcs"]
    if not partitions:
        return "No replica moves: membership changes, but partition ownership does not."
    total = max(1, sum(node["replicas_after"] for node in plan["nodes"]))
    text = (
        f"Moves {moves:,} of {total:,} replicas ({100 * moves / total:.0f} %), in {partitions:,} "
        f"of {plan['partitions']:,} partitions"
    )
    if not moves:
        return f"{text}: replicas are only reordered or dropped."
    if not plan["bytes"]:
        return f"{text}; they contain no data yet."
    limit = plan["limit_bytes_per_s"]
    at = f" of {size_text(limit)}/s per node" if limit else " of each node"
    copying = ""
    if plan["seconds"] >= 1:
        copying = f", and {duration_text(plan['seconds'])} of copying at the limit{at}"
    return (
        f"{text}: about {size_text(plan['bytes'])}{copying}. Each partition also takes time to "
        "hand over, however small it is, and longer under load."
    )
