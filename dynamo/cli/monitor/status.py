"""`dynamo status` and `dynamo hints`: the ring overview and the hinted handoff backlog."""

from __future__ import annotations

import time
from collections import Counter
from typing import Any

from dynamo.admin import suggest
from dynamo.admin.changes import describe_change
from dynamo.admin.health.collect import collect_basic
from dynamo.admin.health.findings import CHANGING, CRITICAL, DEGRADED, HEALTHY, RECOVERING, Finding
from dynamo.admin.health.node_checks import settings
from dynamo.admin.health.quarantine_checks import returned_nodes
from dynamo.admin.health.verdict import Verdict, verdict
from dynamo.admin.membership import Membership
from dynamo.admin.site_lag import SiteLag, measure_lag
from dynamo.admin.status import describe_conflicts, site_statuses, status_json
from dynamo.admin.survey import (
    STARTED_EMPTY,
    STARTED_EMPTY_FIX,
    Survey,
    collect_survey,
    describe_versions,
    query_responding,
)
from dynamo.cli.common import show
from dynamo.cli.common.shared import Shell, command
from dynamo.client.formatting import (
    duration_text,
    join_words,
    natural_order,
    plural,
    sides_text,
    size_text,
)
from dynamo.core.base import reports
from dynamo.core.base.messages import SERVING
from dynamo.storage.engines import SQLITE, TITLES

WARNINGS_SHOWN = 5
ONE_PRIMARY = "PRIMARY is the replica tried first, not a leader: 100 % on one node is normal."
LEVEL_STYLES = {
    HEALTHY: "bold green",
    CHANGING: "bold cyan",
    RECOVERING: "bold yellow",
    DEGRADED: "bold yellow",
    CRITICAL: "bold red",
}
# By `SiteStatus.available`.
SITE_CLIENTS = {
    True: ("all keys available", "green"),
    False: ("some keys unavailable", "bold red"),
    None: ("unknown: no response", "bold red"),
}


@command(
    examples="""
    dynamo status
    dynamo status --url dynamo://127.0.0.1:7002
    dynamo status --json | jq '.nodes[] | select(.state != "up")'
    """
)
def status(shell: Shell) -> None:
    """Show all nodes, their data, and the health of the ring.

    KEYS counts the keys stored on a node, including deleted and expired ones until they are purged.
    PRIMARY is the share of keys for which the node is the first replica, and REPLICA the share that
    it stores. FREE is the free space on the disk of its data directory. HINTS HELD counts the
    writes that it holds for each unavailable node.

    A primary is not a leader: if it fails, clients use the next replica. In a ring with no more
    nodes than replicas, one node is the primary of every key.

    Exits with 0 even if the ring is unhealthy. In scripts, use `dynamo health`. For warnings and a
    fix for each problem, use `dynamo doctor`.
    """
    inputs = collect_basic(shell.connection)
    survey, membership, health = inputs.survey, inputs.membership, verdict(inputs)
    lag = measure_lag(shell.connection, survey)
    if shell.json:
        shell.emit(status_json(survey, membership, health, lag), has_own_warnings=True)
        return
    _print_duplicates(shell, survey)
    _print_head(shell, survey, membership)
    if survey.ring.is_multi_site:
        shell.print(_site_table(survey, membership))
        shell.print()
    _print_nodes(shell, survey, membership)
    for site, scatter in membership.scatter.items():
        where = f" in {site}" if survey.ring.is_multi_site else ""
        shell.print(
            f"Scatter width {scatter['width']}{where}: up to {plural(scatter['peers'], 'peer')} "
            f"per node, in {plural(scatter['replica_sets'], 'replica set')}.\n"
        )
    if lag:
        print_lag(shell, lag)
        shell.print()
    if len(survey.versions()) > 1:
        shell.print(show.text(("Versions differ", "bold"), f": {describe_versions(survey)}."))
        shell.print()
    _print_outliers(shell, survey)
    _print_engines(shell, survey)
    for finding in settings(inputs):
        if finding.level == HEALTHY:
            shell.print(show.text(f"{finding.what}: {finding.effect}."))
            shell.print()
    for finding in returned_nodes(inputs):
        shell.print(show.text(f"{finding.what}: {finding.effect}."))
        shell.print()
    for name in survey.began_empty:
        shell.print(show.text((name, "bold"), f" {STARTED_EMPTY}: {STARTED_EMPTY_FIX}."))
        shell.print()
    _print_tombstones(shell, survey)
    _print_conflicts(shell, survey)
    if membership.staged:
        staged = "; ".join(map(describe_change, membership.staged))
        shell.print(show.text(("Staged", "bold"), f", not committed: {staged}."))
        shell.print()
    wide_open = [name for name, x in survey.replies.items() if x["door"] == "open"]
    if wide_open:
        warning = f"  No authentication on {join_words(wide_open)} (--insecure)."
        shell.print(show.text(("OPEN", "bold red"), warning))
    print_verdict(shell, health, health.fix or _next_step(survey, membership))


def _print_head(shell: Shell, survey: Survey, membership: Membership) -> None:
    ring = survey.ring
    up = sum(state == "up" for state in survey.states().values())
    agree = _agreement(survey, membership)
    layout = f"N={ring.n} R={survey.r} W={survey.w}"
    if ring.is_multi_site:
        layout = plural(len(ring.sites), "site")
    shell.print(
        show.text(
            "Ring ",
            (ring.cluster, "bold"),
            f"   {plural(len(ring.nodes), 'node')}, {up} up   {layout}   ring state: {agree}",
        )
    )
    shell.print()


def _print_nodes(shell: Shell, survey: Survey, membership: Membership) -> None:
    """Print the table of nodes, and explain it if it shows one node as every key's primary."""
    table = _node_table(survey, membership)
    shell.print(table)
    shell.print()
    is_shown = any(column.header == "PRIMARY" for column in table.columns)
    primary_shares = [primary for primary, _ in survey.shares().values()]
    if is_shown and 1 in primary_shares and 0 in primary_shares:
        shell.print(show.text(ONE_PRIMARY))
        shell.print()


def _print_outliers(shell: Shell, survey: Survey) -> None:
    """Name the slow nodes that clients avoid."""
    for name, outlier in survey.outliers().items():
        shell.print(show.text((f"Clients avoid {name}", "bold yellow"), f": {outlier['why']}."))
        shell.print()


def _print_engines(shell: Shell, survey: Survey) -> None:
    """Name the storage engine of each node, if any node uses SQLite."""
    nodes = {
        title: [name for name in survey.ring.nodes if survey.engine(name) == engine]
        for engine, title in TITLES.items()
    }
    if nodes[TITLES[SQLITE]]:
        parts = [f"{title} on {join_words(names)}" for title, names in nodes.items() if names]
        shell.print(show.text(("Storage engine", "bold"), f": {'; '.join(parts)}."))
        shell.print()


def _site_table(survey: Survey, membership: Membership) -> Any:
    rows, states = [], survey.states()
    for site in site_statuses(survey, membership):
        up = sum(states[name] == "up" for name in site.nodes)
        serves = site.state == SERVING
        clients = show.text(SITE_CLIENTS[site.available] if serves else ("refused", "dim"))
        levels = (count or "–" for count in (site.r, site.w))
        rows.append((site.name, site.state, f"{up} of {len(site.nodes)}", site.n, *levels, clients))
    return show.table(("SITE", "STATE", ">NODES UP", ">N", ">R", ">W", "CLIENTS"), rows)


def print_lag(shell: Shell, lag: list[SiteLag]) -> None:
    """Print the bounds on the replication lag between sites."""
    shell.print(show.notes((("lag", "yellow" if x.blockers else "bold"), x.message) for x in lag))


def _print_duplicates(shell: Shell, survey: Survey) -> None:
    """Warn if the URL points to a duplicate process rather than the real member."""
    seeds = shell.connection.seeds()
    for duplicate in survey.duplicates():
        if duplicate.address in seeds:
            warning = (
                f": it uses that name, but the ring's {duplicate.name} is at {duplicate.member}."
            )
            shell.print(
                show.text((f"{duplicate.address} IS NOT {duplicate.name}", "bold red"), warning)
            )
            shell.print(show.text(f"It is not serving requests: {duplicate.fix}."))
            shell.print()


def _print_tombstones(shell: Shell, survey: Survey) -> None:
    """Report the tombstones, which KEYS includes, and what blocks their purge."""
    keys, since_ms, kept = survey.tombstones()
    if not keys:
        return
    shell.print("KEYS includes deleted keys whose tombstones have not been purged yet.")
    if kept:
        age = duration_text(time.time() - since_ms / 1000)
        what = plural(keys, "tombstone is", "tombstones are")
        why = "; ".join(kept.values())
        shell.print(show.text(f"{what} waiting to be purged, the oldest for {age}: {why}."))
    shell.print()


def _print_conflicts(shell: Shell, survey: Survey) -> None:
    """Report unresolved siblings. They are the application's concern, so health ignores them."""
    if keys := describe_conflicts(survey):
        shell.print(show.text(("Unresolved siblings", "bold yellow"), f" in {keys}."))
        shell.print("Without a merge function, a read raises ConflictError.")
        shell.notify(f"List the keys: {suggest.command('top', by='conflicts')}\n")


def _agreement(survey: Survey, membership: Membership) -> str:
    """Describe whether the responding nodes agree on the ring state."""
    sides = membership.sides()
    if sides:
        if len(sides) == 1:
            return "all agree"
        if membership.moving:  # views normally differ while partitions move
            return f"changing, {len(sides)} views"
        return f"not all agree ({sides_text(sides)})"
    versions = {reply["ring"]["version"] for reply in survey.replies.values()}
    return "all agree" if len(versions) == 1 else "not all agree" if versions else "unknown"


def _node_table(survey: Survey, membership: Membership) -> Any:
    shares = survey.shares()
    rows = [_member_row(survey, membership, name, shares[name]) for name in survey.names_by_site()]
    rows += [
        _unjoined_row(membership.members[name])
        for name in membership.unjoined
        if name not in survey.ring.nodes
    ]
    columns = ["NODE", "ADDRESS", "STATE", ">UPTIME", ">KEYS", ">PRIMARY", ">REPLICA", "HINTS HELD"]
    disks = {name: disk for name, reply in survey.replies.items() if (disk := reply["disk"])}
    if disks:
        free = {name: size_text(disk["free_bytes"]) for name, disk in disks.items()}
        columns.insert(-1, ">FREE")
        rows = [(*row[:-1], free.get(row[0], "–"), row[-1]) for row in rows]
    if any(membership.zone(row[0]) for row in rows):
        columns.insert(2, "ZONE")
        rows = [(*row[:2], show.text(membership.zone(row[0]) or "–"), *row[2:]) for row in rows]
    if survey.ring.is_multi_site:
        columns.insert(0, "SITE")
        rows = [(survey.ring.site_of(row[0]) or "–", *row) for row in rows]
    return show.table(columns, rows, spare=("PRIMARY", "UPTIME", "REPLICA", "FREE"))


def _member_row(
    survey: Survey, membership: Membership, name: str, shares: tuple[float, float]
) -> tuple[Any, ...]:
    reply = survey.replies.get(name)
    state = survey.state(name)
    shown = state.upper() if state == "down" else state
    silent_s = survey.silent_s(name)
    if state != "up" and silent_s is not None:
        shown += f" {duration_text(silent_s)}"
    if reply is not None and state == "up" and not reply["ready"]:
        shown += ", syncing"
    if reply is not None and reply["draining"]:
        shown += ", drained"
    if name in survey.outliers():
        shown += ", slow"
    return (
        name,
        str(survey.ring.nodes[name]),
        show.text((shown, show.STATE_STYLES[state]), *_transition(membership, name)),
        duration_text(reply["up_ms"] / 1000) if reply else "–",
        _keys(reply) if reply else "–",
        *(f"{100 * share:.1f} %" for share in shares),
        _hints_held(reply) if reply else "–",
    )


def _transition(membership: Membership, name: str) -> list[tuple[str, str]]:
    """Format a node's membership transition and the partitions it has yet to gain and lose."""
    transition = membership.transition(name)
    gains, loses = membership.pending_moves(name)
    parts = [(f", {transition}", "bold cyan")] if transition else []
    moves = " ".join([*([f"+{gains:,}"] if gains else []), *([f"−{loses:,}"] if loses else [])])
    if moves:
        parts.append((f" {moves}" if transition else f", {moves}", "cyan"))
    return parts


def _unjoined_row(member: reports.Member) -> tuple[Any, ...]:
    """Return the table row of a node that has not joined the ring."""
    state = member["state"]
    shown = show.text(
        (state.upper() if state == "down" else state, show.STATE_STYLES.get(state, "")),
        (", not joined", "dim"),
    )
    return (member["node"], member["address"], shown, *("–" for _ in range(5)))


def _keys(reply: reports.Status) -> str:
    """Format the key count, with "+" while counting is in progress."""
    return f"{reply['keys']:,}{'+' if reply.get('counting') else ''}"


def _hints_held(reply: reports.Status) -> str:
    held = [f"{count:,} → {hint_target}" for hint_target, count in reply["hints"].items() if count]
    return ", ".join(held) or "–"


def print_verdict(shell: Shell, health: Verdict, then: str = "") -> None:
    """Print the health summary, its problems and warnings, and the suggested next command."""
    shell.print(show.text((health.label, LEVEL_STYLES[health.level]), f": {health.sentence}"))
    if health.problems:
        shell.print(show.notes((("", ""), problem) for problem in health.problems))
    print_warnings(shell, health.warnings)
    if then:
        shell.notify(f"\nNext: {then}")


def print_warnings(shell: Shell, warnings: tuple[Finding, ...]) -> None:
    """Print the urgent findings that have no effect yet, and their fixes."""
    shown = warnings[:WARNINGS_SHOWN]
    for finding in shown:
        shell.print(show.text(("WARNING", "bold yellow"), f": {finding.message}."))
    if more := len(warnings) - len(shown):
        shell.print(f"{suggest.command('doctor')} shows {plural(more, 'more warning')}.")
    for fix in dict.fromkeys(finding.fix for finding in shown):
        shell.print(show.text(("Fix", "bold"), f": {fix}"))


def _next_step(survey: Survey, membership: Membership) -> str:
    """Suggest the next command for a healthy ring."""
    if membership.staged:
        return suggest.command("cluster plan")
    running = [name for name in membership.unjoined if membership.members[name]["state"] == "up"]
    site = "SITE" if survey.ring.is_multi_site else None
    return suggest.command("cluster join", running[0], site=site) if running else ""


# --- hints --------------------------------------------------------------------------------------


@command(
    examples="""
    dynamo hints
    dynamo hints --json
    """
)
def hints(shell: Shell) -> None:
    """Show the writes awaiting hinted handoff.

    A hint is a write stored for a replica that was unavailable. It is delivered when that replica
    returns, and removed once the replica has it on disk.
    """
    survey = collect_survey(shell.connection)
    replies = query_responding(shell.connection, survey, reports.HINTS)
    total = sum(hint["count"] for reply in replies.values() for hint in reply["hints"])
    if shell.json:
        shell.emit({"hints": total, "nodes": list(replies.values()), "silent": survey.silent})
        return
    shell.print(show.text(_hint_summary(survey, replies, total)))
    rows = list(_hint_rows(survey, replies))
    if rows:
        shell.print()
        columns = ("HELD BY", "FOR", "SEEN AS", ">HINTS", ">BYTES", ">OLDEST")
        shell.print(show.table(columns, rows))


def _hint_rows(survey: Survey, replies: dict[str, reports.Hints]) -> Any:
    for name, reply in replies.items():
        for hint in reply["hints"]:
            # The holder's own view: that is what its delivery waits for.
            state = survey.replies[name]["peers"].get(hint["home"], "down")
            since = hint["oldest_wall_ms"]
            yield (
                name,
                hint["home"],
                show.text((state.upper() if state == "down" else state, show.STATE_STYLES[state])),
                f"{hint['count']:,}",
                size_text(hint["bytes"]),
                duration_text(time.time() - since / 1000) if since else "–",
            )


def _hint_summary(survey: Survey, replies: dict[str, reports.Hints], total: int) -> str:
    waiting: Counter[str] = Counter()
    for hint in (hint for reply in replies.values() for hint in reply["hints"]):
        waiting[hint["home"]] += hint["count"]
    refused = sum(reply["refused"] for reply in replies.values())
    counting = [name for name, reply in survey.replies.items() if reply["hints_uncounted"]]
    if not total and (refused or counting or survey.unavailable or survey.disk_full):
        text = "No pending hints."
    elif not total:
        text = "No pending hints: every write has reached all its replicas or is in flight."
    else:
        size = sum(hint["bytes"] for reply in replies.values() for hint in reply["hints"])
        hint_targets = sorted(waiting, key=natural_order)
        each = join_words(
            f"{waiting[hint_target]:,} for {hint_target}" for hint_target in hint_targets
        )
        text = f"{plural(total, 'hint')} pending ({size_text(size)})"
        text += f" for {hint_targets[0]}." if len(hint_targets) == 1 else f": {each}."
    created = sum(reply["created"] for reply in replies.values())
    delivered = sum(reply["delivered"] for reply in replies.values())
    text += f" Since the nodes started: {created:,} created, {delivered:,} delivered"
    text += f", {refused:,} refused." if refused else "."
    if rerouted := sum(reply["rerouted"] for reply in replies.values()):
        text += f" {rerouted:,} rerouted after ownership changes."
    if counting:
        text += f" Still counting: {join_words(counting)}."
    if survey.silent:
        text += f" Not counted: {join_words(survey.silent)}, which did not respond."
    return text
