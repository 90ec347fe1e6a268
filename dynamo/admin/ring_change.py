"""Runs a membership change of `dynamo.local` from start to finish: stage, plan, commit and wait.

Unlike the admin client, it talks only to the given nodes, which may be one side of a network
partition, and waits until all of them report the task as done. It asks for no confirmation.
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Iterator, Mapping
from contextlib import contextmanager
from typing import Any

from dynamo.admin.changes import (
    ContactNode,
    can_abort,
    clear_staged,
    commit_plan,
    fetch_plan,
    serving_nodes,
    stage_change,
)
from dynamo.admin.connection import AdminConnection
from dynamo.admin.consequences import Risk
from dynamo.admin.errors import Refused, Unfinished
from dynamo.admin.progress import wait_until
from dynamo.admin.tasks import filling_sites
from dynamo.admin.transfer_space import check_space
from dynamo.admin.transport import AdminTransport
from dynamo.client.errors import DynamoError
from dynamo.core.base import reports
from dynamo.net.addresses import Address

ROUND_S = 1.0  # timeout of one round of status requests
CONTACT_POLL_S, TASK_POLL_S = 0.05, 0.15
BLOCKERS_MAX = 4  # listed in a timeout error

Change = Mapping[str, Any]


class ChangeFailed(DynamoError, RuntimeError):
    """A membership change was rejected or did not finish in time."""


class _LocalConnection(AdminConnection):
    """A connection over a local ring's own transport, which ignores DYNAMO_URL and DYNAMO_KEY."""

    def __init__(
        self, transport: AdminTransport, nodes: Mapping[str, Address], timeout: float
    ) -> None:
        super().__init__(None, timeout)
        self._nodes = nodes
        self._transport = transport

    def nodes(self) -> dict[str, Address]:
        return dict(self._nodes)

    def accept_risk(self, risk: Risk) -> None:
        if risk.flag:
            hint = f"To accept this risk, call apply({risk.flag}=True) on a dynamo.admin client"
            raise ChangeFailed(f"{risk}. The change remains staged", hint=hint)
        super().accept_risk(risk)


class RingChange:
    """One membership change, sent to the nodes at the given client addresses."""

    def __init__(
        self, transport: AdminTransport, nodes: Mapping[str, Address], timeout: float
    ) -> None:
        self._connection = _LocalConnection(transport, nodes, max(1.0, timeout))
        self._nodes = nodes
        self._timeout = timeout
        self._deadline = time.monotonic() + timeout

    def commit(self, changes: Iterable[Change]) -> tuple[str, dict[str, Any]]:
        """Stage, plan and commit the changes. Return the task id and the plan."""
        serving = wait_until(self._serving, self._deadline - time.monotonic(), CONTACT_POLL_S)
        if not serving:
            raise ChangeFailed(f"no node is serving requests (tried {', '.join(self._nodes)})")
        connection, contact = self._connection, serving[0]
        with _as_change_failed(contact, "clear"):
            clear_staged(connection, contact)
        with _as_change_failed(contact, "stage"):
            for change in changes:
                stage_change(connection, contact, change)
        with _as_change_failed(contact, "plan"):
            plan = fetch_plan(connection, contact)
        check_space(connection, plan, can_abort(plan))
        with _as_change_failed(contact, "commit"):
            return commit_plan(connection, contact, plan)["task"], dict(plan)

    def await_done(self, task: str) -> None:
        """Wait until every serving node reports the task as done and no node is still leaving."""
        blockers: list[str] = []

        def is_done() -> bool:
            blockers[:] = self._blockers(task)
            return not blockers

        if not wait_until(is_done, self._deadline - time.monotonic(), TASK_POLL_S):
            listed = "; ".join(blockers[:BLOCKERS_MAX])
            raise ChangeFailed(f"task {task} is not done after {self._timeout:g} s: {listed}")

    def departed(self) -> list[str]:
        """The nodes that have left or been removed, according to any serving node."""
        members = [member for node in self._serving() for member in node.members.values()]
        return sorted({x["node"] for x in members if x["status"] in ("left", "removed")})

    def _serving(self) -> list[ContactNode]:
        views = self._connection.transport.status(self._nodes, reports.MEMBERS, ROUND_S)
        return serving_nodes(self._nodes, views)

    def _blockers(self, task: str) -> list[str]:
        """Describe what the change is still waiting for. Empty when it is complete."""
        serving = self._serving()
        if not serving:
            return ["no node is serving requests"]
        addresses = {node.name: node.address for node in serving}
        replies = self._connection.transport.status(addresses, reports.TASKS, ROUND_S)
        blockers = []
        for name in addresses:
            tasks = reply["tasks"] if (reply := replies.get(name)) else []
            report = next((x for x in tasks if x["task"] == task), None)
            if report is None:
                blockers.append(f"{name} has not received the task yet")
            elif report["state"] in ("aborted", "superseded"):
                raise ChangeFailed(f"task {task} was {report['state']}")
            elif report["state"] != "done":
                done = f"{name} has {report['arcs_done']} of {report['arcs']} partitions done"
                blockers.append("; ".join([done, *report["waiting"][:1]]))
        for node in serving:
            if leaving := [name for name, x in node.members.items() if x["status"] == "leaving"]:
                blockers.append(
                    f"{', '.join(leaving)} {_is(leaving)} still leaving (from {node.name})"
                )
        if not blockers:
            filling = filling_sites(self._connection, addresses, ROUND_S)
            blockers = [f"the site {site} is still filling" for site in sorted(filling)]
        return blockers


@contextmanager
def _as_change_failed(contact: ContactNode, verb: str) -> Iterator[None]:
    """Convert the errors of a request to the one that `dynamo.local` documents."""
    try:
        yield
    except Refused as refusal:
        raise ChangeFailed(f"{refusal}. {refusal.then}".strip(" .")) from None
    except Unfinished:
        raise ChangeFailed(
            f"{contact.name} did not respond to {verb!r}, which may have taken effect"
        ) from None


def _is(names: list[str]) -> str:
    return "is" if len(names) == 1 else "are"


def state_hashes(transport: AdminTransport, nodes: Mapping[str, Address]) -> dict[str, str]:
    """Each responding node's hash of the ring state. The hashes are equal when the nodes agree."""
    views = transport.status(nodes, reports.MEMBERS, ROUND_S)
    return {name: view["hash"] for name, view in views.items()}
