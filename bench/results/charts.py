"""Plots for the suites. Those of a single run are in `dynamo.bench.results.plots`."""

from __future__ import annotations

from itertools import chain
from statistics import median
from typing import Any

from bench.peers.suite import EMBEDDED, RATIOS, SHARED, shared_processes
from dynamo.bench.results import plots
from dynamo.bench.results.plots import Plot, canvas, colour, draw_marks, plain, plain_ms
from dynamo.bench.results.report import digits, rate_and_latencies
from dynamo.bench.results.summary import Json, failed_of


@plots.styled()
def of_results(results: list[Json]) -> list[list[Plot]]:
    """Return each result's plots. The staleness of all runs is plotted with the first of them."""
    single = {draw.__name__: draw for draw in (sweep, compare, reunion, overload, outage, growth)}
    single["slow-member"] = slow_member
    pictures, runs = [], []
    for result in results:
        if (kind := result["bench"]) == "run" and "workload" in result:
            pictures.append(plots.of_run(result))
            if any(sum(each["staleness"]["reads"]) for each in result["repeats"]):
                runs.append(result)
        elif kind == "peers" and result["cells"]:
            pictures.append(peers(result))
        elif kind == "soak":
            pictures.append([soak(result)] if "samples" in result else [])
        else:
            pictures.append([single[kind](result)] if kind in single else [])
    if runs:
        pictures[results.index(runs[0])].append(plots.staleness(runs))
    return pictures


def sweep(result: Json) -> Plot:
    """Latency against offered load, with the knee."""
    figure, (top, bottom) = canvas(2, 5.4, sharex=True, height_ratios=(3, 2))
    steps = result["steps"]
    offered = [step["offered_s"] for step in steps]
    shown = (("p50_ms", "p50"), ("p99_ms", "p99"), ("p999_ms", "p99.9"))
    for number, (name, label) in enumerate(shown):
        values = [step["ops"]["all"]["response"][name] for step in steps]
        top.plot(offered, values, marker="o", markersize=4, color=colour(number), label=label)
    plain_ms(top, "response [ms]")
    top.set_title("Latency against offered load")
    achieved = [step["ops"]["all"]["ops_s"] for step in steps]
    bottom.plot(offered, offered, color="#999999", linestyle="--", label="offered")
    bottom.plot(offered, achieved, marker="o", markersize=4, color=colour(0), label="acknowledged")
    failed = [failed_of(step["ops"]["all"]) / step["seconds"] for step in steps]
    if any(failed):
        bottom.plot(offered, failed, marker="s", markersize=4, color=colour(1), label="failed")
    bottom.set_xlabel("offered load [ops/s]")
    bottom.set_ylabel("[ops/s]")
    bottom.yaxis.set_major_formatter(plain)
    bottom.set_ylim(bottom=0)
    for axis in (top, bottom):
        axis.set_xscale("log")
        axis.xaxis.set_major_formatter(plain)
        axis.xaxis.set_minor_formatter("")
    bottom.set_xticks(offered, [plain(round(rate)) for rate in offered], rotation=30)
    bottom.set_xticks([], minor=True)
    invalid = [step for step in steps if not step["harness"]["valid"]]
    for step in invalid:
        for axis in (top, bottom):
            axis.axvspan(step["offered_s"] / 1.06, step["offered_s"] * 1.06,
                         color="#eeeeee", zorder=0)  # fmt: skip
    knee = result.get("knee_s")
    if knee:
        for axis in (top, bottom):
            axis.axvline(knee, color=colour(3), linestyle=":")
        top.annotate(
            f"knee: {knee:,.0f}/s", (knee, 0.97), xycoords=("data", "axes fraction"),
            xytext=(-5, 0), textcoords="offset points", ha="right", va="top", color=colour(3),
        )  # fmt: skip
    top.legend(loc="upper left")
    bottom.legend(loc="upper left")
    grey = " Grey steps are invalid, because the load generator fell behind." if invalid else ""
    return Plot("sweep", f"Knee: {result['knee_rule']}. {plots.FAILED}{grey}", figure)


def compare(result: Json) -> Plot:
    """The change in each metric, with its confidence interval."""
    rows = result["figures"]
    figure, (axis,) = canvas(1, 1.6 + 0.42 * len(rows))
    for number, row in enumerate(reversed(rows)):
        change, low, high = (100 * (row[name] - 1) for name in ("ratio", "low", "high"))
        worse = row["real"] and (change > 0) != row["higher_is_better"]
        tint = "#999999" if not row["real"] else colour(1) if worse else colour(2)
        axis.errorbar(change, number, xerr=[[max(0, change - low)], [max(0, high - change)]],
                      fmt="o", color=tint, capsize=4)  # fmt: skip
    axis.axvline(0, color="#333333", linewidth=1)
    axis.set_yticks(range(len(rows)), [row["name"] for row in reversed(rows)])
    axis.set_ylim(-0.6, len(rows) - 0.4)
    axis.set_xlabel("change from A to B [%]")
    axis.set_title("Before and after")
    text = "Median ratios with 95% intervals. Grey: within noise. Orange: worse. Green: better."
    return Plot("compare", text, figure)


def peers(result: Json) -> list[Plot]:
    """Throughput and latency of every store under every workload."""
    workloads = list(dict.fromkeys(cell["workload"] for cell in result["cells"]))
    others = [cell for cell in result["cells"] if cell["workload"] != SHARED]
    loads = sorted({cell["in_flight"] for cell in others or result["cells"]})
    titles = {
        "throughput": ("Throughput [operations/s], more is better", "ops_s"),
        "p50": ("Median latency [ms], less is better", "response.p50_ms"),
        "p99": ("99th percentile of latency [ms], less is better", "response.p99_ms"),
    }
    pictures = [
        _bars(result, name, title, [[(w, count, metric) for count in loads] for w in workloads])
        for name, (title, metric) in titles.items()
    ]
    if 1 in loads:
        single = [cell["workload"] for cell in result["cells"] if cell["in_flight"] == 1]
        panels = [
            [(w, 1, f"response.{p}_ms") for w in dict.fromkeys(single)] for p in ("p50", "p99")
        ]
        title = "Latency of single calls [ms], less is better"
        pictures.append(_bars(result, "single-calls", title, panels))
    return pictures


def _bars(result: Json, name: str, title: str, panels: list[list[tuple[str, int, str]]]) -> Plot:
    """Draw a panel for each (workload, number in flight, metric), with a bar per store."""
    stores = list(reversed(result["stores"]))
    height = 0.4 + len(panels) * (0.45 + 0.19 * len(stores))
    figure, grid = canvas(len(panels), height, len(panels[0]), sharey=True)
    figure.suptitle(title, x=0.01, ha="left", fontsize=11)
    for axis, (workload, in_flight, metric) in zip(grid, chain(*panels), strict=True):
        shown = f"YCSB {workload.upper()}" if len(workload) == 1 else workload
        if workload == SHARED:
            processes = shared_processes(result["config"]["in_flight"])
            shown, in_flight = f"YCSB A, {processes} processes", max(in_flight, processes)
        values = {
            cell["store"]: rate_and_latencies(cell)[metric]
            for cell in result["cells"]
            if cell["workload"] == workload and cell["in_flight"] == in_flight
        }
        detail = metric[-6:-3] if name == "single-calls" else f"{in_flight} in flight"
        axis.set_title(f"{shown}, {detail}", fontsize=9.5)
        _panel(axis, stores, values)
    caption = "Each panel has its own scale. Pale bars are embedded engines, clipped to that scale."
    return Plot(f"peers-{name}", caption, figure)


def _panel(axis: Any, stores: list[Json], values: dict[str, float]) -> None:
    served = [values.get(store["label"], 0.0) for store in stores if store["name"] not in EMBEDDED]
    top = max(served, default=0) or max(values.values(), default=0) or 1
    for number, store in enumerate(stores):
        value = values.get(store["label"])
        length = min(value or 0.0, top * 1.08)
        local = store["name"] in EMBEDDED
        tint = colour(0) if store["name"] in RATIOS else "#dfe4e8" if local else "#9aa7b2"
        axis.barh(number, length, height=0.7, color=tint)
        text = ("–" if local else "not run") if value is None else digits(value)
        axis.text(length + top * 0.02, number, text, va="center", fontsize=7.5)
    axis.set_xlim(0, top * 1.35)
    axis.set_yticks(range(len(stores)), [store["label"] for store in stores], fontsize=8.5)
    axis.set_xticks([])
    axis.spines["bottom"].set_visible(False)
    axis.grid(visible=False)


def growth(result: Json) -> Plot:
    """Throughput and CPU time per operation by ring size, with the range of the rounds."""
    figure, axes = canvas(2, 6.0, 2, sharex=True, height_ratios=(3, 2))
    own = [ring for ring in result["rings"] if ring["checkout"] == "this"]
    base = [ring for ring in result["rings"] if ring["checkout"] == "base"]
    sizes = [ring["nodes"] for ring in own]
    for kind, top, bottom in zip(("put", "get"), axes[:2], axes[2:], strict=True):
        for rings, label, number in ((own, "this checkout", 0), (base, "base", 1)):
            for axis, name in ((top, "ops_s"), (bottom, "cpu_us")) if rings else ():
                values = [[each[name] for each in ring[kind]] for ring in rings]
                middle, low, high = ([f(each) for each in values] for f in (median, min, max))
                axis.plot(sizes, middle, marker="o", color=colour(number), label=label)
                axis.fill_between(sizes, low, high, color=colour(number), alpha=0.15, linewidth=0)
        per_node = median(each["ops_s"] for each in own[0][kind]) / sizes[0]
        linear = [per_node * size for size in sizes]
        top.plot(sizes, linear, color="#999999", linestyle="--", label="linear", zorder=1)
        top.set_title(f"{kind.capitalize()}s: {own[-1]['growth'][kind]['ratio']:.2f} times")
        bottom.set_xticks(sizes)
        bottom.set_xlabel("nodes")
    for axis in axes:
        axis.set_ylim(0, 1.05 * axis.get_ylim()[1])
        axis.yaxis.set_major_formatter(plain)
    axes[0].set_ylabel("throughput [ops/s]")
    axes[2].set_ylabel("CPU of all nodes [µs/op]")
    axes[0].legend(loc="upper left")
    figure.suptitle("Growth" if result["valid"] else "Growth (invalid result)", x=0.01, ha="left")
    return Plot("growth", f"{result['about']}. Medians, and the range of the rounds.", figure)


def reunion(result: Json) -> Plot:
    """Latency, unsynced partitions and repair traffic while a node catches up."""
    series, points = result["series"], result["points"]
    ratios = (3, 2, 2) if series else (2, 2)  # a --quiet run has no latencies
    figure, axes = canvas(len(ratios), 1 + 0.8 * sum(ratios), sharex=True, height_ratios=ratios)
    middle, bottom = axes[-2:]
    if series:
        times = [each["at_s"] + 0.5 for each in series]
        for number, name in enumerate(("p50_ms", "p99_ms")):
            line = [each[name] for each in series]
            axes[0].plot(times, line, color=colour(number), label=name[:3])
        plain_ms(axes[0], "response [ms]")
        axes[0].legend(loc="upper left", ncols=2)
    unsynced = [(each["at_s"], each["open"]) for each in points]
    if unsynced:
        middle.plot(*zip(*unsynced, strict=True), color=colour(2), drawstyle="steps-post")
    middle.set_ylabel("unsynced\npartitions")
    for number, (name, label) in enumerate((("bytes", "objects"), ("compare_bytes", "comparison"))):
        line = [(each["at_s"], each[name] / 1e6) for each in points]
        if line:
            bottom.plot(*zip(*line, strict=True), color=colour(number + 3), label=label)
    bottom.set_ylabel("exchanged [MB]")
    bottom.legend(loc="upper left", ncols=2)
    bottom.set_xlabel("time [s]")
    for axis in (middle, bottom):
        axis.set_ylim(bottom=0)
        axis.yaxis.set_major_formatter(plain)
    axes[0].set_title("Anti-entropy after a node returns")
    draw_marks(axes, {"repeats": [result]})
    return Plot("reunion", result["about"], figure)


def overload(result: Json) -> Plot:
    """Outcomes, latency and memory for each second."""
    series, points = result["series"], result["points"]
    figure, (top, middle, bottom) = canvas(3, 7.2, sharex=True, height_ratios=(3, 3, 1))
    times = [each["at_s"] + 0.5 for each in series]
    shown = (("due", "offered", 7), ("refused", "rejected", 1), ("ok", "served", 0))
    for name, label, number in shown:
        top.plot(times, [each[name] for each in series], color=colour(number), label=label)
    top.axhline(result["peak"], color=colour(2), linestyle=":", label="peak")
    top.set_ylabel("[ops/s]")
    latencies = (("p50_ms", "served, p50", 5), ("p99_ms", "served, p99", 0),
                 ("refused_p99_ms", "rejected, p99", 1))  # fmt: skip
    for name, label, number in latencies:
        line = [max(1.0, each[name]) if each[name] is not None else None for each in series]
        middle.plot(times, line, color=colour(number), label=label)
    plain_ms(middle, "latency [ms]")
    bottom.plot([each["at_s"] for each in points], [each["memory_mb"] for each in points],
                color=colour(3))  # fmt: skip
    bottom.set_ylabel("largest\nnode [MB]")
    bottom.set_xlabel("time [s]")
    for axis in (top, bottom):
        axis.set_ylim(bottom=0)
        axis.yaxis.set_major_formatter(plain)
    for axis in (top, middle):
        axis.legend(loc="upper left", bbox_to_anchor=(1.0, 1.0))
    top.set_title("Overload and recovery")
    draw_marks([top, middle, bottom], {"repeats": [result]})
    return Plot("overload", result["about"], figure)


def outage(result: Json) -> Plot:
    """Latency and failures over time, and the convergence time after each network partition."""
    figure, (top, middle, bottom) = canvas(3, 7.2, height_ratios=(3, 1, 2))
    series, heals = result["series"], sorted(result["heals_s"])
    times = [each["at_s"] + 0.5 for each in series]
    for number, name in enumerate(("p50_ms", "p99_ms")):
        top.plot(times, [each[name] for each in series], color=colour(number), label=name[:3])
    plain_ms(top, "response [ms]")
    top.legend(loc="upper left", ncols=2)
    plots.draw_failures(middle, times, [each["failed"] for each in series], 1.0)
    middle.set_xlabel("time [s]")
    top.sharex(middle)
    top.tick_params(labelbottom=False)
    bottom.bar(range(1, len(heals) + 1), heals, color=colour(2))
    bottom.set_xlabel("network partitions, sorted by convergence time")
    bottom.set_ylabel("convergence [s]")
    bottom.set_xlim(0.4, len(heals) + 0.6)
    bottom.xaxis.get_major_locator().set_params(integer=True)
    top.set_title("Node failure and network partitions")
    draw_marks([top, middle], {"repeats": [result]})
    return Plot("outage", result["about"], figure)


def slow_member(result: Json) -> Plot:
    """Each store's p99 over time, with a slow leader and with a slow follower."""
    roles = dict.fromkeys(row["role"] for row in result["rows"])
    figure, axes = canvas(len(roles), 5.4, sharex=True, sharey=True)
    names = {"dynamo": "dynamo", "etcd": "etcd", "nats": "NATS"}
    for axis, role in zip(axes, roles, strict=True):
        for row in [row for row in result["rows"] if row["role"] == role]:
            times, p99 = zip(*((x["at_s"] + 0.5, x["p99_ms"]) for x in row["series"]), strict=True)
            tint = colour(list(names).index(row["store"]))
            axis.plot(times, p99, color=tint, label=names[row["store"]])
        plain_ms(axis, "p99 [ms]")
        axis.set_title(f"{role.capitalize()}: {result['config']['fault']}")
        axis.legend(loc="upper left", bbox_to_anchor=(1.0, 1.0))
    axes[-1].set_xlabel("time [s]")
    draw_marks(list(axes), {"repeats": result["rows"][:1]})
    return Plot("slow-member", f"In dynamo, the leader is the primary. {result['about']}.", figure)


def soak(result: Json) -> Plot:
    """Resources, latency and backlogs over time. The outage and maintenance are shaded."""
    figure, axes = canvas(9, 13.0, sharex=True, height_ratios=(3, 3, 2, 3, 2, 3, 1.5, 3, 2))
    latency, failures, backlog, clears = axes[5:]
    samples, series, outage = result["samples"], result["series"], result["outage"]
    minutes = [each["at_s"] / 60 for each in samples]
    resources = {
        "cores": "CPU, all nodes\n[cores]", "memory_mb": "memory, largest\nnode [MB]",
        "descriptors": "descriptors,\nlargest node", "disk_mb": "disk, largest\nnode [MB]",
        "written_mb_s": "written, all\nnodes [MB/s]",
    }  # fmt: skip
    for axis, (name, label) in zip(axes, resources.items(), strict=False):
        axis.plot(minutes, [each.get(name) for each in samples], color=colour(0), linewidth=1.1)
        axis.set_ylabel(label)
    for number, name in enumerate(("tombstones", "hints")):
        backlog.plot(minutes, [x[name] for x in samples], color=colour(number + 2), label=name)
    backlog.set_ylabel("backlog [keys]")
    costs = [(each["at_s"] / 60, each["cpu_ms"]) for each in result["clears"]]
    clears.plot(*zip(*costs, strict=True), "o", markersize=4, color=colour(0))
    clears.set_ylabel("CPU of a\nclear [ms]")
    clears.set_xlabel("time [min]")
    for axis in (*axes[:5], backlog, clears):
        axis.set_ylim(0, 1.1 * axis.get_ylim()[1])
        axis.yaxis.set_major_formatter(plain)
    width = result["config"]["seconds"] / len(series) / 60
    middles = [(number + 0.5) * width for number in range(len(series))]
    for number, name in enumerate(("p99_ms", "p50_ms")):
        line = [each[name] or None for each in series]
        latency.plot(middles, line, color=colour(1 - number), linewidth=1.1, label=name[:3])
    plain_ms(latency, "response [ms]")
    plots.draw_failures(failures, middles, [each["failed"] for each in series], width)
    for axis in (latency, backlog):
        axis.legend(loc="upper left", bbox_to_anchor=(1.0, 1.0))
    periods = [(outage["killed_s"], outage["restarted_s"])]
    periods += [(task["began_s"], task["ended_s"]) for task in result.get("maintenance", ())]
    for axis in axes:
        for began_s, ended_s in periods:
            axis.axvspan(began_s / 60, ended_s / 60, color="#eeeeee", zorder=0)
    axes[0].set_title(f"Soak of {result['config']['store']}, {result['config']['keys']:,} keys")
    marks = [mark | {"at_s": mark["at_s"] / 60} for mark in result["marks"]]
    if result.get("maintenance"):  # the labels have room for three marks this close together
        marks = [mark for mark in marks if mark["what"] not in ("restarted", "caught up")]
    draw_marks(axes, {"repeats": [{"marks": marks}]})
    return Plot("soak", f"{result['about']}. One node is down in the first shaded period.", figure)
