"""Checks what plain overwrites replace without their clients having received it (I42).

When the first attempt of one is sent, the only value on its receiver's disk becomes a *candidate*.
The oracle counts a candidate as replaced once the put's first dot appears in a row that supersedes
it. Any other value that such a put replaces is therefore reported as lost.

A row whose only value is a new overwrite must also have no dot that was issued after the put was
last sent. That finds the fault before its effects do.
"""

from __future__ import annotations

from dynamo.core.base import messages as m
from dynamo.core.base.spaces import OBJECTS
from dynamo.core.cluster import ring
from dynamo.core.values import dvv
from dynamo.core.values.records import CHECKSUM_BYTES, intact
from dynamo.sim.checkers.history import Seen, Write, bits_of
from dynamo.sim.checkers.world_view import WorldView
from dynamo.sim.hardware.machine import Host

type Dot = tuple[bytes, int]


class OverwriteChecker:
    """Follows each plain overwrite from its requests to its dots."""

    def __init__(self, world: WorldView) -> None:
        self._world = world
        self._candidates: dict[Write, list[Dot]] = {}
        self._sent_ms: dict[Write, int] = {}  # of its latest request
        self._unseen: dict[Write, Seen] = {}  # what its first dot has added to its past
        self._issued: dict[Dot, tuple[int, Write]] = {}

    def on_sent(self, write: Write, put: m.Put, host: Host | None) -> None:
        """Record a request that is about to be sent to a host."""
        if write in self._sent_ms or _is_plain_overwrite(put):
            self._sent_ms[write] = self._world.now_ms
        if put.attempt or host is None or not _is_plain_overwrite(put):
            return
        storage_key = ring.storage_key(put.key, self._world.config.partitions)
        record = host.disk.peek(OBJECTS, storage_key)
        if record is None or not intact(storage_key, record):
            return
        held = [
            (actor, n) for actor, n, values in dvv.decode(record[CHECKSUM_BYTES:]) for _ in values
        ]
        if len(held) == 1 and held[0] in self._issued:
            self._candidates.setdefault(write, []).append(held[0])

    def on_new_dot(self, write: Write, dot: Dot, clock: dvv.Clock) -> None:
        """Handle the first row that has a dot."""
        self._issued[dot] = self._world.now_ms, write
        if write not in self._sent_ms:
            return
        superseded = {actor: n - len(values) for actor, n, values in clock}
        replaced = bits_of(
            self._issued[actor, n][1]
            for actor, n in self._candidates.get(write, ())
            if superseded.get(actor, 0) >= n
        )
        replaced &= ~write.bit
        if write in self._unseen:  # the dots of a resent put may have replaced different values
            unseen, self._unseen[write] = self._unseen[write], 0
            self._world.oracle.of(write.key).perhaps |= unseen | replaced & ~write.past
            write.past &= ~unseen
            return
        if unseen := self._unseen.setdefault(write, replaced & ~write.past):
            self._world.mark("overwritten in one round")
            write.past |= unseen
        if len(dvv.values_of(clock)) == 1:
            self._check_older(write, superseded)

    def _check_older(self, write: Write, superseded: dict[bytes, int]) -> None:
        oracle = self._world.oracle
        if oracle.is_last_write_wins(write.key) or oracle.loss_ms >= 0:
            return
        for dot in superseded.items():
            issued_ms, other = self._issued.get(dot, (0, write))
            is_removed_by_id = other.needs_put_id or other.attempts > 1  # D5
            if issued_ms > self._sent_ms[write] and not is_removed_by_id:
                text = f"{write} replaces {other}, which was stored after it was sent"
                oracle.accuse("I42", write.key, text)


def _is_plain_overwrite(put: m.Put) -> bool:
    return put.mode == m.AUTO and put.flags & (m.PLAIN | m.IF_SAME) == m.PLAIN
