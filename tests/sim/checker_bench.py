"""A small simulated world in which a test gives the checkers a history of its own."""

from __future__ import annotations

import random

from dynamo.client.errors import QuorumTimeout
from dynamo.client.protocol.op import Op
from dynamo.client.protocol.params import GetParams
from dynamo.core.base import messages as m
from dynamo.core.base.spaces import HINTS, OBJECTS
from dynamo.core.cluster import ring
from dynamo.core.values import dvv
from dynamo.core.values.records import encode_record
from dynamo.sim.checkers.oracle import Oracle
from dynamo.sim.clients.caller import Caller
from dynamo.sim.cluster.checked_world import CheckedWorld
from dynamo.sim.hardware.machine import Disk
from dynamo.sim.hardware.network import Network, NetworkConditions
from tests.support.rings.simulated.config import CONFIG

KEY = ring.full_key(b"sim", b"k")
SKEY = ring.storage_key(KEY, CONFIG.partitions)
A, B = b"A" * 12, b"B" * 12


def put_id(uid: str) -> bytes:
    return uid.encode().ljust(16, b".")


def value(uid: str, payload: bytes | None = None, tombstone: bool = False) -> dvv.Value:
    body = b"" if tombstone else b"\0" + uid.encode()
    return (put_id(uid), int(tombstone), 0, 0, body if payload is None else payload)


class Bench:
    """A healthy ring of four with three replicas of the key, puts a1, a2 and b1, and a delete d."""

    def __init__(self) -> None:
        network = Network(random.Random(1), NetworkConditions())
        self.world = CheckedWorld(5, ["n1", "n2", "n3", "n4"], CONFIG, network, Oracle())
        for name in self.world.hosts:
            self.world.start(name)
        self.world.run_until(300)
        self.owners = self.world.table.owners(ring.partition_of(KEY, CONFIG.partitions))
        self.other = next(name for name in self.world.hosts if name not in self.owners)
        for uid in ("a1", "a2", "b1", "d"):
            write = self.world.oracle.begin_write(KEY, uid, 0, 300, delete=uid == "d")
            write.payload = b"" if uid == "d" else b"\0" + uid.encode()
            self.world.uids[put_id(uid)] = uid

    def disk(self, at: int = 0) -> Disk:
        return self.world.hosts[self.owners[at]].disk

    def write(self, *clock: dvv.Entry, at: int = 0) -> None:
        """Write this row on a replica without committing."""
        self.disk(at).put(OBJECTS, SKEY, encode_record(SKEY, dvv.encode(list(clock))))

    def store(self, *clock: dvv.Entry, at: int = 0) -> None:
        """Write and commit this row on a replica."""
        self.write(*clock, at=at)
        self.disk(at).commit()

    def keep(self, hint_targets: list[str], *clock: dvv.Entry) -> None:
        """Commit a hint on the fallback node, or delete it if `hint_targets` is empty."""
        disk = self.world.hosts[self.other].disk
        if hint_targets:
            row = dvv.encode((hint_targets, 0, dvv.encode(list(clock))))  # type: ignore[arg-type]
            disk.put(HINTS, SKEY, encode_record(SKEY, row))
        else:
            disk.delete(HINTS, SKEY)
        disk.commit()

    def numbers(self) -> list[str]:
        return [violation.number for violation in self.world.oracle.violations]


class Asker:
    """A client whose failed requests are submitted to the availability checker."""

    def __init__(self, bench: Bench, tries: int = 3) -> None:
        self.world = bench.world
        self.client = Caller("c0", self.world, random.Random(2))
        self.tries = tries
        self.reach = next(j for j in self.world.judges if type(j).__name__ == "AvailabilityChecker")
        self.world.at(self.world.now_ms + 1, self._warm_up)
        self.world.run_until(self.world.now_ms + 2_000)

    def _warm_up(self) -> None:
        op = Op(m.Get, KEY, self.world.now_ms + 200, GetParams(1, 0, m.SLOPPY))
        self.client.submit(op, lambda op: None)
        self.world.attend(self.client)

    def fails(self, kind: int = m.Get, params=None, error=None) -> list[str]:
        """Submit a failed request and return the invariants that it violates."""
        now_ms = self.world.now_ms
        op = Op(kind, KEY, now_ms + 900, params or GetParams(flags=m.SLOPPY), tries=self.tries)
        op.started_ms, op.done = now_ms, True
        op.error = error or QuorumTimeout("too few")
        before = len(self.world.oracle.violations)
        self.reach.answered(self.client, op)
        return [violation.number for violation in self.world.oracle.violations[before:]]

    def later(self, ms: int = 2_000) -> Asker:
        self.world.run_until(self.world.now_ms + ms)
        return self
