"""`scale`: CPU, throughput, memory and restart time, by ring size, data size and engine.

Each ring has production defaults and is filled directly. Gets are uniform over the loaded keys,
and puts add new keys. The nodes share this machine's cores, so compare ring sizes by CPU time.
"""

from __future__ import annotations

import random
import time
from dataclasses import dataclass
from itertools import count

import dynamo
from bench.common import bulk
from bench.common.machine import memory_mb
from bench.common.monitor import pids_of
from bench.load import quick
from dynamo.bench.engine.loops import OK, run_interruptible
from dynamo.bench.engine.pool import Progress
from dynamo.bench.results.document import document
from dynamo.bench.results.report import Report, Table, compose, digits, others_busy
from dynamo.bench.results.summary import Json
from dynamo.bench.target import PRODUCTION
from dynamo.bench.workloads.values import CorruptValue
from dynamo.embedded.ring import LocalRing
from dynamo.storage.engines import engine_of


@dataclass(frozen=True)
class Config:
    nodes: tuple[int, ...] = (3, 6, 12)
    keys: tuple[int, ...] = (100_000, 1_000_000)
    engines: tuple[str, ...] = ("auto",)
    durability: str = "fsync"
    in_flight: int = 64
    size: int = 100
    seconds: float = 4.0
    repeats: int = 3


def run(config: Config, progress: Progress) -> Json:
    if config.durability == "memory":
        raise ValueError("scale restarts nodes, so it needs --durability fsync or interval")
    shapes = [(nodes, config.keys[0]) for nodes in config.nodes]
    shapes += [(config.nodes[0], keys) for keys in config.keys[1:]]
    about = "{durability}, {in_flight} in flight, {size} B; medians of {repeats} x {seconds:g} s"
    rings = [_measure(config, *shape, x, progress) for shape in shapes for x in config.engines]
    return document("scale", config, about=about.format(**vars(config)), rings=rings)


def _measure(config: Config, nodes: int, keys: int, engine: str, progress: Progress) -> Json:
    label = f"{nodes} nodes, {keys:,} keys"
    progress(f"{label}: Starting", 0.0)
    with dynamo.local(
        nodes, durability=config.durability, engine=engine, auth=False, **PRODUCTION
    ) as ring:
        bulk.fill(ring, keys, config.size, progress)
        progress(f"{label}: Building Merkle trees", 0.3)
        bulk.start_all(ring)
        bulk.await_trees(ring)
        progress(f"{label}: Measuring", 0.6)
        measured = run_interruptible(_throughput(ring, config, keys))
        measured |= {"nodes": nodes, "keys": keys, "memory_mb": max(memory_mb(pids_of(ring)))}
        data = ring.path / ring.nodes[0] / "data"
        measured |= {"engine": engine_of(data)}
        progress(f"{label}: Restarting a node", 0.9)
        # The crash comes first, while the write-ahead log still holds the puts.
        for name, halt in (("crash_restart_s", ring.kill), ("restart_s", ring.stop)):
            node = ring.nodes[0 if name == "restart_s" else -1]
            halt(node)
            began = time.monotonic()
            ring.start(node)
            measured[name] = round(time.monotonic() - began, 2)
    return measured


async def _throughput(ring: LocalRing, config: Config, keys: int) -> Json:
    rng, new, value = random.Random(1), count(keys), b"v" * config.size
    loop = quick.Config(in_flight=config.in_flight, seconds=config.seconds)

    async def get(_: int) -> int:
        if await kv.get(key := bulk.key_of(rng.randrange(keys))) != value:
            raise CorruptValue(f"{key} does not have the value that was loaded")
        return OK

    async def put(_: int) -> int:
        await kv.put(bulk.key_of(next(new)), value)
        return OK

    async with ring.async_client(timeout=10) as kv:
        return {
            name: quick.medians([await quick.phase(call, loop) for _ in range(config.repeats)])
            for name, call in (("get", get), ("put", put))
        }


def report(result: Json) -> Report:
    names = ["engine", "nodes", "keys", "CPU µs/put", "CPU µs/get", "puts/s", "gets/s", "memory MB"]
    rows = [
        [ring.get("engine", "rocksdb"), f"{ring['nodes']}", f"{ring['keys']:,}"]
        + [digits(ring[op][name]) for name in ("cpu_us_nodes", "ops_s") for op in ("put", "get")]
        + [digits(ring[name]) for name in ("memory_mb", "restart_s", "crash_restart_s")]
        for ring in result["rings"]
    ]
    notes = [
        "CPU is the total of all nodes. Memory is the resident size of the largest node.",
        "A restart lasts from launching a node until it is ready and its peers see it as up.",
    ]
    table = Table([*names, "restart s", "after SIGKILL"], rows, 0)
    return compose(result, others_busy([result]), [table], notes)
