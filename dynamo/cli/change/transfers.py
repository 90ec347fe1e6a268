"""`dynamo transfers` and `dynamo gossip`: partition transfers and ring state propagation."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

from dynamo.admin import suggest
from dynamo.admin.membership import Membership, fetch_membership
from dynamo.admin.survey import Survey, collect_survey, query_responding
from dynamo.admin.transfer_space import transfer_shortage
from dynamo.admin.transfers import transfer_rows
from dynamo.cli.common import show
from dynamo.cli.common.shared import Shell, command
from dynamo.client.formatting import (
    duration_text,
    escaped,
    join_words,
    natural_order,
    plural,
    sides_text,
    size_text,
)
from dynamo.core.base import reports

# Maximum rows in the transfer table. Each node receives only a few partitions at once, and --json
# lists them all.
ROWS_MAX = 20
# Maximum blockers shown, and partitions listed for each.
BLOCKERS_MAX, PARTITIONS_MAX = 8, 4
# Gossip exchanges shown per node on a wide and on a narrow terminal, and the width threshold.
PEERS_MAX, PEERS_MIN, WIDE = 4, 2, 100


@command(
    examples="""
    dynamo transfers
    dynamo transfers --json | jq '.nodes[].transfers[] | select(.why != "")'
    """
)
def transfers(shell: Shell) -> None:
    """Show partition transfers, their progress, and what blocks them."""
    survey = collect_survey(shell.connection)
    replies = query_responding(shell.connection, survey, reports.TRANSFERS)
    membership = fetch_membership(shell.connection, survey)
    if shell.json:
        left = len(membership.moving)
        shell.emit({"arcs_left": left, "nodes": list(replies.values()), "silent": survey.silent})
        return
    rows = list(transfer_rows(replies))
    if rows:
        columns = ("ACTION", ">PARTITION", "FROM → TO", "PHASE", ">ROWS", ">COPIED", ">ELAPSED")
        shell.print(show.table(columns, rows[:ROWS_MAX]))
        if len(rows) > ROWS_MAX:
            shell.print(f"and {len(rows) - ROWS_MAX:,} more: see --json")
        shell.print()
        if waits := _blockers(replies):
            shell.print(show.notes(waits))
        for line in _rates(replies):
            shell.print(line)
    if shortage := transfer_shortage(survey.replies, membership.table, membership.running):
        shell.print(show.notes([(("waiting", "yellow"), str(shortage))]))
    shell.print(show.text(_transfer_summary(survey, membership, bool(rows))))
    if membership.running:
        shell.notify(
            f"\nNext: {suggest.command('tasks', membership.running[0]['task'], wait=True)}"
        )


def _blockers(replies: dict[str, reports.Transfers]) -> list[tuple[tuple[str, str], str]]:
    """List each blocker once, with its first partitions and the next retry."""
    partition_ids: dict[tuple[str, str], list[int]] = {}
    again_ms: dict[tuple[str, str], int] = {}
    for name, reply in replies.items():
        for item in reply["transfers"]:
            if item["why"]:
                key = (name, str(item["why"]))
                partition_ids.setdefault(key, []).append(item["arc"])
                again_ms[key] = min(item["retry_ms"], again_ms.get(key, item["retry_ms"]))
    notes = []
    for (name, why), which in list(partition_ids.items())[:BLOCKERS_MAX]:
        named = [f"{partition:,}" for partition in which[:PARTITIONS_MAX]]
        if len(which) > PARTITIONS_MAX:
            named.append(f"{len(which) - PARTITIONS_MAX:,} more")
        text = f"{name}, partition{'s' if len(which) > 1 else ''} {join_words(named)}: {why}"
        if again_ms[name, why]:
            text += f"; retrying in {duration_text(again_ms[name, why] / 1000)}"
        notes.append((("waiting", "yellow"), text))
    return notes


def _rates(replies: dict[str, reports.Transfers]) -> Iterator[str]:
    for name, reply in replies.items():
        rate, limit = reply["rate_bytes_per_s"], reply["limit_bytes_per_s"]
        if not rate:
            continue
        of = f" of at most {size_text(int(limit))}/s" if limit else ""
        yield f"{escaped(name)} is receiving {size_text(int(rate))}/s{of}."


def _transfer_summary(survey: Survey, membership: Membership, some: bool) -> str:
    text = membership.change_text()
    if text:
        text = f"{text}."
    elif not some:
        text = "No transfers: every partition is on its target replicas."
    if survey.silent:
        text += f" No response from {join_words(survey.silent)}."
    return text


# --- gossip ---------------------------------------------------------------------------------------


@command(
    examples="""
    dynamo gossip
    dynamo gossip --json
    """
)
def gossip(shell: Shell) -> None:
    """Show whether the nodes agree on the ring state, and their recent gossip exchanges.

    VIEW is a hash of a node's ring state. Nodes with the same hash agree.
    """
    survey = collect_survey(shell.connection)
    replies = query_responding(shell.connection, survey, reports.GOSSIP)
    membership = fetch_membership(shell.connection, survey)
    if shell.json:
        views = membership.sides(exact=True)
        shell.emit({"views": views, "nodes": list(replies.values()), "silent": survey.silent})
        return
    sides = membership.sides(exact=True)
    rows = list(_gossip_rows(survey, replies, sides))
    columns = ("NODE", "STATE", "VIEW", ">ROUNDS", ">ACCEPTED", ">REFUSED", "LAST EXCHANGES")
    shell.print(show.table(columns, rows, spare=("ACCEPTED",)))
    shell.print()
    shell.print(show.text(*_gossip_summary(survey, replies, sides)))
    if len(sides) > 1:
        again, status = suggest.command("gossip"), suggest.command("status")
        shell.notify(f"\nNext: {again} again in a second or two, or {status}")


def _gossip_rows(
    survey: Survey, replies: dict[str, reports.Gossip], sides: list[list[str]]
) -> Iterator[tuple[Any, ...]]:
    largest = sides[0] if sides else []
    for name in survey.ring.nodes:
        state = survey.state(name)
        shown = show.text((state.upper() if state == "down" else state, show.STATE_STYLES[state]))
        reply = replies.get(name)
        if not reply:
            yield (name, shown, *("–" for _ in range(5)))
            continue
        view = (str(reply["hash"])[:8], "green" if name in largest else "yellow")
        yield (
            name,
            shown,
            show.text(view),
            f"{reply['rounds']:,}",
            f"{reply['items_taken']:,}",
            f"{reply['items_refused']:,}",
            _exchanges(reply["peers"]),
        )


def _exchanges(peers: dict[str, reports.GossipPeer]) -> Any:
    """List exchanges, latest first. Peers whose state differed are yellow."""
    most = PEERS_MAX if show.columns() >= WIDE else PEERS_MIN
    latest = sorted(peers.items(), key=lambda peer: (peer[1]["ago_ms"], natural_order(peer[0])))[
        :most
    ]
    parts: list[str | tuple[str, str]] = []
    for name, exchange in latest:
        text = f"{', ' if parts else ''}{name} {duration_text(exchange['ago_ms'] / 1000)}"
        parts.append((text, "" if exchange["same"] else "yellow"))
    return show.text(*parts) if parts else "–"


def _gossip_summary(
    survey: Survey, replies: dict[str, reports.Gossip], sides: list[list[str]]
) -> list[str | tuple[str, str]]:
    count = sum(map(len, sides))
    if len(sides) > 1:
        text = f": there are {len(sides)} views of the ring: {sides_text(sides)}."
        return [("NOT CONVERGED", "bold yellow"), text]
    if not count:
        return ["No node reported its ring state."]
    who = (
        "The only responding node has a single view of"
        if count == 1
        else f"All {count} responding nodes agree on"
    )
    refused = sum(reply["items_refused"] for reply in replies.values())
    text = f": {who[0].lower()}{who[1:]} the ring."
    if refused:
        text += (
            f" Refused since startup: {plural(refused, 'item')}, malformed or from another ring."
        )
    if survey.silent:
        text += f" No response from {join_words(survey.silent)}."
    return [("CONVERGED", "bold green"), text]
