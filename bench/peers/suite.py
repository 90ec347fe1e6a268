"""`peers`: the same closed-loop load and data check on dynamo and on other stores.

All stores run at once, and are loaded in turn. Ratios are taken per round, so that drift in the
machine's speed affects the stores equally.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Iterable
from contextlib import ExitStack
from dataclasses import dataclass, replace
from itertools import groupby, product
from typing import NamedTuple

from bench.common.stores import STORES, store
from bench.compare import stats
from bench.load.measure import Setup, Trial, noop_rate, started
from bench.peers import slow_disk
from bench.peers.servers import PeerFailed, versions
from dynamo.bench.engine.pool import Progress
from dynamo.bench.results import report as reports
from dynamo.bench.results.document import document
from dynamo.bench.results.report import Report, Table
from dynamo.bench.results.summary import Json, combine, failed_of
from dynamo.bench.workloads.definition import Workload
from dynamo.bench.workloads.files import load

CHECKED_KEYS = 5_000
# A store without a label does not offer that durability.
LABELS = {
    "fsync": {
        "dynamo": "dynamo fsync",
        "dynamo-auth": "dynamo fsync, authenticated",
        "dynamo-lww": "dynamo fsync, last write wins",
        "etcd": "etcd fsync",
        "redis": "Redis WAIT 1, always",
        "nats": "NATS KV x3, sync always",
        "rocksdb": "RocksDB local, sync",
        "lmdb": "LMDB local, sync",
    },
    "interval": {
        "dynamo": "dynamo interval",
        "dynamo-auth": "dynamo interval, authenticated",
        "dynamo-lww": "dynamo interval, last write wins",
        "redis": "Redis WAIT 1, everysec",
        "nats": "NATS KV x3, default",
        "rocksdb": "RocksDB local, no sync",
        "lmdb": "LMDB local, no sync",
    },
}
# The field of a cell that holds the ratio of each variant of dynamo to the cell's store.
RATIOS = {
    "dynamo": "ratio",
    "dynamo-auth": "ratio_authenticated",
    "dynamo-lww": "ratio_last_write_wins",
}
# YCSB A from separate client processes, which do not know each other's causal contexts.
SHARED, SHARED_PROCESSES = "shared", 16
EMBEDDED = ("rocksdb", "lmdb")  # their calls block, so only one can be in flight


@dataclass(frozen=True)
class Config:
    stores: tuple[str, ...] = ()
    workloads: tuple[str, ...] = ("put", "get", "get-any")
    in_flight: tuple[int, ...] = (1, 16, 64)
    durability: str = "both"
    slow_disk: bool = False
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


Rounds = dict[Candidate, list[Json]]  # each store's measurements of one workload and concurrency


def candidates(config: Config) -> tuple[list[Candidate], list[str]]:
    """Return the stores to measure, and installation instructions for the missing ones."""
    missing = {name: store(name).missing() for name in config.stores or STORES}
    modes = LABELS if config.durability == "both" else [config.durability]
    present = [Candidate(n, m) for m in modes for n in missing if n in LABELS[m] and not missing[n]]
    return present, [f"{name}: {why}" for name, why in missing.items() if why]


def shared_processes(in_flight: Iterable[int]) -> int:
    """Return the number of processes for SHARED. Each has at least one operation in flight."""
    return min(SHARED_PROCESSES, max(in_flight))


def _load(name: str) -> Workload:
    return replace(load("a"), name=SHARED) if name == SHARED else load(name)


def run(config: Config, progress: Progress) -> Json:
    loads = [
        w.changed(min(config.keys, w.count), config.size) for w in map(_load, config.workloads)
    ]
    if special := [each.name for each in loads if each.adds or each.groups]:
        raise ValueError(f"workload {special[0]} needs merges or groups, which only dynamo has")
    present, missing = candidates(config)
    shared = ("seconds", "warm_up_s", "processes", "seed", "timeout_s", "log")
    setup = Setup(production=True, **{name: getattr(config, name) for name in shared})
    noop, stores, checks = noop_rate(loads[0]), {}, {}
    runs: dict[tuple[str, int], Rounds] = {}
    for _, group in groupby(present, lambda candidate: candidate.durability):
        with ExitStack() as stack:
            trials = {}
            for candidate in group:
                own = replace(setup, store=candidate.name, durability=candidate.durability)
                try:
                    trial = stack.enter_context(started(own, noop, candidate.label, progress))
                    trials[candidate] = trial
                except PeerFailed as error:
                    missing.append(f"{candidate.label}: {error}")
            for workload in loads:
                for count, rounds in _alternate(trials, workload, setup, config).items():
                    runs.setdefault((workload.name, count), {}).update(rounds)
            for candidate, trial in trials.items():
                label, promise = candidate.label, trial.running.guarantee
                checks[label] = [trial.check(loads[0], CHECKED_KEYS)]
                stores[label] = {"name": candidate.name, "label": label, "promise": promise}
    cells = [_cell(*key, candidate, runs[key]) for key in runs for candidate in runs[key]]
    verdicts = {label: reports.data_verdict(each) for label, each in checks.items()}
    about = "{size} B; processes={processes}; {repeats} x {seconds:g} s, warm-up {warm_up_s:g} s"
    if config.slow_disk:
        about += (
            f"; syncs {slow_disk.SYNC_MS} ms and round trips {slow_disk.ROUND_TRIP_MS} ms longer"
        )
    if SHARED in config.workloads:
        about += f"; {SHARED} is YCSB A with processes={shared_processes(config.in_flight)}"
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


def _alternate(
    trials: dict[Candidate, Trial], workload: Workload, setup: Setup, config: Config
) -> dict[int, Rounds]:
    """Measure one workload at each concurrency, reversing the order of the stores each round."""
    runs: dict[int, Rounds] = defaultdict(lambda: defaultdict(list))
    if workload.name == SHARED:
        setup = replace(setup, processes=shared_processes(config.in_flight))
        counts = tuple(max(count, setup.processes) for count in config.in_flight)
        config = replace(config, in_flight=counts)
        trials = {each: trial for each, trial in trials.items() if each.name not in EMBEDDED}
    with ExitStack() as stack:
        pools = {}
        for candidate, trial in trials.items():
            if trial.running.any_replica or not workload.any_replica:
                most = setup.closed(1 if candidate.name in EMBEDDED else max(config.in_flight))
                pools[candidate] = stack.enter_context(trial.workers(most, workload))
                pools[candidate].load()
        for turn, count in product(range(config.repeats), dict.fromkeys(config.in_flight)):
            for candidate in reversed(pools) if turn % 2 else pools:
                embedded = candidate.name in EMBEDDED
                if not embedded or count == config.in_flight[0]:
                    own = setup.closed(1 if embedded else count)
                    measured = trials[candidate].run(pools[candidate], own)
                    runs[own.in_flight][candidate].append(measured)
    return runs


def _ratio(runs: Rounds, ours: Candidate, theirs: Candidate) -> Json | None:
    """Return the paired ratio of two stores' throughputs, if both have one in every round."""
    a, b = ([each["ops"]["all"]["ops_s"] for each in runs.get(c, [])] for c in (theirs, ours))
    return stats.paired(a, b) if ours != theirs and b and all(a + b) else None


def _cell(workload: str, in_flight: int, candidate: Candidate, runs: Rounds) -> Json:
    repeats = runs[candidate]
    marks = {
        "client-bound": any(each["harness"]["client_bound"] for each in repeats),
        "harness-bound": not all(each["harness"]["valid"] for each in repeats),
        "stalled": not all(each["ops"]["all"]["ops_s"] for each in repeats),
        "one at a time": candidate.name in EMBEDDED,
    }
    combined = combine(repeats)
    return combined["all"] | {
        "get_p99_ms": combined["read"]["figures"].get("response.p99_ms")
        if "read" in combined
        else None,
        "workload": workload,
        "store": candidate.label,
        "in_flight": in_flight,
        **{
            field: _ratio(runs, candidate._replace(name=name), candidate)
            for name, field in RATIOS.items()
        },
        "cpu_us": [each["cpu"]["us_per_op"] for each in repeats],
        "cpu": {"others_busy": max(each["cpu"]["others_busy"] for each in repeats)},
        "logs": [each["log"] for each in repeats if "log" in each],
        "marks": [mark for mark, applies in marks.items() if applies],
        "valid": not marks["harness-bound"],
    }


def report(result: Json) -> Report:
    names = ["workload", "in flight", "store", "ops/s", "±", "failed", "p50 ms", "p99", "get p99"]
    rows, repeated = [], result["config"]["repeats"] > 1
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
        row.append(reports.digits(cell["get_p99_ms"]) if cell.get("get_p99_ms") else "")
        row += [stats.ratio_and_range(cell[f]) if cell.get(f) else "" for f in RATIOS.values()]
        rows.append([*row, ", ".join(cell["marks"])])
    verdicts = [(each["good"], each["text"]) for each in result["verdicts"]]
    if failed := sum(map(failed_of, result["cells"])):
        verdicts.append((False, f"{failed:,} operations failed."))
    notes = [f"{each['label']}: {each['promise']}." for each in result["stores"]]
    notes.append("Only the store marked as authenticated uses authentication and encryption.")
    notes.append("A ratio is the median of the rounds' throughput ratios, with their range.")
    notes += [f"Not measured: {text}" for text in result["missing"]]
    ratios = [f"{variant} / store" for variant in ("dynamo", "authenticated", "last write wins")]
    table = Table([*names, *ratios, "notes"], rows, 3)
    return reports.compose(result, verdicts + reports.others_busy(result["cells"]), [table], notes)
