"""Synthetic benchmark measurements."""

from __future__ import annotations

from dataclasses import replace

from dynamo.bench.engine.history import History
from dynamo.bench.engine.loops import OUTCOMES, OpLog
from dynamo.bench.engine.pool import WorkerPool
from dynamo.bench.engine.worker import LoadSettings, Reply
from dynamo.bench.results.summary import Json, summarize
from dynamo.bench.workloads.definition import KINDS
from dynamo.bench.workloads.files import load

Row = tuple[str, str, float, float, float]  # type, outcome, due, sent, ended
SETTINGS = LoadSettings(seconds=1.0, timeout_s=2.0)


def ops_of(rows: list[Row]) -> OpLog:
    ops = OpLog()
    for kind, outcome, *times in rows:
        ops.record(KINDS.index(kind), OUTCOMES.index(outcome), *times)
    return ops


def measurement(
    rows: list[Row], busy: float = 0.2, noop: float = 0.0, detailed: bool = True, **settings: float
) -> Json:
    """Summarize the operations that were due between seconds 1 and 2."""
    pool = WorkerPool(load("a"), History(), lambda what, done: None)
    pool.finish = lambda: [Reply(ops=ops_of(rows).pack(), busy=busy)]
    return summarize(pool, 1.0, replace(SETTINGS, **settings), detailed, noop)
