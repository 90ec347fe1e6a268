"""`compare A B`: tests whether B is slower than A.

Two checkouts are measured alternately and compared in pairs. Two result files are compared by
their repeats, which is weaker, because any change in the machine counts as a difference.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from statistics import median

from bench.common.checkouts import run_in
from bench.compare import slowdown, stats
from bench.results import files
from dynamo.bench.engine.pool import Progress
from dynamo.bench.results.document import document
from dynamo.bench.results.report import Report, Table, compose, digits
from dynamo.bench.results.summary import Json

FAMILY_ALPHA = 0.05  # the false alarm rate of all metrics together
Measure = Callable[[], dict[str, float]]
Samples = list[dict[str, float]]


@dataclass(frozen=True)
class Config:
    a: str
    b: str
    what: str = "ring"
    pairs: int = 20
    seconds: float = 1.0
    in_flight: int = 64
    size: int = 100
    nodes: int = 3
    durability: str = "memory"
    relevant: float = 0.05
    only: str = ""
    plant: float = 0.0


def run(config: Config, progress: Progress) -> Json:
    kinds = _kind(config.a), _kind(config.b)
    if kinds[0] != kinds[1]:
        raise ValueError(f"cannot compare a {kinds[0]} with a {kinds[1]}")
    about = "A is {a}, B is {b}"
    if kinds[0] == "result":
        samples = _saved_samples(config)
    else:
        progress("Starting both sides", 0.0)
        with ExitStack() as stack:
            slower = stack.enter_context(slowdown.slower(config.plant)) if config.plant else ""
            a = stack.enter_context(side(Path(config.a).resolve(), config))
            b = stack.enter_context(side(Path(config.b).resolve(), config, slower))
            samples = alternate(a, b, config.pairs, progress)
        about += " slowed by {plant:.1%}" * bool(config.plant) + "; {pairs} pairs of {seconds:g} s"
        about += "; {durability}, {in_flight} in flight, {size} B" * (config.what == "ring")
        about += "; {nodes} nodes, {durability}, single calls, {size} B" * (config.what == "calls")
    tests = evaluate(*samples, relevant=config.relevant, paired=kinds[0] == "checkout")
    return document("compare", config, about=about.format(**vars(config)), **tests)


def _kind(path: str) -> str:
    if files.locate(path).is_file():
        return "result"
    if Path(path, "dynamo", "__init__.py").is_file():
        return "checkout"
    raise ValueError(f"{path} is neither a result nor a checkout of dynamo")


def alternate(a: Measure, b: Measure, pairs: int, progress: Progress) -> tuple[Samples, Samples]:
    """Measure in the order A B B A, so that drift affects both. An extra first pair warms up."""
    samples: dict[Measure, Samples] = {a: [], b: []}
    for number in range(pairs + 1):
        for measure in (a, b) if number % 2 else (b, a):
            samples[measure].append(measure())
        progress("Measuring pairs", number / pairs)
    return samples[a][1:], samples[b][1:]


@contextmanager
def side(checkout: Path, config: Config, extra_path: str = "") -> Iterator[Measure]:
    """Start a process that measures a checkout on each call."""
    script = Path(__file__).with_name("side.py")
    with run_in(checkout, script, json.dumps(vars(config)), extra_path=extra_path) as (request, _):
        yield lambda: request("measure")


def _saved_samples(config: Config) -> list[Samples]:
    results = [files.read(config.a), files.read(config.b)]
    if config.plant:
        raise ValueError("--plant needs two checkouts")
    if any(result["bench"] != "run" or "workload" not in result for result in results):
        raise ValueError("only results of `run WORKLOAD` can be compared")
    a, b = (r["workload"] | {n: r["config"][n] for n in ("rate", "in_flight")} for r in results)
    if any(a[name] != b[name] for name in a.keys() & b.keys() - {"title", "about", "does"}):
        raise ValueError(f"{config.a} and {config.b} have different workloads or loads")
    return [[_metrics(each) for each in result["repeats"]] for result in results]


def _metrics(repeat: Json) -> dict[str, float]:
    metrics = {}
    for kind, row in repeat["ops"].items():
        if kind != "all" or len(repeat["ops"]) > 2:
            metrics[f"{kind} ops_s"] = row["ops_s"]
            metrics |= {f"{kind} {name}": row["response"][name] for name in ("p50_ms", "p99_ms")}
    return metrics | ({"cpu_us": repeat["cpu"]["us_per_op"]} if repeat.get("cpu") else {})


def evaluate(a: Samples, b: Samples, *, relevant: float, paired: bool) -> Json:
    """Test each metric, and summarize the tests."""
    names = [name for name in a[0] if all(row.get(name, 0) > 0 for row in (*a, *b))]
    if not names:
        raise ValueError("the two sides have no metric in common")
    rows, worse = [], {}
    for name in names:
        x, y = ([row[name] for row in samples] for samples in (a, b))
        row = (stats.paired if paired else stats.unpaired)(x, y, FAMILY_ALPHA / len(names))
        higher, change = name.endswith("ops_s"), row["ratio"] - 1
        row |= {"name": name, "a": median(x), "b": median(y), "higher_is_better": higher}
        rows.append(row | {"verdict": stats.sentence(row, higher, relevant)})
        if row["real"] and (change > 0) != higher and abs(change) >= relevant:
            worse[name] = change
    noisy = [
        row["name"]
        for row in rows
        if (1 - row["low"] if row["higher_is_better"] else row["high"] - 1) > relevant
    ]
    if worse:
        most = max(worse, key=lambda name: abs(worse[name]))
        text = f"B is worse in {len(worse)} of {len(rows)} metrics; {most}: {worse[most]:+.1%}."
    elif not any(row["enough"] for row in rows):
        text = "There are too few measurements for a conclusion. Use more pairs or repeats."
    elif noisy:
        text = f"No regression found, but noise could hide {relevant:.0%} in {', '.join(noisy)}."
    else:
        text = f"No regression of {relevant:.0%} or more."
    return {"figures": rows, "worse": list(worse), "sentence": text, "good": not worse}


def report(result: Json) -> Report:
    rows = [
        [
            row["name"],
            digits(row["a"]),
            digits(row["b"]),
            stats.ratio_and_range(row),
            row["verdict"],
            f"{row['p']:.4f}",
        ]
        for row in result["figures"]
    ]
    table = Table(["metric", "A", "B", "B / A (range)", "change", "p"], rows)
    return compose(result, [(not result["worse"], result["sentence"])], [table])
