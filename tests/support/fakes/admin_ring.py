"""A fake ring that responds to the CLI's admin requests without running any nodes.

`AdminFakeRing` replaces `dynamo.admin.transport.AdminTransport`. Plans come from the real planner,
and each request for tasks advances the moves by `step` partitions. test_cli_net tests the responses
of real nodes.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from dynamo.core.base import messages as m
from dynamo.core.base.messages import Message
from dynamo.core.cluster import planner
from dynamo.core.cluster.ring import Member, Ownership, pack_owners
from dynamo.net.addresses import Address
from tests.support.fakes.status_replies import node_status

STARTED_MS = 1_700_000_000_000
LIMIT = 5 << 20


class FakeNode:
    """The state of one node, as its peers see it."""

    def __init__(self, port: int, zone: str, weight: int, status: str) -> None:
        self.port = port
        self.zone = zone
        self.weight = weight
        self.status = status
        self.state = "up"
        self.hints: dict[str, int] = {}
        self.hash = "9f3a21c40b77d015"
        self.stable_hash = ""  # defaults to `hash` if empty
        self.closed = ""


class AdminFakeRing:
    """Responds for all nodes. `nodes` maps names to zones; `outside` lists the non-members."""

    def __init__(
        self, nodes: Mapping[str, str], outside: Sequence[str] = (), partitions: int = 64
    ) -> None:
        self.nodes = {
            name: FakeNode(7001 + at, zone, 1, "out" if name in outside else "in")
            for at, (name, zone) in enumerate(nodes.items())
        }
        self.partitions = partitions
        self.current = planner.plan([()] * partitions, self.members(), 3)
        self.goals: list[tuple[str, ...]] = [()] * partitions
        self.staged: list[dict[str, Any]] = []
        self.tasks: list[dict[str, Any]] = []
        self.step = 0
        self.plan_id = "3f9a21c40b77d015"
        self.extra: dict[str, Any] = {}  # fields to add to or override in later plans
        self.refusal: dict[str, str] | None = None
        self.silent = False  # if set, changes are recorded but get no response
        self.transfers: dict[str, list[dict[str, Any]]] = {}
        self.probes: dict[str, str] = {}  # the result of a connection attempt, per down node
        self.done: list[tuple[str, str, dict[str, Any]]] = []  # received changes: node, verb, body

    def members(self) -> dict[str, tuple[str, int]]:
        return {n: (x.zone, x.weight) for n, x in self.nodes.items() if x.status == "in"}

    # --- the Admin interface ----------------------------------------------------------------------

    def ring(self, nodes: Mapping[str, Address], timeout: float) -> dict[str, Message]:
        owners = {name for names in self.current for name in names}
        inside = [n for n, x in self.nodes.items() if x.status in ("in", "leaving") or n in owners]
        members = [Member(n, "127.0.0.1", self.nodes[n].port, 1) for n in inside]
        ownerships = [Ownership(1, 0, 0, owners, ()) for owners in self.current]
        names, packed = pack_owners(
            sorted(member.name for member in members), [x.readers for x in ownerships]
        )
        listed = [[n, "127.0.0.1", self.nodes[n].port] for n in names]
        reply = m.RingIs(1, "shop", 37, 3, self.partitions, 0, 0, listed, packed, [])
        return {next(iter(nodes)): reply}

    def status(
        self, nodes: Mapping[str, Address], what: str, timeout: float
    ) -> dict[str, dict[str, Any]]:
        if what == "tasks":
            self._advance()
        return {
            name: getattr(self, f"_{what}")(name)
            for name in nodes
            if self.nodes[name].state != "down"
        }

    def probe(self, nodes: Mapping[str, Address], timeout: float) -> dict[str, str]:
        return {name: word for name, word in self.probes.items() if name in nodes}

    def change(
        self, address: Address, verb: str, body: Mapping[str, Any], timeout: float
    ) -> tuple[bool, dict[str, Any]] | None:
        name = next(n for n, x in self.nodes.items() if x.port == address.port)
        if verb == "dry run":
            plan = self._do_plan({}) if body["of"] in ("abort", "resume") else {}
            return not self.refusal, self.refusal or plan
        self.done.append((name, verb, dict(body)))
        if self.silent:
            return None
        if self.refusal:
            return False, self.refusal
        if verb in ("plan", "commit") and not self.staged:
            return False, {"error": "nothing is staged", "try": "dynamo cluster join NODE"}
        reply: dict[str, Any] = getattr(self, f"_do_{verb}")(dict(body))
        return True, reply

    # --- status responses -------------------------------------------------------------------------

    def _buckets(self, name):
        return {"buckets": []}

    def _status(self, name: str) -> dict[str, Any]:
        others = {n: x.state for n, x in self.nodes.items() if n != name and x.status != "out"}
        silent_ms = {n: 200_000 for n, state in others.items() if state == "down"}
        hints = self.nodes[name].hints
        return node_status(name, peers=others, silent_ms=silent_ms, hints=hints, keys=81_204)

    def _keys(self, name: str) -> dict[str, Any]:
        return {"keys": []}

    def _members(self, name: str) -> dict[str, Any]:
        members = [
            {
                "node": n,
                "address": f"127.0.0.1:{x.port}",
                "peer": "",
                "site": "default",
                "can_rejoin": False,
                "zone": x.zone,
                "weight": x.weight,
                "status": x.status,
                "state": x.state,
            }
            for n, x in sorted(self.nodes.items())
        ]
        mine = self.nodes[name]
        head = {"node": name, "ring": 37, "hash": mine.hash, "closed": mine.closed}
        head["stable_hash"] = mine.stable_hash or mine.hash
        return head | {"members": members, "staged": self.staged, "scatter": {}}

    def _table(self, name: str) -> dict[str, Any]:
        ownerships = []
        for current, goal in zip(self.current, self.goals, strict=True):
            moving = bool(goal) and {*goal} != {*current}
            ownerships.append(
                [1, 0, list(current), []] if not moving else [9, 1, list(current), list(goal)]
            )
        return {"registers": ownerships, "goals": [list(goal) for goal in self.goals]}

    def _tasks(self, name: str) -> dict[str, Any]:
        return {"node": name, "tasks": [{"waiting_here": []} | task for task in self.tasks]}

    def _transfers(self, name: str) -> dict[str, Any]:
        mine = self.transfers.get(name, [])
        rate = 4_928_307 if any(item["bytes"] for item in mine) else 0
        head = {"node": name, "transfers": mine}
        return head | {"rate_bytes_per_s": rate, "limit_bytes_per_s": LIMIT}

    def _gossip(self, name: str) -> dict[str, Any]:
        peers = [n for n in self.nodes if n != name]
        talks = {n: {"ago_ms": 380 + 1200 * at, "same": True} for at, n in enumerate(peers)}
        reply = {"node": name, "hash": self.nodes[name].hash, "rounds": 1204, "bytes_per_s": 96}
        return reply | {"messages": 4816, "items_taken": 212, "items_refused": 0, "peers": talks}

    # --- changes ------------------------------------------------------------------------------

    def _do_stage(self, body: dict[str, Any]) -> dict[str, Any]:
        self.staged = [*(x for x in self.staged if x["node"] != body["node"]), body]
        return {"staged": self.staged}

    def _do_clear(self, body: dict[str, Any]) -> dict[str, Any]:
        kept = [x for x in self.staged if body.get("node") not in (None, x["node"])]
        self.staged = kept
        return {"staged": kept}

    def _after(self) -> tuple[dict[str, tuple[str, int]], list[tuple[str, ...]]]:
        members = self.members()
        table = list(self.current)
        for change in self.staged:
            node = change["node"]
            if change["verb"] in ("leave", "remove", "replace"):
                members.pop(node, None)
            if change["verb"] == "replace":
                by = change["by"]
                members[by] = (self.nodes[by].zone, 1)
                table = [tuple(by if x == node else x for x in owners) for owners in table]
            if change["verb"] in ("join", "reweight"):
                members[node] = (self.nodes[node].zone, change.get("weight", 1))
        return members, planner.plan(table, members, 3)

    def _do_plan(self, body: dict[str, Any]) -> dict[str, Any]:
        members, after = self._after()
        moves = sum(
            name not in now for now, then in zip(self.current, after, strict=True) for name in then
        )
        nodes = [
            {
                "node": n,
                "site": "default",
                "zone": self.nodes[n].zone,
                "weight": members.get(n, ("", self.nodes[n].weight))[1],
                "status": self.nodes[n].status,
                "state": self.nodes[n].state,
                "primary_now": sum(x[0] == n for x in self.current),
                "primary_after": sum(x[0] == n for x in after),
                "replicas_now": sum(n in x for x in self.current),
                "replicas_after": sum(n in x for x in after),
                "replicas_gained": sum(
                    n in then and n not in now
                    for now, then in zip(self.current, after, strict=True)
                ),
            }
            for n in sorted({*members, *self.members()})
        ]
        partitions = sum({*now} != {*then} for now, then in zip(self.current, after, strict=True))
        return {
            "plan": self.plan_id,
            "ring": 37,
            "staged": self.staged,
            "n": 3,
            "partitions": self.partitions,
            "moves": moves,
            "arcs": partitions,
            "bytes": moves * 2_480_000,
            "seconds": moves * 0.47,
            "limit_bytes_per_s": LIMIT,
            "nodes": nodes,
            "risks": [],
            "violations": [],
            "warnings": [],
            "loss": "",
            "sites": [],
            "bytes_between_sites": 0,
            "lowered": [],
            "scatter": [],
        } | self.extra

    def _do_commit(self, body: dict[str, Any]) -> dict[str, Any]:
        assert body == {"plan": self.plan_id}
        plan = self._do_plan({})
        _, self.goals = self._after()
        verbs = {"join": "joins", "leave": "leaves", "remove": "is removed"}
        sentences, effects = [], {}
        for change in self.staged:
            node, verb = self.nodes[change["node"]], change["verb"]
            node.status = {"leave": "leaving", "remove": "removed"}.get(verb, "in")
            if verb == "replace":
                node.status, self.nodes[change["by"]].status = "leaving", "in"
                sentences.append(f"{change['by']} takes the places of {change['node']}")
                effects |= {change["by"]: "join", change["node"]: "leave"}
            else:
                sentences.append(f"{change['node']} {verbs.get(verb, verb)}")
                effects[change["node"]] = verb
        self.staged = []
        return self._task(sentences, effects, plan["arcs"], plan["moves"])

    def _task(
        self, sentences: list[str], nodes: dict[str, str], partitions: int, moves: int
    ) -> dict[str, Any]:
        name = f"c{len(self.tasks) + 3}-9f21"
        self.tasks.insert(
            0,
            {
                "task": name,
                "state": "running",
                "started_wall_ms": STARTED_MS + len(self.tasks),
                "changes": sentences,
                "nodes": nodes,
                "arcs": partitions,
                "arcs_done": 0,
                "waiting": [],
            },
        )
        return {"task": name, "arcs": partitions, "moves": moves}

    def _advance(self) -> None:
        left = self.step
        for partition, goal in enumerate(self.goals):
            if goal and {*goal} != {*self.current[partition]} and left:
                self.current[partition] = goal
                left -= 1
        for task in self.tasks:
            if task["state"] == "running":
                task["arcs_done"] = min(task["arcs"], task["arcs_done"] + self.step)
                if task["arcs_done"] == task["arcs"]:
                    task["state"] = "done"

    def _do_abort(self, body: dict[str, Any]) -> dict[str, Any]:
        task = next(x for x in self.tasks if x["task"] == body["task"])
        task["state"] = "aborted"
        undo = self._task([f"{body['task']} is taken back"], {}, 4, 4)
        return undo | {"task": body["task"], "undo": undo["task"], "kept": []}

    def _do_resume(self, body: dict[str, Any]) -> dict[str, Any]:
        old = next(x for x in self.tasks if x["task"] == body["task"])
        return self._task(old["changes"], old["nodes"], old["arcs"], old["arcs"]) | {
            "resumes": body["task"]
        }

    def _do_drain(self, body: dict[str, Any]) -> dict[str, Any]:
        return {"node": body["node"], "draining": not body.get("off"), "hints": 0}
