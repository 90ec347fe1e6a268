"""`rebuild`: how fast a killed node rebuilds its Merkle trees, and the latency of gets beside that.

Each repeat measures the gets without a rebuild, and then with one. `base` alternates the repeats
with those of another checkout.
"""

from __future__ import annotations

import json
from contextlib import ExitStack
from dataclasses import dataclass
from pathlib import Path

from bench.common.checkouts import run_in
from bench.common.machine import ROOT
from dynamo.bench.engine.pool import Progress
from dynamo.bench.results.document import document
from dynamo.bench.results.hdr import Latencies
from dynamo.bench.results.report import Report, Table, Verdict, compose, digits, others_busy
from dynamo.bench.results.summary import Json

P99_RATIO_MAX = 2.0


@dataclass(frozen=True)
class Config:
    base: str = ""
    keys: int = 300_000
    size: int = 100
    rate: float = 50.0
    seconds: float = 10.0
    repeats: int = 2


def run(config: Config, progress: Progress) -> Json:
    checkouts = {"this": ROOT} | ({"base": Path(config.base).resolve()} if config.base else {})
    script, requests = Path(__file__).with_name("rebuild_side.py"), {}
    runs: dict[str, list[Json]] = {name: [] for name in checkouts}
    with ExitStack() as stack:
        for name, checkout in checkouts.items():
            progress(f"Loading {config.keys:,} keys", 0.0)
            requests[name], _ = stack.enter_context(
                run_in(checkout, script, json.dumps(vars(config)))
            )
        for number in range(config.repeats):
            for name in sorted(checkouts, reverse=number % 2 == 0):
                progress("Measuring", number / config.repeats)
                runs[name].append(requests[name]("measure"))
    about = "3 nodes with {keys:,} keys of {size:,} B, up to {rate:g} gets/s through the killed one"
    sides = {name: _summary(repeats) for name, repeats in runs.items()}
    result = document("rebuild", config, about=about.format(**vars(config)), sides=sides)
    return result | {"good": all(good is not False for good, _ in _verdicts(result))}


def _summary(repeats: list[Json]) -> Json:
    rows, seconds = (sum(each[name] for each in repeats) for name in ("rows", "seconds"))
    summary = {"rows_s": round(rows / seconds)}
    for phase in ("usual", "rebuilding"):
        times = [took_s for each in repeats for took_s in each[phase]]
        summary[phase] = {"gets": len(times)} | Latencies.of(times).percentiles()
    return summary


def _verdicts(result: Json) -> list[Verdict]:
    this, base = result["sides"]["this"], result["sides"].get("base")
    ratio = this["rebuilding"]["p99_ms"] / this["usual"]["p99_ms"]
    text = f"A rebuild multiplies the p99 of gets by {ratio:.2f}; the limit is {P99_RATIO_MAX:g}."
    verdicts: list[Verdict] = [(ratio <= P99_RATIO_MAX, text)]
    if base:
        speedup = this["rows_s"] / max(1, base["rows_s"])
        verdicts.append((None, f"The rebuild is {speedup:.1f} times as fast as that of the base."))
    return verdicts


def report(result: Json) -> Report:
    rows = [
        [name, f"{side['rows_s']:,}" if phase == "rebuilding" else "–", f"{side[phase]['gets']:,}"]
        + [digits(side[phase][column]) for column in ("p50_ms", "p99_ms", "max_ms")]
        for name, side in result["sides"].items()
        for phase in ("usual", "rebuilding")
    ]
    table = Table(["checkout", "rows rebuilt/s", "gets", "p50 ms", "p99 ms", "max ms"], rows)
    return compose(result, _verdicts(result) + others_busy([result]), [table])
