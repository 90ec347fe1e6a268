"""CPU cost of set and map operations by size: `python -m bench.crdts`.

The script uses only the public API, so `--against PYTHON` can run it with an interpreter that has
another release installed. The two then alternate, and each cell shows both medians.
"""

from __future__ import annotations

import argparse
import json
import statistics
import subprocess
import sys
import time
from collections.abc import Callable
from itertools import batched
from pathlib import Path
from typing import Any

import dynamo

Costs = dict[str, list[float]]  # CPU milliseconds per call, by COLUMNS
COLUMNS = ("coordinator", "all three nodes", "client")
LOAD_BATCH = 50_000


def cpu_ms() -> list[float]:
    """CPU time of each child process, which are the nodes, and then of this process."""
    tasks = Path("/proc/self/task").glob("*/children")
    pids = sorted(pid for children in tasks for pid in children.read_text().split())
    nodes = [Path(f"/proc/{pid}/task").glob("*/schedstat") for pid in pids]
    spent = [sum(int(stat.read_text().split()[0]) for stat in threads) / 1e6 for threads in nodes]
    return [*spent, time.process_time() * 1000]


def cost(call: Callable[[int], Any], calls: int) -> list[float]:
    before = cpu_ms()
    for number in range(calls):
        call(number)
    *nodes, client = ((end - start) / calls for start, end in zip(before, cpu_ms(), strict=True))
    return [max(nodes), sum(nodes), client]  # the coordinator is the busiest node


def measure(size: int, calls: int) -> Costs:
    """Load a set and a map of `size` entries into three nodes, and time each operation."""
    names = [f"user:{number}" for number in range(size)]
    with (
        dynamo.local(nodes=3, durability="memory", auth=False) as ring,
        ring.client(timeout=10, tries=1, w=3) as kv,
    ):
        members = kv.set("members")

        def increment(fields: list[str]) -> None:
            with kv.map("visits") as visits:
                for name in fields:
                    visits.counter(name).increment()

        costs = {"set: add all": cost(lambda _: members.add(*names), 1)}
        for batch in batched(names, LOAD_BATCH, strict=False):
            increment(list(batch))
        costs["set: add one"] = cost(lambda i: members.add(f"new:{i}"), calls)
        costs["set: discard one"] = cost(lambda i: members.discard(f"new:{i}"), calls)
        costs["map: change one"] = cost(lambda _: increment(names[:1]), calls)
        costs["set: read"] = cost(lambda _: members.value, calls)
        costs["set: contains"] = cost(lambda i: f"user:{i}" in members, calls)
        costs["set: discard 100"] = cost(lambda _: members.discard(*names[:100]), 1)
        visits = dict.fromkeys(names, 1) | {names[0]: 1 + calls}
        if members.value != set(names[100:]) or kv["visits"] != visits:
            raise SystemExit("the values read back are wrong")
    return costs


def measure_with(python: str, size: int, calls: int) -> Costs:
    """Measure this checkout, or the release that another interpreter has installed."""
    script = ["-m", "bench.crdts"] if python == sys.executable else ["-I", __file__]
    command = [python, *script, "--json", f"--calls={calls}", str(size)]
    costs: Costs = json.loads(subprocess.check_output(command, cwd=Path(__file__).parents[1]))
    return costs


def cell(rounds: list[list[Costs]], name: str, side: int) -> str:
    ours, *other = (
        statistics.median(costs[name][side] for costs in release)
        for release in zip(*rounds, strict=True)
    )
    return f"{other[0]:.1f} -> {ours:.1f} ({other[0] / ours:.1f}x)" if other else f"{ours:.1f}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("sizes", nargs="*", type=int, default=[100, 1_000, 10_000, 100_000])
    parser.add_argument("--calls", type=int, default=10, help="calls per measurement")
    parser.add_argument("--rounds", type=int, default=3, help="measurements per median")
    parser.add_argument("--against", metavar="PYTHON", help="interpreter with another release")
    parser.add_argument("--json", action="store_true", help="print one round of the first size")
    args = parser.parse_args()
    if min(*args.sizes, args.calls, args.rounds) < 1:
        parser.error("sizes, --calls and --rounds must be at least 1")
    if args.json:
        print(json.dumps(measure(args.sizes[0], args.calls)))
        return
    pythons = [sys.executable, *([args.against] if args.against else [])]
    print(f"{'entries':>8}  {'operation':18}" + "".join(f"{c + ', ms':>24}" for c in COLUMNS))
    for size in args.sizes:
        rounds = [[measure_with(p, size, args.calls) for p in pythons] for _ in range(args.rounds)]
        for name in rounds[0][0]:
            cells = "".join(f"{cell(rounds, name, side):>24}" for side in range(len(COLUMNS)))
            print(f"{size:>8,}  {name:18}{cells}", flush=True)


if __name__ == "__main__":
    main()
