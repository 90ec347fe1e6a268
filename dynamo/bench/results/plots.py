"""Plots of a run. They need matplotlib, from the `bench` extra."""

from __future__ import annotations

import io
import math
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass
from itertools import pairwise
from statistics import median
from typing import Any

from dynamo.bench.results.hdr import LEVELS, Latencies
from dynamo.bench.results.summary import Json, failed_of

# The Okabe-Ito palette, which suits colour-blind readers and greyscale.
COLOURS = ("#0072B2", "#D55E00", "#009E73", "#CC79A7", "#E69F00", "#56B4E9", "#000000", "#999999")
STYLE: Any = {
    "font.size": 9.5,
    "axes.titlesize": 11,
    "axes.titlelocation": "left",
    "axes.spines.top": False,
    "axes.spines.right": False,
    "axes.grid": True,
    "axes.axisbelow": True,
    "grid.color": "#dddddd",
    "grid.linewidth": 0.7,
    "legend.frameon": False,
    "lines.linewidth": 1.6,
    "svg.hashsalt": "bench",
    "figure.dpi": 110,
}
WIDTH, HEIGHT = 9.0, 3.6
SEEN_MIN = 20  # reads per point of the staleness curve
CURVE = (10, 25, 50, 75, 90, 95, 98, 99, 99.5, 99.8, 99.9, 99.95, 99.98, 99.99, 99.999)
FAILED = "Failed operations count as their timeout."
NAMES = {"p50_ms": "p50", "p95_ms": "p95", "p99_ms": "p99", "p999_ms": "p99.9", "max_ms": "max"}


@dataclass
class Plot:
    """A matplotlib figure, with its file name and caption."""

    name: str
    caption: str
    figure: Any

    def render(self, kind: str, **options: object) -> bytes:
        out = io.BytesIO()
        with styled():
            self.figure.savefig(out, format=kind, **options)
        return out.getvalue()

    def svg(self) -> str:
        """Return an <svg> element, without metadata so that pages are reproducible."""
        data = self.render("svg", metadata=dict.fromkeys(("Creator", "Date", "Format", "Type")))
        return data[data.index(b"<svg") :].decode()


@contextmanager
def styled() -> Iterator[None]:
    import matplotlib

    with matplotlib.rc_context(STYLE):
        yield


@styled()
def of_run(result: Json) -> list[Plot]:
    """Return the plots that apply to a run."""
    if "series" not in result["repeats"][0] or not _kinds(result):
        return []
    pictures = [throughput(result), latency(result), nines(result)]
    if result.get("steps"):
        pictures.insert(0, search(result))
    if result["config"].get("faults"):
        pictures.append(availability(result))
    if result["repeats"][0].get("balance"):
        pictures.append(balance(result))
    return pictures


def canvas(rows: int = 1, height: float = HEIGHT, columns: int = 1, **options: Any) -> Any:
    """Return a figure and a flat list of its axes."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(WIDTH, height), layout="constrained")
    return figure, list(figure.subplots(rows, columns, squeeze=False, **options).flat)


def colour(number: int) -> str:
    return COLOURS[number % len(COLOURS)]


def plain_ms(axis: Any, what: str = "latency [ms]") -> None:
    """Make the y axis logarithmic, with plain numbers as labels."""
    axis.set_yscale("log")
    axis.set_ylabel(what)
    axis.yaxis.set_major_formatter(plain)

    def minor(value: float, _: Any = None) -> str:
        """Label 2 and 5 in each decade if there is room."""
        low, high = axis.get_ylim()
        return plain(value) if f"{value:.0e}"[0] in "25" and high < 300 * low else ""

    axis.yaxis.set_minor_formatter(minor)


def plain(value: float, _: Any = None) -> str:
    return f"{value:,.10g}"


def _times(result: Json) -> list[float]:
    series = result["repeats"][0]["series"]
    points = len(next(iter(series["kinds"].values()))["ok_s"])
    return [(i + 0.5) * series["every_s"] for i in range(points)]


def _series(result: Json, kind: str) -> list[Json]:
    repeats = [each["series"]["kinds"] for each in result["repeats"]]
    return [kinds[kind] for kinds in repeats if kind in kinds]


def _across(result: Json, kind: str, name: str) -> list[list[Any]]:
    """Return the values of all repeats for each interval."""
    rows = [series.get(name) or _due_of_older(series) for series in _series(result, kind)]
    return [[v for v in column if v is not None] for column in zip(*rows, strict=False)]


def _due_of_older(series: dict[str, list[float]]) -> list[float]:
    """Estimate the offered rate, which format 1 does not record."""
    return [ok + failed for ok, failed in zip(series["ok_s"], series["failed_s"], strict=True)]


def _kinds(result: Json) -> list[str]:
    return list(dict.fromkeys(k for each in result["repeats"] for k in each["series"]["kinds"]))


def _failed(result: Json, kind: str) -> list[int]:
    """Count each interval's failures over all repeats."""
    every_s = result["repeats"][0]["series"]["every_s"]
    return [round(sum(column) * every_s) for column in _across(result, kind, "failed_s")]


def _levels(result: Json, kind: str) -> list[dict[str, float]]:
    """Return each interval's percentiles, pooled over the repeats."""
    if not all("hdr" in series for series in _series(result, kind)):  # format 1
        columns = zip(*(_across(result, kind, name) for name in LEVELS), strict=True)
        return [  # medians are comparable only over the same repeats as the maximum
            {n: median(v) for n, v in zip(LEVELS, row, strict=True) if 0 < len(v) == len(row[-1])}
            for row in columns
        ]
    pooled = map(Latencies.decode, _across(result, kind, "hdr"))
    return [{n: ms for n, at in LEVELS.items() if (ms := each.resolved(at))} for each in pooled]


def draw_marks(axes: Sequence[Any], result: Json) -> None:
    """Mark the faults of the first repeat, with labels above the top axes."""
    marks = result["repeats"][0].get("marks") or []
    for number, mark in enumerate(marks):
        for axis in axes:
            axis.axvline(mark["at_s"], color="#777777", linewidth=1, linestyle=":")
        axes[0].annotate(
            mark["what"],
            (mark["at_s"], 1.0),
            xycoords=("data", "axes fraction"),
            xytext=(2, 4 + 11 * (number % 3)),
            textcoords="offset points",
            fontsize=8,
            color="#555555",
        )
    if marks:
        axes[0].set_title(axes[0].get_title(loc="left"), pad=12 + 11 * min(3, len(marks)))


def search(result: Json) -> Plot:
    """Latency against rate, for all steps of a search for the highest rate."""
    figure, (axis,) = canvas(1, 4.2)
    steps = sorted(result["steps"], key=lambda step: step["offered_s"])
    kinds = dict.fromkeys(k for step in result["steps"][::-1] for k in step["ops"] if k != "all")
    for number, kind in enumerate(kinds):
        rows = [(step["offered_s"], step["ops"][kind]) for step in steps if kind in step["ops"]]
        for name, line in (("p99_ms", "-"), ("p50_ms", "--")):
            points = [(rate, row["response"][name]) for rate, row in rows]
            axis.plot(*zip(*points, strict=True), marker=".", linestyle=line, color=colour(number),
                      label=f"{kind}, {NAMES[name]}")  # fmt: skip
    for verdict, marker in (("fail", "X"), ("inconclusive", "s")):
        points = [
            (step["offered_s"], max(row["response"]["p99_ms"] for row in step["ops"].values()))
            for step in steps
            if step["verdict"] == verdict and step["ops"]["all"]["due"]
        ]
        if points:
            axis.plot(*zip(*points, strict=True), marker, color="black", fillstyle="none",
                      markersize=9, label=verdict)  # fmt: skip
    goal_ms = result["config"]["p99_s"] * 1000
    axis.axhline(goal_ms, color="#b00020", linestyle=":", label=f"goal: {plain(goal_ms)} ms")
    if result["verdict"] == "pass":
        label = f"result: {plain(result['rate'])} ops/s"
        axis.axvline(result["rate"], color="#555555", linestyle="-.", linewidth=1, label=label)
    plain_ms(axis, "response [ms]")
    axis.set_xlim(left=0)
    axis.xaxis.set_major_formatter(plain)
    axis.set_xlabel("offered rate [ops/s]")
    axis.set_title("Latency against rate")
    axis.legend(loc="upper left", bbox_to_anchor=(1.0, 1.0))
    text = "Each point is a step of the search. The other plots show only the last step."
    return Plot("search", f"{text} {FAILED}", figure)


def throughput(result: Json) -> Plot:
    """Acknowledged operations per second over time, and the failures if there were any."""
    times = _times(result)
    failed = [sum(row) for row in zip(*(_failed(result, k) for k in _kinds(result)), strict=True)]
    if any(failed):
        figure, axes = canvas(2, 4.6, sharex=True, height_ratios=(3, 1))
        draw_failures(axes[1], times, failed, result["repeats"][0]["series"]["every_s"])
        title, total = "Throughput and failures", f"{sum(failed):,} operations failed in total."
    else:
        figure, axes = canvas()
        title, total = "Throughput", "No operation failed."
    top = axes[0]
    for number, kind in enumerate(_kinds(result)):
        columns = _across(result, kind, "ok_s")
        top.plot(times, [median(c) for c in columns], color=colour(number), label=kind)
        bounds = list(map(min, columns)), list(map(max, columns))
        top.fill_between(times, *bounds, color=colour(number), alpha=0.15, linewidth=0)
    top.set_title(f"{title} over time")
    top.set_ylabel("acknowledged [ops/s]")
    top.yaxis.set_major_formatter(plain)
    top.set_ylim(bottom=0)
    top.legend(loc="lower right", ncols=4)
    axes[-1].set_xlabel("time since the end of warm-up [s]")
    draw_marks(axes, result)
    many = len(result["repeats"])
    text = f"Median and range of {many} repeats. " if many > 1 else ""
    return Plot("throughput", text + total, figure)


def draw_failures(axis: Any, times: Sequence[float], failed: Sequence[int], width: float) -> None:
    """Draw bars on a symmetric log scale, so that a single failure is visible."""
    axis.bar(times, failed, width=width, color="#b00020")
    axis.set_yscale("symlog", linthresh=1)
    axis.set_ylim(0, max(10, *failed) * 1.3)
    axis.yaxis.set_major_formatter(plain)
    axis.set_ylabel("failed [ops]")
    if not any(failed):
        axis.text(0.5, 0.5, "no operation failed", ha="center", transform=axis.transAxes)


def latency(result: Json) -> Plot:
    """Percentiles of the response time over time, one panel per kind of operation."""
    kinds = _kinds(result)
    figure, grid = canvas(len(kinds), 1.0 + 2.5 * len(kinds), sharex=True)
    times = _times(result)
    for row, kind in enumerate(kinds):
        axis = grid[row]
        percentiles = _levels(result, kind)
        for number, name in enumerate(LEVELS):
            if any(name in ms for ms in percentiles):
                # NaN leaves a gap. A line across it could pass above a higher percentile.
                values = [ms.get(name, math.nan) for ms in percentiles]
                axis.plot(times, values, marker=".", color=colour(number), label=NAMES[name])
        plain_ms(axis, "response [ms]")
        axis.set_title(f"Response time of {kind} over time")
        if axis.get_lines():
            axis.legend(loc="upper left", bbox_to_anchor=(1.0, 1.0))
    grid[-1].set_xlabel("time since the end of warm-up [s]")
    draw_marks(grid, result)
    gaps = "A percentile is omitted where an interval has too few operations: p95 needs 20."
    return Plot("latency", f"Measured from when each operation was due. {gaps} {FAILED}", figure)


def nines(result: Json) -> Plot:
    """The whole distribution, with one unit of the x axis per nine."""
    figure, (axis,) = canvas(1, 4.2)
    farthest = 10.0
    for number, kind in enumerate(_kinds(result)):
        for name, line in (("response", "-"), ("service", "--")):
            pooled = Latencies.decode(
                each["ops"][kind]["hdr"][name] for each in result["repeats"] if kind in each["ops"]
            )
            points = [(1 / (1 - at / 100), ms) for at in CURVE if (ms := pooled.resolved(at))]
            if points:
                lost = failed_of(result["median"][kind]) / result["median"][kind]["due"]
                suffix = f" ({100 * lost:.3g} % failed)" if lost and name == "response" else ""
                farthest = max(farthest, points[-1][0])
                axis.plot(*zip(*points, strict=True), linestyle=line, color=colour(number),
                          label=f"{kind}, {name}{suffix}")  # fmt: skip
    axis.set_xscale("log")
    plain_ms(axis)
    ticks = [1, 2, 10, 100, 1_000, 10_000, 100_000]
    ticks = [tick for tick in ticks if tick <= farthest * 1.01]
    axis.set_xticks(ticks, [f"{100 - 100 / tick:g}%" for tick in ticks])
    axis.set_xticks([], minor=True)
    axis.set_xlabel("percentile")
    axis.set_title("Latency by percentile")
    if axis.get_lines():
        axis.legend(loc="lower right")
    text = "The gap between response and service time is delay in the load generator."
    return Plot("nines", f"{text} {FAILED}", figure)


def availability(result: Json) -> Plot:
    """The success rate and pending hints during faults."""
    figure, (top, bottom) = canvas(2, 4.4, sharex=True, height_ratios=(2, 1))
    times = _times(result)
    for number, kind in enumerate(_kinds(result)):
        lost, due = (
            [sum(column) for column in _across(result, kind, name)]
            for name in ("failed_s", "due_s")
        )
        shares = [
            100 * (1 - failed / all_of) if all_of else float("nan")
            for failed, all_of in zip(lost, due, strict=True)
        ]
        top.plot(times, shares, color=colour(number), label=kind)
    top.set_ylabel("succeeded [%]")
    low = min([100.0, *(v for line in top.get_lines() for v in line.get_ydata() if v == v)])
    top.set_ylim(min(98.0, low - 2), 101.0 if low < 90 else 100.5)
    top.set_title("Availability during faults")
    top.legend(loc="lower left", ncols=4)
    for number, each in enumerate(result["repeats"]):
        samples = each.get("nodes", {}).get("samples", [])
        bottom.plot([s["at_s"] for s in samples], [s["hints"] for s in samples],
                    color="#555555", alpha=0.9 if number == 0 else 0.4,
                    drawstyle="steps-post")  # fmt: skip
    bottom.set_ylabel("pending hints")
    bottom.yaxis.set_major_formatter(plain)
    bottom.set_ylim(0, max(1, bottom.get_ylim()[1]))
    # A node may return after the run, and a label outside the axes would break the layout.
    marks = result["repeats"][0].get("marks") or []
    bottom.set_xlim(0, max([*times, *(mark["at_s"] for mark in marks)]) * 1.02)
    bottom.set_xlabel("time since the end of warm-up [s]")
    draw_marks([top, bottom], result)
    return Plot("availability", "All repeats, with the fault times of the first.", figure)


def staleness(results: Sequence[Json]) -> Plot:
    """The share of reads that returned the latest acknowledged write, by that write's age."""
    figure, (axis,) = canvas(1, 4.0)
    lowest = 100.0
    for number, result in enumerate(results):
        parts = [each["staleness"] for each in result["repeats"]]
        ages = parts[0]["ages_ms"]
        reads, stale = (
            [sum(column) for column in zip(*(part[name] for part in parts), strict=True)]
            for name in ("reads", "stale")
        )
        points = []
        # Each point is at the geometric mean of its age range.
        bounds = [ages[0] / 4, *ages, ages[-1] * 4]
        middles = [math.sqrt(low * high) for low, high in pairwise(bounds)]
        for age, seen, missed in zip(middles, reads, stale, strict=True):
            if seen >= SEEN_MIN:
                points.append((age, 100 * (1 - missed / seen)))
        if points:
            lowest = min(lowest, *(share for _, share in points))
            label = f"{levels_of(result)}, {result['workload']['name']}"
            axis.plot(*zip(*points, strict=True), marker="o", markersize=4,
                      color=colour(number), label=label)  # fmt: skip
    axis.set_xscale("log")
    axis.xaxis.set_major_formatter(plain)
    axis.set_xlabel("age of the newest acknowledged write when the read began [ms]")
    axis.set_ylabel("reads that returned it [%]")
    axis.set_ylim(min(99.0, lowest - 1), 100.1)
    axis.set_title("Read freshness")
    if axis.get_lines():
        axis.legend(loc="lower right")
    text = f"Points have at least {SEEN_MIN} reads. A healthy ring with R + W > N shows 100%."
    return Plot("staleness", text, figure)


def levels_of(result: Json) -> str:
    config = result["config"]
    if "nodes" not in config:  # `dynamo bench` takes the consistency levels from the URL
        return "dynamo bench"
    quorum = min(config["knobs"].get("n", 3), config["nodes"]) // 2 + 1
    return f"R={config['r'] or quorum} W={config['w'] or quorum}"


def balance(result: Json) -> Plot:
    """The number of partition replicas on each node."""
    placement = result["repeats"][0]["balance"]
    counts = placement["copies_by_node"]
    figure, (axis,) = canvas(1, 2.8)
    axis.bar(list(counts), list(counts.values()), color=colour(0), width=0.6)
    mean = sum(counts.values()) / len(counts)
    axis.axhline(mean, color=colour(1), linestyle="--", label=f"mean {mean:,.1f}")
    axis.set_ylabel("partition replicas")
    axis.set_title("Ownership by node")
    axis.set_ylim(0, max(counts.values()) * 1.25)
    axis.legend(loc="upper right")
    axis.grid(axis="x", visible=False)
    join = placement["join"]
    text = "A join would move {copies_moved:,} of {of:,} replicas; an even share is {ideal:,}."
    return Plot("balance", text.format(**join), figure)
