"""`scatter`: CPU time per put, rebuild time and the risk of data loss, by scatter width.

One ring per width runs throughout, with production defaults, and the rings take turns under the
same load. The first ring has no limit, and may come from another checkout.
"""

from __future__ import annotations

import json
import math
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager
from dataclasses import dataclass
from itertools import combinations
from pathlib import Path
from statistics import median

from bench.common.checkouts import Request, run_in
from bench.common.machine import ROOT
from bench.compare import stats
from dynamo.admin.connection import AdminConnection
from dynamo.bench.engine.pool import Progress
from dynamo.bench.results.document import document
from dynamo.bench.results.report import Report, Table, compose, digits
from dynamo.bench.results.summary import Json
from dynamo.bench.target import PRODUCTION
from dynamo.core.cluster.copyset_search import peer_counts
from dynamo.core.cluster.copysets import layout_of

FAILURES = 3


@dataclass(frozen=True)
class Config:
    base: str = ""
    nodes: int = 12
    zones: int = 0
    partitions: int = PRODUCTION["partitions"]
    widths: tuple[int, ...] = (4, 2)
    durability: str = "fsync"
    in_flight: int = 256
    size: int = 100
    puts: int = 5_000
    pairs: int = 10
    rebuilds: int = 1
    transfer_kib_s: int = 128  # low, so that it limits a rebuild as it does with much more data


def run(config: Config, progress: Progress) -> Json:
    base = Path(config.base or ROOT).resolve()
    if not (base / "dynamo" / "__init__.py").is_file():
        raise ValueError(f"{config.base} is not a checkout of dynamo")
    rings: list[Json] = []
    with ExitStack() as stack:
        requests = []
        for checkout, width in [(base, 0), *((ROOT, width) for width in config.widths)]:
            progress(f"Starting ring {len(rings) + 1}", 0.0)
            request, url = stack.enter_context(_ring(checkout, config, width))
            requests.append(request)
            is_base = bool(config.base) and not rings
            rings.append({"width": width, "base": is_base, **placement(_owners(url)), "puts": []})
        sides = list(zip(rings, requests, strict=True))
        for number in range(config.pairs + 1):  # the first round warms up
            progress("Measuring puts", number / (config.pairs + 1))
            for ring, request in sides if number % 2 else sides[::-1]:
                ring["puts"] += [request("put")][:number]
        for verb in ["replace"] * config.rebuilds + ["remove"] * bool(config.rebuilds):
            progress("Rebuilding nodes", 1.0)
            for ring, request in sides:
                ring.setdefault(f"{verb}_s", []).append(request(verb))
    cpu = [[turn["cpu_us_nodes"] for turn in ring["puts"]] for ring in rings]
    for ring, own in zip(rings, cpu, strict=True):
        ring["cpu_ratio"] = stats.paired(cpu[0], own)
    about = "{nodes} nodes, {durability}, {in_flight} in flight, {size} B; {pairs} x {puts:,} puts"
    return document("scatter", config, about=about.format(**vars(config)), rings=rings)


@contextmanager
def _ring(checkout: Path, config: Config, width: int) -> Iterator[tuple[Request, str]]:
    """Start a ring in another process. Yield a function that measures it, and its URL."""
    options = {"durability": config.durability, "transfer_bytes_per_s": config.transfer_kib_s << 10}
    zones = [f"z{number}" for number in range(config.zones)]
    layout = {"zones": zones, "partitions": config.partitions}
    given = vars(config) | {"options": PRODUCTION | options | layout}
    script = Path(__file__).with_name("scatter_side.py")
    with run_in(checkout, script, json.dumps(given), str(width)) as (request, started):
        yield request, started["url"]


def _owners(url: str) -> list[tuple[str, ...]]:
    with closing(AdminConnection(url, 10.0)) as connection:
        return connection.ring().owners


def placement(owners: Sequence[tuple[str, ...]]) -> Json:
    """Count peers and replica sets, and the data lost with every combination of three nodes."""
    layout = layout_of(owners)
    peers = peer_counts(layout)
    lost = [
        sum(size for replicas, size in layout.items() if {*failed}.issuperset(replicas))
        for failed in combinations(peers, FAILURES)
    ]
    losses = [partitions for partitions in lost if partitions]
    return {
        "peers": max(peers.values()),
        "replica_sets": len(layout),
        "loss_chance": len(losses) / math.comb(len(peers), FAILURES),
        "mean_loss": sum(losses) / max(1, len(losses)) / len(owners),
    }


def report(result: Json) -> Report:
    names = ["width", "peers", "sets", "CPU µs/put", "ratio (range)", "busiest", "puts/s"]
    names += ["replace s", "remove s", "chance of loss", "keys lost"]
    rows = [
        [
            "base" if ring["base"] else str(ring["width"] or "off"),
            str(ring["peers"]),
            str(ring["replica_sets"]),
            digits(median(turn["cpu_us_nodes"] for turn in ring["puts"])),
            stats.ratio_and_range(ring["cpu_ratio"]),
            digits(median(turn["cpu_us_busiest"] for turn in ring["puts"])),
            digits(median(turn["ops_s"] for turn in ring["puts"])),
            *(digits(median(ring[x])) if x in ring else "–" for x in ("replace_s", "remove_s")),
            f"{ring['loss_chance']:.1%}",
            f"{ring['mean_loss']:.2%}",
        ]
        for ring in result["rings"]
    ]
    notes = [
        "CPU is the total of all nodes. The ratio is the median over the first ring in each round.",
        "Busiest is the CPU time of the busiest node, in µs per put to the whole ring.",
        "A rebuild lasts from staging the change for a killed node until it is done, with "
        f"transfers limited to {result['config']['transfer_kib_s']:,} KiB/s per node.",
        "The chance of loss is exact, for three random nodes that are lost at once. Keys lost is "
        "the mean share of all keys if there is a loss.",
    ]
    return compose(result, [], [Table(names, rows)], notes)
