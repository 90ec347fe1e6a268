"""Computes the statistics of a measurement, in the JSON form of result files.

    response   from when an operation was due until it finished
    service    from when it was sent until it finished
    wait       from due to sent, which is the load generator's own delay

A failed operation counts as taking at least its timeout, so failing fast never improves latency.
"""

from __future__ import annotations

import math
import random
from array import array
from bisect import bisect_left, bisect_right
from collections import Counter
from collections.abc import Iterable, Sequence
from itertools import chain
from pathlib import Path
from statistics import median
from typing import Any

from dynamo.bench.engine.history import History
from dynamo.bench.engine.loops import OK, OUTCOMES, REFUSED, UNSENT, OpLog
from dynamo.bench.engine.pool import WorkerPool
from dynamo.bench.engine.worker import LoadSettings
from dynamo.bench.results import oplog, validity
from dynamo.bench.results.hdr import LEVELS, Latencies
from dynamo.bench.workloads.definition import KINDS

Json = dict[str, Any]
TIMES = ("response", "service", "wait")
SERIES_POINTS = 60
AGES_MS = (1, 2, 5, 10, 20, 50, 100, 200, 500, 1_000, 2_000, 5_000, 10_000, 60_000)
STALE_READS_MAX = 200_000


class IntervalStats:
    """The operations of one type in one time interval."""

    def __init__(self) -> None:
        self.outcomes = [0] * len(OUTCOMES)
        self.response, self.service, self.wait = array("d"), array("d"), array("d")
        self.refusals = array("d")
        self.done = 0  # acknowledged in the interval, whenever they were due
        self.missed = 0  # failed, or slower than the goal
        self.missed_in_service = 0  # the same, disregarding the generator's delay

    @property
    def failed(self) -> int:
        return len(self.response) - self.outcomes[OK]

    def add(self, outcome: int, wait_s: float, service_s: float, settings: LoadSettings) -> None:
        failed = outcome != OK
        least, goal = settings.timeout_s if failed else 0.0, settings.p99_s or math.inf
        self.outcomes[outcome] += 1
        self.response.append(max(wait_s + service_s, least))
        self.missed += failed or wait_s + service_s > goal
        if outcome == REFUSED:
            self.refusals.append(service_s)
        if outcome != UNSENT:
            self.service.append(max(service_s, least))
            self.wait.append(wait_s)
            self.missed_in_service += failed or service_s > goal

    def to_json(self, seconds: float, histograms: bool) -> Json:
        times = {name: Latencies.of(getattr(self, name)) for name in TIMES}
        return {
            "due": len(self.response),
            **dict(zip(OUTCOMES, self.outcomes, strict=True)),
            "missed": self.missed,
            "missed_in_service": self.missed_in_service,
            "ops_s": round(self.done / seconds, 1),
            **{name: each.percentiles() for name, each in times.items()},
            "hdr": {name: each.encode() for name, each in times.items() if histograms},
        }


def tally(
    logs: Iterable[OpLog], start: float, settings: LoadSettings, intervals: int = 1
) -> dict[str, list[IntervalStats]]:
    """Divide `settings.seconds` into intervals, and tally them by operation type and as "all"."""
    tallies = {kind: [IntervalStats() for _ in range(intervals)] for kind in (*KINDS, "all")}
    scale = intervals / settings.seconds
    for kind, outcome, due, sent, ended in chain(*logs):
        for row in (tallies[KINDS[kind]], tallies["all"]):
            if outcome == OK and 0 <= (at := (ended - start) * scale) < intervals:
                row[int(at)].done += 1
            if 0 <= (at := (due - start) * scale) < intervals:
                row[int(at)].add(outcome, sent - due, ended - sent, settings)
    return {k: row for k, row in tallies.items() if k == "all" or any(t.response for t in row)}


def series(logs: Iterable[OpLog], start: float, settings: LoadSettings) -> Json:
    """Return rates and latencies over time, by operation type."""
    points = max(1, min(SERIES_POINTS, round(settings.seconds * 4)))
    every = settings.seconds / points
    kinds: Json = {}
    for kind, row in tally(logs, start, settings, points).items():
        if kind != "all":
            times = [Latencies.of(each.response) for each in row]
            kinds[kind] = {
                "ok_s": [round(each.done / every, 2) for each in row],
                "due_s": [round(len(each.response) / every, 2) for each in row],
                "failed_s": [round(each.failed / every, 2) for each in row],
                **{name: [each.resolved(at) for each in times] for name, at in LEVELS.items()},
                "hdr": [each.encode() for each in times],
            }
    return {"every_s": round(every, 4), "kinds": kinds}


def summarize(
    pool: WorkerPool,
    start: float,
    settings: LoadSettings,
    detailed: bool,
    noop_ops_s: float = 0.0,
    examine_reads: bool = True,
) -> Json:
    """Collect and summarize a run. `detailed` adds the histograms and series that plots need.

    `examine_reads` counts siblings and stale reads, which takes a pass over the whole history.
    """
    replies, end = pool.finish(), start + settings.seconds
    logs = [OpLog.unpack(reply.ops) for reply in replies]
    tallies = {kind: row[0] for kind, row in tally(logs, start, settings).items()}
    ops = {kind: each.to_json(settings.seconds, detailed) for kind, each in tallies.items()}
    total, busy = tallies["all"], [reply.busy for reply in replies]
    reads = [
        (writer, index)
        for writer, log in pool.history.reads.items()
        if examine_reads
        for index, begun in enumerate(log.begun)
        if start <= begun < end
    ]
    several = sum(pool.history.reads[writer].several[index] for writer, index in reads)
    summary = {
        "offered_s": settings.rate,
        "seconds": settings.seconds,
        "ops": ops,
        "refused_in": Latencies.of(total.refusals).percentiles() if total.refusals else {},
        "errors": dict(sum((Counter(reply.errors) for reply in replies), Counter[str]())),
        "siblings": {"reads": len(reads), "several": several, "share": several / (len(reads) or 1)},
        "staleness": staleness(pool.history, reads if pool.workload.tagged else []),
        "harness": validity.evaluate(total.wait, ops["all"], busy, noop_ops_s, settings),
    }
    if detailed:
        summary["series"] = series(logs, start, settings)
    if settings.log:
        summary["log"] = oplog.write(Path(settings.log), logs, start)
    return summary


def staleness(history: History, reads: Sequence[tuple[int, int]]) -> Json:
    """Count the reads that missed the latest acknowledged write, by the age of that write.

    A read is fresh if it returned that write, a concurrent one or a later one. Reads that follow
    a delete are not counted. `reads` holds (writer, index) pairs.
    """
    writes = history.by_key() if reads else {}
    ordered = {key: sorted((history.end_of(t), t) for t in tags) for key, tags in writes.items()}
    counted, stale = [0] * (len(AGES_MS) + 1), [0] * (len(AGES_MS) + 1)
    for reader, index in random.Random(0).sample(reads, min(len(reads), STALE_READS_MAX)):
        log = history.reads[reader]
        earlier = ordered.get(log.key[index], [])
        if at := bisect_left(earlier, (log.begun[index],)):
            ended, (writer, seq) = earlier[at - 1]
            if not history.writes[writer].deletes[seq]:
                age = bisect_right(AGES_MS, (log.begun[index] - ended) * 1e3)
                begun = history.writes[writer].begun[seq]
                known = (t for t in log.tags(index) if t[1] < len(history.writes.get(t[0], ())))
                counted[age] += 1
                stale[age] += not any(history.end_of(tag) > begun for tag in known)
    share = round(sum(stale) / max(1, sum(counted)), 6)
    return {"ages_ms": list(AGES_MS), "reads": counted, "stale": stale, "share": share}


def failed_of(row: Json) -> int:
    """Return the number of operations that did not succeed. Older files have fewer outcomes."""
    return sum(row.get(outcome, 0) for outcome in OUTCOMES if outcome != "ok")


def flat(row: Json) -> dict[str, float]:
    """Return a row's latencies under names such as "response.p99_ms"."""
    return {f"{time}.{name}": ms for time in TIMES for name, ms in row[time].items()}


def combine(repeats: Sequence[Json]) -> Json:
    """Combine repeats by operation type. Percentiles are pooled, so that one bad repeat shows."""
    combined: Json = {}
    for kind in (*KINDS, "all"):
        if rows := [each["ops"][kind] for each in repeats if kind in each["ops"]]:
            rates = [each["ops"].get(kind, {"ops_s": 0.0})["ops_s"] for each in repeats]
            columns = {"ops_s": rates} | {n: [flat(r)[n] for r in rows] for n in flat(rows[0])}
            pooled = rows[0]
            if len(rows) > 1:
                pooled = {
                    t: Latencies.decode(r["hdr"][t] for r in rows).percentiles() for t in TIMES
                }
            counts = ("due", *OUTCOMES, "missed", "missed_in_service")
            combined[kind] = {
                **{name: sum(row[name] for row in rows) for name in counts},
                "figures": {"ops_s": median(rates)} | flat(pooled),
                "median": {name: round(median(column), 3) for name, column in columns.items()},
                "spread": {name: spread(column) for name, column in columns.items()},
            }
    return combined


def spread(values: Sequence[float]) -> float:
    """Return (highest - lowest) / median."""
    return round((max(values) - min(values)) / median(values), 3) if median(values) else 0.0
