"""Reads property files for YCSB's CoreWorkload, with YCSB's defaults.

A distribution that cannot be generated is an error. Any other unsupported property is named in
the workload's warnings.
"""

from __future__ import annotations

import math
import re
from collections.abc import Collection

from dynamo.bench.workloads.definition import Workload, WorkloadError

_MIX = {
    "read": ("readproportion", 0.95),
    "update": ("updateproportion", 0.05),
    "insert": ("insertproportion", 0),
    "modify": ("readmodifywriteproportion", 0),
    "scan": ("scanproportion", 0),
}
_CHOOSERS = {"uniform": "uniform", "zipfian": "scrambled", "latest": "latest", "hotspot": "hotspot"}
# The core workload's names in YCSB, in its older releases, and in go-ycsb.
_CLASSES = ("site.ycsb.workloads.CoreWorkload", "com.yahoo.ycsb.workloads.CoreWorkload", "core")
# Settings that describe what the benchmark always does.
_IMPLIED = ("readallfields=true", "writeallfields=true", "dataintegrity=true", "insertstart=0")
_ADVICE = {
    "operationcount": " (use --seconds)",
    "maxexecutiontime": " (use --seconds)",
    "target": " (use --rate)",
    "threadcount": " (use --processes)",
    "readallfields": " (records are read whole)",
    "writeallfields": " (records are written whole)",
}


def properties(text: str) -> dict[str, str]:
    """Parse Java properties: `name=value`, `name: value` or `name value`, and continued lines."""
    text = re.sub(r"\\\n[ \t]*", "", re.sub(r"(?m)^[ \t]*[#!].*", "", text))
    pairs = (re.split(r"\s*[=:]\s*|\s+|$", line.strip(), maxsplit=1) for line in text.split("\n"))
    return {name: value for name, value in pairs if name or value}


def parse(name: str, text: str) -> Workload:
    """Convert a property file to a workload."""
    unused = properties(text)
    if not unused.keys() & {"workload", "recordcount", *(key for key, _ in _MIX.values())}:
        raise WorkloadError(
            f"{name} is not a YCSB property file. A TOML workload needs the suffix .toml; for "
            "sample data, use --records"
        )

    def number(key: str, default: float, kind: type[float] = float) -> float:
        given = unused.pop(key, default)
        try:
            if 0 <= (value := kind(given)) < math.inf:
                return value
        except ValueError:
            pass
        expected = "an integer" if kind is int else "a number"
        raise WorkloadError(f"workload {name}: {key} must be {expected} >= 0, not {given!r}")

    def integer(key: str, default: int) -> int:
        return int(number(key, default, int))

    def choice(key: str, allowed: Collection[str]) -> str:
        if (value := unused.pop(key, next(iter(allowed)))) not in allowed:
            raise WorkloadError(
                f"workload {name}: {key}={value} is not supported. Supported: {', '.join(allowed)}"
            )
        return value

    def warnings() -> tuple[str, ...]:
        names = [k for k, v in unused.items() if f"{k}={v.lower()}" not in _IMPLIED]
        left = [k + _ADVICE.get(k, "") for k in names]
        return (f"Unsupported YCSB properties have no effect: {', '.join(left)}.",) if left else ()

    choice("workload", _CLASSES)
    choice("scanlengthdistribution", ["uniform"])
    weights = {kind: number(*source) for kind, source in _MIX.items()}
    fields, length = integer("fieldcount", 10), integer("fieldlength", 100)
    varies = choice("fieldlengthdistribution", ["constant", "uniform"]) == "uniform"
    count = integer("recordcount", 1_000)
    # YCSB reserves key numbers for twice the expected inserts. --seconds still ends the run.
    operations, share = unused.get("operationcount", ""), min(weights["insert"], 1)
    new_keys = int(int(operations[:18]) * share * 2) if operations.isdecimal() else 0
    return Workload(
        name,
        title=f"YCSB {name}",
        about="",
        mix=tuple((kind, w / sum(weights.values())) for kind, w in weights.items() if w),
        count=count,
        ycsb=True,
        growth=new_keys / max(count, 1),
        chooser=_CHOOSERS[choice("requestdistribution", _CHOOSERS)],
        hot_keys=number("hotspotdatafraction", 0.2),
        hot_ops=number("hotspotopnfraction", 0.8),
        value_bytes=fields * (integer("minfieldlength", 1) if varies else length),
        value_bytes_max=fields * length,
        scan_min=integer("minscanlength", 1),
        scan_max=integer("maxscanlength", 1_000),
        warnings=warnings(),  # last, when every supported property has been taken
    )
