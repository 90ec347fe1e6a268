"""The record of what each worker wrote and read, which the data check examines."""

from __future__ import annotations

import math
from array import array
from collections import defaultdict
from itertools import count

from dynamo.bench.engine.loops import Columns
from dynamo.bench.workloads.values import ABSENT, Tag

UNKNOWN, ACKED, FAILED = range(3)  # states of a write; an UNKNOWN write may have been applied
EXTRAS_MAX = 100_000  # reads per worker whose siblings are recorded


class WriteLog(Columns):
    """One worker's writes, indexed by sequence number."""

    def __init__(self) -> None:
        self.key, self.begun, self.ended = array("q"), array("d"), array("d")
        self.state, self.deletes = array("b"), array("b")
        self.content = array("q")  # the count of an `add`, or the checksum of an untagged value

    def begin(self, key: int, now: float, deletes: bool = False, content: int = 0) -> int:
        self.key.append(key)
        self.begun.append(now)
        self.ended.append(0.0)
        self.state.append(UNKNOWN)
        self.deletes.append(deletes)
        self.content.append(content)
        return len(self.key) - 1

    def end(self, seq: int, now: float, state: int) -> None:
        self.ended[seq], self.state[seq] = now, state


class ReadLog(Columns):
    """One worker's successful reads. The columns hold the first value, and `extras` the rest."""

    def __init__(self) -> None:
        self.key, self.begun, self.ended = array("q"), array("d"), array("d")
        self.writer, self.seq, self.several = array("i"), array("q"), array("b")
        self.extras: dict[int, list[Tag]] = {}

    def record(self, key: int, begun: float, ended: float, tags: list[Tag]) -> None:
        if len(tags) > 1 and len(self.extras) < EXTRAS_MAX:
            self.extras[len(self.key)] = tags[1:]
        writer, seq = tags[0] if tags else (ABSENT, ABSENT)
        self.key.append(key)
        self.begun.append(begun)
        self.ended.append(ended)
        self.writer.append(writer)
        self.seq.append(seq)
        self.several.append(len(tags) > 1)

    def tags(self, index: int) -> list[Tag]:
        """Return the values that a read returned."""
        if self.writer[index] == ABSENT:
            return []
        return [(self.writer[index], self.seq[index]), *self.extras.get(index, ())]


class History:
    """All writes and reads on one store, by writer id."""

    def __init__(self) -> None:
        self.writes: dict[int, WriteLog] = {}
        self.reads: dict[int, ReadLog] = {}
        self.writer_ids = count()
        self.complete = True  # False if a worker exited without reporting

    def end_of(self, tag: Tag) -> float:
        """Return when a write was acknowledged, or infinity if it was not."""
        log = self.writes[tag[0]]
        return log.ended[tag[1]] if log.state[tag[1]] == ACKED else math.inf

    def by_key(self) -> dict[int, list[Tag]]:
        """Return each key's writes that may have been applied."""
        tags: dict[int, list[Tag]] = defaultdict(list)
        for writer, log in self.writes.items():
            for seq, key in enumerate(log.key):
                tags[key] += [(writer, seq)] if log.state[seq] != FAILED else []
        return tags
