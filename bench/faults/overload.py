"""`overload`: goodput while retrying clients offer several times the capacity, and the recovery.

The nodes have a rate limit, so that one core can overload them. With `--capacity 0`, the CPU is the
limit instead, and the nodes share it with the load generator.
"""

from __future__ import annotations

import json
import time
from collections import Counter
from collections.abc import Callable, Iterable
from contextlib import ExitStack
from dataclasses import dataclass, replace

import dynamo
from bench.common.monitor import QUERY_TIMEOUT_S, addresses_of, monitoring
from bench.faults.flood import BIN_S, FloodPlan, Row, spawn
from bench.faults.nuisances import Nuisances
from bench.faults.traffic import COLUMNS
from dynamo.bench.engine.pool import Progress
from dynamo.bench.results.document import document
from dynamo.bench.results.hdr import Latencies
from dynamo.bench.results.report import Report, Table, Verdict, compose, others_busy
from dynamo.bench.results.summary import Json
from dynamo.embedded.ring import LocalRing

LEAD_S = 1.0  # for the processes to connect
GRACE_S = 60.0
RAMP = (4_000, 6_000, 9_000, 13_000, 18_000)  # operations per second
RAMP_S = 4.0
SETTLING_S = 1.0  # excluded from the mean of each step
GOODPUT_MIN = 0.8  # of the peak
REFUSED_MAX_MS = 50.0
MEMORY_MAX = 2.0  # relative to before the overload
NORMAL_MAX_S = 30.0
SERVED, SLOWER, SLOW_MS = 0.98, 3.0, 20.0  # the definition of recovered

Step = tuple[float, float]  # seconds, operations per second


@dataclass(frozen=True)
class Config:
    nodes: int = 3
    capacity: int = 2_000
    times: float = 5.0
    seconds: float = 60.0
    calm_s: float = 10.0
    durability: str = "interval"
    processes: int = 2
    timeout_s: float = 1.0
    nuisances: bool = False


def offer(
    ring: LocalRing,
    config: Config,
    began: float,
    steps: list[Step],
    during: Callable[[], object] = dict,
) -> list[Json]:
    """Offer the load steps from `began`, call `during`, and return each process's log."""
    seeds = [str(address) for address in addresses_of(ring).values()]
    shares = [(seconds, rate / config.processes) for seconds, rate in steps]
    plan = FloodPlan(seeds, began, shares, timeout_ms=int(config.timeout_s * 1_000))
    with ExitStack() as stack:
        plans = (replace(plan, seed=number + 1) for number in range(config.processes))
        floods = [stack.enter_context(spawn(each)) for each in plans]
        during()
        limit_s = sum(seconds for seconds, _ in steps) + GRACE_S
        return [json.loads(flood.communicate(timeout=limit_s)[0]) for flood in floods]


def rows_of(logs: Iterable[Json]) -> dict[int, Row]:
    """Merge the logs of all processes by time bin."""
    rows: dict[int, Row] = {}
    for log in logs:
        for at, seen in log["rows"].items():
            row = rows.setdefault(int(at), Row())
            for name, value in seen.items():
                if isinstance(value, dict):
                    getattr(row, name).update({int(ms): count for ms, count in value.items()})
                else:
                    setattr(row, name, getattr(row, name) + value)
    return dict(sorted(rows.items()))


def at_percent(counts: Counter[int], percent: float) -> float | None:
    return Latencies({ms * 1000: n for ms, n in counts.items()}).at(percent) if counts else None


def mean(rows: dict[int, Row], start_s: float, end_s: float) -> Json:
    """Return the rate of each outcome, and the latencies, for a period."""
    chosen = [row for at, row in rows.items() if start_s <= at * BIN_S < end_s]
    seconds = max(BIN_S, end_s - start_s)
    ok: Counter[int] = sum((row.ok_ms for row in chosen), Counter())
    refused: Counter[int] = sum((row.refused_ms for row in chosen), Counter())
    names = ("due", "ok", "refused", "late", "unsent")
    return {
        **{name: round(sum(getattr(row, name) for row in chosen) / seconds, 1) for name in names},
        "p50_ms": at_percent(ok, 50), "p99_ms": at_percent(ok, 99),
        "refused_p50_ms": at_percent(refused, 50), "refused_p99_ms": at_percent(refused, 99),
    }  # fmt: skip


def normal_after_s(rows: dict[int, Row], ended_s: float, until_s: float, before: Json) -> float:
    """Return how long after the overload throughput and latency recovered permanently."""
    last = ended_s
    for second in range(int(ended_s), int(until_s)):
        now = mean(rows, second, second + 1)
        served = now["ok"] >= SERVED * now["due"] - 1
        slow_ms = max(SLOW_MS, SLOWER * (before["p99_ms"] or 0.0))
        if not served or (now["p99_ms"] or 0.0) > slow_ms:
            last = second + 1
    return last - ended_s


def run(config: Config, progress: Progress) -> Json:
    def overload() -> None:
        time.sleep(max(0.0, began + config.calm_s - time.monotonic()))
        with ExitStack() as stack:
            measured["nuisances"] = (
                stack.enter_context(Nuisances(ring)).counts if config.nuisances else {}
            )
            while (left := began + config.calm_s + config.seconds - time.monotonic()) > 0:
                progress(f"Offering {rate * config.times:,.0f} ops/s", 1 - left / config.seconds)
                time.sleep(min(1.0, left))
        progress("Recovering", 0.0)

    limit = {"requests_per_s": -(-config.capacity // config.nodes)} if config.capacity else {}
    progress("Finding the peak", 0.0)
    with dynamo.local(
        nodes=config.nodes, durability=config.durability, auth=False, **limit
    ) as ring:
        ramp = [(RAMP_S, float(load)) for load in ([config.capacity] * 2 if limit else RAMP)]
        steps = _means(rows_of(offer(ring, config, time.monotonic() + LEAD_S, ramp)), ramp)
        measured = {"ramp": steps, "peak": max(step["ok"] for step in steps)}
        rate, began = float(config.capacity or measured["peak"]), time.monotonic() + LEAD_S
        phases = [(config.calm_s, rate / 2), (config.seconds, rate * config.times)]
        phases.append((3 * config.calm_s, rate / 2))
        with monitoring(ring, began, QUERY_TIMEOUT_S) as nodes:
            logs = offer(ring, config, began, phases, overload)
    measured |= _metrics(phases, logs, nodes["samples"])
    about = f"{config.nodes} nodes, rate limit {config.capacity or 'off'}; "
    about += f"{rate * config.times:,.0f} ops/s offered for {config.seconds:g} s"
    valid = measured["load"]["unsent"] <= 0.1 * measured["load"]["due"] or not limit
    result = document("overload", config, about=about, valid=valid, **measured)
    return result | {"good": all(good for good, _ in verdicts(result))}


def _means(rows: dict[int, Row], steps: list[Step]) -> list[Json]:
    means, at_s = [], 0.0
    for seconds, rate in steps:
        start_s = at_s + min(SETTLING_S, seconds / 2)
        at_s += seconds
        means.append({"offered": rate, **mean(rows, start_s, at_s)})
    return means


def _metrics(phases: list[Step], logs: list[Json], points: list[Json]) -> Json:
    rows = rows_of(logs)
    before, load, after = _means(rows, phases)
    start_s = phases[0][0]
    end_s = start_s + phases[1][0]
    calm = [point["memory_mb"] for point in points if point["at_s"] < start_s]
    during = [point["memory_mb"] for point in points if point["at_s"] >= start_s]
    names = ("retries", "retries_spared", "hedges")
    return {
        "before": before, "load": load, "after": after,
        "normal_after_s": normal_after_s(rows, end_s, end_s + phases[2][0], before),
        "memory_mb": [max(calm, default=0.0), max(during, default=0.0)],
        "dead": max((point["dead"] for point in points), default=0),
        "silent": sum(point["answering"] < points[0]["answering"] for point in points),
        "hints": max((point["hints"] for point in points), default=0),
        "clients": {name: sum(log["stats"].get(name, 0) for log in logs) for name in names},
        "marks": [{"at_s": start_s, "what": "load"}, {"at_s": end_s, "what": "load ends"}],
        "series": [
            {"at_s": float(at), **mean(rows, at, at + 1)}
            for at in range(int(end_s + phases[2][0]))
        ],
        "points": points,
    }  # fmt: skip


def verdicts(result: Json) -> list[Verdict]:
    (calm_mb, peak_mb), load, took_s = result["memory_mb"], result["load"], result["normal_after_s"]
    goodput, rejected_ms = load["ok"] / max(1.0, result["peak"]), load["refused_p99_ms"] or 0.0
    limit_s = min(NORMAL_MAX_S, 3 * result["config"]["calm_s"])
    rejections = f"99% of rejections arrived within {rejected_ms:g} ms (limit {REFUSED_MAX_MS:g})."
    memory = f"Node memory grew from {calm_mb:,.0f} to {peak_mb:,.0f} MB (limit {MEMORY_MAX:g}x)."
    return [
        (goodput >= GOODPUT_MIN, f"Goodput was {goodput:.0%} of peak (goal {GOODPUT_MIN:.0%})."),
        (rejected_ms <= REFUSED_MAX_MS, rejections),
        (not result["dead"], f"Live nodes reported as down: {result['dead']}."),
        (peak_mb <= MEMORY_MAX * calm_mb, memory),
        (took_s < limit_s, f"Recovery took {took_s:g} s (goal: under {limit_s:g})."),
    ]


def report(result: Json) -> Report:
    def latency(phase: Json, prefix: str = "") -> str:
        p50, p99 = phase[f"{prefix}p50_ms"], phase[f"{prefix}p99_ms"]
        return "none" if p50 is None else f"{p50:,.0f} ms, {p99:,.0f} ms"

    load, clients, lines = result["load"], result["clients"], verdicts(result)
    rows = [
        ("sent", f"{load['due']:,.0f}/s", f"{load['unsent']:,.0f}/s could not be sent"),
        ("goodput", f"{load['ok']:,.0f}/s", f"peak {result['peak']:,.0f}/s"),
        ("rejected", f"{load['refused']:,.0f}/s", f"{load['late']:,.0f}/s timed out"),
        ("p50, p99 of successes", latency(load), f"{latency(result['before'])} before"),
        ("p50, p99 of rejections", latency(load, "refused_"), ""),
        ("retries", f"{clients['retries']:,}", f"{clients['retries_spared']:,} suppressed"),
        ("peak pending hints", f"{result['hints']:,}", ""),
    ]
    if counts := result.get("nuisances"):
        more = "{garbage:,} garbage messages, {stood_still:,} node pauses".format(**counts)
        rows.append(("idle connections", f"{counts['idle']:,}", more))
    if not result["valid"]:
        lines.append((False, "The load generator could not offer the requested rate."))
    return compose(result, lines + others_busy([result]), [Table(COLUMNS, rows, 3)])
