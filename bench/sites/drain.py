"""`drain`: how fast a backlog of hints crosses a link with limited bandwidth, and at what cost.

One site is cut off while the other takes writes. Each link gets a backlog that takes it `seconds`,
up to `BACKLOG_BYTES_MAX`. A first run without delay or limit measures what the CPU allows.
Further runs keep writing while the backlog drains (see `busy_link`).

Real sites do not share a CPU. On Linux, the first site and its client therefore run on one half of
the cores, and the second site and the link on the other.
"""

from __future__ import annotations

import os
import random
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from itertools import batched

from bench.common.bulk import key_of
from bench.common.monitor import pids_of, status
from bench.sites import busy_link
from bench.sites.distant import FIRST, SECOND, DistantSites, distant_sites
from bench.sites.link import TOTAL
from dynamo import Client
from dynamo.bench.engine.pool import Progress
from dynamo.bench.results.document import document
from dynamo.bench.results.hdr import Latencies
from dynamo.bench.results.report import Report, Table, Verdict, compose, digits, others_busy
from dynamo.bench.results.summary import Json
from dynamo.bench.target import PRODUCTION

BACKLOG_BYTES_MAX, BATCH_BYTES = 600 << 20, 2 << 20
SHARE_MIN, SENT_MAX, SLOWER_MAX = 0.7, 1.3, 2.0
CALL_GAP_S, POLL_S, GIVE_UP_S = 0.01, 0.5, 300.0
BUSY_CUT_S = 5.0


@dataclass(frozen=True)
class Config:
    links: tuple[tuple[int, int], ...] = ((10, 1), (10, 200), (100, 20), (1_000, 1), (1_000, 200))
    nodes: int = 1
    size: int = 20_000
    seconds: float = 12.0
    loads: tuple[int, ...] = (65, 85)
    load_nodes: int = 6


def _pin(pid: int, cores: list[int]) -> None:
    for thread in os.listdir(f"/proc/{pid}/task"):
        with suppress(ProcessLookupError):
            os.sched_setaffinity(int(thread), cores)


@contextmanager
def _separate_cores(ring: DistantSites) -> Iterator[None]:
    cores = sorted(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else []
    if len(cores) < 2:
        yield
        return
    first, second = cores[: len(cores) // 2], cores[len(cores) // 2 :]
    for name, pid in zip(ring.nodes, pids_of(ring), strict=True):
        _pin(pid, first if name in ring.sites[FIRST] else second)
    _pin(ring.link.pid, second)
    _pin(os.getpid(), first)
    try:
        yield
    finally:
        _pin(os.getpid(), cores)


def _call_for(kv: Client, seconds: float) -> list[float]:
    """Put and get a small value at a steady rate, and return the time of each pair."""
    times, end = [], time.monotonic() + seconds
    while (began := time.monotonic()) < end:
        kv.put(f"small{len(times) % 10}", 1)
        kv.get("small0")
        times.append(time.monotonic() - began)
        time.sleep(CALL_GAP_S)
    return times


def _create_backlog(ring: DistantSites, kv: Client, config: Config, keys: int) -> None:
    ring.partition(ring.sites[FIRST], ring.sites[SECOND])
    value, batch = random.Random(1).randbytes(config.size), max(1, BATCH_BYTES // config.size)
    for numbers in batched(range(keys), batch, strict=False):
        items = dict.fromkeys(map(key_of, numbers), value)
        kv.put_many(items, timeout=10)
    while any(reply["pending"] for reply in status(ring).values()):
        time.sleep(POLL_S)


def _drain(ring: DistantSites, kv: Client, keys: int) -> Json:
    """Heal the link, and measure from the first delivery until the other site has every key."""
    sent_before, targets = ring.link.send("count")[TOTAL], ring.sites[SECOND]
    samples: list[tuple[float, int]] = []
    times: list[float] = []
    up: set[tuple[str, str]] = set()
    is_marked_down, end = False, time.monotonic() + GIVE_UP_S
    ring.heal()
    while not samples or (samples[-1][1] < keys * len(targets) and samples[-1][0] < end):
        replies = status(ring)
        samples.append((time.monotonic(), sum(replies[name]["keys"] for name in targets)))
        for name, reply in replies.items():
            is_marked_down |= any((name, x) in up for x, y in reply["peers"].items() if y == "down")
            up |= {(name, peer) for peer, state in reply["peers"].items() if state == "up"}
        times += _call_for(kv, POLL_S)
    first = max(sample for sample in samples if sample[1] == samples[0][1])
    return {
        "keys_per_s": (samples[-1][1] - first[1]) / (samples[-1][0] - first[0]),
        "sent_bytes": ring.link.send("count")[TOTAL] - sent_before,
        "p99_ms": Latencies.of(times).at(99),
        "marked_down": is_marked_down,
    }


def _measure(config: Config, mbit: int, rtt_ms: int) -> Json:
    size = min(mbit * 1e6 / 8 * config.seconds or BACKLOG_BYTES_MAX / 2, BACKLOG_BYTES_MAX)
    replicas = min(config.nodes, PRODUCTION.get("n", 3))
    keys = max(1, int(size / config.size / replicas))
    options = PRODUCTION | {"partitions": 64, "n": replicas}
    with distant_sites(rtt_ms / 1_000, config.nodes, **options) as ring:
        ring.link.send("quiet")
        for _ in range(config.nodes):
            ring.add_node(site=SECOND)
        ring.set_replicas(replicas, site=SECOND)
        ring.link.send(f"rate {mbit * 1e6 / 8}")
        with _separate_cores(ring), ring.client_in(FIRST) as kv:
            idle_ms = Latencies.of(_call_for(kv, min(6.0, config.seconds))).at(99)
            _create_backlog(ring, kv, config, keys)
            measured = _drain(ring, kv, keys)
    return measured | {
        "mbit": mbit,
        "rtt_ms": rtt_ms,
        "backlog_bytes": keys * replicas * config.size,
        "drained_mbit": measured["keys_per_s"] * config.size * 8 / 1e6,
        "idle_p99_ms": idle_ms,
    }


def run(config: Config, progress: Progress) -> Json:
    links, rows = [(0, 0), *config.links], []
    loads, busy_rows = [percent for percent in config.loads if percent], []
    runs = len(links) + len(loads)
    for mbit, rtt_ms in links:
        progress(f"{mbit:,} Mbit/s, {rtt_ms} ms" if mbit else "No limit", len(rows) / runs)
        rows.append(_measure(config, mbit, rtt_ms))
    for percent in loads:
        progress(f"A load of {percent}%", (len(rows) + len(busy_rows)) / runs)
        cut_s = min(config.seconds, BUSY_CUT_S)
        busy_rows.append(busy_link.measure(percent, config.load_nodes, config.size, cut_s))
    for row in rows:
        row["share"] = row["drained_mbit"] / min(row["mbit"] or 1e9, rows[0]["drained_mbit"])
    about = f"two sites of {config.nodes}, values of {config.size:,} B, a put and a get every 10 ms"
    result = document("drain", config, about=about, rows=rows, busy_rows=busy_rows)
    return result | {"good": all(good for good, _ in _verdicts(result))}


def _verdicts(result: Json) -> list[Verdict]:
    rows = result["rows"][1:]
    share = min(row["share"] for row in rows)
    sent = max(row["sent_bytes"] / row["backlog_bytes"] for row in rows)
    slower = max(row["p99_ms"] / row["idle_p99_ms"] for row in rows)
    down = sum(row["marked_down"] for row in rows)
    return [
        (share >= SHARE_MIN, f"At least {share:.0%} of the link or CPU was used (goal 70%)."),
        (sent <= SENT_MAX, f"At most {sent:.2f} times the backlog was sent (goal 1.3)."),
        (slower <= SLOWER_MAX, f"p99 was at most {slower:.2f} times that before (goal 2)."),
        (not down, f"Runs in which a peer was marked down: {down}."),
        *(busy_link.verdicts(result["busy_rows"]) if result.get("busy_rows") else ()),
    ]


def report(result: Json) -> Report:
    rows = [
        [
            f"{row['mbit']:,} Mbit/s, {row['rtt_ms']} ms" if row["mbit"] else "no limit",
            f"{row['backlog_bytes'] / 1e6:,.0f}",
            digits(row["drained_mbit"]),
            f"{row['share']:.0%}",
            f"{row['sent_bytes'] / row['backlog_bytes']:.2f}",
            *(digits(row[name]) for name in ("idle_p99_ms", "p99_ms")),
        ]
        for row in result["rows"]
    ]
    names = ["link", "backlog MB", "Mbit/s", "of the limit", "sent", "p99 before", "p99 during"]
    tables = [Table(names, rows)]
    if result.get("busy_rows"):
        tables.append(busy_link.table(result["busy_rows"]))
    return compose(result, _verdicts(result) + others_busy([result]), tables)
