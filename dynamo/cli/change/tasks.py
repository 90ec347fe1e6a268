"""`dynamo tasks`: monitor, abort and resume committed ring changes."""

from __future__ import annotations

import time
from contextlib import ExitStack

import click

from dynamo.admin import suggest
from dynamo.admin.changes import (
    ContactNode,
    can_abort,
    choose_contact,
    fetch_task_plan,
    send_change,
)
from dynamo.admin.errors import Refused
from dynamo.admin.membership import fetch_membership
from dynamo.admin.node_advice import RETIRE, node_advice
from dynamo.admin.survey import survey_live_nodes
from dynamo.admin.tasks import (
    RUNNING,
    await_contact,
    await_task,
    check_done,
    done_text,
    list_tasks,
    task_progress,
)
from dynamo.admin.transfer_space import check_space, space_warnings, unchecked_notes
from dynamo.cli.common import exits, show
from dynamo.cli.common.changing import ALLOW_FULL_DISK, DRY_RUN, YES, check_dry_run
from dynamo.cli.common.progress import ProgressDisplay
from dynamo.cli.common.shared import Shell, command
from dynamo.client.errors import DynamoError
from dynamo.client.formatting import duration_text, escaped, join_words, plural, time_text
from dynamo.core.base import reports
from dynamo.net.launch import Launch

STYLES = {RUNNING: "bold cyan", "done": "green", "aborted": "yellow", "superseded": "yellow"}

Task = reports.Task


@command(
    examples="""
    dynamo tasks                       list current and past tasks
    dynamo tasks c3-9f21               show one task and what blocks it
    dynamo tasks --wait                wait for the running task
    dynamo tasks c3-9f21 --abort       roll a task back
    """,
    common_help={"timeout": "Limit on each request, and on --wait, which has none by default."},
)
@click.argument("task", metavar="[ID]", default="")
@click.option("--wait", is_flag=True, help="Wait for the task to finish. Ctrl-C leaves it running.")
@click.option("--abort", is_flag=True, help="Roll the task back as far as possible.")
@click.option("--resume", is_flag=True, help="Resume an aborted task.")
@DRY_RUN
@ALLOW_FULL_DISK
@YES
def tasks(
    shell: Shell, task: str, wait: bool, abort: bool, resume: bool, dry_run: bool, yes: bool
) -> int | None:
    """Show committed ring changes, their progress, and what blocks them.

    ID can be a prefix. It defaults to the running task, or the last aborted one with --resume. With
    --wait, exits with 0 when the task is done, 9 if it was aborted or superseded, and 7 after
    --timeout. --abort and --resume ask at a terminal if a node lacks the disk space for them.
    Elsewhere, --resume then needs --allow-full-disk.
    """
    if abort and resume:
        raise click.UsageError("--abort cannot be used with --resume")
    contact = (await_contact if wait else choose_contact)(shell.connection)
    known = list_tasks(shell.connection, contact)
    if not (task or wait or abort or resume):
        _show_all(shell, known)
        return None
    selected = select_task(known, task, RUNNING if not resume else "aborted")
    if selected is None:
        return _nothing_to_do(shell, resume)
    if abort or resume:
        verb = "abort" if abort else "resume"
        new_task = _abort_or_resume(shell, contact, selected, verb, dry_run, wait)
        return follow_task(shell, new_task) if wait and not dry_run else None
    if wait:
        return follow_task(shell, selected["task"])
    if shell.json:
        shell.emit(selected)
    else:
        _show_one(shell, selected)
    return None


def select_task(known: list[Task], prefix: str, state: str) -> Task | None:
    """Return the task whose id starts with `prefix`, or by default the latest in `state`."""
    if not prefix:
        matches = [task for task in known if task["state"] == state]
        return max(matches, key=lambda task: int(task["started_wall_ms"]), default=None)
    matches = [task for task in known if task["task"].startswith(prefix)]
    exact = [task for task in matches if task["task"] == prefix]
    if len(exact or matches) == 1:
        return (exact or matches)[0]
    if matches:
        ids = join_words([task["task"] for task in matches])
        raise click.UsageError(f"{prefix} matches {ids}: give a longer prefix")
    ids = join_words([task["task"] for task in known]) if known else "none"
    unknown = Refused(f"there is no task {prefix!r}; known tasks: {ids}", code="not_found")
    raise click.UsageError(str(unknown)) from unknown


def _nothing_to_do(shell: Shell, resume: bool) -> int:
    if shell.json:
        shell.emit({"task": None})
    else:
        what = "No task was aborted" if resume else "No task is running"
        shell.print(f"{what}. All tasks: {suggest.command('tasks')}")
    return exits.OK


# --- display


def _show_all(shell: Shell, known: list[Task]) -> None:
    if shell.json:
        shell.emit({"tasks": known})
        return
    if not known:
        shell.print("No ring changes are on record.")
        shell.notify(
            f"\nNext: {suggest.command('cluster join', 'NODE')}, or {suggest.command('status')}"
        )
        return
    rows = [
        (
            task["task"],
            show.text((task["state"], STYLES.get(task["state"], ""))),
            time_text(task["started_wall_ms"] / 1000),
            done_text(task)
            if task["state"] == RUNNING
            else "all"
            if task["state"] == "done"
            else "–",
            "; ".join(task["changes"]),
        )
        for task in known
    ]
    shell.print(show.table(("TASK", "STATE", "STARTED", ">PARTITIONS DONE", "CHANGES"), rows))
    for task in known:
        blockers = task["waiting"][:3] if task["state"] == RUNNING else ()
        if blockers:
            shell.print(
                show.notes(((f"{task['task']} waiting", "yellow"), why) for why in blockers)
            )
    running = [task["task"] for task in known if task["state"] == RUNNING]
    if running:
        shell.notify(
            f"\nNext: {suggest.command('tasks', running[0], wait=True)}, or "
            f"{suggest.command('transfers')}"
        )


def _show_one(shell: Shell, task: Task) -> None:
    state = task["state"]
    started = task["started_wall_ms"] / 1000
    shell.print(
        show.text(
            (task["task"], "bold"),
            "  ",
            (state, STYLES.get(state, "")),
            f", started {time_text(started)} ({duration_text(time.time() - started)} ago)",
        )
    )
    for sentence in task["changes"]:
        shell.print(f"  {escaped(sentence)}")
    shell.print(f"\nPartitions done: {done_text(task)}")
    if task["waiting"]:
        shell.print(show.notes((("waiting", "yellow"), str(why)) for why in task["waiting"]))
    if state == RUNNING:
        shell.notify(
            f"\nNext: {suggest.command('tasks', task['task'], wait=True)}, or --abort; "
            f"{suggest.command('transfers')}"
        )
    elif state == "aborted":
        shell.notify(
            f"\nNext: {suggest.command('tasks', task['task'], resume=True)}, or "
            f"{suggest.command('cluster plan')}"
        )


# --- abort and resume -----------------------------------------------------------------------------


def _abort_or_resume(
    shell: Shell, contact: ContactNode, task: Task, verb: str, dry_run: bool, wait: bool
) -> str:
    """Abort or resume a task, and return the id of the new task that does so."""
    name, changes = task["task"], "; ".join(task["changes"])
    if plan := fetch_task_plan(shell.connection, contact, verb, name):
        if warnings := [*space_warnings(plan["space"]), *unchecked_notes(plan)]:
            shell.add_warnings(warnings)
            shell.notify(show.notes((("warn", "yellow"), text) for text in warnings))
        if not dry_run:
            check_space(shell.connection, plan, can_abort(plan), is_allowed=verb == "abort")
    if dry_run:
        check_dry_run(shell, contact, verb, {"task": name})
        if shell.json:
            shell.emit({"task": name, "would": verb})
        else:
            shell.print(show.text(f"Would {verb} {name}: {changes}. {_effect(task, verb)}"))
        return str(name)
    request = reports.ABORT if verb == "abort" else reports.RESUME
    reply = send_change(shell.connection, contact, request, {"task": name})
    new_task = str(reply.get("undo") or reply["task"])
    if shell.json:
        if not wait:
            shell.emit(reply)
        return new_task
    did = "Aborted" if verb == "abort" else "Resumed"
    shell.print(show.text(f"{did} {name}: {changes}. {_effect(task, verb)}"))
    if reply.get("kept"):
        shell.print(show.notes((("stays", "yellow"), str(why)) for why in reply["kept"]))
    if not wait:
        shell.notify(f"\nNext: {suggest.command('tasks', new_task, wait=True)}")
    return new_task


def _effect(task: Task, verb: str) -> str:
    if verb == "resume":
        return "Its changes are replanned and continue."
    if removed := [node for node, change in task["nodes"].items() if change == "remove"]:
        return (
            f"The removal of {join_words(removed)} cannot be undone, so the remaining nodes take "
            "over the partitions. Only the rest of the change can be rolled back."
        )
    left = task["arcs"] - task["arcs_done"]
    stays = f"{plural(left, 'partition')} not yet moved {'stays' if left == 1 else 'stay'}"
    return f"The previous ownership is restored: {stays}, {task['arcs_done']:,} will move back."


# --- following ------------------------------------------------------------------------------------


def follow_task(shell: Shell, name: str) -> int:
    """Show a task's progress until it ends, and return the exit code.

    Ctrl-C detaches without stopping the task.
    """
    try:
        ended = _await_with_progress(shell, name)
    except KeyboardInterrupt:
        shell.notify(
            "Detached; the change continues in the background.\nWatch again: "
            f"{suggest.command('tasks', name, wait=True)}\nStop it:     "
            f"{suggest.command('tasks', name, abort=True)}"
        )
        return exits.INTERRUPTED
    if shell.json:
        shell.emit(ended)
    check_done(ended)
    if not shell.json:
        took = duration_text(time.time() - ended["started_wall_ms"] / 1000)
        outcome = f"{plural(ended['arcs'], 'partition')} in place"
        outcome = outcome if ended["arcs"] else "No partition had to move"
        shell.print(
            show.text(("DONE", "bold green"), f": {'; '.join(ended['changes'])}. ")
            + show.text(f"{outcome}, {took} after the commit.")
        )
        shell.notify(f"\nNext: {_next_command(shell, ended)}")
    return exits.OK


def _next_command(shell: Shell, task: Task) -> str:
    """Suggest the next command. A node that has left the ring still has to be stopped."""
    left = [node for node, verb in task["nodes"].items() if verb == "leave"]
    if not left:
        return suggest.command("status")
    holds = "holds" if len(left) == 1 else "hold"
    try:
        survey = survey_live_nodes(shell.connection)
        members = fetch_membership(shell.connection, survey).members
    except DynamoError:  # the task is done all the same
        return node_advice(RETIRE, join_words(left), Launch())
    hosts = {name: member["address"].rpartition(":")[0] for name, member in members.items()}
    return f"{survey.advice(RETIRE, left, hosts)}; {join_words(left)} {holds} no data"


def _await_with_progress(shell: Shell, name: str) -> Task:
    """Wait for a task, showing its progress and each change of its first blocker."""
    timeout, shell.timeout = shell.timeout, None  # --timeout covers the whole wait, not each query
    bar: ProgressDisplay | None = None
    last_blocker = ""

    def show_report(task: Task) -> None:
        nonlocal bar, last_blocker
        step, done, total = task_progress(task)
        bar = bar or stack.enter_context(shell.progress(total, step))
        bar.total = total  # it grows if the contact had not yet learned of every partition
        if done != bar.done:
            bar.advance(done - bar.done)
        blocker = next(iter(task["waiting"]), "")
        if task["state"] == RUNNING and blocker != last_blocker:
            last_blocker = blocker
            bar.rename(f"{name}: waiting" if blocker else step)
            if blocker:
                shell.notify(f"{name} is waiting: {escaped(blocker)}")

    with ExitStack() as stack:
        return await_task(shell.connection, name, timeout, show_report)
