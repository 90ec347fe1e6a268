"""`run` without a workload: puts of new keys, then verified gets, in a closed loop.

It runs in this process and uses only `put` and `get`, so `compare` can run it on any release.
"""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from itertools import count, cycle
from statistics import median

import dynamo
from bench.common.machine import Usage
from dynamo.bench.engine.loops import OK, LoadLoop, run_interruptible
from dynamo.bench.engine.pool import Progress
from dynamo.bench.results.document import document
from dynamo.bench.results.hdr import Latencies
from dynamo.bench.results.report import Report, Table, compose, digits, others_busy
from dynamo.bench.results.summary import Json, spread
from dynamo.bench.results.validity import BUSY_MAX
from dynamo.bench.workloads.values import CorruptValue, value_of

WARM_UP_SHARE, WARM_UP_OPS_MIN = 0.2, 200
Metrics = dict[str, float]


@dataclass(frozen=True)
class Config:
    nodes: int = 3
    durability: str = "fsync"
    in_flight: int = 64
    size: int = 100
    seconds: float | None = 3.0  # per phase; None if `ops` is set
    ops: int | None = None
    repeats: int = 3


async def phase(execute: Callable[[int], Awaitable[int]], config: Config) -> Metrics:
    """Warm up, then measure one type of operation. Any error aborts the run."""
    seconds, total = config.seconds or math.inf, config.ops or 0
    warm_up = total and max(WARM_UP_OPS_MIN, int(total * WARM_UP_SHARE))
    await LoadLoop(execute).closed(config.in_flight, seconds * WARM_UP_SHARE, warm_up)
    before = Usage.now()
    ops = await LoadLoop(execute).closed(config.in_flight, seconds, total)
    used = Usage.now().since(before)
    return {
        "ops": len(ops),
        "ops_s": round(len(ops) / (max(ops.ended) - min(ops.due)), 1),
        **Latencies.of(ended - sent for *_, sent, ended in ops).percentiles(),
        "cpu_us": round((used.client + used.servers) / len(ops) * 1e6, 1),
        "cpu_us_nodes": round(used.servers / len(ops) * 1e6, 1),
        "cpu_us_client": round(used.client / len(ops) * 1e6, 1),
        "client_busy": round(used.client / used.wall, 2),
        "others_busy": used.others_busy,
    }


async def puts_and_gets(kv: dynamo.AsyncClient, config: Config, prefix: str = "bench") -> Json:
    """Run both phases. `prefix` must be unused, since overwriting an unread key costs more."""

    async def put(_: int) -> int:
        number = next(numbers)
        await kv.put(f"{prefix}-{number}", value_of(number, 0, 0, config.size))
        return OK

    async def get(_: int) -> int:
        number = next(numbers)
        if (value := await kv.get(f"{prefix}-{number}")) != value_of(number, 0, 0, config.size):
            raise CorruptValue(f"{prefix}-{number} holds {value!r:.60}")
        return OK

    numbers = count()
    puts = await phase(put, config)
    numbers = cycle(range(next(numbers)))
    return {"put": puts, "get": await phase(get, config)}


def medians(repeats: Sequence[Metrics]) -> Metrics:
    """Combine repeats. The maximum latency is kept, since a median would hide a stall."""
    combined = {name: round(median(each[name] for each in repeats), 3) for name in repeats[0]}
    longest = max(each["max_ms"] for each in repeats)
    return combined | {"max_ms": longest, "spread": spread([each["ops_s"] for each in repeats])}


def run(config: Config, progress: Progress) -> Json:
    async def repeat() -> Json:
        async with ring.async_client() as kv:
            return await puts_and_gets(kv, config)

    repeats = []
    for number in range(config.repeats):
        progress("Running puts and gets", number / config.repeats)
        with dynamo.local(nodes=config.nodes, durability=config.durability, auth=False) as ring:
            repeats.append(run_interruptible(repeat()))
    about = "{nodes} nodes, {durability}, {in_flight} in flight, {size} B".format(**vars(config))
    about += (
        f"; {config.repeats} x {f'{config.ops:,} ops' if config.ops else f'{config.seconds:g} s'}"
    )
    middle = {op: medians([each[op] for each in repeats]) for op in ("put", "get")}
    return document("run", config, about=about, repeats=repeats, median=middle)


def report(result: Json) -> Report:
    names = ["op", "ops/s", "p50 ms", "p99", "max", "CPU µs/op", "in nodes", "in client", "±ops/s"]
    keys = ("ops_s", "p50_ms", "p99_ms", "max_ms", "cpu_us", "cpu_us_nodes", "cpu_us_client")
    middle, repeated = result["median"], len(result["repeats"]) > 1
    rows = [
        [op, *(digits(row[key]) for key in keys), f"{row['spread']:.0%}" if repeated else "–"]
        for op, row in middle.items()
    ]
    busy = max(row["client_busy"] for row in middle.values())
    notes = [f"Client-bound: the client used {busy:.0%} of a core."] if busy > BUSY_MAX else []
    verdicts = [(True, "All operations succeeded, and every get returned the right value.")]
    verdicts += others_busy({"cpu": row} for row in middle.values())
    return compose(result, verdicts, [Table(names, rows)], notes)
