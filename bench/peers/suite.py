"""`peers`: the same closed-loop load and data check on dynamo and on other stores.

The stores alternate within each repeat, and ratios are taken per repeat, so that drift in the
machine's speed affects them equally.
"""

from __future__ import annotations

from collections import defaultdict
from dataclasses import dataclass
from typing import NamedTuple

from bench.common.stores import STORES, store
from bench.compare import stats
from bench.load.measure import Setup, noop_rate, started
from bench.peers.servers import PeerFailed, versions
from dynamo.bench.engine.pool import Progress
from dynamo.bench.results import report as reports
from dynamo.bench.results.document import document
from dynamo.bench.results.report import Report, Table
from dynamo.bench.results.summary import Json, combine, failed_of
from dynamo.bench.workloads.files import load

CHECKED_KEYS = 5_000
# A store without a label does not offer that durability.
LABELS = {
    "fsync": {
        "dynamo": "dynamo fsync",
        "etcd": "etcd fsync",
        "redis": "Redis WAIT 1, always",
        "nats": "NATS KV x3, sync always",
        "rocksdb": "RocksDB local, sync",
        "lmdb": "LMDB local, sync",
    },
    "interval": {
        "dynamo": "dynamo interval",
        "redis": "Redis WAIT 1, everysec",
        "nats": "NATS KV x3, default",
        "rocksdb": "RocksDB local, no sync",
        "lmdb": "LMDB local, no sync",
    },
}
EMBEDDED = ("rocksdb", "lmdb")  # their calls block, so only one can be in flight


@dataclass(frozen=True)
class Config:
    stores: tuple[str, ...] = ()
    workloads: tuple[str, ...] = ("put", "get", "get-any")
    in_flight: tuple[int, ...] = (1, 16, 64)
    durability: str = "both"
    seconds: float = 2.0
    warm_up_s: float = 0.5
    repeats: int = 3
    size: int = 100
    keys: int = 2_000
    processes: int = 1
    seed: int = 1
    timeout_s: float = 5.0
    log: str = ""


class Candidate(NamedTuple):
    name: str
    durability: str

    @property
    def label(self) -> str:
        return LABELS[self.durability][self.name]


def candidates(config: Config) -> tuple[list[Candidate], list[str]]:
    """Return the stores to measure, and installation instructions for the missing ones."""
    missing = {name: store(name).missing() for name in config.stores or STORES}
    modes = LABELS if config.durability == "both" else [config.durability]
    present = [Candidate(n, m) for m in modes for n in missing if n in LABELS[m] and not missing[n]]
    return present, [f"{name}: {why}" for name, why in missing.items() if why]


def run(config: Config, progress: Progress) -> Json:
    loads = [w.changed(min(config.keys, w.count), config.size) for w in map(load, config.workloads)]
    if special := [each.name for each in loads if each.adds or each.groups]:
        raise ValueError(f"workload {special[0]} needs merges or groups, which only dynamo has")
    present, missing = candidates(config)
    noop, stores = noop_rate(loads[0]), {}
    runs: dict[tuple[str, int], dict[Candidate, list[Json]]] = defaultdict(
        lambda: defaultdict(list)
    )
    checks: dict[str, list[Json]] = defaultdict(list)
    shared = {
        n: getattr(config, n) for n in ("seconds", "warm_up_s", "processes", "timeout_s", "log")
    }
    for turn in range(config.repeats):
        for candidate in reversed(present) if turn % 2 else present:
            (name, durability), label = candidate, candidate.label
            setup = Setup(store=name, durability=durability, seed=config.seed + turn, **shared)
            try:
                with started(
                    setup, noop, f"{turn + 1}/{config.repeats} {label}", progress
                ) as trial:
                    for workload in (
                        w for w in loads if trial.running.any_replica or not w.any_replica
                    ):
                        for i, count in enumerate((1,) if name in EMBEDDED else config.in_flight):
                            measured = trial.measure(setup.closed(count), workload, load=i == 0)
                            runs[workload.name, count][candidate].append(measured)
                    checks[label].append(trial.check(loads[0], CHECKED_KEYS))
                stores[label] = {"name": name, "label": label, "promise": trial.running.guarantee}
            except PeerFailed as error:
                missing.append(f"{label}: {error}")
    cells = [_cell(*key, candidate, runs[key]) for key in sorted(runs) for candidate in runs[key]]
    verdicts = {label: reports.data_verdict(each) for label, each in checks.items()}
    about = "{size} B; processes={processes}; {repeats} x {seconds:g} s, warm-up {warm_up_s:g} s"
    return document(
        "peers",
        config,
        about=f"closed loops, {about.format(**vars(config))}",
        peer_versions=versions(),
        stores=list(stores.values()),
        cells=cells,
        missing=list(dict.fromkeys(missing)),
        verdicts=[{"good": good, "text": f"{k}: {text}"} for k, (good, text) in verdicts.items()],
        good=all(good for good, _ in verdicts.values()),
        # An embedded engine may be as fast as the generator, which does not affect the others.
        valid=all(cell["valid"] or stores[cell["store"]]["name"] in EMBEDDED for cell in cells),
    )


def _cell(
    workload: str, in_flight: int, candidate: Candidate, runs: dict[Candidate, list[Json]]
) -> Json:
    repeats, baseline = runs[candidate], runs.get(candidate._replace(name="dynamo"), [])
    theirs, ours = ([each["ops"]["all"]["ops_s"] for each in side] for side in (repeats, baseline))
    comparable = repeats is not baseline and len(ours) == len(theirs) and all(ours + theirs)
    marks = {
        "client-bound": any(each["harness"]["client_bound"] for each in repeats),
        "harness-bound": not all(each["harness"]["valid"] for each in repeats),
        "one at a time": candidate.name in EMBEDDED,
    }
    return combine(repeats)["all"] | {
        "workload": workload,
        "store": candidate.label,
        "in_flight": in_flight,
        "ratio": stats.paired(theirs, ours) if comparable else None,
        "cpu_us": [each["cpu"]["us_per_op"] for each in repeats],
        "cpu": {"others_busy": max(each["cpu"]["others_busy"] for each in repeats)},
        "logs": [each["log"] for each in repeats if "log" in each],
        "marks": [mark for mark, applies in marks.items() if applies],
        "valid": not marks["harness-bound"],
    }


def report(result: Json) -> Report:
    names = ["workload", "in flight", "store", "ops/s", "±", "failed", "p50 ms", "p99"]
    rows, repeated = [], result["config"]["repeats"] > 1
    ratio = "{ratio:.2f} ({low:.2f} to {high:.2f})" if repeated else "{ratio:.2f}"
    for cell in result["cells"]:
        shown = reports.rate_and_latencies(cell)
        row = [
            cell["workload"],
            str(cell["in_flight"]),
            cell["store"],
            reports.digits(shown["ops_s"]),
        ]
        row.append(f"{cell['spread']['ops_s']:.0%}" if repeated else "–")
        row.append(reports.share(failed_of(cell), cell.get("due", 0)))
        row += [reports.latency(cell, shown, f"response.{name}") for name in ("p50_ms", "p99_ms")]
        row += [ratio.format(**cell["ratio"]) if cell["ratio"] else "", ", ".join(cell["marks"])]
        rows.append(row)
    verdicts = [(each["good"], each["text"]) for each in result["verdicts"]]
    if failed := sum(map(failed_of, result["cells"])):
        verdicts.append((False, f"{failed:,} operations failed."))
    notes = [f"{each['label']}: {each['promise']}." for each in result["stores"]]
    notes += [f"Not measured: {text}" for text in result["missing"]]
    table = Table([*names, "dynamo / store", "notes"], rows, 3)
    return reports.compose(result, verdicts + reports.others_busy(result["cells"]), [table], notes)
