"""Runs a membership change from start to finish: stage, plan, commit and wait.

This is the programmatic form of `dynamo cluster`, for `dynamo.local`, the demo and tests. It asks
for no confirmation. The ring rejects changes that could lose data unless they set "force".
"""

from __future__ import annotations

import time
from collections.abc import Iterable, Mapping
from typing import Any

from dynamo.admin.transport import AdminTransport
from dynamo.client.errors import DynamoError
from dynamo.core.base import reports
from dynamo.net.addresses import Address

ROUND_S = 1.0  # timeout of one round of status requests
FIRST_PAUSE_S, LONGEST_PAUSE_S = 0.05, 0.25
TOLD_MAX = 4  # maximum blockers listed in a timeout error

Change = Mapping[str, Any]


class ChangeFailed(DynamoError, RuntimeError):
    """A membership change was rejected or did not finish in time."""


class Changing:
    """One membership change, sent to the nodes at the given client addresses."""

    def __init__(self, admin: AdminTransport, nodes: Mapping[str, Address], timeout: float) -> None:
        self._admin = admin
        self._nodes = nodes
        self._timeout = timeout
        self._deadline = time.monotonic() + timeout

    def commit(self, changes: Iterable[Change]) -> tuple[str, dict[str, Any]]:
        """Stage, plan and commit the changes. Return the task id and the plan."""
        serving = self._await_somebody()
        self._tell(serving, "clear", {})
        for change in changes:
            self._tell(serving, "stage", change)
        plan = self._tell(serving, "plan", {})
        task: str = self._tell(serving, "commit", {"plan": plan["plan"]})["task"]
        return task, plan

    def await_done(self, task: str) -> None:
        """Wait until every serving node reports the task as done and no node is still leaving."""
        pause = FIRST_PAUSE_S
        waiting = ["no node has reported it"]
        while time.monotonic() < self._deadline:
            waiting = self._open_parts(task)
            if not waiting:
                return
            time.sleep(pause)
            pause = min(LONGEST_PAUSE_S, 1.5 * pause)
        raise ChangeFailed(
            f"task {task} is not done after {self._timeout:g} s: {'; '.join(waiting[:TOLD_MAX])}"
        )

    def gone(self) -> list[str]:
        """The nodes that have left or been removed, according to any serving node."""
        told = [answer for answer in self._members().values() if not answer["closed"]]
        found = [member for answer in told for member in answer["members"]]
        return sorted({x["node"] for x in found if x["status"] in ("left", "removed")})

    def _await_somebody(self) -> str:
        while time.monotonic() < self._deadline:
            for name, answer in self._members().items():
                if not answer["closed"]:
                    return name
            time.sleep(FIRST_PAUSE_S)
        raise ChangeFailed(f"no node is serving requests (tried {', '.join(self._nodes)})")

    def _members(self) -> dict[str, reports.Members]:
        answers = self._admin.status(self._nodes, reports.MEMBERS, ROUND_S)
        return {name: answer for name, answer in answers.items() if "members" in answer}

    def _tell(self, name: str, verb: str, body: Change) -> dict[str, Any]:
        left = max(1.0, self._deadline - time.monotonic())
        answer = self._admin.change(self._nodes[name], verb, body, left)
        if answer is None:
            raise ChangeFailed(f"{name} did not respond to {verb!r}, which may have taken effect")
        done: bool
        found: dict[str, Any]
        done, found = answer
        if not done:
            raise ChangeFailed(f"{found['error']}. {found.get('try', '')}".strip(" ."))
        return found

    def _open_parts(self, task: str) -> list[str]:
        """Describe what the change is still waiting for. Empty when it is complete."""
        open_parts = []
        serving = {name: x for name, x in self._members().items() if not x["closed"]}
        if not serving:
            return ["no node is serving requests"]
        told = self._admin.status(
            {name: self._nodes[name] for name in serving}, reports.TASKS, ROUND_S
        )
        for name in serving:
            tasks = reply["tasks"] if (reply := told.get(name)) else []
            found = [x for x in tasks if x["task"] == task]
            if not found:
                open_parts.append(f"{name} has not received the task yet")
                continue
            state = found[0]["state"]
            if state in ("aborted", "superseded"):
                raise ChangeFailed(f"task {task} was {state}")
            if state != "done":
                done = f"{name} has {found[0]['arcs_done']} of {found[0]['arcs']} partitions done"
                open_parts.append("; ".join([done, *found[0]["waiting"][:1]]))
        for name, answer in serving.items():
            leaving = [x["node"] for x in answer["members"] if x["status"] == "leaving"]
            if leaving:
                open_parts.append(
                    f"{', '.join(leaving)} {_is(leaving)} still leaving (from {name})"
                )
        return open_parts


def _is(names: list[str]) -> str:
    return "is" if len(names) == 1 else "are"


def hashes(admin: AdminTransport, nodes: Mapping[str, Address]) -> dict[str, str]:
    """Each responding node's hash of the ring state. The hashes are equal when the nodes agree."""
    answers = admin.status(nodes, reports.MEMBERS, ROUND_S)
    return {name: answer["hash"] for name, answer in answers.items() if "hash" in answer}
