"""Generates values, and identifies the write that produced a value.

A value is `key.writer.seq|` repeated to its size, so a reader can verify it without a copy of the
data. Small values and sample records have no room for this tag and are identified by checksum.
"""

from __future__ import annotations

import random
from zlib import crc32

from dynamo.bench.workloads.definition import Workload

Tag = tuple[int, int]  # (writer, sequence number), or (UNTAGGED, checksum)
ABSENT, UNTAGGED = -1, -2


class CorruptValue(Exception):
    """A read returned data that the benchmark did not write."""


def value_of(key: int, writer: int, seq: int, size: int) -> bytes:
    tag = b"%d.%d.%d|" % (key, writer, seq)
    return (tag * (size // len(tag) + 1))[:size]


def generate(workload: Workload, rng: random.Random, key: int, tag: Tag) -> bytes:
    """Return the value for a write."""
    if workload.records:
        return rng.choice(workload.records)
    size = workload.value_bytes
    if workload.value_bytes_max:
        size = rng.randint(size, workload.value_bytes_max)
    return value_of(key, *tag, size) if workload.tagged else rng.randbytes(size)


def identify(workload: Workload, key: int, value: object) -> Tag:
    """Return the tag of a value. Raises CorruptValue if it is corrupt or belongs to another key."""
    if isinstance(value, bytes) and workload.value_bytes <= len(value) <= workload.largest:
        if not workload.tagged:
            return UNTAGGED, crc32(value)
        try:
            _, writer, seq = map(int, value[: value.index(b"|")].split(b"."))
            if value == value_of(key, writer, seq, len(value)):
                return writer, seq
        except ValueError:
            pass
    raise CorruptValue(f"key {key} holds {value!r:.60}, which was never written to it")
