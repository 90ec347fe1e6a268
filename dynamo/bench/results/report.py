"""The content of a report, shared by the terminal and the HTML page. Verdicts come first."""

from __future__ import annotations

import math
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from statistics import median
from typing import Any, NamedTuple

from dynamo.bench.engine.check import PROBLEMS
from dynamo.bench.results.document import heading
from dynamo.bench.results.hdr import LEVELS, rank
from dynamo.bench.results.summary import Json, failed_of, flat
from dynamo.client.formatting import join_words

Verdict = tuple[bool | None, str]  # good, bad or a warning (None), and a sentence
OTHERS_BUSY_MAX = 0.2  # cores
FAILURES = {
    "refused": "rejected as overload", "error": "returned an error", "timeout": "timed out",
    "maybe": "may have been applied", "unsent": "not sent because of the backlog",
    "unanswered": "unanswered",
}  # fmt: skip


class Table(NamedTuple):
    names: Sequence[str]
    rows: Sequence[Sequence[str]]
    text_columns: int = 1  # the remaining columns are right-aligned


class Report(NamedTuple):
    title: str
    verdicts: list[Verdict]
    tables: list[Table]
    notes: list[str]


def compose(
    result: Json, verdicts: list[Verdict], tables: list[Table], notes: Iterable[str] = ()
) -> Report:
    """Build a report. If any verdict is bad, the good ones become plain notes."""
    failed = any(good is False for good, _ in verdicts)
    shown = [(good, text) for good, text in verdicts if not (good and failed)]
    lines = [text for good, text in verdicts if (good, text) not in shown] + list(notes)
    if workload := result.get("workload", {}):
        lines += workload.get("warnings", ())
        lines.append(f"Workload {workload['name']}: {workload.get('does', workload['title'])}.")
    lines.append(f"Setup: {result['about']}.")
    if "ring" in result:
        lines += _ring_notes(result)
    if result.get("promise"):
        lines.append(f"Guarantee: {result['promise']}.")
    lines.append(f"This machine: {heading(result)}.")
    return Report(workload.get("title", result["bench"].capitalize()), shown, tables, lines)


def _ring_notes(result: Json) -> list[str]:
    """Describe the measured ring's quorums and durability, and the builds."""
    ring = result["ring"]
    durability = _by_node({x: node["durability"] or "unknown" for x, node in ring["nodes"].items()})
    if ring["durable"]:
        durability += ", with durable=true on every write"
    nodes = _by_node({x: _build(y["version"], y["compiled"]) for x, y in ring["nodes"].items()})
    client = _build(result["versions"]["dynamo"], result["client_compiled"])
    engine, python = (
        _by_node({x: node.get(field) or "unknown" for x, node in ring["nodes"].items()})
        for field in ("engine", "python")
    )
    return [
        f"Ring: N={ring['n']}, R={ring['r']}, W={ring['w']}, durability {durability}.",
        f"Build: nodes {nodes}; client {client}.",
        f"Nodes: storage engine {engine}; Python {python}.",
    ]


def _build(version: str | None, is_compiled: bool | None) -> str:
    """Describe a build. Only 0.10.0 can be compiled."""
    return f"{version} (compiled)" if is_compiled else version or "unknown"


def _by_node(values: Mapping[str, str]) -> str:
    """Return the value that all nodes have, or else each value with its nodes."""
    groups = {value: [x for x in values if values[x] == value] for value in values.values()}
    if len(groups) == 1:
        return next(iter(groups))
    return ", ".join(f"{value} on {join_words(names)}" for value, names in groups.items())


def digits(value: float) -> str:
    """Format a number with at least three significant digits."""
    return f"{value:,.{max(0, 2 - math.floor(math.log10(value)))}f}" if value > 0 else "0"


def share(part: float, whole: float) -> str:
    return f"{digits(100 * part / whole if whole else 0.0)}%"


def rate_and_latencies(row: Json) -> dict[str, float]:
    """Return the rate and latencies of combined repeats. Format 1 has only medians."""
    return dict(row.get("figures") or row["median"])


def latency(row: Json, times: Mapping[str, float], name: str) -> str:
    """Format a percentile, with "≥" if it falls among the failed operations."""
    unsent = row.get("unsent", 0) if name.startswith("service.") else 0
    count, failed = row.get("due", 0) - unsent, failed_of(row) - unsent
    bound = count > 0 and rank(LEVELS[name.rpartition(".")[2]], count) > count - failed
    return f"{'≥' if bound else ''}{digits(float(f'{times[name]:.3g}'))}"


def _cells(row: Json, times: Mapping[str, float]) -> list[str]:
    names = [*(f"response.{name}" for name in LEVELS), "service.p99_ms"]
    return [share(failed_of(row), row["due"]), *(latency(row, times, name) for name in names)]


_COLUMNS = ("failed", "p50 ms", "p95", "p99", "p99.9", "max", "service p99")


def run_table(result: Json) -> Table:
    """Return a row for each operation type."""
    spreads = {"±ops/s": "ops_s", "±p99": "response.p99_ms"} if len(result["repeats"]) > 1 else {}
    rows = [
        [
            kind,
            f"{row['due']:,}",
            digits(rate_and_latencies(row)["ops_s"]),
            *_cells(row, rate_and_latencies(row)),
        ]
        + [f"{row['spread'][name]:.0%}" for name in spreads.values()]
        for kind, row in result["median"].items()
        if kind != "all" or len(result["median"]) != 2
    ]
    return Table(["op", "ops", "ops/s", *_COLUMNS, *spreads], rows)


def steps_table(steps: Sequence[Json], **more: list[str]) -> Table:
    """Return a row for each offered rate. `more` holds additional columns."""
    rows = []
    for step, *rest in zip(steps, *more.values(), strict=True):
        row = step["ops"]["all"]
        rows.append(
            [f"{step['offered_s']:,.0f}", digits(row["ops_s"]), *_cells(row, flat(row)), *rest]
        )
    return Table(["offered/s", "ops/s", *_COLUMNS, *more], rows, 0)


def data_verdict(checks: Sequence[Json]) -> Verdict:
    total = {name: sum(c[name] for c in checks) for name in ("keys", "writes", "reads", *PROBLEMS)}
    if wrong := [f"{total[name]:,} {name.replace('_', ' ')}" for name in PROBLEMS if total[name]]:
        example = next(example for check in checks for example in check["examples"])
        return False, f"FAIL: wrong data ({', '.join(wrong)}). For example, {example}."
    if not total["keys"]:
        return True, f"The data was not checked. {checks[0]['note']}".strip()
    counts = "{writes:,} writes, {reads:,} reads and {keys:,} keys".format(**total)
    return True, f"Data check: no errors in {counts}. {checks[0]['note']}".strip()


def failure_verdict(kinds: Json) -> Verdict:
    """Describe how many operations of each type failed, and how."""
    total = kinds["all"]
    if not (failed := failed_of(total)):
        return True, f"All {total['due']:,} operations succeeded."
    parts = [f"{k} {share(failed_of(row), row['due'])}" for k, row in kinds.items() if k != "all"]
    ways = ", ".join(
        f"{total[name]:,} {text}" for name, text in FAILURES.items() if total.get(name)
    )
    return False, f"{failed:,} of {total['due']:,} operations failed ({', '.join(parts)}): {ways}."


def others_busy(parts: Iterable[Json]) -> list[Verdict]:
    """Warn if unrelated processes competed for the CPU."""
    cores = max((each["cpu"]["others_busy"] for each in parts if each.get("cpu")), default=0.0)
    text = f"Other processes kept {cores:.1f} cores busy. Measure again on an idle machine."
    return [(None, text)] if cores > OTHERS_BUSY_MAX else []


def run_report(result: Json) -> Report:
    """Report on a workload, with or without a latency goal."""
    repeats, notes, tables = result["repeats"], _notes(result), [run_table(result)]
    data = data_verdict([each["check"] for each in repeats])
    operations = failure_verdict(result["median"])
    verdicts = [operations, data] if data[0] else [data, operations]
    if reasons := max((each["harness"]["reasons"] for each in repeats), key=len):
        verdicts.append((False, f"The load generator affected the result: {'; '.join(reasons)}."))
    verdicts += others_busy(repeats)
    if "verdict" in result:
        notes = [text for _, text in verdicts if text != result["summary"]] + notes
        verdicts = [(result["verdict"] == "pass", result["summary"])]
    if steps := result.get("steps"):
        notes.insert(
            0, "The second table lists the steps of the search; the first details the last."
        )
        tables.append(steps_table(steps, verdict=[step["verdict"] for step in steps]))
    return compose(result, verdicts, tables, notes)


def _notes(result: Json) -> list[str]:
    repeats, lines = result["repeats"], list(result.get("notes", ()))

    def values(section: str, name: str) -> list[Any]:
        return [each[section][name] for each in repeats if each.get(section)]

    lines.append("Latencies are in ms. Service p99 excludes waiting in the load generator.")
    if failed_of(result["median"]["all"]):
        rule = "are excluded from" if result["format"] < 2 else "count as their timeout (≥) in"
        lines.append(f"Failed operations {rule} the latencies.")
    if errors := sum((Counter(each["errors"]) for each in repeats), Counter[str]()):
        listed = ", ".join(f"{count:,} {name}" for name, count in errors.most_common())
        lines.append(f"Errors, including the warm-up: {listed}.")
    if refusals := values("refused_in", "p99_ms"):
        lines.append(f"99% of rejections arrived within {digits(max(refusals))} ms.")
    if reads := sum(values("siblings", "reads")):
        stale, judged = (sum(map(sum, values("staleness", name))) for name in ("stale", "reads"))
        more = f" Stale reads: {share(stale, judged)}." if judged else ""
        lines.append(
            f"Reads with siblings: {share(sum(values('siblings', 'several')), reads)}.{more}"
        )
    if samples := values("nodes", "samples"):
        hints = max((sample["hints"] for each in samples for sample in each), default=0)
        repairs = max(each["repairs_per_read"] for each in repeats)
        lines.append(f"Read repairs: {share(repairs, 1)} of reads. Peak pending hints: {hints:,}.")
    if took := max(each.get("converged_s") or 0 for each in repeats):
        lines.append(f"Replicas converged {took:.2f} s after the last fault.")
    if nodes := values("cpu", "nodes_us_per_op"):
        store, clients = median(nodes), median(values("cpu", "clients_us_per_op"))
        lines.append(f"CPU per operation: {store:,.0f} µs in nodes, {clients:,.0f} µs in clients.")
    if any(values("harness", "client_bound")):
        lines.append("Client-bound: the result measures the client and the store together.")
    return lines + [
        f"Fault injection: {e['fault_trouble']}" for e in repeats if e.get("fault_trouble")
    ]
