"""`dynamo tasks`: monitor, abort and resume committed ring changes."""

from __future__ import annotations

import time
from itertools import chain
from typing import Any

import click

from dynamo.admin import suggest
from dynamo.admin.errors import Refused, TaskEnded, Unfinished, Unhealthy
from dynamo.cli.common import exits, show
from dynamo.cli.common.changing import DRY_RUN, Contact, change, contact
from dynamo.cli.common.shared import Shell, command
from dynamo.client.formatting import duration_text, escaped, join_words, plural, time_text
from dynamo.core.base import reports

POLL_S = 0.25
# How long to tolerate no response while following a task, since nodes may be restarting.
SILENCE_S = 30.0
BUSY_S = 10.0
RUNNING = "running"
STYLES = {RUNNING: "bold cyan", "done": "green", "aborted": "yellow", "superseded": "yellow"}

Task = reports.Task


@command(
    examples="""
    dynamo tasks                       list current and past tasks
    dynamo tasks c3-9f21               show one task and what blocks it
    dynamo tasks --wait                wait for the running task
    dynamo tasks c3-9f21 --abort       roll a task back
    """
)
@click.argument("task", metavar="[ID]", default="")
@click.option("--wait", is_flag=True, help="Wait for the task to finish. Ctrl-C leaves it running.")
@click.option("--abort", is_flag=True, help="Roll the task back as far as possible.")
@click.option("--resume", is_flag=True, help="Resume an aborted task.")
@DRY_RUN
def tasks(
    shell: Shell, task: str, wait: bool, abort: bool, resume: bool, dry_run: bool
) -> int | None:
    """Show committed ring changes, their progress, and what blocks them.

    ID can be a prefix. It defaults to the running task, or the last aborted one with --resume. With
    --wait, exits with 0 when the task is done, 9 if it was aborted or superseded, and 7 after
    --timeout.
    """
    if abort and resume:
        raise click.UsageError("--abort cannot be used with --resume")
    at = _patiently(shell) if wait else contact(shell)
    known = listed(shell, at)
    if not (task or wait or abort or resume):
        _show_all(shell, known)
        return None
    found = chosen(known, task, RUNNING if not resume else "aborted")
    if found is None:
        return _nothing_to_do(shell, resume)
    if abort or resume:
        then = _turn(shell, at, found, "abort" if abort else "resume", dry_run, wait)
        return follow(shell, then) if wait and not dry_run else None
    if wait:
        return follow(shell, found["task"])
    if shell.json:
        shell.emit(found)
    else:
        _show_one(shell, found)
    return None


def _patiently(shell: Shell) -> Contact:
    """Retry `contact`, because a ring can be unresponsive for seconds after a commit."""
    until = time.monotonic() + min(BUSY_S, shell.timeout or BUSY_S)
    while True:
        try:
            return contact(shell)
        except (ConnectionError, Unhealthy):
            if time.monotonic() >= until:
                raise
        time.sleep(POLL_S)


def listed(shell: Shell, at: Contact) -> list[Task]:
    """Return the contact's tasks, adding the blockers that other nodes report."""
    up = {name for name, member in at.members.items() if member["state"] == "up"}
    nodes = {name: address for name, address in shell.connection.nodes().items() if name in up}
    answers = shell.connection.transport.status(
        nodes | {at.name: at.address}, reports.TASKS, shell.connection.query_timeout
    )
    known = list(own["tasks"]) if (own := answers.get(at.name)) else []
    told = [task for answer in answers.values() for task in answer.get("tasks", ())]
    for task in known:
        here = [x.get("waiting_here", ()) for x in told if x["task"] == task["task"]]
        task["waiting"] = [*map(suggest.from_node, dict.fromkeys(chain(task["waiting"], *here)))]
        task.pop("waiting_here", None)
    return known


def chosen(known: list[Task], word: str, state: str) -> Task | None:
    """Return the task whose id starts with `word`, or by default the latest in `state`."""
    if not word:
        fitting = [task for task in known if task["state"] == state]
        return max(fitting, key=lambda task: int(task["started_wall_ms"]), default=None)
    fitting = [task for task in known if task["task"].startswith(word)]
    exact = [task for task in fitting if task["task"] == word]
    if len(exact or fitting) == 1:
        return (exact or fitting)[0]
    if fitting:
        ids = join_words([task["task"] for task in fitting])
        raise click.UsageError(f"{word} matches {ids}: give a longer prefix")
    ids = join_words([task["task"] for task in known]) if known else "none"
    raise click.UsageError(f"there is no task {word!r}; known tasks: {ids}")


def _nothing_to_do(shell: Shell, resume: bool) -> int:
    if shell.json:
        shell.emit({"task": None})
    else:
        what = "No task was aborted" if resume else "No task is running"
        shell.print(f"{what}. All tasks: {suggest.command('tasks')}")
    return exits.OK


# --- display


def _show_all(shell: Shell, known: list[Task]) -> None:
    known = sorted(known, key=lambda task: -int(task["started_wall_ms"]))
    if shell.json:
        shell.emit({"tasks": known})
        return
    if not known:
        shell.print("No ring changes are on record.")
        shell.say(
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
        whys = task.get("waiting", ())[:3] if task["state"] == RUNNING else ()
        if whys:
            shell.print(show.notes(((f"{task['task']} waiting", "yellow"), why) for why in whys))
    running = [task["task"] for task in known if task["state"] == RUNNING]
    if running:
        shell.say(
            f"\nNext: {suggest.command('tasks', running[0], wait=True)}, or "
            f"{suggest.command('transfers')}"
        )


def done_text(task: Task) -> str:
    """Format a task's progress, as in "26 of 38 (68 %)"."""
    done, total = task["arcs_done"], task["arcs"]
    return f"{done:,} of {total:,} ({100 * done // total} %)" if total else "–"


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
    if task.get("waiting"):
        shell.print(show.notes((("waiting", "yellow"), str(why)) for why in task["waiting"]))
    if state == RUNNING:
        shell.say(
            f"\nNext: {suggest.command('tasks', task['task'], wait=True)}, or --abort; "
            f"{suggest.command('transfers')}"
        )
    elif state == "aborted":
        shell.say(
            f"\nNext: {suggest.command('tasks', task['task'], resume=True)}, or "
            f"{suggest.command('cluster plan')}"
        )


# --- abort and resume -----------------------------------------------------------------------------


def _turn(shell: Shell, at: Contact, task: Task, verb: str, dry_run: bool, wait: bool) -> str:
    """Abort or resume a task, and return the id of the new task that does so."""
    name, changes = task["task"], "; ".join(task["changes"])
    if dry_run:
        if shell.json:
            shell.emit({"task": name, "would": verb})
        else:
            shell.print(show.text(f"Would {verb} {name}: {changes}. {_effect(task, verb)}"))
        return str(name)
    told = change(shell, at, reports.ABORT if verb == "abort" else reports.RESUME, {"task": name})
    then = str(told.get("undo") or told["task"])
    if shell.json:
        if not wait:
            shell.emit(told)
        return then
    did = "Aborted" if verb == "abort" else "Resumed"
    shell.print(show.text(f"{did} {name}: {changes}. {_effect(task, verb)}"))
    if told.get("kept"):
        shell.print(show.notes((("stays", "yellow"), str(why)) for why in told["kept"]))
    if not wait:
        shell.say(f"\nNext: {suggest.command('tasks', then, wait=True)}")
    return then


def _effect(task: Task, verb: str) -> str:
    if verb == "resume":
        return "Its changes are replanned and continue."
    left = task["arcs"] - task["arcs_done"]
    stays = f"{plural(left, 'partition')} not yet moved {'stays' if left == 1 else 'stay'}"
    return f"The previous ownership is restored: {stays}, {task['arcs_done']:,} will move back."


# --- following ------------------------------------------------------------------------------------


def follow(shell: Shell, name: str) -> int:
    """Show a task's progress until it ends, and return the exit code.

    Ctrl-C detaches without stopping the task.
    """
    try:
        ended = _await(shell, name)
    except KeyboardInterrupt:
        shell.say(
            "Detached; the change continues in the background.\nWatch again: "
            f"{suggest.command('tasks', name, wait=True)}\nStop it:     "
            f"{suggest.command('tasks', name, abort=True)}"
        )
        return exits.INTERRUPTED
    if shell.json:
        shell.emit(ended)
    if ended["state"] != "done":
        why = next(iter(ended.get("waiting", ())), "")
        raise TaskEnded(
            f"{name} was {ended['state']} with {done_text(ended)} partitions in place",
            hint=f"{why[:1].upper()}{why[1:]}" if why else f"All tasks: {suggest.command('tasks')}",
        )
    if not shell.json:
        took = duration_text(time.time() - ended["started_wall_ms"] / 1000)
        outcome = f"{plural(ended['arcs'], 'partition')} in place"
        outcome = outcome if ended["arcs"] else "No partition had to move"
        shell.print(
            show.text(("DONE", "bold green"), f": {'; '.join(ended['changes'])}. ")
            + show.text(f"{outcome}, {took} after the commit.")
        )
        shell.say(f"\nNext: {_after(ended['changes'])}")
    return exits.OK


def _after(changes: list[str]) -> str:
    """Suggest the next command. A node that has left the ring still has to be stopped."""
    leaves = [text.removesuffix(" leaves") for text in changes if text.endswith(" leaves")]
    left = [text.removesuffix(", which").split()[-1] for text in leaves]
    if not left:
        return suggest.command("status")
    holds = "it holds" if len(left) == 1 else "they hold"
    return f"dynamo node stop -c FILE for {join_words(left)}: {holds} no data"


def _await(shell: Shell, name: str) -> Task:
    deadline = time.monotonic() + shell.timeout if shell.timeout else float("inf")
    heard = time.monotonic()
    shell.timeout = None  # --timeout covers the whole wait; each query uses the default
    task = _latest(shell, name)
    while task is None and time.monotonic() < min(deadline, heard + SILENCE_S):
        time.sleep(POLL_S)  # the node that received the commit may still be busy with it
        task = _latest(shell, name)
    with shell.progress(task["arcs"] if task else None, f"{name}: partitions in place") as bar:
        said = ""
        while True:
            now = time.monotonic()
            if task is not None:
                heard = now
                if moved := task["arcs_done"] - bar.done:
                    bar.advance(moved)
                if task["state"] != RUNNING:
                    return task
                said = _say_why(shell, bar, name, task, said)
            elif now - heard > SILENCE_S:
                raise Unfinished(f"no node has reported on {name} for {duration_text(now - heard)}")
            if now >= deadline:
                raise Unfinished(
                    f"{name} did not finish in time and is still running",
                    hint=f"Watch it: {suggest.command('tasks', name, wait=True)}",
                )
            time.sleep(max(0.0, min(POLL_S, deadline - now)))
            task = _latest(shell, name)


def _say_why(shell: Shell, bar: Any, name: str, task: Task, said: str) -> str:
    """Print the task's first blocker if it has changed, and return it."""
    why = next(iter(task.get("waiting", ())), "")
    if why != said:
        bar.rename(f"{name}: waiting" if why else f"{name}: partitions in place")
        if why:
            shell.say(f"{name} is waiting: {escaped(why)}")
    return why


def _latest(shell: Shell, name: str) -> Task | None:
    """Fetch the task, or return None if no node can report on it."""
    try:
        known = listed(shell, contact(shell))
    except (ConnectionError, Unhealthy, Refused):
        return None
    return next((task for task in known if task["task"] == name), None)
