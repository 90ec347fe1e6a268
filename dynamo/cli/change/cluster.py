"""`dynamo cluster`: stage membership changes, review them as one plan, and commit it.

Only `commit` changes ownership, and it fails if the plan differs from the one reviewed.
"""

from __future__ import annotations

from collections.abc import Mapping
from difflib import get_close_matches
from typing import Any, cast

import click

from dynamo.admin import suggest
from dynamo.admin.errors import Refused
from dynamo.cli.common.changing import (
    DRY_RUN,
    YES,
    Contact,
    await_heard,
    change,
    confirm,
    contact,
    print_staged,
    words,
)
from dynamo.cli.common.shared import HelpFirst, Shell, command, group
from dynamo.cli.nodes.config import init as init_of_config
from dynamo.client.formatting import join_words, plural
from dynamo.core.base import reports

WEIGHT = click.IntRange(1, 1 << 20)
NODE = click.argument("node", metavar="NODE")
FORCE = click.option(
    "--force",
    is_flag=True,
    help="Remove the node even if too few replicas remain. Acknowledged writes may be lost "
    "permanently.",
)
DISCARD = click.option(
    "--discard", is_flag=True, help="Ignore the removed node's data if it ever comes back."
)
PLAN_DIGITS_MIN = 4


@group(
    examples="""
    dynamo cluster join n4             stage adding n4
    dynamo cluster leave n2            stage decommissioning n2
    dynamo cluster plan                review the transfers and risks
    dynamo cluster commit              apply the plan
    """
)
def cluster() -> None:
    """Add, remove and replace nodes: stage changes, review the plan, then commit it."""


# --- stage ----------------------------------------------------------------------------------------


@command(
    short_help="Stage adding a node to the ring",
    examples="""
    dynamo cluster join n4
    dynamo cluster join n4 --weight 2    a machine twice as large
    """,
)
@NODE
@click.option(
    "--weight", type=WEIGHT, help="The node's share of data, relative to other nodes. Default: 1."
)
@DRY_RUN
def join(shell: Shell, node: str, weight: int | None, dry_run: bool) -> None:
    """Stage adding NODE to the ring.

    First start the node with a file from `dynamo config init --join`, or with `dynamo node start
    --join`. If it has only just started, the command waits for the ring to discover it.
    """
    at = await_heard(shell, "" if dry_run else node)
    _stage(shell, at, {"verb": "join", "node": node, "weight": weight}, dry_run)


@command(
    short_help="Stage decommissioning a running node",
    examples="""
    dynamo cluster leave n2
    dynamo cluster leave n2 --dry-run
    """,
)
@NODE
@DRY_RUN
def leave(shell: Shell, node: str, dry_run: bool) -> None:
    """Stage decommissioning NODE, which hands off its data and leaves the ring.

    The node must be up. If it is permanently down, use `remove` or `replace`.
    """
    _stage(shell, contact(shell), {"verb": "leave", "node": node}, dry_run)


@command(
    short_help="Stage removing a node that is permanently down",
    examples="""
    dynamo cluster remove n4             rebuild its replicas from the other nodes
    dynamo cluster remove n4 --force     even if acknowledged writes may be lost
    """,
)
@NODE
@FORCE
@DISCARD
@DRY_RUN
@YES
def remove(shell: Shell, node: str, force: bool, discard: bool, dry_run: bool, yes: bool) -> None:
    """Stage removing NODE, which is permanently down.

    Its replicas are rebuilt from the remaining ones. Only a node with an empty data directory can
    reuse its name. For a node that is up, use `leave`.
    """
    at = contact(shell)
    _preview(shell, at, node, force, discard, yes or dry_run)
    body = {"verb": "remove", "node": node, "force": force, "discard": discard}
    _stage(shell, at, body, dry_run)


@command(
    short_help="Stage replacing a node with a new one",
    examples="""
    dynamo cluster replace n2 n6         n6 takes over the partitions of n2
    dynamo cluster replace n2 --by n6    the same
    """,
)
@NODE
@click.argument("newcomer", metavar="[NEWCOMER]", default="")
@click.option("--by", metavar="NEWCOMER", default="", help="The replacement node.")
@FORCE
@DISCARD
@DRY_RUN
@YES
def replace(
    shell: Shell,
    node: str,
    newcomer: str,
    by: str,
    force: bool,
    discard: bool,
    dry_run: bool,
    yes: bool,
) -> None:
    """Stage replacing NODE with NEWCOMER. No other node's ownership changes.

    If NODE is up, it hands off its data. If it is permanently down, the data is copied from the
    other replicas.
    """
    if bool(newcomer) == bool(by):
        raise click.UsageError(
            "specify exactly one replacement: "
            f"{suggest.command('cluster replace', node, 'NEWCOMER')}"
        )
    at = await_heard(shell, "" if dry_run else newcomer or by)
    body = {"verb": "replace", "node": node, "by": newcomer or by}
    if force or discard:
        _preview(shell, at, node, force, discard, yes or dry_run)
    _stage(shell, at, body | {"force": force, "discard": discard}, dry_run)


@command(
    short_help="Stage changing a node's share of the data",
    examples="""
    dynamo cluster reweight n3 2         twice the share of a node of weight 1
    """,
)
@NODE
@click.argument("weight", type=WEIGHT)
@DRY_RUN
def reweight(shell: Shell, node: str, weight: int, dry_run: bool) -> None:
    """Stage a new WEIGHT for NODE, which sets its share of data relative to other nodes."""
    _stage(shell, contact(shell), {"verb": "reweight", "node": node, "weight": weight}, dry_run)


def _preview(shell: Shell, at: Contact, node: str, force: bool, discard: bool, yes: bool) -> None:
    """Show the effect of removing a node, and ask the user to confirm its name."""
    from dynamo.cli.change.removing import preview

    _check_name(at, node)
    if at.members[node]["state"] == "up":
        return  # the ring rejects this change and suggests an alternative
    preview(shell, node, force, discard)
    confirm(shell, node, yes, f"{node} will be removed permanently when this is committed")


def _stage(shell: Shell, at: Contact, body: Mapping[str, Any], dry_run: bool) -> None:
    """Stage one change and list all staged changes. A dry run only describes the change."""
    given = {name: value for name, value in body.items() if value not in (False, None)}
    wanted = cast(reports.StagedChange, given)
    if dry_run:
        _check_name(at, body["node"])
        shell.print_result({"would_stage": wanted}, f"Would stage: {words(wanted)}.", "")
        return
    staged = change(shell, at, reports.STAGE, wanted)["staged"]
    if shell.json:
        shell.emit({"staged": staged})
        return
    print_staged(shell, staged)
    shell.say(f"\nNothing has changed yet. Next: {suggest.command('cluster plan')}")


def _check_name(at: Contact, node: str) -> None:
    if node not in at.members:
        close = get_close_matches(node, at.members, 1)
        guess = f"did you mean {close[0]}?" if close else f"known: {', '.join(at.members)}"
        raise Refused(f"unknown node {node!r}; {guess}")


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
    rules.
    """
    from dynamo.cli.change import planview

    at = contact(shell)
    try:
        made = change(shell, at, reports.PLAN, {})
    except Refused as refusal:
        if at.staged:
            raise
        text = f"There is nothing to plan: {refusal}."
        shell.print_result({"plan": "", "staged": []}, text, "dynamo cluster --help")
        return
    if shell.json:
        shell.emit(made)
        return
    planview.draw(shell, made)
    shell.say(
        "\nNothing has changed yet. Apply: "
        f"{suggest.command('cluster commit', made['plan'])}\n                         Clear: "
        f"{suggest.command('cluster clear')}"
    )


@command(
    short_help="Apply the staged changes",
    examples="""
    dynamo cluster commit 3f9a21c40b77d015    commit exactly this plan
    dynamo cluster commit                     show the plan and ask to confirm
    dynamo cluster commit --yes --wait        commit without asking, then wait
    """,
)
@click.argument("plan", metavar="[PLAN]", default="")
@click.option("--wait", is_flag=True, help="Wait for the task to finish.")
@DRY_RUN
@YES
def commit(shell: Shell, plan: str, wait: bool, dry_run: bool, yes: bool) -> int | None:
    """Apply the staged changes as a background task.

    PLAN is the id printed by `plan`, or a prefix of it. If the ring has changed since that plan,
    nothing is applied. A plan that may lose data is shown first and must be confirmed by typing the
    node names.
    """
    from dynamo.cli.change import planview

    if plan and len(plan) < PLAN_DIGITS_MIN:
        raise click.UsageError(f"{plan!r} is too short: give at least {PLAN_DIGITS_MIN} digits")
    at = contact(shell)
    made = change(shell, at, reports.PLAN, {})
    if not made["plan"].startswith(plan):
        raise Refused(
            f"the ring or the staged changes have changed since plan {plan}: nothing was committed",
            then=suggest.command("cluster plan"),
        )
    if not shell.json and (dry_run or not yes) and (dry_run or not plan or made.get("loss")):
        planview.draw(shell, made)
        shell.print()
    if dry_run:
        told = {"would_commit": made["plan"], "arcs": made["arcs"], "moves": made["moves"]}
        shell.print_result(told, "Nothing was changed: this was a dry run.", "")
        return None
    _confirm_plan(shell, made, plan, yes)
    return _committed(shell, change(shell, at, reports.COMMIT, {"plan": made["plan"]}), wait)


def _confirm_plan(shell: Shell, made: reports.Plan, given: str, yes: bool) -> None:
    """Confirm a lossy plan by node names, and a plan given without an id by "yes"."""
    if made.get("loss"):
        gone = [change["node"] for change in made["staged"] if change.get("force")]
        gone = gone or [change["node"] for change in made["staged"]]
        confirm(shell, " ".join(gone), yes, "This may lose acknowledged writes")
    elif not given:
        confirm(shell, "yes", yes, "The plan above will be applied")


def _committed(shell: Shell, told: reports.Committed, wait: bool) -> int | None:
    from dynamo.cli.change.tasks import follow

    task = told["task"]
    if wait:
        shell.say(f"Committed as task {task}.")
        return follow(shell, task)
    text = f"Committed as task {task}: {plural(told['arcs'], 'partition')} will change owners, "
    text += f"{plural(told['moves'], 'replica')} will move."
    shell.print_result(
        told,
        text,
        f"{suggest.command('tasks', task, wait=True)}, or {suggest.command('transfers')}",
    )
    return None


@command(
    short_help="Discard the staged changes",
    examples="""
    dynamo cluster clear
    dynamo cluster clear n4              only the change staged for n4
    """,
)
@click.argument("node", metavar="[NODE]", default="")
@DRY_RUN
def clear(shell: Shell, node: str, dry_run: bool) -> None:
    """Discard the staged changes. To stop a committed change, use `dynamo tasks --abort`."""
    at = contact(shell)
    going = [change for change in at.staged if not node or change["node"] == node]
    if not going:
        whose = f" for {node}" if node else ""
        shell.print_result({"forgotten": [], "staged": at.staged}, f"Nothing is staged{whose}.", "")
        return
    gone = join_words(words(change) for change in going)
    if dry_run:
        shell.print_result({"would_forget": going}, f"Would clear: {gone}.", "")
        return
    left = change(shell, at, reports.CLEAR, {"node": node} if node else {}).get("staged", [])
    shell.print_result({"forgotten": going, "staged": left}, f"Cleared: {gone}.", "")


# --- init -----------------------------------------------------------------------------------------

init = HelpFirst(
    "init",
    callback=init_of_config.callback,
    params=init_of_config.params,
    context_settings=init_of_config.context_settings,
    short_help="Create configuration files for a new ring or joining nodes",
    help=f"{init_of_config.help}\n\nThis is an alias of `dynamo config init`.",
    examples="""
    dynamo cluster init ring --nodes 3   ring/n1.toml, ring/n2.toml, ring/n3.toml
    dynamo cluster init                  one node: ./dynamo.toml
    """,
)

for verb in (init, join, leave, remove, replace, reweight, plan, commit, clear):
    cluster.add_command(verb)
