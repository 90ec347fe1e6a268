"""Connects the production client engine to a simulated world."""

from __future__ import annotations

import random
from collections.abc import Callable, Iterator
from contextlib import contextmanager

from dynamo.client.protocol.engine import Engine
from dynamo.client.protocol.op import Op
from dynamo.client.protocol.params import GetParams
from dynamo.core.base import messages as m
from dynamo.core.base.messages import Message
from dynamo.sim.checkers.history import EVERY_SITE, Scope
from dynamo.sim.checkers.oracle import uid_of
from dynamo.sim.cluster.world import TAG, World
from dynamo.sim.hardware.endpoint import Stamping
from dynamo.sim.hardware.network import Frame

Ended = Callable[[Op], None]


class Caller(Stamping):
    """A client engine in a world: executes operations and reports their outcomes."""

    def __init__(
        self, name: str, world: World, rng: random.Random, via: str = "", site: str = ""
    ) -> None:
        self.name = name
        self.site = site
        if site:
            world.network.sites[name] = site
        self.world = world
        self.rng = rng
        seeds = list(world.addresses)
        rng.shuffle(seeds)
        self.engine = Engine(seeds, rng, via=world.address_of.get(via, via), site=site)
        self._ended: dict[Op, Ended] = {}
        self._unstarted: list[Op] = []
        self._is_grouping = False
        world.add(self, decodes_frames=True)

    @property
    def home(self) -> str:
        """The site whose writes this client must read: its own, or else the ring's first.

        Once the first site is destroyed, a client without a site need only read its own writes.
        """
        world = self.world
        first = world.network.site_of(world.census.founders[0].name)
        if self.site or not first:
            return self.site
        is_lost = not world.network.in_site(first, world.running)
        # A node may join the site while it is destroyed, which does not bring its clients back.
        is_lost = is_lost or all(world.hosts[x.name].is_destroyed for x in world.census.founders)
        return self.name if is_lost else first

    @property
    def is_displaced(self) -> bool:
        """Whether the site that this client uses may have been cut off for removal."""
        isolated = self.world.oracle.isolated_sites
        return self.home in isolated or (self.home == self.name and bool(isolated))

    def scope(self, sites: int = 0) -> Scope:
        """Return the scope of a call with this `sites` argument."""
        home = self.home
        if not self.site and self.is_displaced:
            home = f"{self.name}, displaced"  # it changes sites when it learns of the removal
        return Scope(home, EVERY_SITE if sites == m.ALL else sites or 1)

    def submit(self, op: Op, ended: Ended) -> None:
        """Start an operation. `ended` is called when it finishes, possibly before this returns."""
        self._ended[op] = ended
        self._unstarted.append(op)
        if not self._is_grouping:
            self._start_operations()

    @contextmanager
    def grouping(self) -> Iterator[None]:
        """Start the operations of this block together, as the drivers do for a batch."""
        self._is_grouping = True
        try:
            yield
        finally:
            self._is_grouping = False
            self._start_operations()

    def _start_operations(self) -> None:
        ops, self._unstarted = self._unstarted, []
        if len(ops) > 1:
            self.world.mark("operations started together")
        self.engine.submit_all(self.world.now_ms, ops)
        for op in ops:
            if op.kind is m.Put:
                self._register_put(op)
        self._report()

    def _register_put(self, op: Op) -> None:
        """Called when a put has its id, and before it is sent."""

    def give_up(self, op: Op) -> None:
        """Release what a call holds through an operation, whose `ended` callback still runs."""
        self._start_operations()  # the engine can cancel only what it has started
        self.engine.cancel(self.world.now_ms, op)
        if ended := self._ended.pop(op, None):
            ended(op)
        self._report()

    def _report(self) -> None:
        engine = self.engine
        while engine.operations.completed:
            for op in engine.take_completed():
                self._ended.pop(op)(op)

    # --- endpoint interface ---------------------------------------------------------------------

    def receive(self, now_ms: int, frame: Frame) -> None:
        address = self.world.address_of[frame.sender]
        if type(frame.body) is bytes:
            self.world.mark("frame decoded by a client")
            self.engine.receive(now_ms, address, frame.body)
        else:
            if (node := self.engine.discovery.nodes.get(address)) is not None:
                node.clock.on_frame(now_ms, frame.boot, frame.sent_ms)
            self.engine.handle(now_ms, address, frame.body, TAG)
        self._report()

    def stamp(self, node: str) -> tuple[int, int]:
        return self.engine.stamp(self.world.now_ms, self.world.address_of[node])

    def wake(self, now_ms: int) -> None:
        self.engine.tick(now_ms)
        self._report()

    def next_due_ms(self) -> int:
        return self.engine.next_due_ms()

    def take_outgoing(self) -> list[tuple[str, list[Message]]]:
        if not self.engine.has_outgoing:
            return []
        frames = self.engine.outgoing(self.world.now_ms)
        outgoing = [(self.world.addresses[address], messages) for address, messages in frames]
        for node, messages in outgoing if self.site else ():
            # Any seed may be asked for the ring, and may get early reads until that is known.
            allowed = (m.Ring,) if self.engine.ring else (m.Ring, m.Get)
            is_request = any(type(message) not in allowed for message in messages)
            name = self.world.clones.names.get(node, node)  # a clone is in the site of its original
            if is_request and self.world.network.site_of(name) != self.site:
                text = f"{self.name} of the site {self.site} sends {node} {messages}"
                self.world.oracle.accuse("I25", b"", text)
        return outgoing

    def unsent(self, now_ms: int, node: str, messages: list[Message]) -> None:
        self.engine.unsent(now_ms, self.world.address_of[node], messages)
        self._report()

    def connection(self, now_ms: int, node: str, up: bool) -> None:
        notify = self.engine.reachable if up else self.engine.lost
        notify(now_ms, self.world.address_of[node])
        self._report()


class FinalReader(Caller):
    """Reads keys from all replicas through one node, at the end of a run.

    A replica that has just quarantined a corrupt record does not count until it has synced that
    partition again. Each read is therefore retried until it succeeds or `until_ms` is reached.
    """

    TIMEOUT_MS = 400

    def __init__(self, node: str, world: World, rng: random.Random) -> None:
        super().__init__(f"r-{node}", world, rng, site=world.network.site_of(node))
        self.answers: dict[bytes, list[tuple[int, bytes]]] = {}
        self.failures: dict[bytes, str] = {}
        self.node = node
        self._until_ms = 0
        self._postponed: dict[bytes, None] = {}  # keys to retry

    @property
    def busy(self) -> bool:
        """Whether any read is outstanding."""
        return bool(self._ended or self._postponed)

    def read(self, keys: list[bytes], until_ms: int) -> None:
        self._until_ms = until_ms
        for key in keys:
            self._ask(key)
        self.world.attend(self)

    def _ask(self, key: bytes) -> None:
        due_ms = min(self.world.now_ms + self.TIMEOUT_MS, self._until_ms)
        op = Op(m.Get, key, due_ms, GetParams(r=m.ALL), tries=1, pin=self.node)
        self.submit(op, self._on_read)

    def _on_read(self, op: Op) -> None:
        if op.response is not None:
            self.answers[op.key] = op.response.values
            self.failures.pop(op.key, None)
            uids = [uid_of(payload) for _, payload, *_ in op.response.values]
            self.world.oracle.unexpired(op.key, uids, op.started_ms)
            return
        self.failures[op.key] = str(op.error)
        if self.world.now_ms < self._until_ms:
            self._postponed[op.key] = None
            self.world.at(self.world.now_ms + 20, self._again, op.key)

    def _again(self, key: bytes) -> None:
        del self._postponed[key]
        self._ask(key)
        self.world.attend(self)
