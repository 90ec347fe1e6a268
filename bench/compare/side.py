"""One side of a comparison: a process that runs this harness on another checkout's dynamo.

It is started as a script with the configuration as its argument, and prints one line of JSON
results for each line of input.
"""

from __future__ import annotations

import asyncio
import json
import sys
from contextlib import ExitStack
from itertools import count
from pathlib import Path
from time import thread_time

import dynamo

METRICS = ("ops_s", "p50_ms", "p99_ms", "cpu_us", "cpu_us_nodes")


def use_this_harness() -> None:
    """Take `bench` and `dynamo.bench` from here, so that both sides are measured the same way."""
    root, own = Path(__file__).resolve().parents[2], dynamo.__path__
    dynamo.__path__ = [str(root / "dynamo")]
    __import__("dynamo.bench")
    dynamo.__path__ = own
    sys.path.insert(0, str(root))
    __import__("bench")
    del sys.path[0]  # worker processes inherit the path, and must import the other dynamo


def send(message: object) -> None:
    print(json.dumps(message), flush=True)


async def measure_ring(
    nodes: int, durability: str, in_flight: int, size: int, seconds: float
) -> None:
    """Use one ring and client throughout, since startup varies more than the effect sought."""
    from bench.load import quick

    config = quick.Config(nodes, durability, in_flight, size, seconds / 2)
    with dynamo.local(nodes=nodes, durability=durability, auth=False) as ring:
        async with ring.async_client() as kv:
            send({"module": dynamo.__file__})
            turns = count()
            while await asyncio.to_thread(sys.stdin.readline):
                phases = await quick.puts_and_gets(kv, config, f"turn-{next(turns)}")
                send({f"{op} {name}": phases[op][name] for op in phases for name in METRICS})


def measure_calls(nodes: int, durability: str, size: int, seconds: float) -> None:
    """Measure one ring without authentication, and one with it."""
    from bench.common.deployed import deployed
    from bench.compare.calls import SingleCalls

    with ExitStack() as stack:
        callers = {}
        for prefix, secure in (("", False), ("authenticated ", True)):
            ring = stack.enter_context(deployed(nodes, durability, secure))
            kv = stack.enter_context(dynamo.connect(ring.url, key=ring.key, timeout=10))
            callers[prefix] = SingleCalls(kv, size, ring.pids)
        send({"module": dynamo.__file__})
        for _ in sys.stdin:
            metrics = {prefix: calls.measure(seconds / 2) for prefix, calls in callers.items()}
            send({p + name: value for p in metrics for name, value in metrics[p].items()})


def measure_components(only: str, seconds: float) -> None:
    from bench.micro.components import all_cases, on_disk, timed

    send({"module": dynamo.__file__})
    for _ in sys.stdin:
        chosen = [piece for piece in all_cases() if only in piece[0] and not on_disk(piece[0])]
        each_s = seconds / max(1, len(chosen))
        send({f"{name} us": timed(f, n, each_s, thread_time)["best_us"] for name, n, f in chosen})


if __name__ in ("__main__", "__mp_main__"):  # the latter in a worker process
    use_this_harness()
if __name__ == "__main__":
    given = json.loads(sys.argv[1])
    if given["what"] == "ring":
        names = ("nodes", "durability", "in_flight", "size", "seconds")
        asyncio.run(measure_ring(*(given[name] for name in names)))
    elif given["what"] == "calls":
        measure_calls(*(given[name] for name in ("nodes", "durability", "size", "seconds")))
    else:
        measure_components(given["only"], given["seconds"])
