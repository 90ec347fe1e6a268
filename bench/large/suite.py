"""`large`: the bytes that nodes send per large put, and the small calls of another client.

Each node has a network namespace, and a link to a switch that the kernel limits in both directions.
`base` alternates the runs with those of another checkout.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path
from statistics import median

from bench.common.machine import ROOT
from bench.compare import stats
from bench.large.network import ISOLATED
from dynamo.bench.engine.pool import Progress
from dynamo.bench.results.document import document
from dynamo.bench.results.hdr import Latencies
from dynamo.bench.results.report import Report, Table, Verdict, compose, digits, others_busy
from dynamo.bench.results.summary import Json

COPIES_MAX = 2.3


@dataclass(frozen=True)
class Config:
    base: str = ""
    nodes: int = 3
    secure: bool = False
    mbit: int = 100
    value_bytes: int = 3_000_000
    puts: int = 5
    gap_s: float = 2.0
    timeout_s: float = 10.0
    repeats: int = 3


def run(config: Config, progress: Progress) -> Json:
    if sys.platform != "linux":
        raise ValueError("this benchmark needs the network namespaces of Linux")
    checkouts = {"this": ROOT} | ({"base": Path(config.base).resolve()} if config.base else {})
    runs: dict[str, list[Json]] = {name: [] for name in checkouts}
    for number in range(config.repeats):
        for name in sorted(checkouts, reverse=number % 2 == 0):
            progress("Measuring", number / config.repeats)
            runs[name].append(_measure(checkouts[name], config))
    about = "{nodes} nodes on {mbit:,} Mbit/s links, {repeats} x {puts} puts of {value_bytes:,} B"
    about += ", with authentication" * config.secure
    result = document("large", config, about=about.format(**vars(config)), runs=runs)
    return result | {"good": all(good is not False for good, _ in _verdicts(result))}


def _measure(checkout: Path, config: Config) -> Json:
    script = Path(__file__).with_name("side.py")
    process = subprocess.run(
        [*ISOLATED, sys.executable, "-P", script, json.dumps(vars(config))],
        cwd=checkout,
        env=os.environ | {"PYTHONPATH": str(checkout)},
        capture_output=True,
        text=True,
    )
    if process.returncode:
        raise ValueError(f"could not measure {checkout}: {process.stderr.strip()[-500:]}")
    measured = json.loads(process.stdout)
    if not Path(measured["module"]).is_relative_to(checkout):
        raise ValueError(f"Python imported {measured['module']}, which is not in {checkout}")
    return measured


def _copies(runs: list[Json]) -> str:
    copies = [each["copies"] for each in runs]
    return f"{median(copies):.2f} ({min(copies):.2f} to {max(copies):.2f})"


def _total(runs: list[Json], name: str) -> int:
    return sum(each[name] for each in runs)


def _verdicts(result: Json) -> list[Verdict]:
    runs, base = result["runs"]["this"], result["runs"].get("base")
    calls, puts, wrong = (_total(runs, x) for x in ("failed_calls", "failed_puts", "wrong"))
    copies = [each["copies"] for each in runs]
    verdicts: list[Verdict] = [
        (median(copies) <= COPIES_MAX, f"Copies sent per put: {_copies(runs)}; the goal is 2.3."),
        (not calls and not puts, f"{calls} small calls and {puts} large puts failed."),
        (not wrong, f"{wrong} large values were wrong when read from all replicas."),
    ]
    if base:
        ratio = stats.ratio_and_range(stats.paired([each["copies"] for each in base], copies))
        verdicts.append((None, f"The nodes sent {ratio} times the bytes of the base."))
    return verdicts


def report(result: Json) -> Report:
    rows = []
    for name, runs in result["runs"].items():
        calls = [took_s for each in runs for took_s in each["call_s"]]
        puts = [took_s for each in runs for took_s in each["put_s"]]
        rows.append(
            [name, _copies(runs), digits(1_000 * median(puts)) if puts else "–"]
            + [str(_total(runs, "failed_puts")), f"{_total(runs, 'failed_calls')} of {len(calls)}"]
            + [digits(Latencies.of(calls).at(percent)) for percent in (50, 99)]
        )
    names = ["checkout", "copies", "put ms", "failed puts", "failed calls", "call p50", "call p99"]
    notes = ["Copies include packet headers, probes and the small calls. With N=3, two are needed."]
    return compose(result, _verdicts(result) + others_busy([result]), [Table(names, rows)], notes)
