"""`reunion`: anti-entropy for a node that was down for longer than the hint window.

A full ring loses a node, some keys change, and the node returns under load. The scenario also
measures the cost of rebuilding Merkle trees, and the CPU use of idle nodes.
"""

from __future__ import annotations

import asyncio
import os
import random
import time
from dataclasses import dataclass

import dynamo
from bench.common import bulk
from bench.common.machine import Usage, cpu_seconds
from bench.common.monitor import owners_of, pids_of, status
from bench.faults import tree_rebuild
from bench.faults.traffic import COLUMNS, Traffic
from dynamo.bench.engine.loops import for_each, run_interruptible
from dynamo.bench.engine.pool import Progress
from dynamo.bench.results.document import document
from dynamo.bench.results.report import Report, Table, compose, others_busy
from dynamo.bench.results.summary import Json
from dynamo.bench.target import PRODUCTION
from dynamo.client.calls.converged import ConvergenceProgress
from dynamo.core.base.config import Config as NodeConfig
from dynamo.embedded.ring import LocalRing

POLL_S = 5.0  # status requests are expensive: polling twice a second triples p99
TIMEOUT_S, PROBE_S = 5.0, 4.0
WINDOW_S = 3.0  # the hint window; a much shorter one also drops hints for nodes that are just slow
HINTED = 50  # keys written first, to start the hint window
PAIR_BYTES, LEAF_BYTES = 2_000, 1_200  # comparison budget per replica pair and per differing leaf


@dataclass(frozen=True)
class Config:
    nodes: int = 5
    keys: int = 1_000_000
    size: int = 100
    changed: float = 0.01
    partitions: int = 1024
    durability: str = "interval"
    rate: float = 0.0
    steady_s: float = 10.0
    limit_s: float = 600.0
    quiet: bool = False
    idle_s: float = 20.0


def run(config: Config, progress: Progress) -> Json:
    knobs = PRODUCTION | {"partitions": config.partitions, "hint_window_ms": int(WINDOW_S * 1000)}
    os.environ.pop("PYTHONDONTWRITEBYTECODE", None)  # it adds 0.3 s of CPU to every node start
    with dynamo.local(
        nodes=config.nodes, durability=config.durability, auth=False, **knobs
    ) as ring:
        bulk.fill(ring, config.keys, config.size, progress)
        began = time.monotonic()
        bulk.start_all(ring)
        measured = {"starts_s": round(time.monotonic() - began, 2)}
        measured |= run_interruptible(_scenario(ring, config, progress))
        progress("Measuring idle nodes", 0.9)
        measured["idle"] = _idle(ring, config.idle_s)
    about = "{nodes} nodes, {keys:,} keys of {size} B, {changed:.1%} changed with one node down"
    return document(
        "reunion", config, about=about.format(**vars(config)), good=measured["equal"], **measured
    )


async def _scenario(ring: LocalRing, config: Config, progress: Progress) -> Json:
    victim, points = ring.nodes[-1], []
    changed = random.Random(2).sample(range(config.keys), max(1, int(config.keys * config.changed)))
    async with ring.async_client(timeout=TIMEOUT_S, merge=max) as kv:
        traffic = Traffic(kv.get, kv.put, config.keys, config.size, TIMEOUT_S)
        progress("Rebuilding Merkle trees", 0.1)
        trees = await tree_rebuild.measure(ring, traffic)
        capacity = await traffic.capacity(PROBE_S)
        rate = 0.0 if config.quiet else config.rate or await _half_cpu_rate(traffic, capacity)
        async with traffic.running(rate):
            steady_s = traffic.mark("load") if rate else 0.0
            await asyncio.sleep(config.steady_s if rate else 0.0)
            progress(f"Changing keys while {victim} is down", 0.4)
            down_s = traffic.mark(f"{victim} killed")
            await asyncio.to_thread(ring.kill, victim)
            for keys, pause_s in ((changed[:HINTED], WINDOW_S), (changed[HINTED:], 0.0)):
                await for_each(
                    keys, lambda n: kv.put(bulk.key_of(n), b"c" * config.size), in_flight=16
                )
                await asyncio.sleep(pause_s)
            owners, verdict = (
                await asyncio.to_thread(owners_of, ring),
                ConvergenceProgress(ring.nodes),
            )
            verdict.learn_owners(owners)
            before = await asyncio.to_thread(_exchanged, ring, {})
            back_s = traffic.mark(f"{victim} restarted")
            await asyncio.to_thread(bulk.launch, ring, victim)
            while True:
                equal = await asyncio.to_thread(lambda: verdict.record_round(status(ring, "roots")))
                at_s = round(time.monotonic() - traffic.began, 2)
                exchanged = await asyncio.to_thread(_exchanged, ring, before)
                points.append({"at_s": at_s, "open": len(verdict.open), **exchanged})
                progress("Waiting for replicas to converge", 1 - len(verdict.open) / len(owners))
                if equal or at_s - back_s > config.limit_s:
                    break
                await asyncio.sleep(POLL_S)
            end_s = traffic.mark("converged" if equal else "timed out")
            await asyncio.sleep(min(5.0, config.steady_s) if rate else 0.0)
    series = traffic.series()
    return {
        "equal": equal, "took_s": round(end_s - back_s, 1), "capacity": round(capacity),
        "trees": trees, "rate": round(rate), "exchanged": exchanged,
        "p99_ms": traffic.between(back_s, end_s)[0]["p99_ms"],
        "p99_before_ms": traffic.between(steady_s, down_s)[0]["p99_ms"],
        "failed": sum(each["failed"] for each in series), "due": len(traffic.ops),
        "pairs": sum(len(names) - 1 for names in owners if victim in names),
        "marks": traffic.marks, "points": points, "series": series,
    }  # fmt: skip


async def _half_cpu_rate(traffic: Traffic, capacity: float) -> float:
    """Return the rate that uses half of the CPU. Without batching, it is below half of capacity."""
    async with traffic.running(rate := max(10.0, capacity / 4)):
        await asyncio.sleep(0.5)
        before = Usage.now()
        await asyncio.sleep(PROBE_S)
        used = Usage.now().since(before)
    return rate * 0.5 / max(0.05, used.machine / used.wall / (os.cpu_count() or 1))


def _exchanged(ring: LocalRing, before: dict[str, int]) -> dict[str, int]:
    """Return the increase of the anti-entropy counters of all nodes."""
    replies = status(ring, "repair").values()
    names = ("bytes", "compare_bytes", "pulled", "pushed", "leaves")
    return {name: sum(a.get(name, 0) for a in replies) - before.get(name, 0) for name in names}


def _idle(ring: LocalRing, seconds: float) -> dict[str, float]:
    """Return the busiest idle node's share of a core, and the age of the oldest comparison."""
    time.sleep(2.0 + NodeConfig().id_memory_ms / 1000)  # expiring the load's put ids takes CPU
    before = {pid: cpu_seconds(pid) for pid in pids_of(ring)}
    time.sleep(seconds)
    used = max(cpu_seconds(pid) - then for pid, then in before.items())
    oldest_ms = max(reply["oldest_ms"] for reply in status(ring, "repair").values())
    return {"cpu": round(used / seconds, 4), "oldest_s": round(oldest_ms / 1000, 1)}


def report(result: Json) -> Report:
    sent, idle = result["exchanged"], result["idle"]
    budget_mb = (PAIR_BYTES * result["pairs"] + LEAF_BYTES * sent["leaves"]) / 1e6
    leaves = f"{sent['leaves']:,} leaves differed in {result['pairs']:,} replica pairs"
    leaves += "" if result["rate"] else f"; goal {budget_mb:,.1f} MB"
    rows = [
        (
            "data sent",
            f"{sent['bytes'] / 1e6:,.1f} MB",
            f"{sent['pulled'] + sent['pushed']:,} rows",
        ),
        ("comparison traffic", f"{sent['compare_bytes'] / 1e6:,.1f} MB", leaves),
        ("startup of all nodes", f"{result['starts_s']:,.1f} s", ""),
        ("idle CPU per node", f"{idle['cpu']:.1%}", "goal 2%"),
        ("anti-entropy cycle", f"{idle['oldest_s']:.0f} s", "goal 600 s"),
    ]
    if result["rate"]:
        before = f"{result['p99_before_ms']:,.1f} ms before; goal: at most double"
        rows[:0] = [
            ("p99 during repair", f"{result['p99_ms']:,.1f} ms", before),
            ("load", f"{result['rate']:,} ops/s", f"{result['capacity']:,} in a closed loop"),
        ]
    if trees := result["trees"]:
        cost = f"{1 - trees['growing'] / trees['crawling']:.0%}"
        rows.append(("cost of a tree rebuild", cost, f"of {trees['crawling']:,} ops/s; goal 10%"))
    state = "converged" if result["equal"] else "had not converged"
    text = f"Replicas {state} {result['took_s']:,.1f} s after the restart (goal 300 s)."
    failed = [(False, f"{result['failed']:,} operations failed.")] if result["failed"] else []
    verdicts = [(result["equal"], text), *failed, *others_busy([result])]
    return compose(result, verdicts, [Table(COLUMNS, rows, 3)])
