"""`manual`: measures the parts that are not finished, prints their tables, and updates the pages.

Each finished part is saved with its conditions, and is used again only under the same ones. The
pages are updated once all parts are finished, so their results share a release and a machine. With
`--partial`, the finished parts replace their results, and the others stay.
"""

from __future__ import annotations

import json
import os
import shutil
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from bench.common import machine
from bench.common.stores import store
from bench.features.suite import PACKAGES
from bench.manual import pages, processes, tables
from bench.manual.parts import PARTS, commands_table
from bench.peers.servers import absent
from dynamo.bench.results import document
from dynamo.bench.results.report import OTHERS_BUSY_MAX
from dynamo.bench.results.summary import Json

RECORD = "part.json"


class Outcome(NamedTuple):
    """The reason for each part that has no result, or a doubtful one."""

    failures: dict[str, str]
    warnings: dict[str, str]


def run(out: Path, only: Sequence[str], is_fast: bool, is_partial: bool = False) -> Outcome:
    conditions = _conditions(is_fast)
    pending = [*only] or [name for name in PARTS if not _saved(out, name, conditions)]
    if pending and not only and (missing := _missing()):
        raise ValueError("; ".join(missing))
    out.mkdir(parents=True, exist_ok=True)
    failures = {}
    for number, name in enumerate(pending):
        minutes = sum(PARTS[each].minutes for each in pending[number:])
        left = "" if is_fast else f", about {minutes:.0f} min left"
        print(f"\nPart {number + 1} of {len(pending)}: {name}{left}", file=sys.stderr)
        try:
            _measure(out, name, conditions)
        except processes.RunFailed as error:
            failures[name] = str(error)
    records = {name: record for name in PARTS if (record := _saved(out, name, conditions))}
    _publish(out, records, conditions, is_partial)
    warnings = {name: text for name, record in records.items() if (text := _warning(record))}
    for label, reasons in (("warning", warnings), ("error", failures)):
        for name, reason in reasons.items():
            print(f"{label}: {reason}. Repeat it with --only {name}", file=sys.stderr)
    return Outcome(failures, warnings)


def _conditions(is_fast: bool) -> Json:
    current = document.conditions()
    return {
        **current["versions"],
        **{name: current["machine"][name] for name in ("cpu", "cores", "memory_gib")},
        "fast": is_fast,
    }


def _missing() -> list[str]:
    """Return installation instructions, so that a lack shows before the first measurement."""
    programs = {"strace": "strace", "ip": "iproute2", "cc": "gcc"}
    modules = (*PACKAGES, "pip")
    tools = absent(
        [(program, f"apt-get install {package}") for program, package in programs.items()],
        [(module, module) for module in modules],
    )
    stores = [store(name).missing() for name in ("etcd", "nats", "redis")]
    return [text for text in (tools, *stores) if text]


def _identity(name: str, conditions: Json) -> Json:
    commands = [run.words(conditions["fast"]) for run in PARTS[name].runs]
    return {"conditions": conditions, "commands": commands}


def _saved(out: Path, name: str, conditions: Json) -> Json | None:
    """Return a part's record, if the same commands measured it under the same conditions."""
    if not (path := out / name / RECORD).exists():
        return None
    record = json.loads(path.read_bytes())
    return record if record.items() >= _identity(name, conditions).items() else None


def _measure(out: Path, name: str, conditions: Json) -> None:
    """Measure a part into its folder. An earlier result stays until the new one is complete."""
    part, folder = PARTS[name], out / f"{name}.unfinished"
    shutil.rmtree(folder, ignore_errors=True)
    folder.mkdir()
    if not conditions["fast"]:
        os.sync()  # earlier writes that are still on their way to the disk would delay the syncs
    before = machine.Usage.now()
    results = [
        processes.measure(run, conditions["fast"], folder / str(number))
        for number, run in enumerate(part.runs, 1)
    ]
    used = machine.Usage.now().since(before)
    record = _identity(name, conditions) | {
        "commit": machine.commit(),
        "seconds": round(used.wall),
        "others_busy": used.others_busy,
        "results": results,
    }
    (folder / RECORD).write_text(json.dumps(record), "utf-8")
    shutil.rmtree(out / name, ignore_errors=True)
    folder.rename(out / name)


def _warning(record: Json) -> str:
    # A suite that measures one store after another reports the other processes for each row.
    rows = [row for result in record["results"] for row in result.get("rows", ())]
    cores = max([record["others_busy"], *(row["cpu"]["others_busy"] for row in rows)])
    if cores > OTHERS_BUSY_MAX:
        return f"other processes kept {cores:.1f} cores busy"
    if not all(result.get("valid", True) for result in record["results"]):
        return "the result is invalid, as its report explains"
    return ""


def _publish(out: Path, records: dict[str, Json], conditions: Json, is_partial: bool) -> None:
    missing = [name for name in PARTS if name not in records]
    blocks = {"commands": commands_table()} | ({} if missing else tables.conditions(conditions))
    for name, record in records.items():
        blocks |= PARTS[name].blocks(*record["results"])
    for name, text in blocks.items():
        print(f"\n<!-- measured: {name} -->\n\n{text}", flush=True)
    if missing and not (is_partial and records):
        print(f"\nThe pages are unchanged. Not finished: {', '.join(missing)}", file=sys.stderr)
        return
    plots = [out / name / "1" / f"{x}.png" for name in records for x in PARTS[name].plots]
    destination = out / "pages" if conditions["fast"] else machine.ROOT
    pages.update(pages.current() | blocks if missing else blocks, plots, destination)
    print(f"\nUpdated the pages and plots in {destination}.", file=sys.stderr)
