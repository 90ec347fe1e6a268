"""The part of `drain` in which puts keep using most of the link while a backlog crosses it."""

from __future__ import annotations

import random
import time

from bench.common.monitor import status
from bench.sites.distant import FIRST, SECOND, DistantSites, distant_sites
from bench.sites.link import TOTAL
from dynamo import Client
from dynamo.bench.results.report import Table, Verdict, digits
from dynamo.bench.results.summary import Json
from dynamo.bench.target import PRODUCTION

MBIT, RTT_S, REPLICAS_MAX = 15, 0.04, 3
SENT_MAX, SLOWER_MAX, START_S = 1.3, 2.0, 10.0


class SteadyLoad:
    """Puts new keys at a fixed rate."""

    def __init__(self, kv: Client, size: int, puts_per_s: float) -> None:
        self._kv, self._value, self._gap_s = kv, random.Random(1).randbytes(size), 1 / puts_per_s
        self._began = time.monotonic()
        self.puts = 0

    def run(self, seconds: float) -> None:
        """Continue for this long, starting with the puts that are overdue."""
        end = time.monotonic() + seconds
        while (due := self._began + self.puts * self._gap_s) < end:
            time.sleep(max(0, due - time.monotonic()))
            self._kv.put(f"steady{self.puts}", self._value, timeout=10)
            self.puts += 1


def _hints(ring: DistantSites) -> int:
    return sum(sum(reply["hints"].values()) for reply in status(ring).values())


def measure(percent: int, nodes: int, size: int, cut_s: float) -> Json:
    """Interrupt a link that is `percent` full, and wait until no hint is left."""
    replicas, bytes_per_s = min(nodes, REPLICAS_MAX), MBIT * 1e6 / 8
    ideal_s = cut_s * percent / (100 - percent)
    with distant_sites(RTT_S, nodes, **PRODUCTION | {"partitions": 16, "n": replicas}) as ring:
        ring.link.send("quiet")
        for _ in range(nodes):
            ring.add_node(site=SECOND)
        ring.set_replicas(replicas, site=SECOND)
        ring.link.send(f"rate {bytes_per_s}")
        with ring.client_in(FIRST) as kv:
            load = SteadyLoad(kv, size, bytes_per_s * percent / 100 / replicas / size)
            load.run(cut_s)
            puts, sent_bytes = load.puts, ring.link.send("count")[TOTAL]
            ring.partition(ring.sites[FIRST], ring.sites[SECOND])
            load.run(cut_s)
            ring.heal()
            began, hints = time.monotonic(), 1
            while hints and time.monotonic() - began < START_S + SLOWER_MAX * ideal_s:
                load.run(1)
                hints = _hints(ring)
            return {
                "percent": percent,
                "ideal_s": ideal_s,
                "took_s": time.monotonic() - began,
                "hints_left": hints,
                "written_bytes": (load.puts - puts) * replicas * size,
                "sent_bytes": ring.link.send("count")[TOTAL] - sent_bytes,
            }


def verdicts(rows: list[Json]) -> list[Verdict]:
    stuck = sum(row["hints_left"] > 0 for row in rows)
    sent = max(row["sent_bytes"] / row["written_bytes"] for row in rows)
    return [
        (not stuck, f"Runs in which a backlog outlasted twice its ideal time under load: {stuck}."),
        (sent <= SENT_MAX, f"Under load, at most {sent:.2f} times the writes was sent (goal 1.3)."),
    ]


def table(rows: list[Json]) -> Table:
    names = [f"load on {MBIT} Mbit/s", "ideal s", "took s", "hints left", "sent"]
    cells = [
        [
            f"{row['percent']}%",
            digits(row["ideal_s"]),
            digits(row["took_s"]),
            f"{row['hints_left']:,}",
            f"{row['sent_bytes'] / row['written_bytes']:.2f}",
        ]
        for row in rows
    ]
    return Table(names, cells)
