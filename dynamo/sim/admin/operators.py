"""Simulated operators that stage, plan and commit membership changes.

A script is a list of *steps* generated from the seed. Each step has its own operator, which tries
one node after another until the change is committed or `GIVE_UP_MS` has passed. A ring under faults
may reject a change, which then has no effect.

    join N...      add machines, start them and join them to the ring
    leave N...     decommission nodes
    remove N       lose a machine permanently and remove it
    expel N...     remove machines that only their clients can reach; they return later
    replace N M    lose a machine permanently and replace it with the new node M
    relieve N M    replace a running node with M
    reweight N W   change a node's weight
    abort          abort the last committed change
    rehouse N      lose a machine, and start an empty one with its name at another address
    replicas N...  change a site's replication factor to `weight`, and join these nodes with it
    scatter-width  limit the peers of each node to `weight`; 0 removes the limit
    cut N...       cut these nodes off for a while, so that operators commit on both sides
    destroy        lose all machines of a site permanently, and remove the site by force
    wipe           lose all disks of a site; its nodes restart empty
    rebuild        `wipe`, while the site is cut off
    expel-site     cut a site off and remove it by force; it returns after `weight` runs

Simultaneous steps through different nodes model uncoordinated operators, possibly on opposite sides
of a network partition.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any, NamedTuple

import msgspec

from dynamo.core.base import messages as m
from dynamo.core.base import reports
from dynamo.core.base.config import Config
from dynamo.core.base.messages import Message
from dynamo.core.cluster.items import FORCED, IN, LEFT, OUT, REMOVED
from dynamo.core.quorum.levels import move_quorum_size, quorum, sync_quorum_size
from dynamo.sim.admin.inspector import inspector_of
from dynamo.sim.checkers.convergence import is_synced
from dynamo.sim.cluster.checked_world import CheckedWorld
from dynamo.sim.failures.limits import LossLimits
from dynamo.sim.hardware.machine import NEVER_MS
from dynamo.sim.hardware.network import Frame, across

TIMEOUT_MS = 600
UNBLOCK_ROUNDS, UNBLOCK_MS = 6, 2_000
RETRY_MS = 150
GIVE_UP_MS = 8_000
DOWN_MS = 300  # until a machine is replaced
ISOLATION_MS = 7_000  # until an isolated node is reachable again
NETWORK_PARTITION_MS = 1_500
# Delays after a change starts at which operators check its progress.
PROGRESS_CHECKS_MS = (50, 150, 500, 1_500)
PROGRESS_VIEWS = ("members", "tasks", "table", "transfers")


class Step(NamedTuple):
    """An operator action, with its time relative to the first client operation."""

    at_ms: int
    verb: str
    names: tuple[str, ...]
    via: int = 0  # index of the host that is asked first
    weight: int = 1
    force: bool = False
    site: str = ""


def needs_force(config: Config, n: int) -> bool:
    """Return whether losing one of `n` replicas blocks all moves, so removal must be forced."""
    r, w = config.r or quorum(n), config.w or quorum(n)
    return max(n - r + 1, n - w + 1, quorum(n)) > n - 1


class Operator:
    """One operator, executing one step."""

    def __init__(self, world: CheckedWorld, step: Step, number: int) -> None:
        self.name = f"op{number}"
        self.task = ""  # id of the committed change; "" until then
        self._world = world
        self._step = step
        self._until_ms = world.now_ms + GIVE_UP_MS
        self._contact_index = step.via
        self._req = 0
        self._outgoing: list[tuple[str, list[Message]]] = []
        self._todo: list[tuple[str, dict[str, Any]]] = []
        self._due_ms = NEVER_MS
        world.add(self)

    @property
    def busy(self) -> bool:
        """Whether it has neither finished nor given up."""
        return self._due_ms != NEVER_MS

    def begin(self, abort: str = "") -> None:
        """Start working. `abort` is the task to abort, if any."""
        self._abort = abort
        self._retry(self._world.now_ms)

    def _script(self) -> list[tuple[str, dict[str, Any]]]:
        verb, names, weight = self._step.verb, self._step.names, self._step.weight
        if verb == "abort":
            return [("abort", {"task": self._abort})]
        if verb == "clear":
            return [("clear", {})]
        site = {"site": self._step.site} if self._step.site else {}
        stages: list[dict[str, Any]]
        if verb in ("destroy", "expel-site"):
            stages = [{"verb": "remove", "force": True, **site}]
        elif verb in ("join", "replicas"):
            outside = [x for x in names if verb == "join" or self._world.census.status(x) == OUT]
            stages = [{"verb": "join", "node": name, **site} for name in outside]
            if verb == "replicas":
                stages.append({"verb": verb, "replicas": weight, **site})
        elif verb == "scatter-width":
            stages = [{"verb": verb, "scatter_width": weight, **site}]
        elif verb == "reweight":
            stages = [{"verb": verb, "node": names[0], "weight": weight}]
        elif verb in ("replace", "relieve"):
            stages = [{"verb": "replace", "node": names[0], "by": names[1]}]
        else:
            verb = "remove" if verb == "expel" else verb
            stages = [{"verb": verb, "node": name} for name in names]
        if self._step.force:
            stages = [{**stage, "force": True} for stage in stages]
        return [("stage", stage) for stage in stages] + [("plan", {}), ("commit", {})]

    def _retry(self, now_ms: int) -> None:
        """Restart through the next node. Staged changes may be across a network partition."""
        self._req += 1  # ignore responses that are still in flight
        if now_ms >= self._until_ms:
            self._world.mark("change given up")
            self._due_ms = NEVER_MS
            return
        self._todo = self._script()
        self._contact_index += 1
        self._send(now_ms)

    def _send(self, now_ms: int) -> None:
        verb, body = self._todo[0]
        running = [name for name in self._world.running if self._world.census.inside(name)]
        self._req += 1
        message = m.Change(self._req, TIMEOUT_MS, verb, msgspec.json.encode(body))
        self._outgoing.append((running[self._contact_index % len(running)], [message]))
        self._due_ms = now_ms + TIMEOUT_MS
        self._world.attend(self)

    def _on_response(self, now_ms: int, ok: int, response: dict[str, Any]) -> None:
        if not ok:
            self._world.mark("change refused")
            self._due_ms = now_ms + RETRY_MS
            if self._todo[0][0] == "plan" and self._step.verb == "replicas":
                self._todo = [("clear", {})]  # it would block the plans of other operators
                self._send(now_ms)
            else:
                self._todo = []
            return
        verb, _ = self._todo.pop(0)
        if verb == "clear":
            self._due_ms = NEVER_MS if self._step.verb == "clear" else now_ms + TIMEOUT_MS
            return
        if verb == "plan":
            self._todo[0] = ("commit", {"plan": response["plan"]})
        if self._todo:
            self._send(now_ms)
            return
        self.task = response.get("task", "")
        self._world.mark(f"committed: {self._step.verb}")
        self._world.record("committed", self._step.verb, self._step.names, self.task)
        self._due_ms = NEVER_MS

    # --- endpoint interface ---------------------------------------------------------------------

    def receive(self, now_ms: int, frame: Frame) -> None:
        for message in frame.body:
            if message.req != self._req or not self._todo:
                continue
            if isinstance(message, m.Changed):
                self._on_response(now_ms, message.done, msgspec.json.decode(message.body))
            elif isinstance(message, m.Failed):
                self._on_response(now_ms, 0, {})

    def wake(self, now_ms: int) -> None:
        if now_ms >= self._due_ms:
            self._retry(now_ms)

    def next_due_ms(self) -> int:
        return self._due_ms

    def take_outgoing(self) -> list[tuple[str, list[Message]]]:
        outgoing, self._outgoing = self._outgoing, []
        return outgoing

    def unsent(self, now_ms: int, node: str, messages: list[Message]) -> None:
        self._due_ms = now_ms + RETRY_MS

    def connection(self, now_ms: int, node: str, up: bool) -> None:
        """Ignore connection changes."""


class StepRunner:
    """Executes the steps of a scenario."""

    def __init__(self, world: CheckedWorld, limits: LossLimits, steps: tuple[Step, ...]) -> None:
        self._world = world
        self._limits = limits
        self.operators: list[Operator] = []
        self._stopped = False
        self._handlers: dict[str, Callable[[Step], bool]] = {
            "join": self._join,
            "leave": self._others_remain,
            "remove": self._lose_host,
            "replace": self._replace,
            "relieve": self._replace_running,
            "reweight": self._others_remain,
            "abort": self._has_task,
            "rehouse": self._change_address,
            "expel": self._isolate,
            "replicas": self._join,
            "scatter-width": self._others_remain,
            "cut": self._partition_network,
            "destroy": self._destroy,
            "wipe": self._wipe,
            "rebuild": self._wipe,
            "expel-site": self._isolate_site,
        }
        self.add(steps)

    def add(self, steps: Iterable[Step]) -> None:
        """Schedule more steps. Their `at_ms` counts from now."""
        for step in steps:
            self._world.at(self._world.now_ms + step.at_ms, self._run_step, step)

    def stop(self) -> None:
        """Start no further steps."""
        self._stopped = True

    def _run_step(self, step: Step) -> None:
        if self._stopped or not self._handlers[step.verb](step):
            return
        wait_ms = 0
        # Operators consider a node lost only once no peer hears from it.
        config = self._world.config
        if step.verb in ("remove", "replace", "expel", "destroy", "expel-site"):
            wait_ms = 2 * config.suspicion_ms + 3 * config.probe_ms
        if step.verb in ("remove", "replace", "expel"):
            replica_count = self._limits.copies(self._world.network.site_of(step.names[0]))
            step = step._replace(force=step.force or needs_force(config, replica_count))
        self._world.at(self._world.now_ms + wait_ms, self._begin, step)

    def _begin(self, step: Step) -> None:
        operator = Operator(self._world, step, len(self.operators))
        done = [other.task for other in self.operators if other.task]
        self.operators.append(operator)
        self._world.record("operator", *step)
        self._world.mark(f"change {step.verb}")
        operator.begin(done[-1] if done else "")
        for i, after_ms in enumerate(PROGRESS_CHECKS_MS):
            self._world.at(self._world.now_ms + after_ms, self._check_progress, step.via + i)

    def _check_progress(self, turn: int) -> None:
        names = list(self._world.running)
        for i, what in enumerate(PROGRESS_VIEWS if names else ()):
            inspector_of(self._world).ask(names[(turn + i) % len(names)], what)

    def remove_lost_nodes(self) -> None:
        """After the faults end, remove the lost nodes that the ring still waits for."""
        world = self._world
        if world.oracle.isolated_sites:  # what they committed meanwhile spreads when they return
            world.run_until(world.now_ms + 2 * UNBLOCK_MS)
        # A commit may have reached only nodes that were then removed.
        members = [name for name in world.running if world.census.status(name) != REMOVED]
        world.census.reload_statuses(world.hosts[name].disk for name in members)
        self._force_remove()
        self._force_remove()  # a removal that was still being committed may need force too
        if self._world.network.sites:
            self._unblock_sites()

    def force_advised_removals(self) -> bool:
        """Force the removals that a paused task asks for. Return whether there were any.

        A replica can find a corrupt record long after the faults, and must then sync with a node
        that was removed without force. The node must really be needed, whatever the task says.
        """
        world = self._world
        nodes = [host.node for host in world.hosts.values() if host.node]
        views: list[Any] = [node.components.inspection.handlers[reports.TASKS]() for node in nodes]
        advice = " ".join(x for view in views for task in view["tasks"] for x in task["waiting"])
        names = [
            name
            for name in world.hosts
            if f"remove {name} --force" in advice and self._blocks_ring(name, False)
        ]
        for name in names:
            self._run(Step(world.now_ms, "remove", (name,), force=True))
        return bool(names)

    def _unblock_sites(self) -> None:
        """Follow the ring's advice if a removal was refused, or needs force after later moves."""
        world, census = self._world, self._world.census
        for _ in range(UNBLOCK_ROUNDS):
            gone = [
                x
                for x in census.owners
                if world.hosts[x].is_destroyed or self._blocks_ring(x, False)
            ]
            if all(map(census.forced, gone)):
                return
            world.run_until(world.now_ms + UNBLOCK_MS)
            if not any(self._blocks_ring(x, host.is_destroyed) for x, host in world.hosts.items()):
                continue
            self._run(Step(world.now_ms, "clear", ()))
            members = [name for name in self._members() if not world.hosts[name].is_destroyed]
            for site in dict.fromkeys(map(world.network.site_of, census.owners)):
                if not world.network.in_site(site, members):
                    self._run(Step(world.now_ms, "replicas", (), weight=0, site=site))
            self._force_remove()

    def _run(self, step: Step) -> None:
        self._begin(step)
        self._await_operators()
        self._world.run_until(self._world.now_ms + UNBLOCK_MS)  # until all nodes have heard

    def _force_remove(self) -> None:
        world = self._world
        for site in dict.fromkeys(map(world.network.site_of, world.census.owners)):
            if not world.network.in_site(site, world.running):
                self._begin(Step(world.now_ms, "destroy", (), site=site))
                self._await_operators()
        for name, host in world.hosts.items():
            if self._blocks_ring(name, host.is_destroyed):
                self._begin(Step(world.now_ms, "remove", (name,), force=True))
        self._await_operators()

    def _await_operators(self) -> None:
        while any(operator.busy for operator in self.operators):
            self._world.run_until(self._world.now_ms + 100)

    def _blocks_ring(self, name: str, is_destroyed: bool) -> bool:
        """Whether a node blocks the ring: it is lost but not removed, or removed but still needed.

        That includes a node whose join was aborted, because tombstone purges wait for it.
        """
        desired = self._world.census.wishes.get(name)
        if desired is None or desired.flags & FORCED:
            return False
        if desired.status == REMOVED:
            return self._is_needed(name)
        return is_destroyed and desired.status != LEFT

    def _is_needed(self, name: str) -> bool:
        """Whether a removed node's partition has too few other replicas to move.

        Nodes that are lost but not yet removed, or unsynced, do not count as remaining replicas.
        If two sites have too few, neither can sync from the other, so they wait for every replica.
        """
        network = self._world.network
        for partition, ownership in enumerate(self._world.census.table.ownerships):
            short = [
                site
                for site in dict.fromkeys(map(network.site_of, ownership.current))
                if self._has_too_few(partition, network.in_site(site, ownership.current))
            ]
            if name in ownership.current and (network.site_of(name) in short or len(short) > 1):
                return True
        return False

    def _has_too_few(self, partition: int, replicas: Sequence[str]) -> bool:
        census, config, hosts = self._world.census, self._world.config, self._world.hosts
        left = [
            x for x in replicas if census.status(x) != REMOVED and is_synced(hosts[x], partition)
        ]
        voters = [x for x in replicas if not census.forced(x)]
        sizes = move_quorum_size(config, len(replicas)), sync_quorum_size(config, len(replicas))
        return len(left) < min(len(voters), max(sizes))

    def _add(self, names: tuple[str, ...], site: str) -> bool:
        for name in names:
            if name not in self._world.hosts:
                self._world.add_host(name, site)
                self._world.start(name)
        return all(self._world.census.status(name) == OUT for name in names)

    def _join(self, step: Step) -> bool:
        return self._add(step.names, step.site)

    def _members(self) -> list[str]:
        census = self._world.census
        return [name for name in self._world.hosts if census.status(name) == IN]

    def _others_remain(self, step: Step) -> bool:
        members = self._world.network.in_site(step.site, self._members())
        return all(name in members for name in step.names) and len(members) > len(step.names)

    def _lose_host(self, step: Step) -> bool:
        """Lose the machine permanently, if the durability guarantee allows it."""
        name = step.names[0]
        if (
            not self._others_remain(step._replace(names=(name,)))
            or self._world.hosts[name].is_destroyed
        ):
            return False
        if not self._limits.may_lose(name):
            return False
        self._world.destroy_host(name)
        return True

    def _isolate(self, step: Step) -> bool:
        """Isolate these nodes and their clients for longer than the operators wait."""
        if not self._others_remain(step) or not all(map(self._limits.may_lose, step.names)):
            return False
        self._limits.isolated.update(step.names)
        self._partition_network(step, ISOLATION_MS)
        return True

    def _partition_network(self, step: Step, for_ms: int = NETWORK_PARTITION_MS) -> bool:
        world = self._world
        links = across((step.names, [name for name in world.hosts if name not in step.names]))
        world.network.cut(links, False)
        world.note_change()
        world.at(world.now_ms + for_ms, self._reconnect, links)
        return False

    def _destroy(self, step: Step) -> bool:
        world = self._world
        if not self._limits.lose_site(step.site, self._world.acks):
            return False
        for name in world.network.in_site(step.site, world.hosts):
            world.destroy_host(name)
        return True

    def _wipe(self, step: Step) -> bool:
        world = self._world
        if self._limits.lose_site(step.site, self._world.acks):
            world.mark("site wiped")
            names = tuple(world.network.in_site(step.site, world.hosts))
            for name in names:
                world.wipe(name)
                world.at(world.now_ms + DOWN_MS, world.start, name)
            if step.verb == "rebuild":
                world.mark("site rebuilt while cut off")
                self._partition_network(step._replace(names=names))
        return False

    def _isolate_site(self, step: Step) -> bool:
        """Cut a site off. Each of its restarts begins sweeps that cannot complete."""
        world = self._world
        if not self._limits.lose_site(step.site, self._world.acks):
            return False
        names = tuple(world.network.in_site(step.site, world.hosts))
        world.oracle.isolated_sites.add(step.site)
        self._limits.isolated.update(names)
        self._partition_network(step._replace(names=names), ISOLATION_MS)
        for number in range(1, step.weight):
            world.at(world.now_ms + ISOLATION_MS * number // step.weight, self._restart, names)
        if step.weight > 1:  # its clients would overwrite the values that must not return
            links = across((names, list(world.clients)))
            world.network.cut(links, False)
            world.at(world.now_ms + ISOLATION_MS, self._reconnect, links)
        return True

    def _restart(self, names: tuple[str, ...]) -> None:
        for name in names:
            if not self._stopped and self._world.hosts[name].node is not None:
                self._world.kill(name)
                self._world.start(name)

    def _reconnect(self, links: list[tuple[str, str]]) -> None:
        if not self._stopped:
            self._world.note_change()
            self._world.post(self._world.network.mend(self._world.now_ms, links, False))

    def _change_address(self, step: Step) -> bool:
        """Replace the machine without any request. The ring must discover the new address."""
        name, world = step.names[0], self._world
        if self._others_remain(step) and self._limits.may_lose(name):
            world.wipe(name)
            world.census.rehouse(name)
            world.mark("machine rehoused")
            world.at(world.now_ms + DOWN_MS, world.start, name)
        return False

    def _replace(self, step: Step) -> bool:
        return self._lose_host(step) and self._add(step.names[1:], step.site)

    def _replace_running(self, step: Step) -> bool:
        # A node that is reported as down is removed instead, which abandons an only replica.
        if any(x.current == step.names[:1] for x in self._world.census.table.ownerships):
            return False
        return self._others_remain(step._replace(names=step.names[:1])) and self._add(
            step.names[1:], step.site
        )

    def _has_task(self, step: Step) -> bool:
        return any(operator.task for operator in self.operators)
