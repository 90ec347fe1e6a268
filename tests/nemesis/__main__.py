"""Inject faults into a ring of real nodes and check the clients' history."""

from __future__ import annotations

import argparse
import itertools
import secrets
import shutil
import sys
import tempfile
import time
from collections import Counter
from pathlib import Path

from tests.nemesis import mixes
from tests.nemesis.run import BACKGROUND_READS, Plan, Result, play, replay

VALID, INVALID, USAGE, INTERRUPTED = 0, 1, 2, 130
SHOWN_MAX = 20


def main(argv: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.nemesis", description=__doc__)
    commands = parser.add_subparsers(dest="command", required=True)
    commands.add_parser("list", help="list the faults and mixes")
    run = commands.add_parser("run", help="inject faults under load and check the history")
    run.add_argument(
        "--minutes",
        type=float,
        default=1.5,
        help="duration of the load, excluding convergence and checks",
    )
    run.add_argument("--seed", default=secrets.token_hex(3), help="seed for the fault schedule")
    run.add_argument(
        "--mix",
        nargs="+",
        default=["all"],
        help="comma-separated names from `list`; with several mixes, runs alternate between them",
    )
    run.add_argument(
        "--engine",
        choices=("mixed", "rocksdb", "sqlite"),
        default="mixed",
        help="storage engine of the nodes (default: SQLite on the even-numbered ones)",
    )
    run.add_argument("--sync-ms", type=int, default=0, help="delay of every sync of every node")
    run.add_argument("--read-ms", type=int, default=0, help="delay of every read of every node")
    run.add_argument(
        "--runs", type=int, help="number of runs, with seeds S, S.1, ... (default: one per mix)"
    )
    run.add_argument(
        "--keep", action="store_true", help="keep the run's directory even if it is valid"
    )
    judge = commands.add_parser("judge", help="check the history of a saved run again")
    judge.add_argument("directory", type=Path)
    options = parser.parse_args(argv)
    if options.command == "list":
        for name, line in mixes.lines():
            print(f"{name:11}{line}")
        return VALID
    if options.command == "judge":
        return _print_result(replay(options.directory), "")
    if wrong := mixes.unknown(",".join(options.mix)):
        parser.error(f"unknown mix {', '.join(wrong)}: see `python -m tests.nemesis list`")
    try:
        return _run(options)
    except KeyboardInterrupt:
        print("Interrupted; all processes have stopped.", file=sys.stderr)
        return INTERRUPTED


def _run(options: argparse.Namespace) -> int:
    results: list[Result] = []
    runs = options.runs or len(options.mix)
    try:
        for number, mix in zip(range(runs), itertools.cycle(options.mix), strict=False):
            seed = options.seed if not number else f"{options.seed}.{number}"
            plan = Plan(
                mix, seed, options.minutes, options.engine, options.sync_ms, options.read_ms
            )
            results.append(_one(plan, options.keep))
    finally:
        if runs > 1:
            print("", *summary(results, runs), sep="\n", flush=True)
    return VALID if all(result.verdict == "valid" for result in results) else INVALID


def summary(results: list[Result], runs: int) -> list[str]:
    """Return the combined results of several runs."""
    verdicts = Counter(result.verdict for result in results)
    tally = ", ".join(f"{verdicts[name]} {name}" for name in ("valid", "invalid", "unknown"))
    counts = sum((result.counts for result in results), Counter[str]())
    return [f"{len(results)} of {runs} runs: {tally}", *(f"  {line}" for line in table(counts))]


def _one(plan: Plan, keep: bool) -> Result:
    directory = Path(tempfile.mkdtemp(prefix="nemesis-"))
    began_s = time.monotonic()
    print(f"{plan.command}\n", flush=True)
    kept = True
    try:
        result = play(plan, directory, lambda line: print(line, flush=True))
        kept = keep or result.verdict != "valid"
        _print_result(result, f"in {time.monotonic() - began_s:.0f} s")
        return result
    except KeyboardInterrupt:
        kept = keep
        raise
    finally:
        if kept:
            print(f"saved in: {directory}\nto repeat: {plan.command}", flush=True)
        else:
            shutil.rmtree(directory, ignore_errors=True)


def _print_result(result: Result, when: str) -> int:
    print(f"\n{result.verdict.upper()} {when}")
    for line in result.why[:SHOWN_MAX]:
        print(f"  {line}")
    if len(result.why) > SHOWN_MAX:
        print(f"  and {len(result.why) - SHOWN_MAX:,} more")
    for line in table(result.counts):
        print(f"  {line}")
    return VALID if result.verdict == "valid" else INVALID


def table(counts: Counter[str]) -> list[str]:
    """Return a table of requests by kind and outcome, followed by fault counts."""
    lines = [f"{'requests':20}{'ok':>8}{'not applied':>15}{'unknown':>10}"]
    for kind in ("get", "put", "delete", "update"):
        ok, fail, info = (counts[f"{kind} {status}"] for status in ("ok", "fail", "info"))
        lines.append(f"{kind:20}{ok:8,}{fail:15,}{info:10,}")
    others = dict.fromkeys([*(kind.kind for kind in mixes.KINDS.values()), BACKGROUND_READS])
    return lines + [f"{name:20}{counts[name]:8,}" for name in (*others, "skipped") if counts[name]]


if __name__ == "__main__":
    sys.exit(main())
