"""Counts the work per operation of nodes, clients and components: `python -m bench.micro.counts`.

Bytecodes and calls are the same in every run, and `bench.guard` compares them with a baseline.
Machine instructions also cover C functions, and vary slightly.
"""

from __future__ import annotations

import argparse
import gc
import sys
import tempfile
from collections import Counter
from collections.abc import Callable
from functools import partial
from pathlib import Path

from bench.micro import client_counts, components, node_counts, shared_counts
from bench.micro.meters import InstructionMeter, Meter, WorkMeter, run_under_callgrind

# Components that the nodes' workloads cover, that wait for the disk, or that take too long.
UNCOUNTED_COMPONENTS = ("step:", "commit:", "planner: bootstrap 1,000")
PROFILE_LINES = 40

Workload = Callable[[Meter], int]  # returns the number of operations that the meter has counted
Counts = dict[str, float]  # per operation, by unit


def workloads() -> dict[str, Workload]:
    by_name = {f"nodes: {x}": partial(node_counts.measure, x) for x in node_counts.WORKLOADS}
    by_name |= {f"client: {x}": partial(client_counts.measure, x) for x in client_counts.WORKLOADS}
    by_name |= {name: partial(shared_counts.measure, name) for name in shared_counts.WORKLOADS}
    for name, per_call, call in components.all_cases():
        if not name.startswith(UNCOUNTED_COMPONENTS):
            by_name[name] = partial(_measure_component, call, per_call)
    return by_name


def _measure_component(call: Callable[[], object], per_call: int, meter: Meter) -> int:
    call()
    meter.start()
    try:
        call()
    finally:
        meter.stop()
    return per_call


def _run(workload: Workload, meter: Meter) -> int:
    """Run without the garbage collector, whose finalizers would be counted at varying times."""
    gc.disable()
    try:
        return workload(meter)
    finally:
        gc.enable()


def count(workload: Workload) -> Counts:
    """Return the bytecodes and calls per operation, and the bytes if the workload counts them."""
    meter = WorkMeter()
    operations = _run(workload, meter)
    totals = {"bytecodes": sum(meter.bytecodes.values()), "calls": meter.calls}
    if meter.frame_bytes:
        totals["bytes"] = meter.frame_bytes
    return {unit: round(total / operations, 3) for unit, total in totals.items()}


def row(name: str, counts: Counts) -> str:
    return f"{name:42}" + "".join(f"{number:13,.1f} {unit}" for unit, number in counts.items())


def _print_profile(workload: Workload) -> None:
    meter = WorkMeter()
    operations = _run(workload, meter)
    for key, total in Counter(meter.bytecodes).most_common(PROFILE_LINES):
        code = meter.functions[key]
        print(f"{total / operations:12,.1f}  {Path(code.co_filename).name}  {code.co_qualname}")


def main(arguments: list[str]) -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.micro.counts", description=__doc__)
    parser.add_argument("names", nargs="*", help="parts of workload names (default: all)")
    mode = parser.add_mutually_exclusive_group()
    mode.add_argument("--profile", action="store_true", help="show the bytecodes by function")
    mode.add_argument("--instructions", action="store_true", help="count under callgrind")
    mode.add_argument("--callgrind-folder", type=Path, help=argparse.SUPPRESS)
    options = parser.parse_args(arguments)
    if options.instructions:
        with tempfile.TemporaryDirectory() as folder:
            command = [sys.executable, "-m", "bench.micro.counts", "--callgrind-folder", folder]
            return run_under_callgrind([*command, *options.names], Path(folder))
    parts = options.names or [""]
    chosen = {name: x for name, x in workloads().items() if any(part in name for part in parts)}
    if not chosen:
        parser.error("no workload has such a name")
    for name, workload in chosen.items():
        if options.callgrind_folder:
            meter = InstructionMeter(options.callgrind_folder)
            operations = _run(workload, meter)
            print(row(name, {"instructions": meter.finish() / operations}), flush=True)
        elif options.profile:
            print(name)
            _print_profile(workload)
        else:
            print(row(name, count(workload)))
    return 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
