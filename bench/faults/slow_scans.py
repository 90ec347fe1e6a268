"""`slow-scans`: how long a get of a cached key waits beside scans and background work.

Each measurement has a new ring with empty caches, whose disk reads strace delays.
"""

from __future__ import annotations

import json
import os
import subprocess
import sys
from dataclasses import dataclass
from itertools import product
from pathlib import Path
from statistics import median

from bench.common.machine import ROOT
from bench.peers.servers import absent
from dynamo.bench.engine.pool import Progress
from dynamo.bench.results.document import document
from dynamo.bench.results.report import Report, Table, compose, digits
from dynamo.bench.results.summary import Json

ACTIVITIES = ("scan", "group", "scrub", "repair", "hints", "join", "purge")
READS_MAX = 2  # the goal for the median


@dataclass(frozen=True)
class Config:
    base: str = ""
    activities: tuple[str, ...] = ("scan", "scrub", "repair")
    engines: tuple[str, ...] = ("rocksdb", "sqlite")
    read_ms: float = 10.0
    keys: int = 300
    idle: bool = False


def run(config: Config, progress: Progress) -> Json:
    if missing := absent([("strace", "apt-get install strace")], []):
        raise ValueError(missing)
    checkouts = [Path(config.base).resolve(), ROOT] if config.base else [ROOT]
    cases = list(product(config.activities, config.engines, checkouts))
    rows = []
    for activity, engine, checkout in cases:
        progress(f"Measuring {activity} on {engine}", len(rows) / len(cases))
        case = {"activity": activity, "engine": engine}
        measured = _measure(checkout, case, config)
        waits = sorted(measured.pop("waits")) or [0.0]
        measured |= {"median": median(waits), "p99": waits[len(waits) * 99 // 100]}
        rows.append(case | measured | {"gets": len(waits), "base": checkout is not ROOT})
    own = [row for row in rows if not row["base"]]
    is_good = all(row["median"] <= READS_MAX and not row["error"] for row in own)
    about = f"3 nodes, {config.keys:,} uncached keys, {config.read_ms:g} ms per disk read"
    return document("slow-scans", config, about=about, rows=rows) | {"good": is_good}


def _measure(checkout: Path, case: Json, config: Config) -> Json:
    given = case | {"keys": config.keys, "read_ms": config.read_ms, "gets": not config.idle}
    script = Path(__file__).with_name("slow_scans_side.py")
    done = subprocess.run(
        [sys.executable, "-P", script, json.dumps(given)],
        env=os.environ | {"PYTHONPATH": str(checkout)},
        stdout=subprocess.PIPE,
    )
    if done.returncode:
        raise ValueError(f"could not measure {case['activity']} in {checkout}")
    measured = json.loads(done.stdout)
    if not Path(module := measured.pop("module")).is_relative_to(checkout):
        raise ValueError(f"Python imported {module}, which is not in {checkout}")
    return measured


def report(result: Json) -> Report:
    names = ["activity", "engine", "checkout", "seconds", "gets", "median wait", "p99 wait"]
    rows = [
        [
            row["activity"],
            row["engine"],
            "base" if row["base"] else "this",
            "failed" if row["error"] else digits(row["seconds"]),
            *([str(row["gets"]), f"{row['median']:.1f}", f"{row['p99']:.1f}"]),
        ]
        for row in result["rows"]
    ]
    goal = f"every activity finishes, and the median get waits for at most {READS_MAX} disk reads."
    goal = f"Goal {'met' if result['good'] else 'missed'}: {goal}"
    notes = ["A wait is the latency of a cached get beyond its median alone, in disk reads."]
    notes += [f"{row['activity']}: {row['error']}" for row in result["rows"] if row["error"]]
    return compose(result, [(result["good"], goal)], [Table(names, rows)], notes)
