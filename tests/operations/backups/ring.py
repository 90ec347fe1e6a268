"""A ring of production nodes on real stores, in this process and under virtual time."""

from __future__ import annotations

import heapq
import json
import random
import shutil
from collections import Counter, defaultdict
from collections.abc import Callable, Iterable, Mapping
from itertools import count
from pathlib import Path
from typing import Any

from dynamo.client.calls.converged import ConvergenceProgress
from dynamo.core.base import frames
from dynamo.core.base import messages as m
from dynamo.core.cluster.ring import partition_of
from dynamo.core.node import Node
from dynamo.core.values import dvv
from dynamo.server.network.peers import SEED
from tests.operations.backups import seams
from tests.operations.backups.catalog import Result, run_command
from tests.operations.backups.ledger import Contents, number_of
from tests.operations.backups.machine import Envelope, Machine

EPOCH_MS = 1_800_000_000_000
WORKSTATION = "workstation"
TICK_MS = 5  # the network's latency, and the resolution of timers
POLL_MS = 100
TIMEOUT_MS = 300  # of requests. It also determines how soon tombstones are purged
SILENCE_MS = 500  # a command's timeout is cut short to this if it only waits for stopped nodes


class BackupSimulatedRing:
    """The machines whose configuration files are in `folder`, and the network between them."""

    def __init__(self, folder: Path, rng: random.Random, now_ms: int = 0) -> None:
        folder.mkdir(parents=True)
        self.folder, self.rng, self.now_ms = folder, rng, now_ms
        self.machines: dict[str, Machine] = {}
        self.isolated: set[str] = set()  # these nodes reach only each other, and clients
        self.late: set[str] = set()  # these receive a command's parallel requests last
        self.before_request: Callable[[str, m.Message], None] = lambda name, request: None
        self.clock_errors_ms: Counter[str] = Counter()  # by node, and for WORKSTATION
        self._running = WORKSTATION  # whose code is running
        self._by_address: dict[str, Machine] = {}
        self._frames: list[tuple[int, int, str, Machine, bytes]] = []
        self._responses: dict[bytes, m.Message] = {}
        self._serial = count()

    # --- machines ---------------------------------------------------------------------------------

    def add(self, name: str) -> Machine:
        """Add a stopped machine, given its configuration file."""
        machine = self.machines[name] = Machine(self.folder / f"{name}.toml")
        for address in (name, machine.settings.client, machine.settings.peer):
            self._by_address[str(address)] = machine
        return machine

    def start(self, names: Iterable[str]) -> None:
        with seams.using(self):
            for name in names:
                if self.machines[name].node is None:
                    self.machines[name].start()

    def stop(self, names: Iterable[str], clean: bool = False) -> None:
        for name in names:
            self.machines[name].stop(clean)
        self.run(2 * TICK_MS)  # their last frames arrive before those of a new process

    def wipe(self, name: str) -> None:
        """Stop a node, and replace its disk by an empty one."""
        self.stop([name])
        shutil.rmtree(self.machines[name].settings.data_dir, ignore_errors=True)
        self.add(name)

    def discard(self, name: str) -> None:
        self.wipe(name)
        del self.machines[name]

    def close(self) -> None:
        for machine in self.machines.values():
            machine.stop()
        shutil.rmtree(self.folder)

    @property
    def nodes(self) -> dict[str, Node]:
        """The running nodes."""
        return {name: x.node for name, x in self.machines.items() if x.node is not None}

    @property
    def serving(self) -> list[str]:
        """The running members that accept requests."""
        nodes = self.nodes.items()
        return [name for name, x in nodes if not x.cluster.closed and x.cluster.is_member(name)]

    @property
    def tag(self) -> bytes:
        return next(iter(self.machines.values())).settings.cluster.tag

    def replicas(self, key: bytes) -> list[str]:
        table = self.nodes[self.serving[0]].table
        return list(table.writers(partition_of(key, table.partitions)))

    # --- time and the network ---------------------------------------------------------------------

    @property
    def wall_ms(self) -> int:
        return EPOCH_MS + self.now_ms

    @property
    def local_wall_ms(self) -> int:
        """The clock of the machine whose code is running."""
        return self.wall_ms + self.clock_errors_ms[self._running]

    def run(self, ms: int) -> None:
        with seams.using(self):
            for _ in range(-(-ms // TICK_MS)):
                self._tick()

    def run_until(self, is_done: Callable[[], object], ms: int, poll_ms: int = POLL_MS) -> bool:
        until_ms = self.now_ms + ms
        while not is_done():
            if self.now_ms >= until_ms:
                return False
            self.run(poll_ms)
        return True

    def _tick(self) -> None:
        self.now_ms += TICK_MS
        while self._frames and self._frames[0][0] <= self.now_ms:
            _, _, sender, receiver, frame = heapq.heappop(self._frames)
            if receiver.node is not None:
                *_, messages = frames.decode_frame(frame, b"", m.FROM_PEER)
                admitted = receiver.node.lineage.admit(sender, messages, self.now_ms)
                receiver.inbox += [(sender, message, self.now_ms) for message in admitted]
        for machine in self.machines.values():
            node = machine.node
            if node is not None and (machine.inbox or node.next_due_ms() <= self.now_ms):
                self._running = machine.name
                self._send(node, machine.step(self.now_ms, self.local_wall_ms))
                self._running = WORKSTATION

    def _send(self, node: Node, outbox: list[Envelope]) -> None:
        batches = defaultdict(list)
        for address, message in outbox:
            if isinstance(address, bytes):
                self._responses[address] = message
            else:
                batches[address].append(message)
        for address, messages in batches.items():
            receiver = self._by_address.get(address.removeprefix(SEED))
            if receiver and (receiver.name in self.isolated) == (node.name in self.isolated):
                stamped = node.lineage.stamp(messages)
                frame = frames.encode_frame(frames.NO_TAG, node.name, node.boot, 0, stamped)
                entry = self.now_ms + TICK_MS, next(self._serial), node.name, receiver, frame
                heapq.heappush(self._frames, entry)

    def is_stable(self) -> bool:
        """Whether no partition is moving, and no member is leaving or has a hint."""
        nodes = [self.nodes[name] for name in self.serving]
        return bool(nodes) and all(
            node.hints.empty
            and node.cluster.target_members().keys() == {*node.table.names}
            and all(
                x["state"] != "running"
                for x in node.components.inspection.handlers["tasks"]()["tasks"]
            )
            for node in nodes
        )

    def is_at_rest(self) -> bool:
        """Whether the ring is stable, and every node has synced since it started."""
        return self.is_stable() and all(self.nodes[name].ready for name in self.serving)

    def settle(self, ms: int = 8_000) -> bool:
        """Wait until the ring is stable and its replicas are equal. Return whether they are."""

        def has_converged() -> bool:
            if not self.is_at_rest():
                return False
            table = self.nodes[self.serving[0]].table
            progress = ConvergenceProgress(list(table.names))
            progress.learn_owners([table.owners(x) for x in range(table.partitions)])
            roots = {name: self.nodes[name].components.inspection.roots() for name in self.serving}
            progress.record_round(roots)  # the first round only looks for hints
            return progress.record_round(roots)

        self.run(POLL_MS)
        return self.run_until(has_converged, ms)

    # --- requests ---------------------------------------------------------------------------------

    def _submit(self, address: str, request: m.Message) -> bytes:
        client = b"%d" % next(self._serial)
        if (machine := self._by_address.get(address)) and machine.node is not None:
            machine.inbox.append((client, request, self.now_ms))
        return client

    def request(self, name: str, request: m.Message) -> Any:
        """Return a node's response, or None if there is none in time."""
        client = self._submit(name, request)
        self.run_until(lambda: client in self._responses, TIMEOUT_MS + POLL_MS, TICK_MS)
        return self._responses.pop(client, None)

    def exchange(
        self, requests: Mapping[str, tuple[str, m.Message]], timeout_ms: int, enough: int
    ) -> dict[str, m.Message]:
        """Deliver a command's parallel requests, each to its address. They arrive one by one."""
        clients = {}
        shuffled = self.rng.sample(list(requests), len(requests))
        for name in sorted(shuffled, key=self.late.__contains__):
            self.before_request(name, requests[name][1])
            clients[name] = self._submit(*requests[name])
            self.run(TICK_MS)

        def responses() -> dict[str, m.Message]:
            return {name: self._responses[x] for name, x in clients.items() if x in self._responses}

        wanted = enough or len(requests)
        self.run_until(lambda: len(responses()) >= wanted, min(timeout_ms, SILENCE_MS), TICK_MS)
        return responses()

    def change(self, via: str, verb: str, body: Mapping[str, Any]) -> dict[str, Any] | None:
        """Send a CHANGE request, and return its result unless it is refused."""
        reply = self.request(via, m.Change(1, TIMEOUT_MS, verb, json.dumps(body).encode()))
        return json.loads(reply.body) if isinstance(reply, m.Changed) and reply.done else None

    def commit(self, changes: list[dict[str, Any]]) -> bool:
        """Stage, plan and commit a ring change, and return whether it was accepted."""
        if not (contacts := [name for name in self.serving if name not in self.isolated]):
            return False
        via = self.rng.choice(contacts)
        self.change(via, "clear", {})
        plan = all(self.change(via, "stage", x) for x in changes) and self.change(via, "plan", {})
        if plan and self.change(via, "commit", {"plan": plan["plan"]}):
            return True
        self.change(via, "clear", {})
        return False

    def command(self, *words: object) -> Result:
        """Run a production command against this ring."""
        if words[0] not in ("verify", "restore"):
            names = self.serving or self.machines
            seeds = ",".join(str(self.machines[name].settings.client) for name in names)
            words += ("--url", f"dynamo://{seeds}")
        with seams.using(self):
            return run_command(*words)

    # --- contents ---------------------------------------------------------------------------------

    def read(self, keys: Iterable[bytes]) -> Contents:
        """Read keys from all their replicas, as a client. Unreadable keys are left out."""
        contents = {}
        for key in keys:
            for via in self.rng.sample(self.serving, len(self.serving)):
                reply = self.request(via, m.Get(1, TIMEOUT_MS, key, 0, 0, m.ALL, 0, 0))
                if isinstance(reply, m.GetOk):
                    contents[key] = [number_of(payload) for _, payload, *_ in reply.values]
                    break
        return contents

    def on_intact_disks(self) -> Contents:
        """Merge the objects and hints of all undamaged stores, without involving the nodes."""
        clocks: dict[bytes, dvv.Clock] = defaultdict(list)
        for machine in self.machines.values():
            for key, clock in machine.rows():
                clocks[key] = dvv.merge(clocks[key], clock)
        return {
            key: [number_of(value[dvv.PAYLOAD]) for value in dvv.live(clock, self.wall_ms)]
            for key, clock in clocks.items()
        }
