"""Finds what makes a suite's result unfit for the manual. Each function returns that, or "".

A suite's exit code cannot decide this, because it is also 1 for a missed goal, which is a result
like any other. The suites without a check here save no result if they read a wrong value.
"""

from __future__ import annotations

from dynamo.bench.results.summary import Json, failed_of


def all_stores(result: Json) -> str:
    return f"not measured: {', '.join(result['missing'])}" if result["missing"] else ""


def workload(result: Json) -> str:
    return "" if result["good"] else "the data check found errors"


def peers(result: Json) -> str:
    failed = sum(map(failed_of, result["cells"]))
    if any("stalled" in cell["marks"] for cell in result["cells"]):
        return "a store completed no operation in one of the rounds"
    return all_stores(result) or workload(result) or _errors(failed, 0)


def cold_reads(result: Json) -> str:
    rounds = result["rounds"]["dynamo"]
    return _errors(*(sum(each[name] for each in rounds) for name in ("failed", "wrong")))


def gateway(result: Json) -> str:
    return f"Redis is {result['no_redis']}" if result["no_redis"] else ""


def growth(result: Json) -> str:
    return _errors(result["failed"], result["wrong"])


def soak(result: Json) -> str:
    if not result["converged"]:
        return "the replicas were not found equal after the run"
    if result["calls"]["failed"] or result["errors"]:
        return f"calls failed: {result['errors'] or result['calls']['failed']}"
    return "" if result["good"] else "a resource did not level off, or the ring did not recover"


def _errors(failed: int, wrong: int) -> str:
    text = f"{failed:,} operations failed, and {wrong:,} read a wrong value"
    return text if failed or wrong else ""
