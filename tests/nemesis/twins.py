"""A ring and a clone restored from its backup run concurrently and must stay independent.

    python -m tests.nemesis.twins --minutes 60

Nodes of both rings are killed, paused and restarted at random under load. At the end, each ring
must hold every write that it acknowledged, and none of the other's. Writes are tagged by ring.
"""

from __future__ import annotations

import argparse
import secrets
import shutil
import subprocess
import sys
import tempfile
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from tests.nemesis import run
from tests.nemesis.__main__ import INVALID, VALID, table
from tests.nemesis.load import Load
from tests.nemesis.machines import ROOT, NemesisProcessRing, preloaded
from tests.nemesis.mixes import Event, schedule

NODES = 3
RECOVERY_S = 1.0
SIDES = ("production", "staging")
MIX = "kill,crash,restart,pause"
BASE = {f"order:{number}": "real" for number in range(100)}  # initial data of both rings


def play(
    minutes: float, seed: str, directory: Path, say: Callable[[str], None]
) -> dict[str, run.Result]:
    """Return the verdict for each ring. The run's files stay in `directory`."""
    with (
        preloaded(directory) as shim,
        marked(),
        machines(directory, "production") as production,
    ):
        with production.client(codec="utf8", w="all") as kv:
            kv.put_many(BASE)
        production.copy_disks()
        make_staging(directory, production.path / "copies")
        with machines(directory, "staging") as staging, ThreadPoolExecutor() as threads:
            rings = dict(zip(SIDES, (production, staging), strict=True))
            storms, ends = {}, []
            for side, ring in rings.items():
                plan = run.Plan(MIX, f"{seed}.{side}", minutes)
                storms[side] = run.NemesisRun(plan, directory / side, prefixed_printer(side, say))
                events = apart(schedule(plan.seed, MIX, minutes * 60, shim))
                ends.append(threads.submit(run_side, storms[side], ring, events))
            for end in ends:
                end.result()
            mixed = {side: seen_of_others(side, ring) for side, ring in rings.items()}
    results = {}
    for side, nemesis in storms.items():
        nemesis.check_disks(rings[side], directory / side / "ring")
        side_result = nemesis.check()
        if mixed[side]:
            side_result = side_result._replace(verdict="invalid", why=mixed[side] + side_result.why)
        results[side] = side_result
    return results


def apart(events: list[Event]) -> list[Event]:
    """Drop overlapping faults, because two of the three nodes must stay up."""
    disjoint: list[Event] = []
    for event in events:
        if not disjoint or event.at_s > disjoint[-1].at_s + disjoint[-1].lasts_s + RECOVERY_S:
            disjoint.append(event)
    return disjoint


def machines(directory: Path, side: str) -> NemesisProcessRing:
    (directory / side).mkdir(exist_ok=True)
    return NemesisProcessRing(NODES, directory / side / "ring", "auto")


def make_staging(directory: Path, saved: Path) -> None:
    """Create a ring with its own configuration and secret, and restore the backup into it."""
    with machines(directory, "staging") as empty:
        folder = empty.path
    for node in sorted(saved.iterdir()):
        file = folder / node.name / "node.toml"
        restore = [sys.executable, "-m", "dynamo", "restore", str(node), "-c", str(file)]
        done = subprocess.run(restore, cwd=ROOT, check=True, capture_output=True, text=True)
        assert "a separate ring" in done.stdout, done.stdout


def run_side(nemesis: run.NemesisRun, ring: NemesisProcessRing, events: list[Event]) -> None:
    nemesis.run_faults(ring, events)
    nemesis.settle(ring)
    nemesis.read(ring)


def prefixed_printer(side: str, say: Callable[[str], None]) -> Callable[[str], None]:
    return lambda line: say(f"{side:11}{line}")


@contextmanager
def marked() -> Iterator[None]:
    """Make clients started in this block tag their writes with the name of their ring."""

    def mark(*, name: str, directory: str, **about: Any) -> Load:
        return Load(name=f"{Path(directory).name}-{name}", directory=directory, **about)

    before, run.Load = run.Load, mark  # type: ignore[assignment, misc]
    try:
        yield
    finally:
        run.Load = before  # type: ignore[misc]


def seen_of_others(side: str, ring: NemesisProcessRing) -> list[str]:
    """Describe any keys of the other ring, and any changes to the initial data."""
    (other,) = {*SIDES} - {side}
    with ring.client(codec="utf8", timeout=30, r="all") as kv:
        keys = [entry.key for entry in kv.scan()]
        base = kv.get_many(list(BASE)).found
    leaks = [f"{key} belongs to the {other} ring" for key in keys if other in key]
    if not any(side in key for key in keys):
        leaks.append("none of this ring's own keys were found")
    return leaks + [f"{key} is {base.get(key)!r}" for key in BASE if base.get(key) != BASE[key]]


def main(argv: list[str] | None = None) -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.nemesis.twins", description=__doc__)
    parser.add_argument(
        "--minutes",
        type=float,
        default=0.5,
        help="duration of the load, excluding convergence and checks",
    )
    parser.add_argument(
        "--seed", default=secrets.token_hex(3), help="seed for both fault schedules"
    )
    options = parser.parse_args(argv)
    directory = Path(tempfile.mkdtemp(prefix="twins-"))
    print(f"seed {options.seed}, in {directory}\n", flush=True)
    results = play(options.minutes, options.seed, directory, lambda line: print(line, flush=True))
    for side, result in results.items():
        lines = [f"{side}: {result.verdict.upper()}", *result.why[:20], *table(result.counts)]
        print("", *lines, sep="\n", flush=True)
    if any(result.verdict != "valid" for result in results.values()):
        print(f"\nsaved in: {directory}")
        return INVALID
    shutil.rmtree(directory)
    return VALID


if __name__ == "__main__":
    sys.exit(main())
