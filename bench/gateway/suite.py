"""`gateway`: the Redis listener beside the HTTP gateway, the native client and Redis.

One gateway process serves both protocols from the same keys. The native client has its own bucket,
because a put needs a second round trip if another process wrote the key last.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import AsyncExitStack, asynccontextmanager
from dataclasses import dataclass
from statistics import median
from typing import Any, NamedTuple

import dynamo
from bench.common.deployed import DYNAMO, deployed
from bench.common.machine import cpu_seconds
from bench.gateway.clients import BUCKET, HttpClient, RespClient
from bench.gateway.load import BATCH_KEYS, Dataset
from bench.peers import redis
from bench.peers.servers import HOST, PeerFailed, absent, ports, servers, versions
from dynamo.bench.engine.pool import Progress
from dynamo.bench.results.document import document
from dynamo.bench.results.hdr import rank
from dynamo.bench.results.report import Report, Table, Verdict, compose, digits, others_busy
from dynamo.bench.results.summary import Json
from dynamo.embedded.processes import _environment

NODES = 3
IN_FLIGHT = 16
RATIO_MIN = 2.0  # of the listener's requests per CPU second to the HTTP gateway's
TIMEOUT_S = 10
HANG_S = 300  # allows for reading all keys back
NAMES = {
    "listener": "Redis listener",
    "pipelined": "Redis listener, pipelined",
    "http": "HTTP gateway",
    "native": "native client",
    "redis": "Redis",
}
OPERATIONS = {
    "get": ("listener", "http", "pipelined", "native", "redis"),
    "set": ("listener", "http", "pipelined", "native", "redis"),
    "increment": ("listener", "redis"),  # the others have CRDT counters, which do different work
    "batch": ("http",),
}


@dataclass(frozen=True)
class Config:
    durability: str = "fsync"
    keys: int = 500
    size: int = 100
    seconds: float = 0.5
    repeats: int = 5


class Contender(NamedTuple):
    clients: list[Any]  # one for each request in flight
    data: Dataset
    server_pids: list[int]
    node_pids: list[int]

    def cpu_s(self) -> dict[str, float]:
        return {
            "client_us": time.process_time(),
            "server_us": sum(map(cpu_seconds, self.server_pids)),
            "nodes_us": sum(map(cpu_seconds, self.node_pids)),
        }


class Case(NamedTuple):
    operation: str
    in_flight: int
    contender: str


def run(config: Config, progress: Progress) -> Json:
    if config.keys < BATCH_KEYS:
        raise ValueError(f"--keys must be at least {BATCH_KEYS}, the size of a batch")
    no_redis = absent([("redis-server", "apt-get install redis-server")], [])
    samples = asyncio.run(_rounds(config, not no_redis, progress))
    cells = [case._asdict() | _summary(each) for case, each in samples.items()]
    ratios = {operation: _ratio(samples, operation) for operation in ("get", "set")}
    about = (
        f"one gateway worker and {NODES} nodes with durability {config.durability}; "
        f"{config.keys:,} keys of {config.size} B; {config.repeats} x {config.seconds:g} s"
    )
    good = all(ratio["median"] >= RATIO_MIN for ratio in ratios.values())
    result = document("gateway", config, about=about, cells=cells, ratios=ratios, good=good)
    result["versions"] |= versions()
    return result | {"no_redis": no_redis}


@asynccontextmanager
async def _contenders(config: Config, with_redis: bool) -> AsyncIterator[dict[str, Contender]]:
    async with AsyncExitStack() as stack:

        async def connect(kind: type, port: int) -> list[Any]:
            streams = [await asyncio.open_connection(HOST, port) for _ in range(IN_FLIGHT)]
            for _, writer in streams:
                stack.callback(writer.close)
            return [kind(*each) for each in streams]

        ring = stack.enter_context(deployed(NODES, config.durability, secure=False))
        group = stack.enter_context(servers("gateway"))
        http_port, listener_port, redis_port = ports(3)
        command = [*DYNAMO, "gateway", "--url", ring.url, "--timeout", str(TIMEOUT_S)]
        command += ["--port", str(http_port), "--redis-port", str(listener_port)]
        group.launch("gateway", [*command, "--redis-db", f"0={BUCKET}"], _environment())
        group.await_true("the gateway", lambda: bool(redis.info(listener_port)))
        shared = Dataset(config.keys, config.size), group.pids, ring.pids
        connections = await connect(RespClient, listener_port)
        client = dynamo.connect_async(ring.url, key="", timeout=TIMEOUT_S, codec="raw")
        native = [await stack.enter_async_context(client)] * IN_FLIGHT
        contenders = {
            "listener": Contender(connections, *shared),
            "pipelined": Contender(connections[:1] * IN_FLIGHT, *shared),
            "http": Contender(await connect(HttpClient, http_port), *shared),
            "native": Contender(native, Dataset(config.keys, config.size), [], ring.pids),
        }
        if with_redis:
            redis.launch(group, [redis_port], 0, config.durability)
            group.await_true("redis", lambda: bool(redis.info(redis_port)))
            data = Dataset(config.keys, config.size)
            connections = await connect(RespClient, redis_port)
            contenders["redis"] = Contender(connections, data, group.pids[-1:], [])
        yield contenders


def _cases() -> Iterator[Case]:
    for operation, names in OPERATIONS.items():
        for in_flight in (1, IN_FLIGHT):
            for name in names:
                if in_flight > 1 or (name != "pipelined" and operation != "batch"):
                    yield Case(operation, in_flight, name)


async def _rounds(config: Config, with_redis: bool, progress: Progress) -> dict[Case, list[Json]]:
    """Measure every case in each round, in an order that reverses. Round 0 is the warm-up."""
    progress("Starting", 0)
    async with _contenders(config, with_redis) as contenders:
        samples = {case: list[Json]() for case in _cases() if case.contender in contenders}
        for name, contender in contenders.items():
            await contender.data.once_per_key("set", contender.clients)
            if name in OPERATIONS["increment"]:
                await contender.data.once_per_key("increment", contender.clients)
        for number in range(config.repeats + 1):
            progress("Measuring", number / (config.repeats + 1))
            seconds = config.seconds if number else config.seconds / 5
            for case in samples if number % 2 else reversed(samples):
                samples[case].append(await _measure(case, contenders[case.contender], seconds))
    return {case: each[1:] for case, each in samples.items()}


async def _measure(case: Case, contender: Contender, seconds: float) -> Json:
    clients, data = contender.clients, contender.data
    try:
        async with asyncio.timeout(seconds + HANG_S):
            began, before = time.perf_counter(), contender.cpu_s()
            latencies = await data.closed_loop(case.operation, clients[: case.in_flight], seconds)
            elapsed, after = time.perf_counter() - began, contender.cpu_s()
            if case.operation == "set":
                await data.once_per_key("get", clients)
    except (OSError, EOFError) as error:
        raise PeerFailed(f"{NAMES[case.contender]} did not respond: {error!r}") from error
    latencies.sort()
    requests = len(latencies)
    return {
        "requests_s": requests / elapsed,
        "p50_ms": 1e3 * median(latencies),
        "p99_ms": 1e3 * latencies[rank(99, requests) - 1],
        **{name: 1e6 * (after[name] - before[name]) / requests for name in after},
    }


def _summary(samples: list[Json]) -> Json:
    medians = {name: median(each[name] for each in samples) for name in samples[0]}
    return medians | {"rounds": samples}


def _ratio(samples: dict[Case, list[Json]], operation: str) -> Json:
    """Compare the listener's requests per CPU second with the HTTP gateway's in each round."""
    http, listener = (samples[Case(operation, IN_FLIGHT, name)] for name in ("http", "listener"))
    ratios = [a["server_us"] / b["server_us"] for a, b in zip(http, listener, strict=True)]
    return {"median": median(ratios), "min": min(ratios), "max": max(ratios)}


def report(result: Json) -> Report:
    verdicts: list[Verdict] = []
    for operation, ratio in result["ratios"].items():
        is_met = ratio["median"] >= RATIO_MIN
        text = (
            f"{operation.capitalize()}s, {IN_FLIGHT} in flight: the listener serves "
            f"{ratio['median']:.2f} times the HTTP gateway's requests per CPU second "
            f"({ratio['min']:.2f} to {ratio['max']:.2f}). The goal of {RATIO_MIN:g} is "
        )
        verdicts.append((is_met, text + ("met." if is_met else "missed.")))
    notes = [
        "Every reply was checked, and the keys were read back after each measurement of sets.",
        "The server is the gateway or Redis. Only the server counts in requests per CPU second, so "
        "compare with Redis in the last column, which includes the nodes.",
        "The client is the load generator, one Python process, which can limit the request rate. "
        "For the native client, it does the work of the gateway's own client.",
        f"Pipelined requests share one connection. A batch is one request with {BATCH_KEYS} gets.",
        _redis_note(result),
    ]
    tables = [_table(result["cells"], in_flight) for in_flight in (1, IN_FLIGHT)]
    return compose(result, verdicts + others_busy([result]), tables, notes)


def _redis_note(result: Json) -> str:
    if result["no_redis"]:
        return f"Redis was skipped, because it is {result['no_redis']}."
    durability = result["config"]["durability"]
    log = f"appendfsync {redis.SYNCS[durability]}" if durability != "memory" else "no persistence"
    return f"Redis is one server without replicas, with {log}. The ring stores {NODES} replicas."


def _table(cells: list[Json], in_flight: int) -> Table:
    rows = []
    for cell in (cell for cell in cells if cell["in_flight"] == in_flight):
        server_us, nodes_us = cell["server_us"], cell["nodes_us"]
        numbers = [cell[name] for name in ("requests_s", "p50_ms", "p99_ms", "client_us")]
        numbers += [server_us, nodes_us, server_us and 1e6 / server_us]
        numbers.append(1e6 / (server_us + nodes_us))
        texts = [digits(number) if number else "-" for number in numbers]
        rows.append([cell["operation"], NAMES[cell["contender"]], *texts])
    names = ["req/s", "p50 ms", "p99", "client µs", "server µs", "nodes µs", "req/CPU s"]
    return Table(["", f"{in_flight} in flight", *names, "with nodes"], rows, 2)
