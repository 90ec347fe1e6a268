"""Writes to a virtual ring, and records each write in a ledger."""

from __future__ import annotations

import random
from collections import Counter

from dynamo.core.base import groups, sort_keys
from dynamo.core.base import messages as m
from dynamo.core.cluster.ring import full_key
from tests.operations.backups.ledger import Ledger, number_of
from tests.operations.backups.ring import TIMEOUT_MS, BackupSimulatedRing

PLAIN_KEYS = [full_key(b"default", b"k%d" % number) for number in range(24)]
GROUP_KEYS = [
    groups.prefix(b"events", group) + sort_keys.encode(number)
    for group in (b"a", b"b")
    for number in range(4)
]
TTLS_MS = (0, 0, 0, 0, 0, 0, 1_500, 3_600_000)
VALUE_BYTES = 900  # so that a store spans several sectors
DELETE_SHARE = 0.35


class Workload:
    """Reads a key, and then overwrites or deletes what it has read."""

    def __init__(self, ring: BackupSimulatedRing, rng: random.Random, counts: Counter[str]) -> None:
        self.ledger = Ledger()
        self.keys = PLAIN_KEYS + rng.choice(([], GROUP_KEYS))
        self._ring, self._rng, self._counts = ring, rng, counts

    def write_some(self, count: int) -> None:
        for key in self._rng.sample(self.keys, count):
            if serving := self._ring.serving:
                self.write(key, self._rng.choice(serving), self._rng.choice((0, 0, 1)))

    def write(self, key: bytes, via: str, w: int) -> None:
        ring, rng = self._ring, self._rng
        read = ring.request(via, m.Get(1, TIMEOUT_MS, key, 0, 0, w, 0, m.SLOPPY))
        context, values = (read.context, read.values) if isinstance(read, m.GetOk) else (b"", [])
        seen = [number_of(payload) for _, payload, *_ in values]
        is_delete = bool(seen) and rng.random() < DELETE_SHARE
        ttl_ms = 0 if is_delete else rng.choice(TTLS_MS)
        write = self.ledger.begin(key, is_delete, seen, ttl_ms and ring.wall_ms + ttl_ms)
        value = b"" if is_delete else b"%d %b" % (write.number, rng.randbytes(VALUE_BYTES))
        flags = m.SLOPPY | (m.DELETE if is_delete else 0)
        fields = m.CAUSAL, context, rng.randbytes(16), 0, w, 0, flags, ttl_ms, value
        reply = ring.request(via, m.Put(1, TIMEOUT_MS, key, 0, 0, *fields))
        if isinstance(reply, m.Failed) and not reply.maybe_applied:
            self.ledger.reject(write)
        if not isinstance(reply, m.PutOk):
            self._counts["failed write"] += 1
            return
        self.ledger.acknowledge(write)
        self._counts["delete" if is_delete else "overwrite" if seen else "put"] += 1
        self._counts["write with a TTL"] += bool(ttl_ms)
        self._counts["write in a group"] += groups.is_grouped(key)
        self._counts["write with w=1"] += w
        self._counts["write stored only as a hint"] += not {*reply.acked} & {*ring.replicas(key)}
