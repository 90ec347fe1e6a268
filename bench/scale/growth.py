"""`scale --cap`: throughput by ring size, with each node limited to a share of a core.

The limit gives every node the same capacity, although all of them run on one machine. One ring of
each size runs throughout, with production defaults, and the rings take turns. `base` adds the same
rings from another checkout.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from statistics import fmean, median

from bench.common.checkouts import Request, run_in
from bench.common.cpu_limits import CpuLimits
from bench.common.machine import ROOT
from bench.compare import stats
from dynamo.bench.engine.pool import Progress
from dynamo.bench.results.document import document
from dynamo.bench.results.report import Report, Table, Verdict, compose, digits, others_busy
from dynamo.bench.results.summary import Json
from dynamo.bench.target import PRODUCTION

KINDS = ("put", "get")
GOAL = 0.875  # of linear growth: 3.5 times the throughput from 4 times the nodes
# A valid result was limited by the nodes, and neither by the generator nor by the machine.
GENERATOR_CORES_MAX, IDLE_SHARE_MIN, QUOTA_USED_MIN = 0.8, 0.1, 0.9


@dataclass(frozen=True)
class Config:
    cap: float = 0.1  # cores per node
    period_ms: int = 100
    base: str = ""
    nodes: tuple[int, ...] = (3, 6, 12)
    keys: tuple[int, ...] = (5_000,)
    engines: tuple[str, ...] = ("auto",)
    durability: str = "fsync"
    in_flight: int = 32  # per node
    size: int = 100
    seconds: float = 3.0
    repeats: int = 3


def run(config: Config, progress: Progress) -> Json:
    if len(set(config.nodes)) < 2 or len(config.keys) > 1 or len(config.engines) > 1:
        raise ValueError("--cap needs at least two ring sizes, one key count and one engine")
    checkouts = {"this": ROOT} | ({"base": Path(config.base).resolve()} if config.base else {})
    if config.base and not (checkouts["base"] / "dynamo" / "__init__.py").is_file():
        raise ValueError(f"{config.base} is not a checkout of dynamo")
    rings: list[Json] = [
        {"checkout": name, "nodes": nodes, "put": [], "get": []}
        for name in checkouts
        for nodes in sorted(set(config.nodes))
    ]
    with CpuLimits(config.cap, config.period_ms) as limits, ExitStack() as stack:
        sides = []
        for ring in rings:
            progress(f"Starting {ring['nodes']} nodes", 0.0)
            checkout = checkouts[ring["checkout"]]
            sides.append(
                (ring, stack.enter_context(_ring(checkout, ring["nodes"], config, limits)))
            )
        for number in range(config.repeats):
            progress("Measuring", number / config.repeats)
            for kind in KINDS:
                for ring, request in sides[::-1] if number % 2 else sides:
                    ring[kind].append(request(kind))
        limits.lift()
        for ring, request in sides:
            ring["check"] = request("check")
    about = "{cap:g} of a core per node in periods of {period_ms} ms, {durability}, "
    about += "{in_flight} in flight per node, {size} B; {repeats} x {seconds:g} s"
    result = document("growth", config, about=about.format(**vars(config)), rings=rings)
    return result | judge(rings, config.cap)


@contextmanager
def _ring(checkout: Path, nodes: int, config: Config, limits: CpuLimits) -> Iterator[Request]:
    """Start a ring in another process, limit its nodes, and yield a function that measures it."""
    options = PRODUCTION | {"durability": config.durability, "engine": config.engines[0]}
    given = vars(config) | {"nodes": nodes, "keys": config.keys[0], "options": options}
    given["in_flight"] *= nodes
    script = Path(__file__).with_name("growth_side.py")
    with run_in(checkout, script, json.dumps(given)) as (request, started):
        try:
            for pid in started["pids"]:
                limits.add(pid)
            yield request
        finally:
            limits.lift()


def judge(rings: list[Json], cap: float) -> Json:
    """Add each ring's growth over the smallest of its checkout, and return the overall verdicts."""
    reasons = []
    for ring in rings:
        first = next(each for each in rings if each["checkout"] == ring["checkout"])
        ring["goal"] = round(GOAL * ring["nodes"] / first["nodes"], 2)
        ring["growth"] = {x: stats.paired(rates(first, x), rates(ring, x)) for x in KINDS}
        for kind in KINDS:
            reasons += [f"{_label(ring)}, {kind}s: {why}" for why in _limits(ring[kind], cap)]
    counts = [each for ring in rings for each in (*ring["put"], *ring["get"], ring["check"])]
    errors = {name: sum(each[name] for each in counts) for name in ("failed", "wrong")}
    is_met = all(_meets_goal(_largest(rings, "this"), kind) for kind in KINDS)
    good = not any(errors.values()) and (is_met or bool(reasons))
    return errors | {"reasons": reasons, "valid": not reasons, "good": good}


def _limits(rounds: list[Json], cap: float) -> Iterator[str]:
    """Yield the signs that something other than the nodes' CPU limited the median round."""
    if (cores := _median(rounds, "generator_cores")) > GENERATOR_CORES_MAX:
        yield f"the load generator used {cores:.0%} of a core"
    if (idle := _median(rounds, "idle_share")) < IDLE_SHARE_MIN:
        yield f"only {max(0, idle):.0%} of the machine was idle"
    if (used := _quota_used(rounds, cap, max)) < QUOTA_USED_MIN:
        yield f"the busiest node used only {used:.0%} of its quota"


def rates(ring: Json, kind: str) -> list[float]:
    return [each["ops_s"] for each in ring[kind]]


def _median(rounds: list[Json], name: str) -> float:
    return median(each[name] for each in rounds)


def _quota_used(rounds: list[Json], cap: float, choose: Callable[[list[float]], float]) -> float:
    return median(choose(each["node_cores"]) for each in rounds) / cap


def _largest(rings: list[Json], checkout: str) -> Json:
    return [ring for ring in rings if ring["checkout"] == checkout][-1]


def _meets_goal(ring: Json, kind: str) -> bool:
    return ring["growth"][kind]["ratio"] >= ring["goal"]


def _label(ring: Json) -> str:
    return f"{ring['nodes']} nodes" + " of the base" * (ring["checkout"] == "base")


def _verdicts(result: Json) -> list[Verdict]:
    rings, failed, wrong = result["rings"], result["failed"], result["wrong"]
    text = f"{failed:,} operations failed, and {wrong:,} gets returned a wrong value."
    verdicts: list[Verdict] = [(not failed and not wrong, text)]
    errors = [(_label(ring), ring["check"]["last_error"]) for ring in rings]
    verdicts += [(False, f"The last error with {label}: {text}") for label, text in errors if text]
    verdicts += [(False, f"Invalid: {reason}.") for reason in result["reasons"]]
    largest = _largest(rings, "this")
    for kind in KINDS:
        text = (
            f"{_label(largest)} serve {stats.ratio_and_range(largest['growth'][kind])} times the "
            f"{kind}s of {rings[0]['nodes']}; the goal is {largest['goal']:g}."
        )
        verdicts.append((_meets_goal(largest, kind) if result["valid"] else None, text))
    return verdicts + others_busy({"cpu": x} for ring in rings for x in ring["put"] + ring["get"])


def report(result: Json) -> Report:
    rings, cap = result["rings"], result["config"]["cap"]
    bases = {ring["nodes"]: ring for ring in rings if ring["checkout"] == "base"}
    speeds, costs = [], []
    for kind, ring in ((kind, ring) for kind in KINDS for ring in rings):
        rounds, base = ring[kind], bases.get(ring["nodes"], ring)
        over_base = stats.ratio_and_range(stats.paired(rates(base, kind), rates(ring, kind)))
        speeds.append(
            [kind, _label(ring), digits(_median(rounds, "ops_s"))]
            + [stats.ratio_and_range(ring["growth"][kind]), "–" if base is ring else over_base]
            + [f"{_median(rounds, name):.0%}" for name in ("generator_cores", "idle_share")]
        )
        costs.append(
            [kind, _label(ring), digits(_median(rounds, "cpu_us"))]
            + [f"{_median(rounds, name):.2f}" for name in ("turns", "requests", "hints")]
            + [" / ".join(f"{_quota_used(rounds, cap, x):.0%}" for x in (min, fmean, max))]
        )
    tables = [
        Table(
            ["op", "ring", "ops/s", "growth (range)", "over base", "generator", "idle"], speeds, 2
        ),
        Table(["op", "ring", "CPU µs", "turns", "requests", "hints", "quota used"], costs, 2),
    ]
    notes = [
        "Growth is the median ratio to the smallest ring in the same round. Generator is the load "
        "generator's share of a core, and idle the unused share of the machine.",
        "CPU time and event loop turns are those of all nodes per operation, and requests are the "
        "client's. Quota used is that of the idlest node, the mean, and that of the busiest.",
    ]
    return compose(result, _verdicts(result), tables, notes)
