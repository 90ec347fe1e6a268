"""`backups`: the bytes and CPU time of nightly backups, while a share of the keys changes.

With a base checkout, that fills the ring and is measured first. This checkout then opens the same
directories, and begins with a full backup of its own.
"""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import sys
from dataclasses import asdict, dataclass
from pathlib import Path
from statistics import mean
from tempfile import TemporaryDirectory

from bench.common.machine import ROOT
from dynamo.bench.engine.pool import Progress
from dynamo.bench.results.document import document
from dynamo.bench.results.report import Report, Table, Verdict, compose, digits
from dynamo.bench.results.summary import Json

TRANSFER_MAX = 1.2  # times the bytes of the new tables


@dataclass(frozen=True)
class Config:
    base: str = ""
    keys: int = 150_000
    size: int = 1_000
    changed: float = 0.01
    nights: int = 9


def run(config: Config, progress: Progress) -> Json:
    checkouts = {"base": Path(config.base).resolve()} if config.base else {}
    sides: Json = {}
    with TemporaryDirectory(prefix="dynamo-bench-") as folder:
        for name, checkout in (checkouts | {"this": ROOT}).items():
            progress(f"Taking backups with {checkout.name}", len(sides) / (len(checkouts) + 1))
            sides[name] = _measure(checkout, asdict(config) | {"folder": folder, "saved": name})
            shutil.rmtree(Path(folder, name))
    own = sides["this"][1:]
    transfer = sum(x["transferred_bytes"] for x in own) / sum(x["new_bytes"] for x in own)
    cpu = _mean_cpu_s(own) / _mean_cpu_s(sides["base"][1:]) if config.base else None
    about = f"3 nodes, {config.keys:,} values of {config.size:,} bytes, {config.changed:.0%} new"
    result = document("backups", config, about=about, sides=sides, transfer=transfer, cpu_share=cpu)
    return result | {"good": transfer <= TRANSFER_MAX}


def _mean_cpu_s(nights: list[Json]) -> float:
    return float(mean(night["command_cpu_s"] + night["nodes_cpu_s"] for night in nights))


def _measure(checkout: Path, given: Json) -> list[Json]:
    done = subprocess.run(
        [sys.executable, "-P", Path(__file__).with_name("side.py"), json.dumps(given)],
        env=os.environ | {"PYTHONPATH": str(checkout)},
        stdout=subprocess.PIPE,
    )
    if done.returncode:
        raise ValueError(f"could not measure {checkout}")
    measured = json.loads(done.stdout)
    if not Path(module := measured["module"]).is_relative_to(checkout):
        raise ValueError(f"Python imported {module}, which is not in {checkout}")
    return list(measured["nights"])


def report(result: Json) -> Report:
    names = ["checkout", "night", "size, MB", "new tables, MB", "transferred, MB"]
    names += ["command CPU, s", "node CPU, s", "seconds"]
    rows = [
        [
            name,
            str(number or "first"),
            *(digits(night[x] / 1e6) for x in ("bytes", "new_bytes", "transferred_bytes")),
            *(digits(night[x]) for x in ("command_cpu_s", "nodes_cpu_s", "seconds")),
        ]
        for name, nights in result["sides"].items()
        for number, night in enumerate(nights)
    ]
    transfer, cpu = result["transfer"], result["cpu_share"]
    text = f"Later nights transferred {transfer:.2f} times their new tables (goal: {TRANSFER_MAX})."
    goals: list[Verdict] = [(transfer <= TRANSFER_MAX, text)]
    if cpu is not None:
        goals.append((None, f"They took {cpu:.0%} of the base's CPU time."))
    return compose(result, goals, [Table(names, rows)], [])
