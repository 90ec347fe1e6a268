"""`soak-ratios`: whether a call and a clear cost about the same in a larger store."""

from __future__ import annotations

from dataclasses import dataclass

from bench.results import files
from bench.soak import checks
from dynamo.bench.engine.pool import Progress
from dynamo.bench.results.document import document
from dynamo.bench.results.report import Report, Table, Verdict, compose
from dynamo.bench.results.summary import Json

RATIO_MAX = 1.5
COSTS = {
    "call_us": "CPU per call, whole run [µs]",
    "last_quarter_call_us": "CPU per call, last quarter [µs]",
    "clear_ms": "CPU per clear, last quarter [ms]",
    "quiet_clear_ms": "CPU per clear, without other calls [ms]",
}
MAY_DIFFER = ("keys", "seconds", "build", "engine")  # the engine may be named "auto" in one


@dataclass(frozen=True)
class Config:
    small: str = ""
    large: str = ""


def run(config: Config, progress: Progress) -> Json:
    small, large = _read(config.small), _read(config.large)
    for name, value in small["config"].items():
        if name not in MAY_DIFFER and value != large["config"][name]:
            raise ValueError(f"the runs differ in {name}: {value} and {large['config'][name]}")
    if small["config"]["keys"] > large["config"]["keys"]:
        raise ValueError("give the result of the smaller store first")
    rows = []
    for name in COSTS:
        low, high = checks.costs(small)[name], checks.costs(large)[name]
        ratio = round(high / low, 3) if low and high and min(low, high) > 0 else None
        rows.append({"cost": name, "small": low, "large": high, "ratio": ratio})
    return document(
        "soak-ratios",
        config,
        about=f"{small['about']}. Compared with: {large['about']}",
        keys=[each["config"]["keys"] for each in (small, large)],
        ratios=rows,
        good=all(row["ratio"] is not None and row["ratio"] <= RATIO_MAX for row in rows),
    )


def _read(path: str) -> Json:
    result = files.read(path)
    if result["bench"] != "soak" or "samples" not in result:
        raise ValueError(f"{path} is not the result of a soak")
    return result


def report(result: Json) -> Report:
    rows = [
        [COSTS[row["cost"]]]
        + ["not measured" if row[x] is None else f"{row[x]:,}" for x in ("small", "large", "ratio")]
        for row in result["ratios"]
    ]
    subject = "Every cost is" if result["good"] else "NOT every cost is"
    verdict: Verdict = (
        result["good"],
        f"{subject} at most {RATIO_MAX} times that of the smaller store.",
    )
    names = ["cost", *(f"{keys:,} keys" for keys in result["keys"]), "ratio"]
    return compose(result, [verdict], [Table(names, rows)])
