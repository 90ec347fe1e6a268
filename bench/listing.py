"""`list`: the available workloads, faults and stores."""

from __future__ import annotations

import textwrap
from typing import Any

from bench.common.stores import STORES, store
from bench.faults.timeline import PRESETS
from dynamo.bench.workloads import files as workloads
from dynamo.bench.workloads.generators import ARRIVALS, CHOOSERS

WIDTH = 96


def everything() -> dict[str, Any]:
    return {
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
    lines = ["Workloads (python -m bench run NAME):"]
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
