"""The verdicts and costs of a soak, which are computed from its samples."""

from __future__ import annotations

from statistics import median
from typing import NamedTuple

from bench.soak.target import NODES, Comparison
from dynamo.bench.results.report import Report, Table, Verdict, compose, digits, others_busy
from dynamo.bench.results.summary import Json

LEVEL_SHARE = 0.05  # growth from one quarter to the next that still counts as level
P99_SHARE, P99_MS = 0.25, 2.0  # the same for p99, which varies more, or this much
BACKLOG_S = 60.0  # at the end, at most the expiries of this period may await their purge
JUDGED_S = 1_200.0  # a shorter run ends while caches and memtables are still filling
EXAMPLES_SHOWN = 3


class Resource(NamedTuple):
    label: str
    unit: str
    allowance: float  # growth that counts as level, whatever its share


RESOURCES = {
    "memory_mb": Resource("memory", " MB", 16.0),  # half of a memtable
    "descriptors": Resource("descriptor use", "", 8.0),
    "disk_mb": Resource("disk use", " MB", 32.0),  # a memtable
}


def _quarter(result: Json, name: str, number: int) -> list[Json]:
    """Return the samples or clears of a quarter of the run, counting from 1."""
    length_s = result["config"]["seconds"] / 4
    return [x for x in result[name] if min(4, x["at_s"] // length_s + 1) == number]


def last_quarter(result: Json) -> list[Json]:
    return _quarter(result, "samples", 4) or result["samples"][-1:]


def second_half(intervals: list[Json]) -> tuple[list[Json], list[Json]]:
    """Return the third and the last quarter of a list. Neither is empty."""
    middle, start = len(intervals) // 2, len(intervals) * 3 // 4
    return intervals[middle:start] or intervals[start:], intervals[start:]


def growth(result: Json, name: str) -> float:
    """Return how far both the peak and the trough rose from the third quarter to the last.

    Flushes and compactions make a sawtooth, and a single compaction raises only the peak. A leak
    raises both.
    """
    last = [sample[name] for sample in last_quarter(result)]
    third = [sample[name] for sample in _quarter(result, "samples", 3)] or last
    return min(max(last) - max(third), min(last) - min(third))


def costs(result: Json) -> dict[str, float | None]:
    """Return the CPU time of all nodes for a call, without the clears, and for a clear."""
    last_clears = _quarter(result, "clears", 4)

    def per_call(samples: list[Json], clears: list[Json]) -> float:
        cpu_s = sum(x["cores"] * x["length_s"] for x in samples)
        cpu_s -= sum(x["cpu_ms"] for x in clears) / 1000
        return round(cpu_s * 1e6 / sum(x["length_s"] for x in samples) / result["config"]["rate"])

    return {
        "call_us": per_call(result["samples"], result["clears"]),
        "last_quarter_call_us": per_call(last_quarter(result), last_clears),
        "clear_ms": _median_cpu_ms(last_clears),
        "quiet_clear_ms": _median_cpu_ms(result["quiet_clears"]),
    }


def _median_cpu_ms(clears: list[Json]) -> float | None:
    return round(median(clear["cpu_ms"] for clear in clears), 2) if clears else None


def verdicts(result: Json) -> list[Verdict]:
    """Judge a run. In a short one, growth and a slow recovery are only warnings."""
    is_long = result["config"]["seconds"] >= JUDGED_S
    trends = [_level(result, name) for name in RESOURCES]
    trends += [_level_p99(result), _purged(result), _recovered(result)]
    trends += [_maintained(result, task) for task in result.get("maintenance", ())]
    if not _quarter(result, "clears", 4):
        trends.append((False, "No clear of the small bucket began and ended in the last quarter."))
    return [
        _calls(result),
        _converged(result),
        *[(good or (False if is_long else None), text) for good, text in trends],
        *[(None, f"A run under {JUDGED_S:,g} s is too short to judge growth.")] * (not is_long),
    ]


def _converged(result: Json) -> Verdict:
    """Only replicas that were found equal pass."""
    is_equal, reason, waited_s = Comparison(
        **result.get("comparison", {"is_equal": result["converged"]})
    )
    state = {True: "are equal", False: "DIFFER", None: "could NOT be compared"}[is_equal]
    text = f"The replicas {state} after the run{': ' if reason else ''}{reason}."
    if waited_s >= 1:
        text += f" The comparison waited {waited_s:,.0f} s for the rebuild of Merkle trees."
    return result["converged"], text


def _calls(result: Json) -> Verdict:
    calls, errors = result["calls"], result["errors"]
    if not calls["failed"] and not errors:
        return True, f"All {calls['ok']:,} calls succeeded, and every value read was correct."
    text = f"{calls['failed']:,} of {calls['ok'] + calls['failed']:,} calls of the mix failed."
    listed = "; ".join(f"{count:,} x {name}" for name, count in errors.items())
    return False, f"{text} Errors: {listed or 'none, so the load generator fell behind'}."


def _level(result: Json, name: str) -> Verdict:
    label, unit, allowance = RESOURCES[name]
    size, grown = median(x[name] for x in last_quarter(result)), growth(result, name)
    limit = max(allowance, LEVEL_SHARE * size)
    state = "is level" if grown <= limit else "GROWS"
    change = f"{grown:+,.0f}{unit} in the last quarter (limit {limit:,.0f})"
    return grown <= limit, f"{label.capitalize()} {state} at {size:,.0f}{unit}: {change}."


def _level_p99(result: Json) -> Verdict:
    """Compare the median p99 of the intervals in the last two quarters, which ignores a spike."""
    third, last = (median(x["p99_ms"] for x in part) for part in second_half(result["series"]))
    limit = max(P99_MS, P99_SHARE * third)
    is_level = last - third <= limit
    change = f"{last - third:+,.1f} ms in the last quarter (limit {limit:,.1f})"
    return is_level, f"p99 {'is level' if is_level else 'GROWS'} at {last:,.1f} ms: {change}."


def _maintained(result: Json, task: Json) -> Verdict:
    """A backup or a restart in the second half would hide growth, or look like it."""
    took = f"The {task['what']} took {task['ended_s'] - task['began_s']:,.0f} s"
    if task["ended_s"] > result["config"]["seconds"] / 2:
        return False, f"{took}, and had NOT ended in the first half of the run."
    return True, f"{took}, with a p99 of {digits(task['calls']['p99_ms'])} ms."


def _purged(result: Json) -> Verdict:
    """Check the backlog that the nodes report, and the number of rows in case that is wrong."""
    backlog = min(sample["tombstones"] + sample["hints"] for sample in last_quarter(result))
    grown, limit = growth(result, "rows"), BACKLOG_S * result["expiries_per_s"]
    good = max(backlog, grown) <= limit
    counts = f"{backlog:,} tombstones and hints remain, and rows changed by {grown:+,.0f}"
    return good, f"Purging {'keeps up' if good else 'LAGS'}: {counts} (limit {limit:,.0f})."


def _recovered(result: Json) -> Verdict:
    outage, last = result["outage"], last_quarter(result)
    if "caught_up_s" not in outage or last[0]["at_s"] < outage["caught_up_s"]:
        return False, "The restarted node had NOT caught up before the last quarter."
    if all(sample["current"] < NODES for sample in last[-3:]):
        return False, "A node is down or behind at the end."
    start_s, took_s = outage["start_s"], outage["caught_up_s"] - outage["restarted_s"]
    return True, f"The killed node served after {start_s:.1f} s, and caught up in {took_s:,.0f} s."


def report(result: Json) -> Report:
    notes = [
        f"At {each['at_s']:,.1f} s, {each['call']}: {each['error']}"
        for each in result["examples"][:EXAMPLES_SHOWN]
    ]
    if (quiet_ms := costs(result)["quiet_clear_ms"]) is not None:
        notes.append(f"After the run, without other calls, a clear took {quiet_ms:,.1f} ms of CPU.")
    notes.append(
        "CPU and bytes written are totals of all nodes. Other resources are of the largest "
        f"node. The load generator used {result['client_cores']} cores. Building and starting the "
        f"store took {result['prepared_s']} s."
    )
    table = Table(("measurement", "last quarter", "whole run"), _rows(result))
    return compose(result, verdicts(result) + others_busy([result]), [table], notes)


def _rows(result: Json) -> list[tuple[str, str, str]]:
    """Return each measurement in the last quarter, and over the whole run."""
    cost, samples, last = costs(result), result["samples"], last_quarter(result)
    rows = [("CPU per call", f"{cost['last_quarter_call_us']:,} µs", f"{cost['call_us']:,} µs")]
    if cost["clear_ms"] is not None:
        for label, name in (("CPU per clear", "cpu_ms"), ("duration of a clear", "took_ms")):
            typical = median(x[name] for x in _quarter(result, "clears", 4))
            worst = max(x[name] for x in result["clears"])
            rows.append((label, f"{typical:,.1f} ms", f"up to {worst:,.1f} ms"))
    for name in ("p50_ms", "p99_ms", "max_ms"):
        times = [f"{digits(result[part][name])} ms" for part in ("last_quarter", "calls")]
        rows.append((f"response, {name[:3]}", times[0], times[1]))
    written = [
        sum(x["written_mb_s"] * x["length_s"] for x in part) / sum(x["length_s"] for x in part)
        for part in (last, samples)
    ]
    rows.append(("written", f"{digits(written[0])} MB/s", f"{digits(written[1])} MB/s"))
    sizes = [(name, each.label, each.unit) for name, each in RESOURCES.items()]
    for name, label, unit in [*sizes, ("tombstones", "tombstones", ""), ("hints", "hints", "")]:
        typical, peak = median(x[name] for x in last), max(x[name] for x in samples)
        rows.append((label, f"{typical:,.0f}{unit}", f"up to {peak:,.0f}{unit}"))
    return rows
