"""`cold-reads`: gets of uncached keys on a disk with slow reads, and a cached get beside them.

strace delays every `pread` of a store, and its log counts them. All stores run throughout and take
turns. `base` adds dynamo from another checkout.
"""

from __future__ import annotations

import json
import os
import tempfile
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from statistics import median

from bench.common.checkouts import run_in
from bench.common.machine import ROOT
from bench.common.stores import store
from bench.compare import stats
from bench.peers.servers import absent
from dynamo.bench.engine.pool import Progress
from dynamo.bench.results.document import document
from dynamo.bench.results.report import Report, Table, Verdict, compose, digits, others_busy
from dynamo.bench.results.summary import Json
from dynamo.bench.target import PRODUCTION

CALLS = "pread64,preadv,preadv2"
WAITED_READS_MAX = 2.0
DELAYED_SHARE_MIN = 0.5  # of gets; with fewer disk reads, a store has not met the slow disk
BASE = "dynamo (base)"


@dataclass(frozen=True)
class Config:
    stores: tuple[str, ...] = ("dynamo", "etcd", "nats")
    base: str = ""
    engine: str = "auto"
    nodes: int = 1
    read_ms: float = 1.0
    keys: int = 20_000
    size: int = 4_200  # more than a block, so that no read caches another key
    in_flight: int = 32
    seconds: float = 2.0
    repeats: int = 5


def run(config: Config, progress: Progress) -> Json:
    if why := absent([("strace", "apt-get install strace")], []):
        raise ValueError(why)
    missing = {name: why for name in config.stores if (why := store(name).missing())}
    names = dict.fromkeys(("dynamo", *config.stores))
    sides = {name: (name, ROOT) for name in names if name not in missing}
    if config.base:
        sides[BASE] = "dynamo", Path(config.base).resolve()
    rounds: dict[str, list[Json]] = {label: [] for label in sides}
    with ExitStack() as stack:
        measures = []
        for label, (name, checkout) in sides.items():
            progress(f"Loading {label}", len(measures) / len(sides))
            measures.append((label, stack.enter_context(_slowed(name, checkout, config))))
        for number in range(config.repeats):
            progress("Measuring", number / config.repeats)
            for label, measure in measures[::-1] if number % 2 else measures:
                rounds[label].append(measure())
    about = "{read_ms:g} ms per disk read, {in_flight} in flight, {keys:,} keys of {size:,} B, "
    about += "nodes={nodes}, engine={engine}; {repeats} x {seconds:g} s"
    about = about.format(**vars(config))
    result = document("cold-reads", config, about=about, rounds=rounds, missing=missing)
    valid = all(_is_delayed(rounds[label]) for label in ("dynamo", BASE) if label in rounds)
    return result | {"valid": valid, "good": all(good for good, _ in _goals(result))}


@contextmanager
def _slowed(name: str, checkout: Path, config: Config) -> Iterator[Callable[[], Json]]:
    """Load a store, run it with slow reads, and yield a function that measures it."""
    with tempfile.TemporaryDirectory(prefix="bench-cold-reads-") as folder:
        options = PRODUCTION | {"nodes": config.nodes, "engine": config.engine}
        given = vars(config) | {"store": name, "options": options | {"path": f"{folder}/ring"}}
        if name == "dynamo":  # loading would be slow too, and a restart empties the caches
            with _side([], checkout, given | {"loads": True}):
                pass
        log = Path(folder, "reads")
        # See `slow_disk` for the two further calls.
        strace = ["strace", "-fqq", "--seccomp-bpf", "-o", str(log), "-e", "raw=all"]
        strace += ["-e", f"trace={CALLS},set_robust_list,sigaltstack", "-e", "signal=none"]
        strace += ["-e", f"inject={CALLS}:delay_enter={round(config.read_ms * 1_000)}"]
        with _side(strace, checkout, given | {"loads": name != "dynamo"}) as request:

            def measure() -> Json:
                with open(log, "rb") as lines:
                    lines.seek(0, os.SEEK_END)
                    return request() | {"disk_reads": lines.read().count(b"(DELAYED)")}

            yield measure


@contextmanager
def _side(prefix: list[str], checkout: Path, given: Json) -> Iterator[Callable[[], Json]]:
    script = Path(__file__).with_name("cold_reads_side.py")
    with run_in(checkout, script, json.dumps(given), prefix=prefix) as (request, _):
        yield lambda: request("measure")


def _reads_per_get(rounds: list[Json]) -> float:
    return sum(x["disk_reads"] for x in rounds) / max(1, sum(x["gets"] for x in rounds))


def _is_delayed(rounds: list[Json]) -> bool:
    return _reads_per_get(rounds) >= DELAYED_SHARE_MIN


def _speedup(result: Json, label: str) -> Json:
    return stats.paired(*([x["ops_s"] for x in result["rounds"][y]] for y in (label, "dynamo")))


def _waited_reads(result: Json, label: str) -> list[float]:
    """How much longer the cached get took beside the load in each round, in disk reads."""
    read_ms = result["config"]["read_ms"]
    return [(x["beside_ms"] - x["alone_ms"]) / read_ms for x in result["rounds"][label]]


def _with_range(values: list[float]) -> str:
    return f"{median(values):.1f} ({min(values):.1f} to {max(values):.1f})"


def _goals(result: Json) -> list[Verdict]:
    rounds = [each for rounds in result["rounds"].values() for each in rounds]
    failed, wrong = (sum(each[name] for each in rounds) for name in ("failed", "wrong"))
    waited = _waited_reads(result, "dynamo")
    return [
        (not failed and not wrong, f"{failed:,} gets failed, and {wrong:,} had a wrong value."),
        (
            median(waited) <= WAITED_READS_MAX,
            f"A cached get waited for {_with_range(waited)} disk reads; the goal is at most "
            f"{WAITED_READS_MAX:g}.",
        ),
    ]


def report(result: Json) -> Report:
    rows = [
        [
            label,
            digits(median(x["ops_s"] for x in rounds)),
            "" if label == "dynamo" else stats.ratio_and_range(_speedup(result, label)),
            f"{_reads_per_get(rounds):.2f}",
            *(digits(median(x[name] for x in rounds)) for name in ("alone_ms", "beside_ms")),
            _with_range(_waited_reads(result, label)),
        ]
        for label, rounds in result["rounds"].items()
    ]
    names = ["store", "gets/s", "dynamo / store", "disk reads per get", "cached ms", "beside"]
    notes = [
        f"{label} made almost no delayed reads, so its figures are those of data in memory."
        for label, rounds in result["rounds"].items()
        if not _is_delayed(rounds)
    ]
    notes += [f"Not measured: {name} is {why}." for name, why in result["missing"].items()]
    table = Table([*names, "waited reads"], rows, 1)
    return compose(result, _goals(result) + others_busy([result]), [table], notes)
