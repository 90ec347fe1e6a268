"""`python -m bench.guard`: the performance regression check of `.ci/run`.

It counts the bytecodes, calls and bytes per operation (see `bench.micro.counts`), and fails if a
count differs from `micro/counts.json` by 3% or more. A decrease fails too, because an outdated
baseline would hide a later regression. After a deliberate change, run it with `--save`.

Counts miss the time inside a C function, such as a hash or a copy of all keys. A few ratios of
thread CPU time detect large regressions there. Their limits are wide, because a busy machine alone
has caused a factor of 1.9, and a ratio fails only after three attempts.

The exit code is 1 if a check fails, and 2 if this installation cannot use the baseline.
"""

from __future__ import annotations

import argparse
import json
import platform
import sys
from collections.abc import Callable
from functools import partial
from pathlib import Path
from time import thread_time
from typing import NamedTuple

from bench.micro import components, counts
from bench.micro.components import BATCH, InProcessRing, timed
from bench.micro.counts import Counts

BASELINE = Path(__file__).parent / "micro" / "counts.json"
PYTHON = (3, 14)  # other versions have other bytecodes, but patch releases do not
TOLERANCE = 0.03
SAVE_COMMAND = "python -m bench.guard --save"

SECONDS = 0.05
ATTEMPTS = 3
GROWTH_LIMIT, COMPONENT_LIMIT = 1.6, 3.0
# Components that spend much of their time in C functions, or are too large to count.
TIMED_COMPONENTS = (
    *("ring: key", "ring: storage", "record:", "context:", "frame:", "clock: encode"),
    *("clock: decode", "step:", "planner: bootstrap 1,000"),
)


# --- counts ---------------------------------------------------------------------------------------


def obstacle() -> str:
    """Return why this process cannot use the baseline, or "" if it can."""
    if sys.version_info[:2] != PYTHON:
        required = ".".join(map(str, PYTHON))
        return f"the baseline applies only to Python {required}, not {platform.python_version()}"
    return ""


def differences(before: Counts, after: Counts) -> list[str]:
    """Describe each count that has changed by the tolerance or more."""
    changes = []
    for unit, now in after.items():
        old = before[unit]
        if now != old and round(abs(now - old) - TOLERANCE * old, 6) >= 0:
            percent = f" ({now / old - 1:+.1%})" if old else ""
            changes.append(f"{unit} {'rose' if now > old else 'fell'} from {old:,}{percent}")
    return changes


def check_counts() -> bool:
    """Print each workload's counts, and return whether all of them match the baseline."""
    baseline, workloads = json.loads(BASELINE.read_text("utf-8")), counts.workloads()
    has_passed = True
    for name, workload in workloads.items():
        now = counts.count(workload)
        changes = differences(baseline[name], now) if name in baseline else ["has no baseline"]
        has_passed &= not changes
        print(counts.row(name, now) + (f"  FAILED: {', '.join(changes)}" if changes else ""))
    for name in sorted(baseline.keys() - workloads.keys()):
        has_passed = False
        print(f"{name}  FAILED: is only in the baseline")
    if not has_passed:
        print(
            "To see the bytecodes by function, run `python -m bench.micro.counts --profile NAME`. "
            f"If the change is intended, run `{SAVE_COMMAND}`, and commit {BASELINE.name}."
        )
    return has_passed


def save_counts() -> None:
    measured = {name: counts.count(workload) for name, workload in counts.workloads().items()}
    lines = [f" {json.dumps(name)}: {json.dumps(each)}" for name, each in measured.items()]
    BASELINE.write_text("{\n" + ",\n".join(lines) + "\n}\n", "utf-8")
    print(f"Wrote {BASELINE}")


# --- time in C functions --------------------------------------------------------------------------


class Ratio(NamedTuple):
    name: str
    limit: float
    measure: Callable[[], float]


def _best_us(call: Callable[[], object], per_call: int, seconds: float = SECONDS) -> float:
    return timed(call, per_call, seconds, thread_time)["best_us"]


def growth() -> float:
    """A get must cost the same with 30,000 keys in the ring as with 64."""
    small, large = InProcessRing(), InProcessRing()
    small.put(BATCH, same=True)
    for _ in range(30_000 // BATCH):
        large.put(BATCH, same=False)
    small_us, large_us = (_best_us(partial(x.get, BATCH), BATCH, 0.3) for x in (small, large))
    return large_us / small_us


def _change(before: float, call: Callable[[], object], per_call: int) -> float:
    """Compare a component's time with its baseline, relative to the yardstick.

    A long call is timed only once.
    """
    began = thread_time()
    call()
    taken_s = thread_time() - began
    us = taken_s * 1e6 / per_call if taken_s > SECONDS else _best_us(call, per_call)
    return us / components.reference_us(SECONDS, thread_time) / before


def ratios() -> list[Ratio]:
    before = components.baseline()
    return [Ratio("get with 30,000 keys / with 64", GROWTH_LIMIT, growth)] + [
        Ratio(f"{name} / baseline", COMPONENT_LIMIT, partial(_change, before[name], call, per_call))
        for name, per_call, call in components.all_cases()
        if name.startswith(TIMED_COMPONENTS)
    ]


def check_ratio(ratio: Ratio) -> bool:
    """Print the lowest of up to three measurements, and return whether it is within the limit."""
    lowest = float("inf")
    for _ in range(ATTEMPTS):
        lowest = min(lowest, ratio.measure())
        if lowest <= ratio.limit:
            break
    has_passed = lowest <= ratio.limit
    print(f"{ratio.name:56}{lowest:7.2f}  limit {ratio.limit:g}{'' if has_passed else '  FAILED'}")
    return has_passed


def main(arguments: list[str]) -> int:
    parser = argparse.ArgumentParser(prog="python -m bench.guard", description=__doc__)
    parser.add_argument("--save", action="store_true", help="rewrite the baseline of the counts")
    options = parser.parse_args(arguments)
    if reason := obstacle():
        parser.error(f"nothing was measured: {reason}")
    if options.save:
        save_counts()
        return 0
    results = [check_counts(), *map(check_ratio, ratios())]
    return 0 if all(results) else 1


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
