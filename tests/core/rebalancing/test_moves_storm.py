"""Randomized test: no read misses an acknowledged write while partitions move under faults.

Messages are delayed, lost and duplicated. Nodes crash and restart, the network is partitioned, and
ownership goals keep changing. Clients use strict quorums to write values that are never superseded.
Every read must return all writes acknowledged before it began, both at R = W = 2 and at asymmetric
consistency levels.
"""

from __future__ import annotations

import random
from heapq import heappop, heappush

import pytest

from dynamo.core.base import messages as m
from dynamo.core.cluster import ring
from dynamo.core.cluster.items import Goal
from dynamo.core.cluster.planner import tie_of
from dynamo.core.paxos import rules as paxos
from tests.support.repetitions import slow_after
from tests.support.rings.manual.moving import MovingManualRing

pytestmark = pytest.mark.thorough

KEYS = ("k", "key1", "key2")


class RandomFaultsManualRing(MovingManualRing):
    def __init__(self, seed: int, wipes: bool = False, **config) -> None:
        self.rng = random.Random(seed)
        self.later: list[tuple[int, int, tuple]] = []
        self.ordinal = 0
        self.loss = 0.0
        self.deaf: list[str] = []  # nodes that learn of ownership only from refusals
        self.wipes = wipes
        self.acked: dict[str, set[str]] = {key: set() for key in KEYS}
        self.asked: dict[int, tuple[str, object]] = {}
        self.heard = 0
        self.reads = self.writes = self.unknown = 0
        self.dead: dict[str, int] = {}  # name -> restart time
        self.healed_ms = 0
        self.wiped_ms = 0
        self.number = 0
        # Small pages and a low rate make transfers slow.
        tuning = {"partitions": 2, "exchange_rows": 2, "transfer_bytes_per_s": 60_000}
        # No periodic anti-entropy: only moves, read repair and hints synchronize replicas.
        tuning |= {"exchange_ms": 1_000_000}
        super().__init__(6, **tuning | config)
        for _ in range(100):  # let the initial writes reach every replica
            self.tick()
        for key in KEYS:
            self.acked[key] = set(self.values(self.owners(key)[0], key))

    def _send(self, src, dst, message) -> None:
        before = len(self.flying)
        super()._send(src, dst, message)
        if len(self.flying) == before or self.now < paxos.ABSTAIN_MS:
            return
        entry = self.flying.pop()
        if dst in self.deaf and isinstance(message, (m.Register, m.Items, m.Gossip, m.Buckets)):
            return
        for _ in range(2 if self.rng.random() < 0.02 else 1):
            if self.rng.random() >= self.loss:
                delay = self.rng.choice((1, 1, 2, 3, 5, 9, 30))
                self.ordinal += 1
                heappush(self.later, (self.now + delay, self.ordinal, entry))

    def tick(self) -> None:
        while self.later and self.later[0][0] <= self.now + 1:
            self.flying.append(heappop(self.later)[2])
        self.run(1)
        for answer in self.replies[self.heard :]:
            self._heard(answer)
        self.heard = len(self.replies)

    def _heard(self, answer) -> None:
        key, what = self.asked.pop(answer.req, ("", None))
        if isinstance(answer, m.PutOk) and key:
            self.acked[key].add(what)
            self.writes += 1
        elif isinstance(answer, m.GetOk) and key:
            shown = {payload.decode() for _, payload in answer.values}
            assert what <= shown, f"{self.now}: {key} lacks {what - shown}\n{self.why()}"
            self.reads += 1
        else:
            self.unknown += 1

    # --- random events ------------------------------------------------------------------------

    def client(self) -> None:
        key, via = self.rng.choice(KEYS), self.rng.choice(list(self.nodes))
        self._req += 1
        if self.rng.random() < 0.3:
            value = f"w{self._req}"
            self.asked[self._req] = (key, value)
            message = m.Put(
                self._req,
                500,
                self.full(key),
                1,
                0,
                m.BLIND,
                b"",
                value.encode().ljust(16),
                0,
                0,
                0,
                0,
                0,
                value.encode(),
            )
        else:
            self.asked[self._req] = (key, set(self.acked[key]))
            message = m.Get(self._req, 500, self.full(key), 1, 0, 0, 0, 0)
        self.flying.append(("client", via, message))

    def change_goal(self) -> None:
        owners = tuple(self.rng.sample(self.names, self.rng.choice((3, 3, 3, 3, 2))))
        partition = self.rng.randrange(self.config.partitions)
        node = self.nodes[self.rng.choice(list(self.nodes))]
        self.number += 1
        goal = Goal(self.number << ring.BALLOT_BITS, tie_of(owners, ()), owners)
        node.cluster.change(f"g/{partition}", goal)

    def inject_fault(self) -> None:
        chance = self.rng.random()
        if chance < 0.25:
            self.deaf = self.rng.sample(self.names, self.rng.randint(0, 4))
        elif chance < 0.5 and len(self.dead) < 2:
            name = self.rng.choice(list(self.nodes))
            whole = all(node.ready for node in self.nodes.values()) and not self.dead
            self.kill(name)
            self.dead[name] = self.now + self.rng.randrange(20, 900)
            if self.wipes and whole and self.now - self.wiped_ms > 3_000:
                self.wipe(name)
                self.wiped_ms = self.now
        elif chance < 0.8:
            self.isolate(*self.rng.sample(self.names, self.rng.randint(1, 3)))
            self.healed_ms = self.now + self.rng.randrange(50, 1_200)
        else:
            self.loss = self.rng.choice((0.0, 0.02, 0.2))

    def play(self, ms: int) -> None:
        end = self.now + ms
        while self.now < end:
            self.tick()
            if self.rng.random() < 0.15:
                self.client()
            if self.rng.random() < 0.006:
                self.change_goal()
            if self.rng.random() < 0.006:
                self.inject_fault()
            if self.healed_ms == self.now:
                self.heal()
            for name in [name for name, at in self.dead.items() if at <= self.now]:
                del self.dead[name]
                self.start(name)

    def rest(self) -> None:
        """End all faults, and check that each partition reaches its goal with all its data."""
        self.heal()
        self.loss = 0.0
        self.deaf = []
        for name in list(self.dead):
            self.start(name)
        self.dead.clear()
        for _ in range(15_000):
            self.tick()
            if all(map(self.at_goal, range(self.config.partitions))):
                break
        else:
            raise AssertionError(self.why())
        for node in self.nodes.values():
            node.components.exchange.hurry_all()
        for _ in range(1_500):
            self.tick()
        for key in KEYS:
            partition = self.partition(key)
            for name in next(iter(self.nodes.values())).table.owners(partition):
                assert self.acked[key] <= set(self.values(name, key)), (name, key)

    def at_goal(self, partition: int) -> bool:
        ownerships = {
            (node.table.ownerships[partition][:3], node.cluster.goals[partition])
            for node in self.nodes.values()
        }
        ownership = next(iter(self.nodes.values())).table.ownerships[partition]
        goal = next(iter(ownerships))[1].owners
        return (
            len(ownerships) == 1
            and not ownership.next
            and sorted(goal or ownership.current) == sorted(ownership.current)
        )


def play(seed: int, ms: int = 4_000, **config) -> RandomFaultsManualRing:
    storm = RandomFaultsManualRing(seed, **config)
    storm.play(ms)
    storm.rest()
    return storm


@pytest.mark.parametrize("seed", slow_after(2, [0, 3, 1, 2, *range(4, 12)]))
@pytest.mark.heavy
def test_acknowledged_writes_are_readable_while_partitions_move(seed):
    levels = ({}, {}, {"r": 1, "w": 3}, {"r": 3, "w": 1})[seed % 4]
    # Fewer reads succeed when they need every replica.
    storm = play(seed, 6_000 if levels.get("r") == 3 else 4_000, **levels)
    assert storm.reads > 60


@pytest.mark.parametrize("seed", slow_after(1, range(100, 106)))
def test_acknowledged_writes_are_readable_while_partitions_move_and_disks_are_wiped(seed):
    assert play(seed, wipes=True).reads > 60
