"""Range read latency and repair cost of ordered groups: `python -m bench.micro.groups`.

Two rings of three nodes on disk hold the same group, and one also holds many other keys. A range of
20 keys alternates with a `get_many` of 20 on both. Repair is counted on a simulated ring where a
replica lacks a row.
"""

from __future__ import annotations

import argparse
import random
import time
from collections import Counter
from collections.abc import Callable
from functools import partial
from statistics import median
from typing import Any

import dynamo
from dynamo.core.base import groups, sort_keys
from dynamo.core.base.storage_keys import partition_of_storage_key
from dynamo.core.cluster.ring import full_key, storage_key
from dynamo.core.values import dvv
from dynamo.sim import Ring

PAGE = 20
VALUE = bytes(100)
CHUNK = 50_000
Group = dynamo.Bucket[bytes]
CALLS: dict[str, Callable[[Group, int], list[Any]]] = {
    "get_many": lambda group, at: list(group.get_many(range(at, at + PAGE)).found),
    "range": lambda group, at: [entry.key for entry in group.range(at, limit=PAGE)],
    "reverse": lambda group, at: [
        entry.key for entry in group.range(stop=at + PAGE, reverse=True, limit=PAGE)
    ],
}


def compare(clients: dict[str, dynamo.Client], rows: int, rounds: int) -> None:
    """Time each call on each ring in turn, on random runs of keys, and print the medians."""
    views = {label: kv.bucket("orders").group("ada") for label, kv in clients.items()}
    rng = random.Random(1)
    samples: dict[tuple[str, str], list[float]] = {(x, name): [] for x in views for name in CALLS}
    for _ in range(rounds):
        for label, name in rng.sample(list(samples), len(samples)):
            at, began = rng.randrange(rows - PAGE), time.perf_counter()
            keys = CALLS[name](views[label], at)
            samples[label, name].append(1000 * (time.perf_counter() - began))
            assert sorted(keys) == list(range(at, at + PAGE)), name
    for label in views:
        ms = {name: median(samples[label, name]) for name in CALLS}
        results = (f"{name} {ms[name]:.2f} ms ({ms[name] / ms['get_many']:.2f}x)" for name in ms)
        print(f"{PAGE} of {rows:,} rows, {label}: {', '.join(results)}")


def load_group(kv: dynamo.Client, rows: int) -> None:
    kv.bucket("orders").group("ada").put_many(dict.fromkeys(range(rows), VALUE), w="all").check()


def load_others(kv: dynamo.Client, numbers: range) -> None:
    for first in numbers[::CHUNK]:
        chunk = range(first, min(first + CHUNK, numbers.stop))
        kv.put_many({f"k{i}": VALUE for i in chunk}, context=None).check()
        print(f"  loaded {chunk.stop:,} other keys", end="\r", flush=True)
    print()


def measure_reads(rows: int, others: int, rounds: int) -> None:
    local = partial(dynamo.local, 3, durability="interval", auth=False)
    with (
        local() as empty,
        local() as full,
        empty.client(timeout=10) as a,
        full.client(timeout=10) as b,
    ):
        load_group(a, rows)
        load_group(b, rows)
        with full.client(timeout=10) as loader:
            load_others(loader, range(others))
        full.wait_converged(timeout=300)
        compare({"no other keys": a, f"{others:,} other keys": b}, rows, rounds)


def repair_cost(keys: list[bytes]) -> str:
    """Store `keys` on two replicas, except for one row on one, and count what repairs it."""
    with Ring(2) as ring:
        nodes = [host.node for host in ring.world.hosts.values() if host.node is not None]
        before = sum((node.stats for node in nodes), Counter[str]())
        for number, full in enumerate(keys):
            row_key = storage_key(full, ring.world.config.partitions)
            obj = dvv.encode([(b"%012d" % number, 1, [(b"%016d" % number, 0, 1, 0, VALUE)])])
            for node in nodes[number == len(keys) // 2 :]:
                node.replica.merge(partition_of_storage_key(row_key), row_key, obj, [])
        nodes[0].components.exchange.hurry_all()
        while nodes[0].replica.keys < len(keys):
            ring.advance(0.1)
        ring.advance(5)
        cost = sum((node.stats for node in nodes), Counter[str]()) - before
    size = cost["compare_bytes"] + cost["exchange_bytes"]
    return f"{size / 1000:,.0f} kB, pages: {cost['exchange_pages']}"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rows", type=int, default=10_000, help="keys in the group")
    parser.add_argument("--others", type=int, default=1_000_000, help="other keys in the ring")
    parser.add_argument("--rounds", type=int, default=500, help="calls of each kind; 0 for none")
    args = parser.parse_args()
    if args.rows <= PAGE:
        parser.error(f"--rows must be above {PAGE}")
    for name, head in (
        ("plain keys", full_key(b"orders", b"ada")),
        ("a group", groups.prefix(b"orders", b"ada")),
    ):
        cost = repair_cost([head + sort_keys.encode(number) for number in range(args.rows)])
        print(f"repairing 1 of {args.rows:,} rows, {name}: {cost}", flush=True)
    if args.rounds > 0:
        measure_reads(args.rows, args.others, args.rounds)


if __name__ == "__main__":
    main()
