"""Samples the state of a local ring's nodes during a benchmark."""

from __future__ import annotations

import threading
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import chain

from bench.common.machine import memory_mb
from dynamo.admin.transport import AdminTransport
from dynamo.bench.results.summary import Json
from dynamo.client.calls.converged import latest_owners
from dynamo.core.cluster import planner
from dynamo.embedded.ring import LocalRing
from dynamo.net.addresses import Address

EVERY_S, QUERY_TIMEOUT_S = 0.5, 2.0
COUNTERS = (
    *("read_repairs", "read_repairs_own", "conflicts", "hints_created", "hints_delivered"),
    *("stood_in", "hedged", "overloaded", "exchange_pages", "exchange_pulled", "exchange_pushed"),
)


def addresses_of(ring: LocalRing) -> dict[str, Address]:
    return {name: ring._process(name).client for name in ring.nodes}


def pids_of(ring: LocalRing) -> list[int]:
    return [ring._process(name).pid for name in ring.nodes]


def status(ring: LocalRing, what: str = "status") -> dict[str, Json]:
    return AdminTransport().status(addresses_of(ring), what, QUERY_TIMEOUT_S)


def owners_of(ring: LocalRing) -> list[tuple[str, ...]]:
    return latest_owners(list(AdminTransport().ring(addresses_of(ring), 5.0).values()))


@contextmanager
def monitoring(ring: LocalRing, start: float, ask_s: float = 0.4) -> Iterator[Json]:
    """Collect `samples`, and finally the increase of `counters`, which a restart understates."""
    metrics: Json = {"every_s": EVERY_S, "samples": []}
    nodes, pids, admin, stop = (
        addresses_of(ring),
        pids_of(ring),
        AdminTransport(),
        threading.Event(),
    )

    def sample() -> None:
        while not stop.wait(EVERY_S):
            replies = admin.status(nodes, "status", ask_s).values()
            point = {
                "at_s": round(time.monotonic() - start, 2),
                "answering": len(replies),
                "memory_mb": max(memory_mb(pids), default=0.0),
                "dead": sum(list(a["peers"].values()).count("down") for a in replies),
                "hints": sum(sum(a["hints"].values()) for a in replies),
                "pending": sum(a["pending"] for a in replies),
            }
            metrics["samples"].append(point)

    def counters() -> Counter[tuple[str, str]]:
        stats = {node: reply["stats"] for node, reply in status(ring).items()}
        return Counter({(node, n): stats[node].get(n, 0) for node in stats for n in COUNTERS})

    before, thread = counters(), threading.Thread(target=sample, daemon=True)
    thread.start()
    try:
        yield metrics
    finally:
        stop.set()
        thread.join()
    increase = counters() - before
    metrics["counters"] = {name: sum(increase[node, name] for node in nodes) for name in COUNTERS}


def balance(ring: LocalRing) -> Json:
    """Return the replicas per node, and how many the planner would move for one more node."""
    owners = owners_of(ring)
    counts = Counter(chain(*owners))
    planned = planner.plan(owners, dict.fromkeys([*ring.nodes, "joining"], ("", 1)), len(owners[0]))
    return {
        "copies_by_node": {name: counts[name] for name in ring.nodes},
        "max_over_mean": round(max(counts.values()) * len(ring.nodes) / counts.total(), 4),
        "join": {
            "copies_moved": sum(len({*b} - {*a}) for a, b in zip(owners, planned, strict=True)),
            "to_the_new_node": sum("joining" in names for names in planned),
            "ideal": round(counts.total() / (len(ring.nodes) + 1), 1),
            "of": counts.total(),
        },
    }
