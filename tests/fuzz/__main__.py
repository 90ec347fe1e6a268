"""Fuzz the parsers and message handlers with mutated input."""

from __future__ import annotations

import argparse
import json
import os
import sys
from concurrent.futures import ProcessPoolExecutor, as_completed

from tests.fuzz.feeding import FOUND, FuzzResults, feed
from tests.fuzz.targets import TARGETS

FINE, BROKEN, INTERRUPTED = 0, 1, 130
PARTS = 8  # batches per target, so that progress is visible
UNITS = {"k": 1_000, "M": 1_000_000}


def main(argv: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.fuzz", description=__doc__)
    commands = parser.add_subparsers(dest="command", required=True)
    commands.add_parser("list", help="list the fuzz targets")
    run = commands.add_parser("run", help="fuzz the targets")
    run.add_argument(
        "targets", nargs="*", metavar="TARGET", help="names from `list` (default: all)"
    )
    run.add_argument(
        "--inputs",
        type=number,
        default=number("100k"),
        help="inputs per fast target, such as 5M; slow targets get fewer",
    )
    run.add_argument("--seed", default="1", help="seed for the inputs")
    run.add_argument("--jobs", type=int, default=os.cpu_count() or 1, help="number of processes")
    options = parser.parse_args(argv)
    if options.command == "list":
        for name, target in TARGETS.items():
            print(f"{name:9} {target.about}")
        return FINE
    if unknown := [name for name in options.targets if name not in TARGETS]:
        parser.error(f"unknown target {', '.join(unknown)}: choose from {', '.join(TARGETS)}")
    try:
        return _run(options.targets or list(TARGETS), options)
    except KeyboardInterrupt:
        print("Interrupted.", file=sys.stderr)
        return INTERRUPTED


def number(text: str) -> int:
    """Parse 200k, 5M or plain digits."""
    unit = UNITS.get(text[-1:], 1)
    return int(float(text if unit == 1 else text[:-1]) * unit)


def _run(names: list[str], options: argparse.Namespace) -> int:
    by_target = {name: FuzzResults() for name in names}
    with ProcessPoolExecutor(options.jobs, max_tasks_per_child=1) as pool:
        waiting = {}
        for name in names:
            target = TARGETS[name]
            count = max(1, options.inputs // (target.share * target.each * PARTS))
            for part in range(PARTS):
                waiting[pool.submit(feed, name, count, f"{options.seed}.{part}")] = name
        for done, future in enumerate(as_completed(waiting), 1):
            by_target[waiting[future]].add(future.result())
            print(
                f"[{100 * done // len(waiting):3}%] {waiting[future]}", file=sys.stderr, flush=True
            )
    print(f"{'target':9}{'inputs':>12}{'accepted':>10}{'inputs/s':>10}{'slowest':>10}{'memory':>9}")
    for name, results in by_target.items():
        print(
            f"{name:9}{results.inputs:12,}{results.let_in / results.inputs:10.0%}"
            f"{results.inputs / results.seconds:10,.0f}{results.slowest_ms:7,.0f} ms"
            f"{results.grown_kib / 1024:+6.1f} M"
        )
    return _print_findings(
        [each for results in by_target.values() for each in results.findings.items()]
    )


def _print_findings(findings: list[tuple[str, list[str]]]) -> int:
    if not findings:
        print("\nNo failures.")
        return FINE
    print(f"\nFailures at {len(findings)} locations; the inputs are in {FOUND}:")
    with FOUND.open("a", encoding="utf-8") as file:
        for place, finding in findings:
            print(f"  {place}\n    {finding[2]}")
            file.write(json.dumps(finding) + "\n")
    return BROKEN


if __name__ == "__main__":
    sys.exit(main())
