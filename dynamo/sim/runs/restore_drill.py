"""Restores several nodes from backups that are older than a purge (I37).

This is the last phase of a seed whose purges are quick. It writes two keys to each of a few
partitions, backs up every member, deletes one key of each pair, and waits for the purge. It then
restores some members, may wipe another, and starts one of them late.

    the other key    a replica that counts in reads has it, unless all its replicas were wiped
    the deleted key  it stays deleted if one of its replicas has kept its disk

Like `drill`, this exceeds what the ring tolerates, so the other checkers are off.
"""

from __future__ import annotations

import random
from collections.abc import Callable
from itertools import count
from typing import NamedTuple

from dynamo.client.protocol.op import Op
from dynamo.client.protocol.params import PutParams
from dynamo.core.base import messages as m
from dynamo.core.base.spaces import OBJECTS
from dynamo.core.cluster.ring import full_key, partition_of, storage_key
from dynamo.sim.checkers.availability import settle_ms
from dynamo.sim.cluster.checked_world import CheckedWorld
from dynamo.sim.runs.drill import CALL_MS, submit

PARTITIONS_MAX = 6
POLL_MS = 50


class _Pair(NamedTuple):
    """The two keys of a partition, and its replicas when they were written."""

    partition: int
    replicas: tuple[str, ...]
    kept: bytes
    deleted: bytes
    context: bytes  # of the deleted key


class RestoreDrill:
    """One restore of a healed world. Each wait may take `limit_ms`."""

    def __init__(self, world: CheckedWorld, limit_ms: int) -> None:
        self._world, self._limit_ms = world, limit_ms
        self._rng = random.Random(f"{world.seed}/restore")
        self._numbers = count()

    def run(self) -> None:
        """Prepare the backups and the purge. If that succeeds, restore and check the keys."""
        world = self._world
        members = [name for name in world.running if world.census.inside(name)]
        if len(members) < 2 or not self._wait(self._is_at_rest):
            return
        partitions = range(min(PARTITIONS_MAX, world.config.partitions))
        pairs = [pair for pair in map(self._write, partitions) if pair]
        if not self._wait(lambda: all(map(self._is_replicated, pairs))):
            return
        backups = {name: world.hosts[name].disk.snapshot() for name in members}
        pairs = [x for x in pairs if self._put(x.deleted, m.DELETE, x.context)]
        if not self._wait(lambda: not any(self._holders(x, x.deleted) for x in pairs)):
            return
        world.run_until(world.now_ms + settle_ms(world.config))  # the purge marks spread
        lost = self._rng.sample(members, self._rng.randint(len(members) // 2, len(members) - 1))
        wiped = self._rng.choice([*lost, ""]) if len(lost) > 1 else ""
        for name in lost:
            if name == wiped:
                world.wipe(name)
            else:
                world.take_back(name, backups[name], told=self._rng.random() < 0.5)
                if (disk := world.hosts[name].disk).size_bytes:  # the free space in `disks.md`
                    disk.size_bytes = max(disk.size_bytes, disk.used_bytes + 2 * disk.object_bytes)
        world.mark("nodes restored after a purge")
        self._recover(pairs, lost, wiped)

    def _recover(self, pairs: list[_Pair], lost: list[str], wiped: str) -> None:
        world = self._world
        late = self._rng.choice(lost)
        for name in lost:
            if name != late:
                world.start(name)
        late_ms = world.now_ms + self._rng.randrange(2 * settle_ms(world.config))
        world.at(late_ms, world.start, late)

        def has_recovered() -> bool:
            for pair in pairs:
                if pair.replicas != (wiped,):
                    self._check_kept(pair)
            return world.now_ms > late_ms and self._is_at_rest()

        if not self._wait(has_recovered, late_ms - world.now_ms):
            world.oracle.accuse("I37", b"", f"not at rest after a restore: {world.unsettled()[1]}")
        for pair in pairs:
            holders = self._holders(pair, pair.deleted)
            if holders and not {*pair.replicas} <= {*lost}:
                self._report_violation(
                    pair, pair.deleted, f"{holders} revive it beside a current replica"
                )

    def _check_kept(self, pair: _Pair) -> None:
        holders = self._holders(pair, pair.kept)
        for name in pair.replicas:
            node = self._world.hosts[name].node
            if name not in holders and node and node.trust.serves_reads(pair.partition):
                self._report_violation(pair, pair.kept, f"{name} would report it as absent")

    def _report_violation(self, pair: _Pair, key: bytes, text: str) -> None:
        """Report a violation, unless a late change of the ring has moved the partition."""
        if self._world.table.writers(pair.partition) == pair.replicas:
            self._world.oracle.accuse("I37", key, f"after a restore, {text}")

    def _write(self, partition: int) -> _Pair | None:
        partitions = self._world.config.partitions
        keys = (full_key(b"restore", b"%d" % number) for number in self._numbers)
        candidates = (key for key in keys if partition_of(key, partitions) == partition)
        kept, deleted = next(candidates), next(candidates)
        context = self._put(kept) and self._put(deleted)
        replicas = tuple(self._world.table.writers(partition))
        return _Pair(partition, replicas, kept, deleted, context) if context else None

    def _put(self, key: bytes, flags: int = 0, context: bytes = b"") -> bytes:
        """Return the context of a put or delete, or b"" if it fails."""
        params = PutParams(flags=flags, payload=b"" if flags else b"value")
        op = Op(m.Put, key, self._world.now_ms + CALL_MS, params, context=context, tries=1)
        submit(self._world, self._rng, [("", op)])
        return op.response.context if op.response else b""

    def _holders(self, pair: _Pair, key: bytes) -> list[str]:
        row = storage_key(key, self._world.config.partitions)
        return [x for x in pair.replicas if self._world.hosts[x].disk.peek(OBJECTS, row)]

    def _is_replicated(self, pair: _Pair) -> bool:
        return all(
            len(self._holders(pair, x)) == len(pair.replicas) for x in (pair.kept, pair.deleted)
        )

    def _is_at_rest(self) -> bool:
        return not self._world.unsettled()[0]

    def _wait(self, condition: Callable[[], bool], extra_ms: int = 0) -> bool:
        world = self._world
        until_ms = world.now_ms + self._limit_ms + extra_ms
        while not (holds := condition()) and world.now_ms < until_ms:
            world.run_until(world.now_ms + POLL_MS)
        return holds
