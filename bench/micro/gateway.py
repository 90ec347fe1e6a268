"""The gateway's request rate, compared with an empty route: `python -m bench.micro.gateway`.

Both run as one uvicorn process with the same settings. The load generator and three local nodes
share the machine with them, so the CPU time per request is reported as well. Cases alternate, and
each figure is the median of the rounds.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import re
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from itertools import cycle
from pathlib import Path
from statistics import median
from typing import NamedTuple
from urllib.parse import urlsplit

from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route

import dynamo
from dynamo.web.serving import LOOPBACK, listen, serve, url_of

KEYS, BATCH_KEYS = 1_000, 100
VALUE = {"text": "x" * 88}  # 100 bytes of JSON
BUCKET = "/v1/buckets/default"
LENGTH = re.compile(rb"content-length: (\d+)")


class Sample(NamedTuple):
    rate: float
    server_us: float
    nodes_us: float


def serve_empty_route() -> None:
    async def empty(request: Request) -> Response:
        return Response()

    listener = listen(LOOPBACK, 0)
    print(url_of(listener), flush=True)
    serve(Starlette(routes=[Route("/", empty)]), listener)


@contextmanager
def server(*arguments: str) -> Iterator[tuple[int, int]]:
    """Run a Python program that prints its URL, and yield its process id and port."""
    with subprocess.Popen([sys.executable, *arguments], stdout=subprocess.PIPE) as process:
        try:
            assert process.stdout is not None
            yield process.pid, urlsplit(process.stdout.readline().strip()).port or 0
        finally:
            process.terminate()


def cpu_s(*pids: int) -> float:
    threads = [stat for pid in pids for stat in Path(f"/proc/{pid}/task").glob("*/schedstat")]
    return sum(int(stat.read_text().split()[0]) for stat in threads) / 1e9


def encoded(method: str, path: str, value: object = None) -> bytes:
    head = f"{method} {path} HTTP/1.1\r\nHost: localhost\r\n"
    if value is None:
        return f"{head}\r\n".encode()
    body = json.dumps(value)
    head += f"Content-Type: application/json\r\nContent-Length: {len(body)}\r\n"
    return f"{head}\r\n{body}".encode()


async def load(port: int, requests: list[bytes], connections: int, seconds: float) -> int:
    """Keep one request in flight on each connection, and return how many succeeded."""
    until, pending = time.monotonic() + seconds, cycle(requests)

    async def connection() -> int:
        reader, writer = await asyncio.open_connection(LOOPBACK, port)
        count = 0
        while time.monotonic() < until:
            writer.write(next(pending))
            head = await reader.readuntil(b"\r\n\r\n")
            length = LENGTH.search(head)
            body = await reader.readexactly(int(length[1])) if length else b""
            if not head.startswith(b"HTTP/1.1 20") or b'"error"' in body:
                raise RuntimeError(f"a request failed: {head + body!r:.500}")
            count += 1
        writer.close()
        await writer.wait_closed()
        return count

    return sum(await asyncio.gather(*(connection() for _ in range(connections))))


def gateway_cases() -> dict[str, list[bytes]]:
    batches = [
        {"operations": [{"op": "get", "key": str(key + n)} for n in range(BATCH_KEYS)]}
        for key in range(0, KEYS, BATCH_KEYS)
    ]
    return {
        "GET": [encoded("GET", f"{BUCKET}/keys/{key}") for key in range(KEYS)],
        "PUT": [encoded("PUT", f"{BUCKET}/keys/{key}", VALUE) for key in range(KEYS)],
        f"batch of {BATCH_KEYS} gets": [encoded("POST", f"{BUCKET}/batch", x) for x in batches],
    }


def measure(rounds: int, seconds: float, connections: int) -> dict[str, list[Sample]]:
    with dynamo.local(nodes=3) as ring, ring.client(timeout=10, codec="json") as kv:
        kv.put_many(dict.fromkeys(map(str, range(KEYS)), VALUE), raise_on_error=True)
        lists = Path(f"/proc/{os.getpid()}/task").glob("*/children")
        nodes = [int(pid) for path in lists for pid in path.read_text().split()]
        command = ["gateway", "--url", ring.url, "--port", "0", "--timeout", "10"]
        with (
            server("-m", "bench.micro.gateway", "--serve-empty") as empty,
            server("-m", "dynamo", *command) as gateway,
        ):
            cases = {"empty route": (empty, [encoded("GET", "/")])}
            cases |= {name: (gateway, requests) for name, requests in gateway_cases().items()}
            samples: dict[str, list[Sample]] = {name: [] for name in cases}
            for number in range(rounds + 1):  # the first round warms up
                print(f"round {number} of {rounds}", file=sys.stderr)
                for name, ((pid, port), requests) in cases.items():
                    began, own, others = time.monotonic(), cpu_s(pid), cpu_s(*nodes)
                    count = asyncio.run(load(port, requests, connections, seconds))
                    rate = count / (time.monotonic() - began)
                    used = cpu_s(pid) - own, cpu_s(*nodes) - others
                    samples[name].append(Sample(rate, *(1e6 * s / count for s in used)))
    return {name: repeats[1:] for name, repeats in samples.items()}


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=5, choices=range(1, 101), metavar="N")
    parser.add_argument("--seconds", type=float, default=2.0, help="of each case in a round")
    parser.add_argument("--connections", type=int, default=64, choices=range(1, 501), metavar="N")
    parser.add_argument("--serve-empty", action="store_true", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.serve_empty:
        serve_empty_route()
        return
    if not 0 < options.seconds <= 600:
        parser.error("--seconds must be above 0 and at most 600")
    samples = measure(options.rounds, options.seconds, options.connections)
    print(f"{'':18}{'requests/s':>12}{'of empty (range)':>20}{'server CPU':>13}{'node CPU':>13}")
    for name, repeats in samples.items():
        rate, server_us, nodes_us = map(median, zip(*repeats, strict=True))
        shares = [a.rate / b.rate for a, b in zip(repeats, samples["empty route"], strict=True)]
        share = f"{median(shares):.0%} ({min(shares):.0%}-{max(shares):.0%})"
        print(f"{name:18}{rate:12,.0f}{share:>20}{server_us:10,.0f} us{nodes_us:10,.0f} us")


if __name__ == "__main__":
    main()
