"""`bad-node`: every kind of call while one node is slow, loses messages or has one-way links.

Each fault gets a new ring with production defaults, and affects the primary of the most keys. All
of that node's connections pass through a proxy, also while it is healthy.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import AbstractContextManager, contextmanager, nullcontext
from dataclasses import dataclass
from functools import cache, partial
from multiprocessing import get_context
from typing import Any

import zmq

from bench.common.monitor import addresses_of, owners_of, status
from bench.faults import impairments
from bench.load.hot_keys import Stores
from bench.sites.distant import DistantSites, distant_sites
from bench.sites.link import HOST, Link
from dynamo.bench.engine.pool import Progress
from dynamo.bench.results.document import document
from dynamo.bench.results.hdr import Latencies
from dynamo.bench.results.report import Report, Table, Verdict, compose, digits, others_busy
from dynamo.bench.results.summary import Json
from dynamo.bench.target import PRODUCTION
from dynamo.core.cluster.ring import Member, OwnershipTable
from dynamo.embedded.layout import NodeEntry

FAULTS = (
    *("slow network", "slow disk", "slow CPU", "20% loss", "cannot send", "cannot receive"),
    *("stalls", "none"),
)
CALLS = ("get", "put", "delete", "modify", "increment", "cache.set", "cache.incr", "session")
KEYS = 16  # per kind of call
LEAD_S, DETECTION_S = 4.0, 5.0
SUCCEEDED_MIN, SLOWER_MAX = 0.999, 3.0
DELAY_S = 0.4

Call = tuple[float, float, str, str]  # start, seconds, kind, the name of its error or ""


@dataclass(frozen=True)
class Config:
    sizes: tuple[int, ...] = (3, 5)
    rate: float = 200.0
    seconds: float = 10.0
    only: str = ""


class OneNodeBehindLink(DistantSites):
    """The link carries the messages from the node `bad` ("out"), those to it, and its clients'."""

    def __init__(self, link: Link, nodes: int, durability: str, options: dict[str, Any]) -> None:
        members = [Member(f"n{number + 1}", HOST, 1, 1) for number in range(nodes)]
        table = OwnershipTable(members, 3, options["partitions"])
        self.bad = Counter(x.current[0] for x in table.ownerships).most_common(1)[0][0]
        super().__init__(link, nodes, durability, options)

    def _is_distant(self, one: NodeEntry, other: NodeEntry) -> bool:
        return self.bad in (one.name, other.name)

    def _direction(self, target: NodeEntry) -> str:
        return "in" if target.name == self.bad else "out"


@contextmanager
def _link_setting(ring: DistantSites, name: str, value: object, usual: object) -> Iterator[None]:
    ring.link.send(f"{name} {value}")
    yield
    ring.link.send(f"{name} {usual}")


def _fault(ring: OneNodeBehindLink, fault: str) -> AbstractContextManager[object]:
    if fault in impairments.OF_A_PROCESS:
        return impairments.OF_A_PROCESS[fault](ring._process(ring.bad).pid)
    settings = {
        "slow network": ("delay", DELAY_S, 0),
        "20% loss": ("loss", 0.2, 0),
        "cannot send": ("drop", "out", "none"),
        "cannot receive": ("drop", "in", "none"),
    }
    return _link_setting(ring, *settings[fault]) if fault in settings else nullcontext()


def _connect(url: str, port: int) -> None:
    """Create the worker process's clients. The schedule starts only once that has finished."""
    connect = zmq.Socket.connect

    def connect_through_link(socket: Any, address: str) -> Any:
        return connect(socket, f"tcp://{HOST}:{port}" if address.endswith(f":{port}") else address)

    zmq.Socket.connect = connect_through_link
    _stores(url)


@cache
def _stores(url: str) -> Stores:
    return Stores(url)


def _load(url: str, rate: float, start: float, end: float) -> list[Call]:
    """Make each kind of call from its own thread. Runs in the worker process."""
    stores = _stores(url)
    kv = stores.kv
    calls: dict[str, Callable[[str], object]] = {
        "get": kv.get,
        "delete": kv.delete,
        "modify": lambda key: kv.modify(key, lambda n: n + 1, default=0, merge=max),
        "increment": lambda key: kv.counter(key).increment(),
    }

    def caller(number: int, kind: str) -> list[Call]:
        call = calls.get(kind) or partial(stores.write, kind, value="v")
        keys, log, gap_s = [stores.new_key(kind) for _ in range(KEYS)], [], len(CALLS) / rate
        while (now := time.monotonic()) < end:
            time.sleep(max(start - now, 0) or (start + number / rate - now) % gap_s)
            began, error = time.monotonic(), ""
            try:
                call(keys[len(log) % KEYS])
            except Exception as raised:  # the backends also raise Django's errors
                error = type(raised).__name__
            log.append((began, time.monotonic() - began, kind, error))
        return log

    with ThreadPoolExecutor(len(CALLS)) as threads:
        return [call for log in threads.map(caller, range(len(CALLS)), CALLS) for call in log]


def _summary(calls: list[Call], start: float, end: float) -> Json:
    calls = [call for call in calls if start <= call[0] < end]
    if not calls:
        raise ValueError("no call began during one of the phases; use more --seconds")
    errors = Counter(f"{kind}: {error}" for _, _, kind, error in calls if error)
    p99_ms = Latencies.of([seconds for _, seconds, _, _ in calls]).at(99)
    return {"calls": len(calls), "errors": dict(errors), "p99_ms": p99_ms}


def _measure(config: Config, nodes: int, fault: str) -> Json:
    with (
        distant_sites(0, nodes, kind=OneNodeBehindLink, **PRODUCTION) as ring,
        ProcessPoolExecutor(1, get_context("spawn")) as worker,
    ):
        port = addresses_of(ring)[ring.bad].port
        ring.link.send(f"open {port} clients")
        ring.link.send("quiet")
        primaries = sum(owners[0] == ring.bad for owners in owners_of(ring))
        worker.submit(_connect, ring.url, port).result()
        start = time.monotonic() + LEAD_S
        faulty = start + config.seconds
        end = faulty + DETECTION_S + config.seconds
        load = worker.submit(_load, ring.url, config.rate, start, end)
        time.sleep(faulty - time.monotonic())
        with _fault(ring, fault):
            calls = load.result()
            replies = status(ring).values()
    outliers = {name: x for reply in replies for name, x in reply["outliers"].items()}
    return {
        "nodes": nodes,
        "fault": fault,
        "bad": ring.bad,
        "primary_share": primaries / PRODUCTION["partitions"],
        "healthy": _summary(calls, start + min(1, config.seconds / 2), faulty - 0.1),
        "faulty": _summary(calls, faulty + DETECTION_S, end),
        "avoided": {name: outlier["why"] for name, outlier in outliers.items()},
    }


def run(config: Config, progress: Progress) -> Json:
    if not (faults := [fault for fault in FAULTS if config.only in fault]):
        raise ValueError(f"--only {config.only!r} matches none of {', '.join(FAULTS)}")
    cells, rows = [(nodes, fault) for nodes in config.sizes for fault in faults], []
    for nodes, fault in cells:
        progress(f"{nodes} nodes, {fault}", len(rows) / len(cells))
        rows.append(_measure(config, nodes, fault))
    about = f"{config.rate:g} calls/s of {len(CALLS)} kinds; {config.seconds:g} s before each "
    about += f"fault, and from {DETECTION_S:g} s after it"
    result = document("bad-node", config, about=about, rows=rows)
    return result | {"good": all(good for good, _ in _verdicts(result))}


def _slower(row: Json) -> float:
    return float(row["faulty"]["p99_ms"] / row["healthy"]["p99_ms"])


def _verdicts(result: Json) -> list[Verdict]:
    rows = result["rows"]
    succeeded = min(1 - sum(x["faulty"]["errors"].values()) / x["faulty"]["calls"] for x in rows)
    slower = max(map(_slower, rows))
    return [
        (succeeded >= SUCCEEDED_MIN, f"At least {succeeded:.2%} succeeded (goal 99.9%)."),
        (slower <= SLOWER_MAX, f"p99 was at most {slower:.2f} times the healthy p99 (goal 3)."),
    ]


def report(result: Json) -> Report:
    rows = [
        [
            row["fault"],
            "; ".join(f"{name}: {why}" for name, why in row["avoided"].items()),
            str(row["nodes"]),
            f"{sum(row['faulty']['errors'].values())} of {row['faulty']['calls']:,}",
            *(digits(row[phase]["p99_ms"]) for phase in ("healthy", "faulty")),
        ]
        for row in result["rows"]
    ]
    table = Table(["fault", "avoided", "nodes", "failed", "p99 before", "p99 during"], rows, 2)
    return compose(result, _verdicts(result) + others_busy([result]), [table])
