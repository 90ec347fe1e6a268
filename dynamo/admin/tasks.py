"""Tasks: the committed ring changes that nodes carry out in the background."""

from __future__ import annotations

import math
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from itertools import chain

from dynamo.admin import suggest
from dynamo.admin.changes import ContactNode, choose_contact
from dynamo.admin.connection import AdminConnection, is_rejection
from dynamo.admin.errors import Refused, TaskEnded, Unfinished, Unhealthy
from dynamo.admin.progress import ProgressReport, wait_until
from dynamo.admin.transfer_space import Shortage, fetch_statuses, full_nodes, transfer_shortage
from dynamo.client.formatting import duration_text
from dynamo.core.base import reports
from dynamo.core.base.messages import FILLING
from dynamo.net.addresses import Address

RUNNING = "running"
POLL_S = 0.25
# How long to tolerate no response while following a task, since nodes may be restarting.
SILENCE_S = 30.0
# How long a ring can be unresponsive after a commit.
BUSY_S = 10.0


def done_text(task: reports.Task) -> str:
    """Format a task's progress, as in "26 of 38 (68 %)"."""
    done, total = task["arcs_done"], task["arcs"]
    return f"{done:,} of {total:,} ({100 * done // total} %)" if total else "–"


def task_progress(task: reports.Task) -> ProgressReport:
    return ProgressReport(f"{task['task']}: partitions in place", task["arcs_done"], task["arcs"])


def list_tasks(connection: AdminConnection, contact: ContactNode) -> list[reports.Task]:
    """Return the contact's tasks, newest first, adding the blockers that other nodes report."""
    up = {name for name, member in contact.members.items() if member["state"] == "up"}
    nodes = {name: address for name, address in connection.nodes().items() if name in up}
    replies = connection.transport.status(
        nodes | {contact.name: contact.address}, reports.TASKS, connection.query_timeout
    )
    tasks = list(own["tasks"]) if (own := replies.get(contact.name)) else []
    reported = [task for reply in replies.values() for task in reply["tasks"]]
    for task in tasks:
        local = [x["waiting_here"] for x in reported if x["task"] == task["task"]]
        task["waiting"] = [*map(suggest.from_node, dict.fromkeys(chain(task["waiting"], *local)))]
        task.pop("waiting_here", None)
    running = [task for task in tasks if task["state"] == RUNNING]
    responding = {name: address for name, address in nodes.items() if name in replies}
    if running and (shortage := _shortage(connection, contact, responding, running)):
        running[0]["waiting"].insert(0, str(shortage))
    return sorted(tasks, key=lambda task: -task["started_wall_ms"])


def _shortage(
    connection: AdminConnection,
    contact: ContactNode,
    nodes: Mapping[str, Address],
    running: list[reports.Task],
) -> Shortage | None:
    """Find out whether these running tasks are waiting for disk space on any of `nodes`."""
    statuses = fetch_statuses(connection, nodes)
    if not full_nodes(statuses):
        return None
    source = {contact.name: contact.address}
    tables = connection.transport.status(source, reports.TABLE, connection.query_timeout)
    return transfer_shortage(statuses, tables.get(contact.name), running)


def await_contact(connection: AdminConnection) -> ContactNode:
    """Retry `choose_contact` for as long as a ring can be unresponsive after a commit."""
    deadline = time.monotonic() + min(BUSY_S, connection.timeout or BUSY_S)
    while True:
        try:
            return choose_contact(connection)
        except (ConnectionError, Unhealthy) as error:
            if time.monotonic() >= deadline or is_rejection(error):
                raise
        time.sleep(POLL_S)


def fetch_task(
    connection: AdminConnection, task_id: str, deadline: float = math.inf
) -> reports.Task:
    """Fetch a task, retrying while no node reports on it. Raises Unfinished."""

    def poll() -> reports.Task | None:
        try:
            tasks = list_tasks(connection, choose_contact(connection))
        except ConnectionError, Unhealthy, Refused:
            return None
        return next((task for task in tasks if task["task"] == task_id), None)

    began = time.monotonic()
    if task := wait_until(poll, min(SILENCE_S, deadline - began), POLL_S):
        return task
    if deadline - began <= SILENCE_S:
        raise _still_running(task_id)
    silence = duration_text(time.monotonic() - began)
    raise Unfinished(f"no node has reported on {task_id} for {silence}")


def await_task(
    connection: AdminConnection,
    task_id: str,
    timeout: float | None,
    on_report: Callable[[reports.Task], None],
) -> reports.Task:
    """Wait until a task is no longer running, and return its last report. Raises Unfinished."""
    deadline = time.monotonic() + (timeout or math.inf)

    def poll() -> reports.Task | None:
        task = fetch_task(connection, task_id, deadline)
        on_report(task)
        return None if task["state"] == RUNNING else task

    task = wait_until(poll, timeout, POLL_S)
    if task is None:
        raise _still_running(task_id)
    if task["state"] == "done":
        with suppress(ConnectionError):
            _await_open_sites(connection)
    return task


def _await_open_sites(connection: AdminConnection) -> None:
    """Wait for a new site to accept clients, which it does shortly after its task is done."""
    ring = connection.ring()
    if ring.is_multi_site:
        down = connection.reported_down(ring.nodes)
        up = {name: address for name, address in ring.nodes.items() if name not in down}
        wait_until(
            lambda: not filling_sites(connection, up, connection.query_timeout), BUSY_S, POLL_S
        )


def filling_sites(
    connection: AdminConnection, nodes: Mapping[str, Address], timeout: float
) -> set[str]:
    """Return the sites that any of these nodes reports as filling."""
    rings = connection.transport.ring(nodes, timeout, 0).values()
    return {site.name for ring in rings for site in ring.sites if site.state == FILLING}


def _still_running(task_id: str) -> Unfinished:
    return Unfinished(
        f"{task_id} did not finish in time and is still running",
        hint=f"Watch it: {suggest.command('tasks', task_id, wait=True)}",
    )


def running_task(connection: AdminConnection, contact: ContactNode) -> str:
    """Return the id of the latest task that is running, or ""."""
    return next((x["task"] for x in list_tasks(connection, contact) if x["state"] == RUNNING), "")


def check_done(task: reports.Task) -> None:
    """Raise TaskEnded if a task that has ended was aborted or superseded."""
    if task["state"] != "done":
        why = next(iter(task["waiting"]), "")
        raise TaskEnded(
            f"{task['task']} was {task['state']} with {done_text(task)} partitions in place",
            hint=f"{why[:1].upper()}{why[1:]}" if why else f"All tasks: {suggest.command('tasks')}",
        )
