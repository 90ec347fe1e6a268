"""`dynamo cluster`: stage membership changes, review them as one plan, and commit it.

Only `commit` changes ownership, and it fails if the plan differs from the one reviewed.
"""

from __future__ import annotations

from collections.abc import Sequence

import click

from dynamo.admin import suggest
from dynamo.admin.access_keys import missing_admission
from dynamo.admin.changes import (
    CHANGE_S,
    REPLICAS_MAX,
    SCATTER_WIDTH_MAX,
    ContactNode,
    abandoned_nodes,
    await_discovery,
    await_lockouts,
    check_change,
    check_known,
    check_plan,
    check_site,
    choose_contact,
    clear_staged,
    commit_plan,
    describe_change,
    fetch_plan,
    membership_change,
    replicas_change,
    scatter_width_change,
    send_change,
    site_names,
    stage_change,
    staged_for,
)
from dynamo.admin.errors import Refused
from dynamo.admin.progress import ignore_progress
from dynamo.admin.tasks import running_task
from dynamo.cli.common import show
from dynamo.cli.common.changing import (
    ALLOW_FULL_DISK,
    DRY_RUN,
    YES,
    check_dry_run,
    confirm,
    print_staged,
)
from dynamo.cli.common.shared import Shell, command, group
from dynamo.client.formatting import escaped, join_words, plural
from dynamo.core.base import reports
from dynamo.core.base.config import check_site_name

WEIGHT = click.IntRange(1, 1 << 20)
NODE = click.argument("node", metavar="NODE")
FORCE = click.option(
    "--force",
    is_flag=True,
    help="Remove the node even if too few replicas remain. Acknowledged writes may be lost "
    "permanently.",
)
DISCARD = click.option(
    "--discard",
    is_flag=True,
    help="If the removed node ever comes back, discard its data instead of quarantining it.",
)
IF_NEEDED = click.option(
    "--if-needed", is_flag=True, help="Succeed without a change if there is nothing to do."
)
DISCOVERY_HELP = {
    "timeout": "How long to wait for the ring to discover a new node. Default: 5s. It also "
    f"limits the wait for each response, to at most {CHANGE_S:g}s."
}
PLAN_DIGITS_MIN = 4


def _site_name(_context: object, _parameter: object, name: str | None) -> str | None:
    try:
        return None if name is None else check_site_name(name)
    except ValueError as error:
        raise click.UsageError(str(error)) from None


@group(
    examples="""
    dynamo cluster join n4             stage adding n4
    dynamo cluster leave n2            stage decommissioning n2
    dynamo cluster replicas 5          stage a replication factor of 5
    dynamo cluster plan                review the transfers and risks
    dynamo cluster commit              apply the plan
    """
)
def cluster() -> None:
    """Change the ring's nodes, sites and replication factor.

    First stage one or more changes, then review them with `plan`, and apply them with `commit`.
    `dynamo tasks` shows their progress.
    """


# --- stage ----------------------------------------------------------------------------------------


@command(
    short_help="Stage adding nodes to the ring",
    examples="""
    dynamo cluster join n4
    dynamo cluster join n4 n5 --timeout 2m    wait for both to start
    dynamo cluster join n4 --weight 2    a machine twice as large
    dynamo cluster join n4 --site us     in another data centre
    """,
    common_help=DISCOVERY_HELP,
)
@NODE
@click.argument("others", metavar="[NODE]...", nargs=-1)
@click.option(
    "--weight", type=WEIGHT, help="The node's share of data, relative to other nodes. Default: 1."
)
@click.option(
    "--site",
    metavar="NAME",
    callback=_site_name,
    help="The node's site, which may be new. Required if the ring has several sites.",
)
@IF_NEEDED
@DRY_RUN
def join(
    shell: Shell,
    node: str,
    others: tuple[str, ...],
    weight: int | None,
    site: str | None,
    if_needed: bool,
    dry_run: bool,
) -> None:
    """Stage adding each NODE to the ring.

    First start the nodes with files from `dynamo config init --join`, or with `dynamo node start
    --join`. If they have only just started, the command waits for the ring to discover them.

    The options apply to every NODE. All nodes are checked before any is staged.
    """
    nodes = node, *others
    contact = _contact_for_join(shell, nodes, dry_run)
    changes = [membership_change("join", name, weight=weight, site=site) for name in nodes]
    if len(changes) == 1:
        _stage(shell, contact, changes[0], if_needed, dry_run)
        return
    if site:
        site_names(shell.connection, contact)  # waits until the contact reports its sites
    for change in changes:
        if not dry_run:
            body = {**change, "if_needed": if_needed}
            check_change(shell.connection, contact, reports.STAGE, body)
        check_known(contact, change["node"])  # `check_change` needs an admin key
    _stage_all(shell, contact, changes, if_needed, dry_run)


@command(
    short_help="Stage decommissioning a running node",
    examples="""
    dynamo cluster leave n2
    dynamo cluster leave n2 --dry-run
    """,
)
@NODE
@IF_NEEDED
@DRY_RUN
def leave(shell: Shell, node: str, if_needed: bool, dry_run: bool) -> None:
    """Stage decommissioning NODE, which hands off its data and leaves the ring.

    The node must be up. If it is permanently down, use `remove` or `replace`.
    """
    _stage(
        shell,
        choose_contact(shell.connection),
        membership_change("leave", node),
        if_needed,
        dry_run,
    )


@command(
    short_help="Stage removing a node or site that is permanently down",
    examples="""
    dynamo cluster remove n4             rebuild its replicas from the other nodes
    dynamo cluster remove n4 --force     even if acknowledged writes may be lost
    dynamo cluster remove --site us --force    all nodes of a destroyed site
    """,
)
@click.argument("node", metavar="[NODE]", default="")
@click.option(
    "--site",
    metavar="NAME",
    callback=_site_name,
    help="Remove every node of this site instead. Requires --force.",
)
@FORCE
@DISCARD
@IF_NEEDED
@DRY_RUN
@YES
def remove(
    shell: Shell,
    node: str,
    site: str | None,
    force: bool,
    discard: bool,
    if_needed: bool,
    dry_run: bool,
    yes: bool,
) -> None:
    """Stage removing NODE, or a whole site, which is permanently down.

    Its replicas are rebuilt from the remaining ones. If it comes back, it quarantines its data.
    Only a node with an empty data directory can reuse its name. For a node that is up, use `leave`.
    """
    if bool(node) == bool(site):
        raise click.UsageError("specify either NODE or --site")
    contact = await_lockouts(shell.connection, choose_contact(shell.connection))
    change = membership_change("remove", node, site=site, force=force, discard=discard)
    if not site:
        _preview(shell, contact, change, if_needed, yes or dry_run)
    elif not if_needed or site in site_names(shell.connection, contact):
        _preview_site(shell, contact, change, if_needed, yes or dry_run)
    _stage(shell, contact, change, if_needed, dry_run)


@command(
    short_help="Stage replacing a node with a new one",
    examples="""
    dynamo cluster replace n2 n6         n6 takes over the partitions of n2
    dynamo cluster replace n2 --by n6    the same
    """,
    common_help=DISCOVERY_HELP,
)
@NODE
@click.argument("newcomer", metavar="[NEWCOMER]", default="")
@click.option(
    "--by", metavar="NEWCOMER", default="", help="The replacement node, instead of the argument."
)
@FORCE
@DISCARD
@IF_NEEDED
@DRY_RUN
@YES
def replace(
    shell: Shell,
    node: str,
    newcomer: str,
    by: str,
    force: bool,
    discard: bool,
    if_needed: bool,
    dry_run: bool,
    yes: bool,
) -> None:
    """Stage replacing NODE with NEWCOMER. No other node's ownership changes.

    If NODE is up, it hands off its data. If it is permanently down, the data is copied from the
    other replicas. Like `join`, the command waits for the ring to discover NEWCOMER.
    """
    if bool(newcomer) == bool(by):
        raise click.UsageError(
            "specify exactly one replacement: "
            f"{suggest.command('cluster replace', node, 'NEWCOMER')}"
        )
    contact = await_lockouts(shell.connection, _contact_for_join(shell, [newcomer or by], dry_run))
    change = membership_change("replace", node, by=newcomer or by, force=force, discard=discard)
    if force or discard:
        _preview(shell, contact, change, if_needed, yes or dry_run)
    _stage(shell, contact, change, if_needed, dry_run)


@command(
    short_help="Stage changing a node's share of the data",
    examples="""
    dynamo cluster reweight n3 2         twice the share of a node of weight 1
    """,
)
@NODE
@click.argument("weight", type=WEIGHT)
@IF_NEEDED
@DRY_RUN
def reweight(shell: Shell, node: str, weight: int, if_needed: bool, dry_run: bool) -> None:
    """Stage a new WEIGHT for NODE, which sets its share of data relative to other nodes."""
    change = membership_change("reweight", node, weight=weight)
    _stage(shell, choose_contact(shell.connection), change, if_needed, dry_run)


@command(
    short_help="Stage changing the replication factor",
    examples="""
    dynamo cluster replicas 5            five replicas of each key
    dynamo cluster replicas us=3         three replicas in the site us
    dynamo cluster replicas us=3 eu=0    and retire the site eu
    """,
)
@click.argument("counts", metavar="N|SITE=N...", nargs=-1, required=True)
@IF_NEEDED
@DRY_RUN
def replicas(shell: Shell, counts: tuple[str, ...], if_needed: bool, dry_run: bool) -> None:
    """Stage a new replication factor N for the ring, or for each given SITE.

    A ring with several sites requires SITE. A count of 0 retires the site: its nodes hand off their
    data, and remain members until they `leave`.
    """
    by_site = dict(map(_parse_count, counts))
    if len(by_site) < len(counts) or (None in by_site and len(counts) > 1):
        raise click.UsageError("give either one N, or SITE=N once for each site")
    # Largest first, so that a site has replicas at every step.
    ordered = sorted(by_site.items(), key=lambda item: -item[1])
    changes = [replicas_change(count, site) for site, count in ordered]
    contact = choose_contact(shell.connection)
    known = [*site_names(shell.connection, contact), *(x.get("site") for x in contact.staged)]
    for site, count in by_site.items():
        if site and (count or not if_needed):  # a retired site may be gone
            check_site(dict.fromkeys(filter(None, known)), site)
    _stage_all(shell, contact, changes, if_needed, dry_run)


def _parse_count(text: str) -> tuple[str | None, int]:
    """Parse N or SITE=N."""
    site, equals, count = text.rpartition("=")
    least = 0 if equals else 1
    if count not in map(str, range(least, REPLICAS_MAX + 1)):
        raise click.UsageError(
            f"expected N or SITE=N, where N is from {least} to {REPLICAS_MAX}, not {text!r:.50}"
        )
    return _site_name(None, None, site if equals else None), int(count)


@command(
    "scatter-width",
    short_help="Stage limiting the peers that share data with each node",
    examples="""
    dynamo cluster scatter-width 4              at most four peers per node
    dynamo cluster scatter-width 4 --site us    in the site us
    dynamo cluster scatter-width off            no limit, as in a new ring
    """,
)
@click.argument("width", metavar="PEERS|off")
@click.option(
    "--site",
    metavar="NAME",
    callback=_site_name,
    help="The site to change. Required if the ring has several sites.",
)
@IF_NEEDED
@DRY_RUN
def scatter_width(
    shell: Shell, width: str, site: str | None, if_needed: bool, dry_run: bool
) -> None:
    """Stage a limit on the number of PEERS that share data with each node.

    A large ring then has few replica sets and primaries, so concurrent writes need less CPU time,
    but a lost node is rebuilt from fewer peers. With N=3, use 4. Later changes keep the limit.
    """
    if width not in ("off", *map(str, range(1, SCATTER_WIDTH_MAX + 1))):
        raise click.UsageError(
            f"expected a number of peers from 1 to {SCATTER_WIDTH_MAX}, or off, not {width!r:.50}"
        )
    change = scatter_width_change(None if width == "off" else int(width), site)
    _stage(shell, choose_contact(shell.connection), change, if_needed, dry_run)


def _contact_for_join(shell: Shell, nodes: Sequence[str], dry_run: bool) -> ContactNode:
    """Choose a contact, and wait for it to discover the new nodes."""
    connection, names = shell.connection, list(dict.fromkeys(filter(None, nodes)))
    timeout = shell.timeout
    shell.timeout = timeout and min(timeout, CHANGE_S)  # a query waits this long for a dead member
    contact = choose_contact(connection)
    if not dry_run and (unknown := [x for x in names if not contact.knows(x)]):
        shell.notify(f"Waiting for the ring to discover {escaped(join_words(unknown))}.")
        if timeout and (refusal := missing_admission(connection, contact, names)):
            shell.warn(f"{refusal}. In another terminal, run: {refusal.then}")
        with shell.progress_callback() as display:
            progress = display if timeout else ignore_progress
            contact = await_discovery(connection, contact, names, timeout, progress)
    if refusal := missing_admission(connection, contact, names):
        raise refusal
    return contact


def _preview(
    shell: Shell, contact: ContactNode, change: reports.StagedChange, if_needed: bool, yes: bool
) -> None:
    """Show the effect of removing a node, and ask the user to confirm its name."""
    from dynamo.cli.change.removing import preview

    node = change["node"]
    check_known(contact, node)
    if _is_still_up(shell, contact, [node], change, if_needed):
        return
    preview(shell, node, change.get("force", False), change.get("discard", False))
    confirm(shell, node, yes, f"{node} will be removed permanently when this is committed")


def _preview_site(
    shell: Shell, contact: ContactNode, change: reports.StagedChange, if_needed: bool, yes: bool
) -> None:
    """Show what removing a site may lose, and ask the user to confirm its name."""
    from dynamo.cli.change.removing import preview_site

    site = change["site"]
    check_site(site_names(shell.connection, contact), site)
    if not change.get("force"):
        return  # the ring rejects this change
    nodes = [name for name, member in contact.members.items() if member["site"] == site]
    if _is_still_up(shell, contact, nodes, change, if_needed):
        return
    preview_site(shell, site)
    confirm(shell, site, yes, f"The site {site} will be removed permanently when this is committed")


def _is_still_up(
    shell: Shell,
    contact: ContactNode,
    nodes: list[str],
    change: reports.StagedChange,
    if_needed: bool,
) -> bool:
    """Return whether one of the nodes is up. Raises Refused if the ring rejects the change for it.

    A node may have gone down since the contact was chosen, and its removal must then be confirmed.
    """

    def is_any_up(view: ContactNode) -> bool:
        return any(view.members[name]["state"] == "up" for name in nodes if name in view.members)

    if not is_any_up(contact):
        return False
    check_change(shell.connection, contact, reports.STAGE, {**change, "if_needed": if_needed})
    return is_any_up(choose_contact(shell.connection))


def _stage(
    shell: Shell, contact: ContactNode, change: reports.StagedChange, if_needed: bool, dry_run: bool
) -> None:
    """Stage one change and list all staged changes. A dry run only checks and describes it."""
    if dry_run:
        if if_needed and _reported_done(shell, contact, [change]):
            return
        if change["node"]:
            check_known(contact, change["node"])
        check_dry_run(shell, contact, reports.STAGE, {**change, "if_needed": if_needed})
        shell.print_result({"would_stage": change}, f"Would stage: {describe_change(change)}.", "")
        return
    _print_staged(shell, [stage_change(shell.connection, contact, change, if_needed)])


def _stage_all(
    shell: Shell,
    contact: ContactNode,
    changes: list[reports.StagedChange],
    if_needed: bool,
    dry_run: bool,
) -> None:
    """Like `_stage`, for several changes. A dry run prints them as a JSON array."""
    if dry_run:
        if if_needed and _reported_done(shell, contact, changes):
            return
        for change in changes:
            check_dry_run(shell, contact, reports.STAGE, {**change, "if_needed": if_needed})
        described = join_words(map(describe_change, changes))
        shell.print_result({"would_stage": changes}, f"Would stage: {described}.", "")
        return
    _print_staged(shell, [stage_change(shell.connection, contact, x, if_needed) for x in changes])


def _reported_done(shell: Shell, contact: ContactNode, changes: list[reports.StagedChange]) -> bool:
    """If the ring is already in the state that these changes request, say so and return True."""
    results = [send_change(shell.connection, contact, reports.CHECK, change) for change in changes]
    if is_done := all(result["unchanged"] for result in results):
        _print_staged(shell, results)
    return is_done


def _print_staged(shell: Shell, results: list[reports.StageResult]) -> None:
    staged = results[-1]["staged"]
    if all(result.get("unchanged") for result in results):
        shell.print_result(results[-1], "The ring is already in this state.", "")
    elif shell.json:
        shell.emit({"staged": staged})
    else:
        print_staged(shell, staged)
        shell.notify(f"\nNothing has changed yet. Next: {suggest.command('cluster plan')}")


# --- plan, commit, clear --------------------------------------------------------------------------


@command(
    short_help="Show the transfers and risks of the staged changes",
    examples="""
    dynamo cluster plan
    dynamo cluster plan --json | jq .bytes
    """,
)
def plan(shell: Shell) -> None:
    """Show the transfers and risks of the staged changes, without applying them.

    The plan lists ownership before and after, the bytes to move, the time at the transfer rate
    limit, the failures that would break a quorum during the change, and any violated placement
    rules. It warns of nodes that lack the disk space for what they receive, of replicas that share
    a host, and of nodes that a small zone overloads.
    """
    from dynamo.cli.change import planview

    contact = choose_contact(shell.connection)
    try:
        report = fetch_plan(shell.connection, contact)
    except Refused as refusal:
        if contact.staged:
            raise
        text = f"There is nothing to plan: {refusal}."
        for warning in _host_warnings(shell, contact):
            shell.warn(warning)
        shell.print_result({"plan": "", "staged": []}, text, "dynamo cluster --help")
        return
    if shell.json:
        notes = planview.commit_notes(report)  # the report has fields for the other labels
        shell.add_warnings(text for (label, _), text in notes if label == "note")
        shell.emit(report)
        return
    planview.draw(shell, report)
    shell.notify(
        "\nNothing has changed yet. Apply: "
        f"{suggest.command('cluster commit', report['plan'])}\n                         Clear: "
        f"{suggest.command('cluster clear')}"
    )


def _host_warnings(shell: Shell, contact: ContactNode) -> list[str]:
    """Describe the replicas that share a host now, unless a running change is moving them."""
    from dynamo.admin.health.deployment_checks import shared_hosts

    ring = shell.connection.ring()
    sites = {x.name: ring.of_site(x) for x in ring.sites} if ring.is_multi_site else {"": ring}
    warnings = [
        f"{site and f'in {site}, '}{finding.what}. To separate them, {finding.fix}"
        for site, part in sites.items()
        if (finding := shared_hosts(part, contact.members))
    ]
    return [] if warnings and running_task(shell.connection, contact) else warnings


@command(
    short_help="Apply the staged changes",
    examples="""
    dynamo cluster commit 3f9a21c40b77d015    commit exactly this plan
    dynamo cluster commit                     show the plan and ask to confirm
    dynamo cluster commit --yes --wait        commit without asking, then wait
    """,
    common_help={"timeout": "Limit on each request, and on --wait, which has none by default."},
)
@click.argument("plan", metavar="[PLAN]", default="")
@click.option("--wait", is_flag=True, help="Wait for the task, as `dynamo tasks --wait` does.")
@IF_NEEDED
@DRY_RUN
@ALLOW_FULL_DISK
@YES
def commit(
    shell: Shell, plan: str, wait: bool, if_needed: bool, dry_run: bool, yes: bool
) -> int | None:
    """Apply the staged changes as a background task.

    PLAN is the id printed by `plan`, or a prefix of it. If the ring has changed since that plan,
    nothing is applied. A plan that may lose data is shown first and must be confirmed by typing the
    node names. One that lowers a replication factor is also shown and must be confirmed. Every
    warning of the plan is printed. A plan that would end a quorum while a node is down is refused.
    One that does not fit on a disk needs --allow-full-disk or a confirmation at a terminal, unless
    it removes or replaces a node that is down.

    With --if-needed and no PLAN, it is not an error if nothing is staged, and --wait then waits for
    a task that is still running.
    """
    from dynamo.cli.change import planview
    from dynamo.cli.change.tasks import follow_task

    if plan and len(plan) < PLAN_DIGITS_MIN:
        raise click.UsageError(f"{plan!r} is too short: give at least {PLAN_DIGITS_MIN} digits")
    contact = choose_contact(shell.connection)
    try:
        report = fetch_plan(shell.connection, contact, plan)
    except Refused as refusal:
        if plan or not if_needed or refusal.code != "nothing_staged":
            raise
        if wait and not dry_run and (task := running_task(shell.connection, contact)):
            return follow_task(shell, task)
        shell.print_result({"plan": "", "staged": []}, "Nothing is staged.", "")
        return None
    shell.add_warnings(text for _, text in planview.commit_notes(report))
    is_risky = report["loss"] or report["lowered"]
    if not shell.json and (dry_run or (not yes and (not plan or is_risky))):
        planview.draw(shell, report)
        shell.print()
    elif not shell.json and (notes := planview.commit_notes(report)):
        shell.notify(show.notes(notes))
    if dry_run:
        check_dry_run(shell, contact, reports.COMMIT, {"plan": report["plan"]})
        summary = {"would_commit": report["plan"], "arcs": report["arcs"], "moves": report["moves"]}
        shell.print_result(summary, "Nothing was changed: this was a dry run.", "")
        return None
    _confirm_plan(shell, report, plan, yes)
    check_plan(shell.connection, report)
    return _print_committed(shell, commit_plan(shell.connection, contact, report), wait)


def _confirm_plan(shell: Shell, report: reports.Plan, given_id: str, yes: bool) -> None:
    """Confirm a lossy plan by node names, and one that lowers N or has no id by "yes"."""
    if abandoned := abandoned_nodes(report):
        confirm(shell, " ".join(abandoned), yes, "This may lose acknowledged writes")
    elif report["lowered"]:
        confirm(shell, "yes", yes, "This lowers a replication factor")
    elif not given_id:
        confirm(shell, "yes", yes, "The plan above will be applied")


def _print_committed(shell: Shell, committed: reports.Committed, wait: bool) -> int | None:
    from dynamo.cli.change.tasks import follow_task

    task = committed["task"]
    if wait:
        shell.notify(f"Committed as task {task}.")
        return follow_task(shell, task)
    text = (
        f"Committed as task {task}: {plural(committed['arcs'], 'partition')} will be reassigned, "
        f"{plural(committed['moves'], 'replica')} will move."
    )
    shell.print_result(
        committed,
        text,
        f"{suggest.command('tasks', task, wait=True)}, or {suggest.command('transfers')}",
    )
    return None


@command(
    short_help="Discard the staged changes",
    examples="""
    dynamo cluster clear
    dynamo cluster clear n4              only the change staged for n4
    dynamo cluster clear us              only the changes staged for the site us
    """,
)
@click.argument("node", metavar="[NODE|SITE]", default="")
@DRY_RUN
def clear(shell: Shell, node: str, dry_run: bool) -> None:
    """Discard all staged changes, or only those for NODE or SITE.

    To stop a committed change, use `dynamo tasks --abort`.
    """
    contact = choose_contact(shell.connection)
    cleared = staged_for(shell.connection, contact, node)
    if not cleared:
        whose = f" for {node}" if node else ""
        shell.print_result(
            {"forgotten": [], "staged": contact.staged}, f"Nothing is staged{whose}.", ""
        )
        return
    described = join_words(describe_change(change) for change in cleared)
    if dry_run:
        shell.print_result({"would_forget": cleared}, f"Would clear: {described}.", "")
        return
    left = clear_staged(shell.connection, contact, node)
    shell.print_result({"forgotten": cleared, "staged": left}, f"Cleared: {described}.", "")


STAGING = (join, leave, remove, replace, reweight, replicas, scatter_width)
for verb in (*STAGING, plan, commit, clear):
    cluster.add_command(verb)
