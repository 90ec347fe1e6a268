"""`outage`: availability while a node is down, and convergence after network partitions.

Each network partition isolates two nodes. The client reaches all nodes, so both sides take writes.
"""

from __future__ import annotations

import asyncio
import random
import time
from dataclasses import dataclass
from pathlib import Path

import dynamo
from bench.common.bulk import key_of
from bench.faults.traffic import Traffic
from dynamo.bench.engine.loops import for_each, run_interruptible
from dynamo.bench.engine.pool import Progress
from dynamo.bench.results import oplog
from dynamo.bench.results.document import document
from dynamo.bench.results.hdr import Latencies
from dynamo.bench.results.report import Report, Table, Verdict, compose, digits, others_busy, share
from dynamo.bench.results.summary import Json
from dynamo.embedded.ring import LocalRing

FAILED_MAX = 0.001  # of the operations while a node is down
LATE_MAX = 0.1  # how far an operation may overrun its timeout
CONVERGE_P99_S, GIVE_UP_S = 30.0, 120.0
# Result field -> label, and the index of the mark at which the phase starts.
PHASES = {"calm": ("healthy", 0), "dead": ("one node down", 1), "cut": ("network partitions", 3)}


@dataclass(frozen=True)
class Config:
    nodes: int = 5
    keys: int = 10_000
    size: int = 100
    rate: float = 500.0
    seconds: float = 30.0
    cuts: int = 30
    cut_s: float = 2.0
    timeout_s: float = 1.0
    durability: str = "interval"
    seed: int = 1
    log: str = ""


def run(config: Config, progress: Progress) -> Json:
    progress("Starting", 0.0)
    with dynamo.local(nodes=config.nodes, durability=config.durability, auth=False) as ring:
        measured = run_interruptible(_scenario(ring, config, progress))
    about = "{nodes} nodes, {keys:,} keys, {rate:,.0f} ops/s; one node down for {seconds:g} s; "
    about += "network partitions: {cuts} x {cut_s:g} s"
    result = document("outage", config, about=about.format(**vars(config)), **measured)
    return result | {"good": all(good for good, _ in verdicts(result))}


async def _scenario(ring: LocalRing, config: Config, progress: Progress) -> Json:
    async def converged(since: float) -> float:
        await kv.wait_converged(GIVE_UP_S)
        return round(time.monotonic() - since, 2)

    victim, rng, measured = ring.nodes[-1], random.Random(config.seed), {"heals_s": []}
    async with ring.async_client(timeout=config.timeout_s, merge=max) as kv:
        await for_each(range(config.keys), lambda n: kv.put(key_of(n), b"v" * config.size))
        traffic = Traffic(kv.get, kv.put, config.keys, config.size, config.timeout_s)
        async with traffic.running(config.rate):
            traffic.mark("load")
            await asyncio.sleep(min(5.0, config.seconds))
            progress(f"{victim} is down", 0.1)
            traffic.mark(f"{victim} killed")
            await asyncio.to_thread(ring.kill, victim)
            await asyncio.sleep(config.seconds)
            restarted = traffic.began + traffic.mark(f"{victim} restarted")
            await asyncio.to_thread(ring.start, victim)
            measured["back_equal_s"] = await converged(restarted)
            traffic.mark("network partitions")
            for number in range(config.cuts):
                progress("Partitioning and healing", 0.3 + 0.7 * number / config.cuts)
                await asyncio.to_thread(ring.partition, rng.sample(ring.nodes, 2))
                await asyncio.sleep(config.cut_s)
                await asyncio.to_thread(ring.heal)
                measured["heals_s"].append(await converged(time.monotonic()))
            traffic.mark("end")
    for name, (_, at) in PHASES.items():
        measured[name] = traffic.between(traffic.marks[at]["at_s"], traffic.marks[at + 1]["at_s"])[
            0
        ]
    if config.log:
        measured["log"] = oplog.write(Path(config.log), [traffic.ops], traffic.began)
    return measured | {"marks": traffic.marks, "series": traffic.series()}


def verdicts(result: Json) -> list[Verdict]:
    down, limit_ms = result["dead"], result["config"]["timeout_s"] * 1_000 * (1 + LATE_MAX)
    failed = down["failed"] / max(1, down["ok"] + down["failed"])
    slowest = max(down["slowest_ms"], result["cut"]["slowest_ms"])
    heal_s = Latencies.of(result["heals_s"]).at(99) / 1_000
    healed = f"Replicas converged {heal_s:g} s after a network partition healed"
    return [
        (failed <= FAILED_MAX, f"{failed:.2%} failed with a node down (limit {FAILED_MAX:.1%})."),
        (slowest <= limit_ms, f"The slowest call took {slowest:,.0f} ms (limit {limit_ms:,.0f})."),
        (heal_s <= CONVERGE_P99_S, f"{healed} (p99; limit {CONVERGE_P99_S:g})."),
    ]


def report(result: Json) -> Report:
    rows = []
    for name, (label, _) in PHASES.items():
        phase = result[name]
        total = phase["ok"] + phase["failed"]
        times = [digits(phase[column]) for column in ("p50_ms", "p99_ms", "slowest_ms")]
        rows.append([label, f"{total:,}", share(phase["failed"], total), *times])
    notes = [
        f"Convergence after the restart, including startup: {result['back_equal_s']:g} s.",
        f"Median convergence after a heal: {Latencies.of(result['heals_s']).at(50) / 1_000:g} s.",
    ]
    table = Table(["phase", "ops", "failed", "p50 ms", "p99", "slowest"], rows)
    return compose(result, verdicts(result) + others_busy([result]), [table], notes)
