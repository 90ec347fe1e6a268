"""Checks the reads and the final state of a store against the history of a benchmark.

    phantom         a value that was never written to its key, whose write definitely failed, or
                    whose write began after the read ended
    lost            an acknowledged write that is missing, although no remaining value could have
                    replaced it, directly or through a chain of overlapping writes
    false sibling   a value that remains next to one whose writer had certainly seen it

A write with an unknown outcome gets the more lenient interpretation. The checks are sound but not
complete: a correct store never fails them. Untagged values are not checked for false siblings.
"""

from __future__ import annotations

import random
from bisect import bisect_left
from collections import defaultdict
from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping
from dataclasses import dataclass, field
from itertools import pairwise
from math import inf
from typing import Any, NamedTuple

from dynamo.bench.engine.drivers import PREFIX, Fields, Spec, StoreDriver, connected
from dynamo.bench.engine.history import ACKED, FAILED, History
from dynamo.bench.engine.loops import for_each, run_interruptible
from dynamo.bench.engine.pool import Progress
from dynamo.bench.workloads.definition import Workload
from dynamo.bench.workloads.values import UNTAGGED, Tag, identify

PROBLEMS = ("lost", "phantoms", "false_siblings")
EXAMPLES_MAX = 10
# After this many operations, a client may have evicted a key's context. It is half of `KEYS_MAX`
# in `dynamo.client.causality.context_cache`.
MEMORY_OPS = 5_000


@dataclass
class CheckResult:
    """How much was checked, and a description of each problem."""

    keys: int = 0
    writes: int = 0
    reads: int = 0
    siblings_left: int = 0
    lost: list[str] = field(default_factory=list)
    phantoms: list[str] = field(default_factory=list)
    false_siblings: list[str] = field(default_factory=list)
    note: str = ""

    @property
    def good(self) -> bool:
        return not (self.lost or self.phantoms or self.false_siblings)

    def to_json(self) -> dict[str, Any]:
        counts = {kind: len(getattr(self, kind)) for kind in PROBLEMS}
        examples = [text for kind in PROBLEMS for text in getattr(self, kind)[:EXAMPLES_MAX]]
        return vars(self) | counts | {"good": self.good, "examples": examples}


def call_for_keys[T](
    spec: Spec,
    keys: Collection[int],
    call: Callable[[StoreDriver, str], Awaitable[T]],
    progress: Callable[[float], None],
) -> dict[int, T]:
    """Make a call for each key over a new connection, and return the results."""
    results: dict[int, T] = {}

    async def one(driver: StoreDriver, key: int) -> None:
        results[key] = await call(driver, f"{PREFIX}{key}")
        if len(results) % 100 == 1:
            progress(len(results) / len(keys))

    async def run() -> None:
        async with connected(spec) as driver:
            await for_each(keys, lambda key: one(driver, key), tries=4)

    run_interruptible(run())
    return results


def check(
    spec: Spec, workload: Workload, history: History, progress: Progress, keys_max: int
) -> CheckResult:
    """Read back the written keys, or a random sample of `keys_max`, and check the history."""
    written = sorted(history.by_key())
    keys = random.Random(0).sample(written, min(keys_max, len(written)))

    def read[T](call: Callable[[StoreDriver, str], Awaitable[T]]) -> dict[int, T]:
        return call_for_keys(spec, keys, call, lambda share: progress("Checking the data", share))

    if workload.adds:
        findings = verify_fields(
            history, read(lambda driver, key: driver.fields(key)), workload.adds
        )
    else:
        final = read(lambda driver, key: driver.read(key)).items()
        tags = {key: [identify(workload, key, value) for value in held] for key, held in final}
        findings = verify(
            history, tags, has_plain_writes=workload.kinds - {"read", "scan"} != {"modify"}
        )
    if len(keys) < len(written):
        findings.note = f"The keys are a random sample of {len(written):,}."
    return findings


def verify(
    history: History, final: Mapping[int, list[Tag]], has_plain_writes: bool = False
) -> CheckResult:
    """Check a history of plain values. `final` holds each key's values after the run."""
    writes, reads = sum(map(len, history.writes.values())), sum(map(len, history.reads.values()))
    findings = CheckResult(len(final), writes, reads, sum(len(tags) > 1 for tags in final.values()))
    by_key = history.by_key()
    by_checksum: dict[int, dict[int, list[Tag]]] = {}

    def candidates(key: int, tag: Tag) -> list[Tag]:
        """Return the writes that could have produced a value."""
        if tag[0] != UNTAGGED:
            return [tag]
        if key not in by_checksum:
            by_checksum[key] = defaultdict(list)
            for writer, seq in by_key[key]:
                by_checksum[key][history.writes[writer].content[seq]].append((writer, seq))
        return by_checksum[key].get(tag[1], [tag])

    earliest: dict[tuple[int, Tag], float] = {}
    siblings: set[tuple[int, frozenset[Tag]]] = set()
    for key, tags, ended in _observations(history, final):
        for tag in tags:
            earliest[key, tag] = min(ended, earliest.get((key, tag), inf))
        if len(tags) > 1:
            siblings.add((key, frozenset(tags)))
    for (key, tag), ended in earliest.items():
        if all(reasons := [_phantom(history, key, each, ended) for each in candidates(key, tag)]):
            findings.phantoms.append(f"key {key} held {tag}: {reasons[0]}")
    for key, tags in final.items():
        present = {each for tag in tags for each in candidates(key, tag)}
        lost = _lost(history, present, by_key[key])
        findings.lost += [f"key {key} lost the acknowledged write {tag}" for tag in lost]
    seen = _seen_by_writers(history, {key for key, _ in siblings}, has_plain_writes)
    pairs = {(k, old, new) for k, tags in siblings for new in tags for old in seen[new] & tags}
    findings.false_siblings = [
        f"key {key} held {old} next to {new}, whose writer had seen it"
        for key, old, new in sorted(pairs)
    ]
    return findings


def _observations(
    history: History, final: Mapping[int, list[Tag]]
) -> Iterator[tuple[int, list[Tag], float]]:
    yield from ((key, tags, inf) for key, tags in final.items())
    for log in history.reads.values():
        yield from ((key, log.tags(i), log.ended[i]) for i, key in enumerate(log.key))


def _phantom(history: History, key: int, tag: Tag, ended: float) -> str:
    """Return why a read cannot have returned this value, or ""."""
    writer, seq = tag
    log = history.writes.get(writer)
    if log is None or not 0 <= seq < len(log):
        return "it was never written"
    if log.key[seq] != key:
        return f"it was written to key {log.key[seq]}"
    if log.state[seq] == FAILED:
        return "its write had definitely failed"
    return "its write began after the read had ended" if log.begun[seq] > ended else ""


def _lost(history: History, present: set[Tag], written: list[Tag]) -> Iterator[Tag]:
    """Yield lost writes. A write can only be replaced by one that ended after it began."""
    logs = history.writes
    final = {t for t in written if (t in present if present else logs[t[0]].deletes[t[1]])}
    reach = max(map(history.end_of, final), default=-inf)
    for begun, tag in sorted((logs[tag[0]].begun[tag[1]], tag) for tag in written):
        if tag in final or begun < reach:
            reach = max(reach, history.end_of(tag))
        elif history.end_of(tag) < inf:
            yield tag


class _Access(NamedTuple):
    begun: float
    ended: float
    is_write: bool
    tags: list[Tag]  # the values written or read


def _seen_by_writers(
    history: History, keys: set[int], has_plain_writes: bool
) -> dict[Tag, set[Tag]]:
    """For each write to these keys, return the values that its writer had certainly seen.

    They are those of the writer's previous access to the key, unless that overlapped another. If
    the key has several writers, it must also have been read, because unread siblings are kept. A
    plain write keeps them even then.
    """
    accesses: dict[int, dict[int, list[_Access]]] = {key: defaultdict(list) for key in keys}
    order: dict[int, list[float]] = {}
    for writer, writes in history.writes.items():
        reads = history.reads[writer]
        order[writer] = sorted([*writes.begun, *reads.begun]) if keys else []
        for seq, key in enumerate(writes.key):
            if key in keys:
                write = _Access(
                    writes.begun[seq], history.end_of((writer, seq)), True, [(writer, seq)]
                )
                accesses[key][writer].append(write)
        for i, key in enumerate(reads.key):
            if key in keys:
                read = _Access(reads.begun[i], reads.ended[i], False, reads.tags(i))
                accesses[key][writer].append(read)
    seen: dict[Tag, set[Tag]] = defaultdict(set)
    for by_writer in accesses.values():
        shared = sum(any(access.is_write for access in own) for own in by_writer.values()) > 1
        if shared and has_plain_writes:
            continue
        for writer, own in by_writer.items():
            busy_until = since = -inf
            for last, this in pairwise(sorted(own)):
                if not (shared and last.is_write):
                    since = last.begun
                alone = busy_until <= last.begun and last.ended <= this.begun
                between = bisect_left(order[writer], this.begun) - bisect_left(order[writer], since)
                if this.is_write and alone and since > -inf and between <= MEMORY_OPS:
                    seen[this.tags[0]] = set(last.tags)
                busy_until = max(busy_until, last.ended)
    return seen


def verify_fields(history: History, final: Mapping[int, Fields], adds: str) -> CheckResult:
    """Check carts and counters: each field lies between its acknowledged and attempted counts."""
    acked: dict[int, Fields] = defaultdict(dict)
    attempted: dict[int, Fields] = defaultdict(dict)
    for writer, log in history.writes.items():
        for seq, key in enumerate(log.key):  # a writer's counts only increase
            name = f"{writer}.{seq}" if adds == "item" else f"w{writer}"
            if log.state[seq] == ACKED:
                acked[key][name] = log.content[seq]
            if log.state[seq] != FAILED or adds == "count":
                attempted[key][name] = log.content[seq]
    findings = CheckResult(len(final), sum(map(len, history.writes.values())))
    for key, fields in final.items():
        for name, count in acked[key].items():
            if fields.get(name, 0) < count:
                findings.lost.append(f"key {key} lost the acknowledged field {name}={count}")
        for name, count in fields.items():
            if count > attempted[key].get(name, 0):
                findings.phantoms.append(f"key {key} has {name}={count}, which was never written")
    return findings
