"""Clones: temporary duplicates of a node, started from a copy of its disk at another address.

A clone is not one of the world's hosts. It is never restarted and its disk disappears with it. Once
it has done more than announce itself, the writes that it accepted therefore count as lost by the
original node. Each peer sends to the address in its own cluster state, which may be the clone's.

While both processes serve, or an outdated clone does, a read may miss writes made through the other
one. Read checks resume after convergence, when only one process is left.
"""

from __future__ import annotations

import random
from collections.abc import Iterable
from functools import partial
from typing import TYPE_CHECKING, Any, cast

from dynamo.core.base import reports
from dynamo.core.base.spaces import OBJECTS
from dynamo.core.base.stamps import StampCheck
from dynamo.core.base.storage_keys import partition_of_storage_key
from dynamo.core.cluster import ring
from dynamo.core.node import Node
from dynamo.sim.checkers.checker import split_drafts
from dynamo.sim.checkers.exemptions import Exemption
from dynamo.sim.checkers.history import UNSENT
from dynamo.sim.checkers.stored_rows import held_by
from dynamo.sim.cluster.world_control import WorldControl
from dynamo.sim.hardware.machine import Change, Disk, Host, Snapshot
from dynamo.sim.hardware.network import across

if TYPE_CHECKING:
    from dynamo.sim.hardware.endpoint import Endpoint
    from dynamo.sim.hardware.network import Frame

SLACK_MS = 500


class Clones:
    """The clones of a world, each with an alias: n3'1, n3'2, ..."""

    def __init__(self, world: WorldControl) -> None:
        self._world = world
        self.hosts: dict[str, Host] = {}
        self.names: dict[str, str] = {}  # alias -> the node name that it claims
        self.fronts: dict[str, str] = {}  # node -> the clone that clients reach at its address
        self._by_node: dict[tuple[str, int], None] = {}  # (client, request) sent to a front
        self.ended_ms: dict[str, int] = {}  # node -> when a clone of it last stopped
        self._started_ms: dict[str, int] = {}
        self._yielded_ms: dict[str, int] = {}  # when each process yielded
        # Since when two processes have served under one name with all links up.
        self._duplicate_since_ms = 0
        # Time for a node's address to spread, and for one duplicate to hear of the other.
        self._detection_ms = 6 * world.config.gossip_ms + world.config.suspicion_ms + SLACK_MS
        self._taken: dict[str, None] = {}  # clones that have acted as the node
        self._opened: dict[str, None] = {}  # clones that have served clients

    def start(self, name: str, snapshot: Snapshot, apart: tuple[str, ...]) -> str:
        """Start a process on a copy of a disk. `apart` lists the hosts that it cannot reach."""
        world = self._world
        alias = f"{name}'{len(self.names) + 1}"
        original = world.hosts[name]
        host = self.hosts[alias] = Host(alias, original.clock_ms, original.wall_ms)
        self.names[alias] = name
        self._started_ms[alias] = world.now_ms
        host.disk = Disk(original.disk.durability)
        host.disk.restore(snapshot)
        host.disk.unclean = False  # like a volume snapshot, which no store can detect
        world.census.copy(alias, name)
        rng = random.Random(f"{world.seed}/clone/{alias}")
        host.node = world.census.node(alias, host.disk, rng, host.clock(world.now_ms))
        host.lives, host.stamps = 1, StampCheck(world.config.timeout_ms_max)
        host.disk.watch = partial(self._check_batch, host)
        if rng.random() < 0.4:
            self.fronts[name] = alias
        world.network.cut(across([(alias,), apart]), False)
        world.record("cloned", name, alias, apart)
        world.wants_turn(host)
        return alias

    @property
    def running(self) -> bool:
        """Whether any clone is running."""
        return any(host.node is not None for host in self.hosts.values())

    def reach(self, alias: str, apart: tuple[str, ...]) -> None:
        """Connect a clone to the hosts that it could not reach."""
        world = self._world
        world.post(world.network.mend(world.now_ms, across([(alias,), apart]), False))

    def end(self, alias: str) -> None:
        """Stop a clone and discard its disk."""
        host = self.hosts[alias]
        if host.node is None:
            return
        if alias in self._taken:
            self._world.note_loss(self.names[alias])
            self._world.mark("clone gone that had passed for the node")
        if host.node.trust.is_duplicate:
            self._world.mark("clone gave up")
            self._check_yielded(host, host.node)
        self._world.record("clone ended", alias)
        self.fronts.clear()
        self.ended_ms[self.names[alias]] = self._world.now_ms
        host.node = None
        host.queue.clear()
        host.called = False

    def _check_batch(self, host: Host, changes: list[Change], kept: bool) -> None:
        """Check only that a clone stores values that were put, under its own dots."""
        first, drafts = split_drafts(changes)
        for checker in self._world.judges:
            if checker.judges_clones:
                checker.drafted(drafts)
                checker.committed(host, first)

    def _check_yielded(self, host: Host, node: Node) -> None:
        """Check that a process that yielded lists the acknowledged writes that only it has."""
        world, config = self._world, self._world.config
        if (
            world.now_ms - self._yielded_ms[host.name]
            < config.suspicion_ms + 4 * config.replica_timeout_ms
        ):
            return
        # The empty cursor is always valid.
        page = cast(reports.AsidePage, node.components.quarantined_keys.page(""))
        listed = {row["key"] for row in page["rows"]}
        world.mark("keys that only a clone had", len(listed))
        for write in world.writes_only_on(host.disk):
            if write.key.hex() not in listed and not world.oracle.may_have_expired(write):
                text = f"{write} exists only on the disk of {host.name}, which does not list it"
                # It may have been copied with the disk or replicated, and then lost with its site.
                was_copied = write.ended_ms < self._started_ms[host.name]
                was_replicated = write.uid in world.oracle.on_lost_sites
                is_lost = write.scope is UNSENT and (was_copied or was_replicated)
                exemption = Exemption.LOST_SITE.when(is_lost) or _hint_exemption(node, write.key)
                world.oracle.accuse("I1", write.key, text, unless=exemption)

    def end_all(self) -> None:
        """Stop all clones."""
        for alias in self.hosts:
            self.end(alias)

    def start_over(self) -> bool:
        """Restart the nodes that yielded to a clone, and return whether there were any.

        A clone's last message may arrive after it has exited.
        """
        yielded = [
            name
            for name, host in self._world.hosts.items()
            if host.node is not None and host.node.trust.is_duplicate
        ]
        for name in yielded:
            self._world.kill(name)
            self._world.start(name)
        return bool(yielded)

    def serve(self, name: str) -> bool:
        """Whether a clone acts, or has acted, as this node."""
        return any(other == name and alias in self._taken for alias, other in self.names.items())

    def taker(self, client: str, node: str, messages: Iterable[Any]) -> str:
        """Return the process that receives a client's messages to this address."""
        alias = self.fronts.get(node)
        if alias is None:
            return node
        self._by_node.update(((client, message.req), None) for message in messages)
        return alias

    def answer(self, alias: str, client: Endpoint, frame: Frame) -> None:
        """Deliver a clone's response as coming from the address that the client used."""
        for message in frame.body:
            asked = (client.name, message.req) in self._by_node
            self._by_node.pop((client.name, message.req), None)
            sender = self.names[alias] if asked else alias
            client.receive(self._world.now_ms, frame._replace(sender=sender, body=[message]))

    def stepped(self, host: Host, node: Node) -> None:
        """Check whether two processes are now serving under one name."""
        if not node.trust.claims_only:
            self._taken[host.name] = None
            self._world.note_change()
        if node.trust.is_duplicate:
            self._yielded_ms.setdefault(host.name, self._world.now_ms)
        world, name = self._world, self.names[host.name]
        original_host = world.hosts[name]
        if node.cluster.closed is None and host.name not in self._opened:
            self._opened[host.name] = None
            if any(not held_by(host, *row) for row in original_host.disk.scan(OBJECTS)):
                world.oracle.two_serve = True
                world.mark("an old copy serves")
        original = None if original_host.paused else original_host.node
        if original is None or original.cluster.closed or node.cluster.closed:
            self._duplicate_since_ms = world.now_ms
            return
        world.oracle.two_serve = True
        world.mark("two nodes of one name serve")
        if not world.network.is_whole() or not world.network.is_clear():
            self._duplicate_since_ms = world.now_ms
        elif world.now_ms - max(self._duplicate_since_ms, world.thawed_ms) > self._detection_ms:
            text = f"{name} and {host.name} have served as the same node for too long"
            world.oracle.accuse("I11", b"", text)

    def where(self, node: Node, target: str) -> str:
        """Return the host that receives a frame, given the address that its sender knows."""
        member = node.cluster.member(target)
        if member is None:
            return target
        return self._world.census.seeds.get(f"@{member.host}:{member.peer_port}", target)


def _hint_exemption(node: Node, key: bytes) -> Exemption | None:
    """Excuse a key that lacks a hint, if the clone reports refused hints, of which health warns."""
    storage_key = ring.storage_key(key, node.config.partitions)
    row = node.hints.row(storage_key)
    others = {*node.table.owners(partition_of_storage_key(storage_key))} - {node.name}
    lacks_hint = row is None or len(row.hint_targets) < len(others)
    return Exemption.HINT_LIMIT_OF_CLONE.when(lacks_hint and node.stats["hints_refused"])
