"""Operation logs: one gzipped CSV file per measurement, with times relative to its start."""

from __future__ import annotations

import csv
import gzip
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import NamedTuple

from dynamo.bench.engine.loops import OUTCOMES, OpLog
from dynamo.bench.workloads.definition import KINDS

FOLDER = "operations"


class LoggedOperation(NamedTuple):
    """A row of the log."""

    process: int
    kind: str
    outcome: str
    due_s: float
    sent_s: float
    ended_s: float


def clear(place: Path) -> None:
    """Create the log folder, and remove the logs of an earlier run."""
    place.mkdir(parents=True, exist_ok=True)
    for path in place.glob("[0-9]*.csv.gz"):
        path.unlink()


def write(place: Path, workers: Sequence[OpLog], start: float) -> int:
    """Write the next log file, and return its number."""
    number = len(list(place.glob("*.csv.gz"))) + 1
    with gzip.open(place / f"{number}.csv.gz", "wt", compresslevel=1, encoding="ascii") as file:
        file.write(",".join(LoggedOperation._fields) + "\n")
        for process, ops in enumerate(workers):
            file.writelines(
                f"{process},{KINDS[kind]},{OUTCOMES[outcome]},"
                f"{due - start:.6f},{sent - start:.6f},{ended - start:.6f}\n"
                for kind, outcome, due, sent, ended in ops
            )
    return number


def read(place: Path, number: int) -> Iterator[LoggedOperation]:
    with gzip.open(place / f"{number}.csv.gz", "rt", encoding="ascii") as file:
        rows = csv.reader(file)
        next(rows)
        for process, kind, outcome, due_s, sent_s, ended_s in rows:
            yield LoggedOperation(
                int(process), kind, outcome, *map(float, (due_s, sent_s, ended_s))
            )
