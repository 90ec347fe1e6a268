"""Seconds taken by scans, export, import and a refill: `python -m bench.bulk`.

Each round starts a ring of three nodes with 100-byte values. `--against PYTHON` alternates it with
an interpreter that has another release installed, and shows the ratio of each pair.
"""

from __future__ import annotations

import argparse
import json
import shutil
import statistics
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable
from pathlib import Path

import dynamo
from bench.common import bulk
from bench.common.monitor import status
from bench.compare import stats
from dynamo.embedded.ring import LocalRing

Seconds = dict[str, float]  # by task
TASKS = ("scan", "delete_all", "export", "refill", "import")
VALUE_BYTES = 100
CACHE_KEYS = 100


def _timed(task: Callable[[], object], expected: object) -> float:
    began = time.perf_counter()
    if (result := task()) != expected:
        raise SystemExit(f"expected {expected}, but got {result}")
    return time.perf_counter() - began


def _command(ring: LocalRing, *arguments: str) -> dict[str, int]:
    command = [sys.executable, "-m", "dynamo", *arguments, "--url", ring.url, "--json"]
    result: dict[str, int] = json.loads(subprocess.check_output(command))
    return result


def _refill(ring: LocalRing, name: str) -> int:
    """Start a node, wait until it is synced, and return its number of keys."""
    bulk.launch(ring, name)
    ring._processes[name].await_serving()
    while not (reply := status(ring).get(name, {})).get("ready"):
        time.sleep(0.2)
    return int(reply["keys"])


def measure(keys: int, tasks: list[str], folder: Path) -> Seconds:
    """Time each task once. The scan matches one key in a thousand."""
    seconds: Seconds = {}
    file = str(folder / "export.jsonl")
    with dynamo.local(nodes=3, path=folder / "source", auth=False) as ring:
        bulk.fill(ring, keys, VALUE_BYTES, lambda text, share: None)
        bulk.start_all(ring)
        bulk.await_trees(ring)
        if "export" in tasks or "import" in tasks:
            seconds["export"] = _timed(lambda: _command(ring, "export", file)["keys"], keys)
        if "refill" in tasks:
            ring.stop("n3")
            shutil.rmtree(ring.path / "n3" / "data")
            seconds["refill"] = _timed(lambda: _refill(ring, "n3"), keys)
        with ring.client(timeout=10) as client:
            if "scan" in tasks:
                prefix = bulk.key_of(0)[: 4 - len(str(keys))]
                matches = sum(bulk.key_of(number).startswith(prefix) for number in range(keys))
                seconds["scan"] = _timed(lambda: len(list(client.scan(prefix))), matches)
            if "delete_all" in tasks:
                cache = client.bucket("cache")
                cache.put_many({f"page:{number}": number for number in range(CACHE_KEYS)})
                seconds["delete_all"] = _timed(cache.delete_all, CACHE_KEYS)
    if "import" in tasks:
        with dynamo.local(nodes=3, path=folder / "target", auth=False) as ring:
            seconds["import"] = _timed(lambda: _command(ring, "import", file)["written"], keys)
    return seconds


def measure_with(python: str, keys: int, tasks: list[str]) -> Seconds:
    """Run a round in a directory that has this package, but not this checkout's `dynamo`."""
    with tempfile.TemporaryDirectory() as folder:
        Path(folder, "bench").symlink_to(Path(__file__).parent)
        command = [python, "-E", "-m", "bench.bulk", "--json", str(keys), "--tasks", *tasks]
        seconds: Seconds = json.loads(subprocess.check_output(command, cwd=folder))
    return seconds


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("sizes", nargs="*", type=int, default=[100_000], help="numbers of keys")
    parser.add_argument("--tasks", nargs="+", choices=TASKS, default=list(TASKS))
    parser.add_argument("--rounds", type=int, default=3, help="measurements per median")
    parser.add_argument("--against", metavar="PYTHON", help="interpreter with another release")
    parser.add_argument("--json", action="store_true", help="print one round of the first size")
    args = parser.parse_args()
    if min(args.sizes) < 10_000 or args.rounds < 1:
        parser.error("sizes must be at least 10000, and --rounds at least 1")
    if args.json:
        print(json.dumps(_measure_here(args.sizes[0], args.tasks)))
        return
    for keys in args.sizes:
        ours, theirs = [], []
        for _ in range(args.rounds):
            ours.append(_measure_here(keys, args.tasks))
            theirs += [measure_with(args.against, keys, args.tasks)] if args.against else []
        for task in args.tasks:
            new, old = ([each[task] for each in side] for side in (ours, theirs))
            line = f"{keys:>9,} keys  {task:11}{statistics.median(new):8.2f} s"
            if old:
                ratio = stats.ratio_and_range(stats.paired(new, old))
                line += f"   other release {statistics.median(old):8.2f} s   speedup {ratio}"
            print(line, flush=True)


def _measure_here(keys: int, tasks: list[str]) -> Seconds:
    with tempfile.TemporaryDirectory(prefix="bench-bulk-") as folder:
        return measure(keys, tasks, Path(folder))


if __name__ == "__main__":
    main()
