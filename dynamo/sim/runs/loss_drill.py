"""Makes the replicas of a partition lose a table, which exposes older versions of its rows (I40).

This is the last phase of a swarm seed. One key was replaced in that table, one deleted and one
created. One replica may keep its table.

    at any time          a read fails, or returns the latest state
    an intact replica    reads succeed once the ring is at rest
    none                 reads and conditional puts fail with DataLost, but an overwrite is readable
                         at once, and all keys are after the loss is accepted

Like `drill`, this exceeds what the ring tolerates, so the other checkers are off.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from itertools import count, islice

from dynamo.client.errors import DataLost
from dynamo.client.protocol.op import Op
from dynamo.client.protocol.params import GetParams, PutParams
from dynamo.core.base import messages as m
from dynamo.core.base.spaces import OBJECTS
from dynamo.core.cluster.ring import full_key, partition_of, partition_range, storage_key
from dynamo.sim.checkers.availability import settle_ms
from dynamo.sim.cluster.checked_world import CheckedWorld
from dynamo.sim.runs.drill import CALL_MS, submit

POLL_MS = 50
INTACT_CHANCE = 0.3


class LossDrill:
    """One lost table in a healed world. Each wait may take `limit_ms`."""

    def __init__(self, world: CheckedWorld, limit_ms: int) -> None:
        self._world, self._limit_ms = world, limit_ms
        self._rng = random.Random(f"{world.seed}/loss")
        partitions = world.config.partitions
        self._partition = self._rng.randrange(partitions)
        keys = (full_key(b"loss", b"%d" % number) for number in count())
        own_keys = (key for key in keys if partition_of(key, partitions) == self._partition)
        self._replaced, self._deleted, self._created = islice(own_keys, 3)
        self._latest = {self._replaced: [b"new"], self._deleted: [], self._created: [b"new"]}
        self._replicas = tuple(world.table.writers(self._partition))

    def run(self) -> None:
        """Write two versions of the keys. If that succeeds, lose the later one and check reads."""
        world = self._world
        if not self._wait(self._is_at_rest):
            return
        world.clients.pop("drill-", None)  # it may remember a ring that a drill has replaced
        self._accept()  # the losses of earlier drills
        old = [self._put(key, b"old").response for key in (self._replaced, self._deleted)]
        if not all(old) or not self._wait(self._is_at_rest):
            return
        old_rows = self._rows(self._replicas[0])
        writes = [
            self._put(self._replaced, b"new", old[0].context),
            self._put(self._deleted, b"", old[1].context, m.DELETE),
            self._put(self._created, b"new"),
        ]
        if any(op.error for op in writes) or not self._wait(self._is_at_rest):
            return
        if world.table.writers(self._partition) != self._replicas:
            return
        has_intact = len(self._replicas) > 1 and self._rng.random() < INTACT_CHANCE
        names = self._rng.sample(self._replicas, len(self._replicas) - has_intact)
        for name in names:
            self._lose_table(name, old_rows)
        world.mark("table lost beside an intact replica" if has_intact else "table lost everywhere")
        self._restart(names)
        if has_intact:
            self._expect_reads("beside an intact replica")
        else:
            self._check_lost()

    def _rows(self, name: str) -> dict[bytes, bytes]:
        disk, partitions = self._world.hosts[name].disk, self._world.config.partitions
        keys = [storage_key(key, partitions) for key in self._latest]
        return {key: record for key in keys if (record := disk.peek(OBJECTS, key))}

    def _lose_table(self, name: str, old_rows: dict[bytes, bytes]) -> None:
        """Replace the partition's rows with older ones, and make the store report a loss."""
        world, (start, end) = self._world, partition_range(self._partition)
        world.kill(name)
        disk = world.hosts[name].disk
        disk.restore(disk.snapshot())  # opens the store
        disk.corrupt_range(OBJECTS, start, end)
        for key, record in old_rows.items():
            disk.put(OBJECTS, key, bytes(bytearray(record)))  # only the same object is corrupt
        disk.commit(sync=True)
        disk.compact()
        disk.undeleted = True
        world.note_loss(name)

    def _restart(self, names: list[str]) -> None:
        """Start the nodes at different times, and read until the ring has recovered."""
        world, spread_ms = self._world, settle_ms(self._world.config)
        for name in names:
            world.at(world.now_ms + self._rng.randrange(spread_ms), world.start, name)
        settled_ms = world.now_ms + 2 * spread_ms

        def has_recovered() -> bool:
            self._get(self._rng.choice(list(self._latest)))
            return world.now_ms > settled_ms and self._is_at_rest()

        if not self._wait(has_recovered, 2 * spread_ms):
            self._report_violation(b"", f"the ring is not at rest: {world.unsettled()[1]}")

    def _check_lost(self) -> None:
        calls = [*map(self._get, self._latest), self._put(self._created, b"add", flags=m.IF_SAME)]
        for op in calls:
            if not isinstance(op.error, DataLost):
                self._report_violation(op.key, f"a call ends with {op.error or op.response}")
        overwrite = self._put(self._replaced, b"since", mode=m.AUTO)
        self._latest = {self._replaced: [b"since"]}
        if not isinstance(overwrite.response, m.PutOk):
            self._report_violation(overwrite.key, f"an overwrite fails: {overwrite.error}")
        self._wait(self._is_at_rest)
        self._expect_reads("after an overwrite")
        self._accept()
        self._latest[self._created] = []
        self._expect_reads("after its acceptance")

    def _expect_reads(self, when: str) -> None:
        for op in map(self._get, self._latest):
            if isinstance(op.error, DataLost):
                self._report_violation(op.key, f"a read fails {when}")

    def _get(self, key: bytes) -> Op:
        """Read a key, and check the result if there is one."""
        op = Op(m.Get, key, self._world.now_ms + CALL_MS, GetParams(), tries=1)
        submit(self._world, self._rng, [("", op)])
        if op.response is not None:
            values = [value[m.VALUE_PAYLOAD] for value in op.response.values]
            if values != self._latest[key]:
                self._report_violation(key, f"a read returns {values}, not {self._latest[key]}")
        return op

    def _put(
        self, key: bytes, payload: bytes, context: bytes = b"", flags: int = 0, mode: int = m.CAUSAL
    ) -> Op:
        params = PutParams(flags=flags, payload=payload)
        op = Op(m.Put, key, self._world.now_ms + CALL_MS, params, mode, context, tries=1)
        submit(self._world, self._rng, [("", op)])
        return op

    def _accept(self) -> None:
        for host in self._world.hosts.values():
            if host.node is not None:
                host.node.components.loss_outcomes.accept([self._partition])

    def _report_violation(self, key: bytes, text: str) -> None:
        """Report a violation, unless a late change of the ring has moved the partition."""
        if self._world.table.writers(self._partition) == self._replicas:
            self._world.oracle.accuse("I40", key, f"after a lost table, {text}")

    def _is_at_rest(self) -> bool:
        nodes = [host.node for host in self._world.hosts.values() if host.node is not None]
        views = [node.components.loss_outcomes.view() for node in nodes]
        return not self._world.unsettled()[0] and not any(x["healing"]["arcs"] for x in views)

    def _wait(self, condition: Callable[[], bool], extra_ms: int = 0) -> bool:
        world = self._world
        until_ms = world.now_ms + self._limit_ms + extra_ms
        while not (holds := condition()) and world.now_ms < until_ms:
            world.run_until(world.now_ms + POLL_MS)
        return holds
