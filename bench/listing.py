"""`list`: the speed goals, and the available workloads, faults and stores."""

from __future__ import annotations

import textwrap
from typing import Any, NamedTuple

from bench.common.stores import STORES, store
from bench.faults.timeline import PRESETS
from dynamo.bench.workloads import files as workloads
from dynamo.bench.workloads.generators import ARRIVALS, CHOOSERS

WIDTH = 96


class Goal(NamedTuple):
    measures: str
    goal: str
    arguments: str  # of `python -m bench`; BASE stands for a checkout of the previous release


GOALS = (
    Goal(
        "gets and sets through the Redis listener, 16 in flight",
        "twice the HTTP gateway's requests per CPU second",
        "gateway",
    ),
    Goal(
        "a cached get beside 32 uncached ones, 1 ms per disk read",
        "waits for at most two disk reads at the median",
        "cold-reads",
    ),
    Goal(
        "a cached get beside scans, the scrub and repair, 10 ms per disk read",
        "waits for at most two disk reads at the median",
        "slow-scans",
    ),
    Goal(
        "a nightly backup after 1% of the keys changed",
        "at most 1.2 times the new tables transferred",
        "backups",
    ),
    Goal(
        "the rebuild of Merkle trees beside 50 gets a second",
        "at most twice the gets' usual p99",
        "rebuild",
    ),
    Goal(
        "bytes that nodes send per large put, N=3",
        "at most 2.3 copies, with no failed small call",
        "large",
    ),
    Goal(
        "12 nodes over 3, each with a tenth of a core and 32 in flight",
        "3.5 times the puts, and 3.5 times the gets",
        "scale --cap 0.1 --nodes 3,12",
    ),
    Goal(
        "fast disk, 64 in flight",
        "no slower than the previous release",
        "compare BASE . --durability fsync --pairs 20",
    ),
)


def everything() -> dict[str, Any]:
    return {
        "goals": [
            {"measures": measures, "goal": goal, "command": f"python -m bench {arguments}"}
            for measures, goal, arguments in GOALS
        ],
        "workloads": {name: _workload(name) for name in workloads.names()},
        "choosers": list(CHOOSERS),
        "arrivals": list(ARRIVALS),
        "faults": list(PRESETS),
        "stores": {name: {"missing": store(name).missing()} for name in STORES},
    }


def _workload(name: str) -> dict[str, str]:
    workload = workloads.load(name)
    return {"title": workload.title, "about": workload.about, "does": workload.describe()}


def text() -> str:
    available = everything()
    lines = ["Goals (BASE is a checkout of the previous release):"]
    for goal in available["goals"]:
        lines += [
            f"  {goal['measures']}",
            f"      goal: {goal['goal']}",
            f"      {goal['command']}",
        ]
    lines += ["", "Workloads (python -m bench run NAME):"]
    for name, workload in available["workloads"].items():
        lines.append(f"  {name:12} {workload['title']}")
        for part in (workload["about"], workload["does"]):
            lines += textwrap.wrap(part, WIDTH - 15, initial_indent=" " * 15,
                                   subsequent_indent=" " * 15)  # fmt: skip
    lines += ["", "Faults (run --faults NAME): " + ", ".join(available["faults"])]
    lines += ["", "Stores (python -m bench peers):"]
    for name, state in available["stores"].items():
        lines.append(f"  {name:12} {state['missing'] or 'ready'}")
    return "\n".join(lines)
