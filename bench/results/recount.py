"""`verify`: recomputes a result's table from its operation log.

It deliberately shares no statistics code with the engine. Values must match within 1%, allowing for
the log's microsecond resolution. An open loop must also log as many operations as its rate implies.
"""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from statistics import median

from bench.faults import outage
from bench.peers import suite as peers
from bench.results.files import flatten
from dynamo.bench.results import oplog
from dynamo.bench.results.oplog import LoggedOperation
from dynamo.bench.results.report import Table, run_table, steps_table
from dynamo.bench.results.summary import Json

OFF_MAX = 0.01
STEP_MS = 0.001
# In standard deviations of Poisson arrivals; chance exceeds this once in two million runs.
ARRIVALS_OFF_MAX = 5.0
PERCENTILES = {"p50": 50.0, "p95": 95.0, "p99": 99.0, "p99.9": 99.9, "max": 100.0}


@dataclass
class Line:
    """A printed table row, and the logged operations of each of its repeats."""

    name: str
    cells: dict[str, str]
    repeats: list[list[LoggedOperation]]
    seconds: float
    timeout_s: float
    rate: float = 0.0  # 0 for a closed loop
    start_s: float = 0.0

    def counted(self) -> dict[str, float]:
        """Recompute the values, by column name."""
        end_s = self.start_s + self.seconds
        due = [op for ops in self.repeats for op in ops if self.start_s <= op.due_s < end_s]
        failed = sum(op.outcome != "ok" for op in due)
        served = [
            sum(op.outcome == "ok" and self.start_s <= op.ended_s < end_s for op in ops)
            / self.seconds
            for ops in self.repeats
        ]
        response = [self._took(op, op.due_s) for op in due]
        service = [self._took(op, op.sent_s) for op in due if op.outcome != "unsent"]
        return {
            "ops": len(due),
            "ops/s": median(served),
            "failed": 100 * failed / max(1, len(due)),
            **{name: _percentile(response, at) for name, at in PERCENTILES.items()},
            "service p99": _percentile(service, 99.0),
        }

    def _took(self, op: LoggedOperation, since_s: float) -> float:
        took_s = op.ended_s - since_s
        return 1_000 * (took_s if op.outcome == "ok" else max(took_s, self.timeout_s))

    def differences(self) -> Iterator[tuple[float, str, float, float]]:
        """Yield (relative difference, column, printed, recomputed) for each value."""
        counted = self.counted()
        times = {*PERCENTILES, "service p99"}
        for column, text in self.cells.items():
            name = column.removesuffix(" ms")
            if name in counted:
                printed, recomputed = _number(text), counted[name]
                off = max(0.0, abs(printed - recomputed) - STEP_MS * (name in times))
                yield off / (recomputed or 1.0), name, printed, recomputed
        if self.rate:
            due, recomputed = self.rate * self.seconds * len(self.repeats), counted["ops"]
            off = max(0.0, abs(due - recomputed) - ARRIVALS_OFF_MAX * math.sqrt(due)) / due
            yield off, "ops implied by the rate", due, recomputed


def _percentile(times: list[float], percent: float) -> float:
    times.sort()
    return times[math.ceil(len(times) * percent / 100 - 1e-6) - 1] if times else 0.0


def _number(text: str) -> float:
    return float(text.replace(",", "").lstrip("≥").removesuffix("%"))


def lines(result: Json, place: Path) -> Iterator[Line]:
    """Pair each row of a result's table with its operations."""
    kind, config = result["bench"], result["config"]

    def line(row: Sequence[str], logs: list[int | None], op: str = "all", **more: float) -> Line:
        if not logs or None in logs:
            raise ValueError("this result has no operation log: measure with --out")
        try:
            repeats = [[x for x in oplog.read(place, n) if op in ("all", x.kind)] for n in logs]
        except OSError as error:
            raise ValueError(f"cannot read the operation log: {error}") from None
        name = ", ".join(row[: table.text_columns or 1])
        more = {"seconds": config["seconds"], "timeout_s": config["timeout_s"]} | more
        return Line(name, dict(zip(table.names, row, strict=True)), repeats, **more)

    if kind == "run" and "workload" in result:
        table, logs = run_table(result), [each.get("log") for each in result["repeats"]]
        for row in table.rows:
            yield line(row, logs, row[0], rate=config["rate"] if row is table.rows[-1] else 0.0)
    elif kind == "sweep":
        table = steps_table(result["steps"])
        for row, step in zip(table.rows, result["steps"], strict=True):
            yield line(row, [step.get("log")], rate=step["offered_s"])
    elif kind == "peers":
        table = peers.report(result).tables[0]
        for row, cell in zip(table.rows, result["cells"], strict=True):
            yield line(row, cell.get("logs", []))
    elif kind == "outage":
        table, times = outage.report(result).tables[0], [mark["at_s"] for mark in result["marks"]]
        for row, (_, i) in zip(table.rows, outage.PHASES.values(), strict=True):
            yield line(row, [result.get("log")], start_s=times[i], seconds=times[i + 1] - times[i])
    else:
        raise ValueError(f"this result of `{kind}` has no operation log")


def verify(result: Json, place: Path) -> tuple[bool, Table]:
    """Return whether all values match, and the largest difference in each row."""
    rows, good = [], True
    for line in (line for each in flatten([result]) for line in lines(each, place)):
        off, name, printed, counted = max(line.differences())
        good &= off <= OFF_MAX
        rows.append([line.name, name, f"{printed:,.6g}", f"{counted:,.6g}", f"{off:.2%}"])
    return good, Table(["row", "worst column", "printed", "recomputed", "difference"], rows, 2)
