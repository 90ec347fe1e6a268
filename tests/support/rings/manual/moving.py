"""A manually stepped ring whose partitions can be moved."""

from __future__ import annotations

from collections.abc import Callable

from dynamo.core.base import messages as m
from dynamo.core.cluster import ring
from dynamo.core.cluster.items import Goal
from dynamo.core.cluster.planner import tie_of
from dynamo.core.cluster.ring import COPYING, DONE, STABLE, SWITCHED, Ownership
from dynamo.core.paxos import rules as paxos
from tests.support.rings.manual.base import ManualRing

# For each stage of a move, a predicate that matches the messages that its driver sends.
STAGES = {
    "propose": lambda msg: isinstance(msg, m.Promise),
    "confirm": lambda msg: isinstance(msg, m.Register) and msg.req and msg.phase == COPYING,
    "copy": lambda msg: isinstance(msg, m.Keys),
    "vote": lambda msg: isinstance(msg, m.Vote),
    "switch": lambda msg: isinstance(msg, m.Register) and msg.req and msg.phase == SWITCHED,
    "done": lambda msg: isinstance(msg, m.Register) and msg.phase == DONE,
}


class MovingManualRing(ManualRing):
    """A ring whose nodes have been up long enough to vote (V7). Tests use the key "k"."""

    def __init__(self, nodes: int = 5, **config) -> None:
        super().__init__(nodes, **{"partitions": 4, "gossip_ms": 50, "exchange_ms": 500} | config)
        self.run(paxos.ABSTAIN_MS)
        self.a, self.b, self.c = (*self.owners(), "", "")[:3]
        self.spare = [name for name in self.names if name not in self.owners()]
        self.tasks = 0
        for i in range(12):
            self.put(self.a, f"v{i}", key=f"key{i}", put_id=f"key{i}", ms=4)
        self.put(self.a, "v")
        self.sent.clear()

    def go(self, *owners: str, via: str = "", partition: int | None = None) -> None:
        """Set the target replicas of a partition, as an operator's change would."""
        node = self.nodes[via or next(iter(self.nodes))]
        self.tasks += 1
        number = self.partition() if partition is None else partition
        goal = Goal(self.tasks << ring.BALLOT_BITS, tie_of(owners, ()), owners)
        node.cluster.change(f"g/{number}", goal)

    def ownership(self, name: str) -> Ownership:
        return self.nodes[name].table.ownerships[self.partition()]

    def until(self, met: Callable[[], bool], ms: int = 15_000) -> int:
        """Run until `met()` is true, and return the elapsed virtual time in milliseconds."""
        began = self.now
        while not met():
            assert self.now - began < ms, self.why()
            self.step_nodes(skip_idle=self.now > began)
        return self.now - began

    def until_sent(self, stage: str, ms: int = 3_000) -> None:
        """Run until a driver sends the first message of a stage, and stop before it arrives."""
        seen = len(self.sent)
        self.until(lambda: any(STAGES[stage](msg) for _, _, msg in self.sent[seen:]), ms)

    def until_done(self, *owners: str, ms: int = 15_000) -> int:
        return self.until(lambda: self.is_done(*owners), ms)

    def is_done(self, *owners: str) -> bool:
        ownerships = [node.table.ownerships[self.partition()] for node in self.nodes.values()]
        return all(r.phase in (STABLE, DONE) and r.current == owners for r in ownerships)

    def why(self) -> str:
        lines = [
            f"{name} {self.ownership(name)} {node.components.moves.view()}"
            for name, node in self.nodes.items()
        ]
        return "\n".join(lines)

    def check_data(self) -> None:
        """Check that every running replica has the data, and that every node can read it."""
        self.settle(1500)
        owners = self.owners()
        keys = [
            "k",
            *(
                key
                for key in (f"key{i}" for i in range(12))
                if self.partition(key) == self.partition()
            ),
        ]
        for name in owners:
            if name in self.nodes:
                assert all(self.values(name, key) for key in keys), name
                assert self.nodes[name].trust.synced(self.partition())
                assert self.nodes[name].ready
        for name in self.nodes:
            assert self.read(name, r=min(2, len(owners))) == self.values(
                next(owner for owner in owners if owner in self.nodes)
            )
