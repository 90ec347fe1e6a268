"""Membership changes of a simulated ring, with the same methods as `dynamo.local`.

A node stages, plans and commits each change as it does for `dynamo cluster`. The requests bypass
the simulated network, so that a generated fault cannot leave their outcome unknown.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from itertools import count as numbers
from typing import Any, Self

from dynamo.admin.ring_change import ChangeFailed
from dynamo.client.options import Seconds, as_seconds
from dynamo.core.base.config import check_site_name
from dynamo.core.cluster.items import LEAVING, LEFT, NAME
from dynamo.core.cluster.membership_ops import Refusal
from dynamo.core.node import Node
from dynamo.sim.runs.application_ring import SimulatedCluster

CHANGE_S = 120.0
# A refused change is retried for this long, because nodes need time to detect a new or dead peer.
DETECTION_S = 5.0
POLL_S = 0.1


class ChangeableCluster(SimulatedCluster):
    """A simulated cluster whose members, sites and replication factor can change."""

    def open(self) -> Self:
        """Start the nodes, add the sites after the first, and begin injecting faults."""
        self._start_all()
        for site in list(self.sites)[1:]:
            self.set_replicas(self.world.config.n, site)
        self._begin_faults()
        return self

    def add_node(self, name: str | None = None, zone: str = "", site: str | None = None) -> str:
        """Start a node in `zone` that owns no partitions yet, and return its name.

        `change([{"verb": "join", "node": name}])` then rebalances data onto it, in `site` if that
        is given. `set_replicas` for that site also joins it.
        """
        self._check_open()
        world = self.world
        name = name or next(x for x in map("n{}".format, numbers(1)) if x not in world.hosts)
        if not isinstance(name, str) or not NAME.fullmatch(name):
            raise ValueError(f"a node name has letters, digits, '.', '_' or '-', not {name!r}")
        if name in world.hosts or name in world.clients:
            raise ValueError(f"a node or client named {name!r} already exists")
        if site is not None:
            check_site_name(site)
        world.add_host(name)
        world.census.members[-1] = world.census.members[-1]._replace(zone=zone)
        self.nodes.append(name)
        self._place([name], site)
        self.start(name)
        return name

    def leave(self, *names: str, timeout: Seconds = CHANGE_S) -> None:
        """Decommission running nodes: hand off their data, then stop them."""
        self.change([{"verb": "leave", "node": name} for name in names], timeout)
        for name in names:
            self.stop(name)

    def remove(
        self, *names: str, force: bool = False, discard: bool = False, timeout: Seconds = CHANGE_S
    ) -> None:
        """Remove dead nodes from the ring, with `force` and `discard` as in `LocalRing.remove`."""
        how = {"force": force, "discard": discard}
        self.change([{"verb": "remove", "node": name, **how} for name in names], timeout)

    def set_replicas(
        self, count: int, site: str | None = None, timeout: Seconds = CHANGE_S
    ) -> None:
        """Change the replication factor of the ring or of a site, and wait for the data to move.

        Nodes from `add_node(site=site)` join in the same change. A count of 0 retires the site.
        """
        change = {"verb": "replicas", "replicas": count}
        if site is None:
            self.change([change], timeout)
            return
        names = self._nodes_of(site) if count else []
        joins = [{"verb": "join", "node": x} for x in names if not self.world.census.inside(x)]
        self.change([*joins, {**change, "site": site}], timeout)

    def remove_site(self, site: str, timeout: Seconds = CHANGE_S) -> None:
        """Remove a site whose nodes are down, by force. Writes that it had not sent are lost."""
        self._nodes_of(site)
        self.change([{"verb": "remove", "site": site, "force": True}], timeout)

    def change(
        self, changes: Iterable[Mapping[str, Any]], timeout: Seconds = CHANGE_S
    ) -> dict[str, Any]:
        """Stage, plan and commit changes, wait for them, and return the plan. Raises ChangeFailed.

        Changes are those of `dynamo cluster`, such as {"verb": "join", "node": "n4"}.
        """
        self._check_open()
        listed, seconds = list(changes), as_seconds(timeout)
        deadline, retry_until = self.now + seconds, self.now + min(seconds, DETECTION_S)
        while True:
            try:
                task, plan = self._commit(listed)
                break
            except Refusal as refusal:
                if self.now >= retry_until:
                    raise ChangeFailed(f"{refusal}. {refusal.advice}".strip(" .")) from None
            self.advance(POLL_S)
        while (blocker := self._blocker(task, listed)) and self.now < deadline:
            self.advance(POLL_S)
        self.nodes[:] = [name for name in self.nodes if self.world.census.status(name) < LEFT]
        if blocker:
            raise ChangeFailed(f"task {task} is not done after {seconds:g} s: {blocker}")
        return plan

    def _commit(self, changes: list[Mapping[str, Any]]) -> tuple[str, dict[str, Any]]:
        """Stage, plan and commit through one node. Return the task id and the plan."""
        contacts = self._contacts(changes)
        if not contacts:
            raise Refusal("no node is serving requests")
        name, node = next(iter(contacts.items()))
        # A node that is replaced while it appears to be up would be expected to hand off its data.
        for old in (x.get("node", "") for x in changes if x.get("verb") == "replace"):
            if old not in self._responsive() and node.components.changes.state(old) == "up":
                raise Refusal(f"{name} has not detected yet that {old} is down")
        self.world.command(name, "clear", {})
        for change in changes:
            located = self.world.network.sites.get(change.get("node", ""))
            default = {"site": located} if located and change.get("verb") == "join" else {}
            self.world.command(name, "stage", {**default, **change})
        plan = self.world.command(name, "plan", {})
        task = self.world.command(name, "commit", {"plan": plan["plan"]})["task"]
        for site in node.cluster.site_list():
            self._place(site.nodes, site.name)
        return task, plan

    def _contacts(self, changes: list[Mapping[str, Any]]) -> dict[str, Node]:
        """The serving members on the largest side of any network partition, unless removed."""
        removed = [x.get("node") or x.get("site") for x in changes if x.get("verb") == "remove"]
        serving = {
            name: node
            for name, node in self._responsive().items()
            if not node.cluster.closed and self.world.census.inside(name)
            if name not in removed and self.world.network.sites.get(name) not in removed
        }
        sides = [
            {b: serving[b] for b in serving if not self._is_partitioned(a, b)} for a in serving
        ]
        return max(sides, key=len, default={})

    def _blocker(self, task: str, changes: list[Mapping[str, Any]]) -> str:
        """Describe what a committed change is waiting for, or return "" if it is done."""
        contacts = self._contacts(changes)
        for name, node in contacts.items():
            tasks: Any = node.components.inspection.handlers["tasks"]()
            report = next((x for x in tasks["tasks"] if x["task"] == task), None)
            if report is None:
                return f"{name} has not received the task yet"
            if report["state"] in ("aborted", "superseded"):
                raise ChangeFailed(f"task {task} was {report['state']}")
            if report["state"] != "done":
                done = f"{name} has {report['arcs_done']} of {report['arcs']} partitions done"
                return "; ".join([done, *report["waiting"][:1]])
            if leaving := [x for x in self.nodes if node.cluster.status(x) == LEAVING]:
                return f"{leaving[0]} is still leaving"
        return "" if contacts else "no node is serving requests"
