"""A simulated ring into which a test injects single faults of the simulator's nemesis."""

from __future__ import annotations

import random
from collections.abc import Collection
from typing import Any

from dynamo.client.protocol.op import Op
from dynamo.client.protocol.params import GetParams, Params, PutParams
from dynamo.core.base import messages as m
from dynamo.core.base.config import Config
from dynamo.core.base.spaces import OBJECTS
from dynamo.core.cluster import ring
from dynamo.sim.checkers.oracle import Oracle
from dynamo.sim.clients.caller import Caller
from dynamo.sim.cluster.checked_world import CheckedWorld
from dynamo.sim.failures.faults import Fault
from dynamo.sim.failures.nemesis import Nemesis
from dynamo.sim.hardware.machine import Disk
from dynamo.sim.hardware.network import Network, NetworkConditions
from tests.support.rings.simulated.config import CONFIG

KEY = ring.full_key(b"sim", b"k")
SKEY = ring.storage_key(KEY, CONFIG.partitions)


class FaultSimulatedRing:
    """A healthy simulated ring and one client, after startup."""

    def __init__(
        self,
        nodes: int = 3,
        conditions: NetworkConditions | None = None,
        config: Config = CONFIG,
        stopped: Collection[str] = (),
        **how: Any,
    ) -> None:
        names = [f"n{i + 1}" for i in range(nodes)]
        network = Network(random.Random(1), conditions or NetworkConditions())
        self.world = CheckedWorld(5, names, config, network, Oracle(), **how)
        self.world.judges = []  # this client does not report its writes to the oracle
        self.client = Caller("c0", self.world, random.Random(2))
        for name in names:
            if name not in stopped:
                self.world.start(name)
        self.run(300)

    def run(self, ms: int) -> None:
        self.world.run_until(self.world.now_ms + ms)

    def ask(self, kind: int, params: Params, node: str, key: bytes, ms: int = 200) -> Op:
        op = Op(kind, key, self.world.now_ms + ms, params, tries=1, pin=node)
        op.mode = m.BLIND
        self.client.submit(op, lambda op: None)
        self.world.uids[op.put_id] = "v"
        self.world.attend(self.client)
        self.run(ms)
        return op

    def put(self, node: str = "n1", key: bytes = KEY, size: int = 1, flags: int = 0) -> Op:
        return self.ask(m.Put, PutParams(0, 0, m.SLOPPY | flags, 0, bytes(size)), node, key)

    def get(self, node: str = "n1", r: int = m.ALL) -> Op:
        return self.ask(m.Get, GetParams(r, 0, 0), node, KEY)

    def play(self, kind: str, host: str = "n1", for_ms: int = 50, **more: Any) -> Nemesis:
        """Inject one fault now."""
        nemesis = Nemesis(self.world, False, w=more.pop("w", 2))
        nemesis.add([Fault(self.world.now_ms, kind, host, for_ms, **more)])
        self.run(1)
        return nemesis

    def disk(self, name: str) -> Disk:
        return self.world.hosts[name].disk

    def holds(self, name: str) -> bool:
        return self.disk(name).get(OBJECTS, SKEY) is not None

    def stats(self, name: str) -> dict[str, int]:
        node = self.world.hosts[name].node
        assert node is not None
        return node.stats
