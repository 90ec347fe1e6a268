"""`features`: the cost of every feature through every interface, beside its nearest peer.

Each row is measured in rounds, in which this checkout, the peer and any base checkout take turns.
"""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from pathlib import Path
from statistics import median
from tempfile import TemporaryDirectory

from bench.common.checkouts import Request, run_in
from bench.common.machine import ROOT
from bench.common.stores import store
from bench.peers.servers import absent
from dynamo.bench.engine.pool import Progress
from dynamo.bench.results.document import document
from dynamo.bench.results.report import Report, Table, Verdict, compose, digits
from dynamo.bench.results.summary import Json

ROWS_MAX = 80  # for the progress bar
PACKAGES = ("django", "fakeredis", "flask_caching", "redis", "starlette", "uvicorn")


@dataclass(frozen=True)
class Config:
    base: str = ""
    only: str = ""
    scale: int = 1
    repeats: int = 5


def run(config: Config, progress: Progress) -> Json:
    try:
        re.compile(config.only)
    except re.error as error:
        raise ValueError(f"--only is not a regular expression: {error}") from None
    if text := missing():
        raise ValueError(text)
    rows: list[Json] = []
    with ExitStack() as stack:
        progress("Starting the stores", 0)
        sides = {"ours": stack.enter_context(_side(ROOT, config, with_peers=True))}
        if config.base:
            base = Path(config.base).resolve()
            sides["base"] = stack.enter_context(_side(base, config, with_peers=False))
        while row := sides["ours"]("next"):
            if config.base:
                sides["base"]("next")
            progress(row["name"], min(len(rows) / ROWS_MAX, 1))
            rows.append(_measure(row, sides, 1 if row.pop("is_long") else config.repeats))
    if not rows:
        raise ValueError(f"--only {config.only!r} selects no row")
    about = "3 nodes with fsync and 1,024 partitions"
    result = document("features", config, about=about, calls=rows)
    return result | {"good": all(row["good"] for row in rows)}


def missing() -> str:
    """Return installation instructions for what the suite lacks. etcd is optional."""
    programs = [(name, "apt-get install redis-server") for name in ("redis-server", "redis-cli")]
    return absent(programs, [(name, name.replace("_", "-")) for name in PACKAGES])


@contextmanager
def _side(checkout: Path, config: Config, with_peers: bool) -> Iterator[Request]:
    """Start the script that measures a checkout. It imports this `bench`, whatever the checkout."""
    with_etcd = with_peers and not store("etcd").missing()
    given = vars(config) | {"with_peers": with_peers, "with_etcd": with_etcd}
    with TemporaryDirectory(prefix="dynamo-bench-") as folder:
        Path(folder, "bench").symlink_to(ROOT / "bench")
        script = Path(__file__).with_name("side.py")
        with run_in(checkout, script, json.dumps(given), extra_path=folder) as (request, _):
            yield request


def _measure(row: Json, sides: dict[str, Request], repeats: int) -> Json:
    turns = [(name, request, "ours") for name, request in sides.items()]
    turns += [("theirs", sides["ours"], "peer")] if row["peer"] else []
    rounds = [
        {name: request(what) for name, request, what in turns[:: -1 if number % 2 else 1]}
        for number in range(repeats)
    ]
    costs = {
        name: {key: median(each[name][key] for each in rounds) for key in rounds[0][name]}
        for name, _, _ in turns
    }

    def cpu_ratio(above: str, below: str) -> float | None:
        if not {above, below} <= costs.keys():
            return None
        return float(median(cpu_ms(each[above]) / cpu_ms(each[below]) for each in rounds))

    ratios = {"over_peer": cpu_ratio("ours", "theirs"), "gain": cpu_ratio("base", "ours")}
    return row | costs | ratios | {"good": all(each["ours"]["good"] for each in rounds)}


def cpu_ms(cost: Json) -> float:
    """Return the CPU time of the caller and the servers together."""
    return float(cost["caller_ms"] + cost["servers_ms"])


def report(result: Json) -> Report:
    has_base = bool(result["config"]["base"])
    names = ["call", "size", "requests", "elapsed, ms", "caller CPU, ms", "servers' CPU, ms"]
    names += ["CPU over peer", *(["base's CPU, ms", "gain"] if has_base else [])]
    rows = [
        [
            row["name"],
            f"{row['size']:,}" if row["size"] else "",
            digits(row["ours"]["requests"]) if row["ours"]["requests"] else "",
            *(digits(row["ours"][key]) for key in ("elapsed_ms", "caller_ms", "servers_ms")),
            f"{digits(row['over_peer'])} {row['peer']}" if row["peer"] else "",
            *([digits(cpu_ms(row["base"])), digits(row["gain"])] if has_base else []),
        ]
        for row in result["calls"]
    ]
    wrong = [row["name"] for row in result["calls"] if not row["good"]]
    verdicts: list[Verdict] = [(False, f"Wrong results: {', '.join(wrong)}.")] if wrong else []
    return compose(result, verdicts, [Table(names, rows)], [])
