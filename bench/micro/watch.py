"""The cost of watch on three local nodes: `python -m bench.micro.watch`.

latency   from the return of a put to the watcher's entry, compared with a get
idle      node CPU with many watchers on unchanged keys and groups, compared with none
puts      node CPU per put while another key is watched, compared with a ring without watchers
"""

from __future__ import annotations

import argparse
import asyncio
import os
import time
from collections.abc import AsyncIterator
from contextlib import AsyncExitStack, asynccontextmanager
from functools import partial
from pathlib import Path
from statistics import median, quantiles
from typing import Any

import dynamo
from dynamo.embedded.ring import LocalRing

GROUP_KEYS = 10_000
IDLE_GROUP_KEYS = 20
PUT_KEYS = 500


def children() -> set[str]:
    """The ids of this process's children, which are the nodes."""
    lists = Path(f"/proc/{os.getpid()}/task").glob("*/children")
    return {pid for path in lists for pid in path.read_text().split()}


def cpu_s(pids: set[str]) -> float:
    """The mean CPU time of these processes."""
    threads = [stat for pid in pids for stat in Path(f"/proc/{pid}/task").glob("*/schedstat")]
    return sum(int(stat.read_text().split()[0]) for stat in threads) / 1e9 / len(pids)


async def arrival(watch: dynamo.AsyncWatch[Any], value: object) -> float:
    """The time at which the watch delivers `value`."""
    while (await anext(watch)).value != value:
        pass
    return time.perf_counter()


async def latency(ring: LocalRing, rounds: int, grouped: bool) -> None:
    async with ring.async_client(timeout=10) as one, ring.async_client(timeout=10) as other:
        writer = one.group("g") if grouped else one
        watch = other.group("g").watch() if grouped else other.watch("k")
        if grouped:
            await writer.put_many(dict.fromkeys(range(GROUP_KEYS), "row"), raise_on_error=True)
        for _ in range(GROUP_KEYS if grouped else 1):
            await anext(watch)
        await watch.poll(1)
        gets, delays = [], []
        for number in range(rounds):
            arrived = asyncio.create_task(arrival(watch, number))
            await asyncio.sleep(0.005)
            await writer.get("k")  # so that the timed get does not pay for waking idle processes
            began = time.perf_counter()
            await writer.get("k")
            gets.append(time.perf_counter() - began)
            await writer.put("k", number)
            returned = time.perf_counter()
            delays.append(await arrived - returned)
    what = f"a group of {GROUP_KEYS:,} keys" if grouped else "one key"
    print(
        f"latency, {what}: median {median(delays) * 1e3:.2f} ms, get {median(gets) * 1e3:.2f} ms, "
        f"ratio {median(delays) / median(gets):.1f} (target: at most 3); "
        f"slowest {max(delays) * 1e3:.1f} ms"
    )


@asynccontextmanager
async def watchers(ring: LocalRing, count: int, clients: int) -> AsyncIterator[None]:
    """Keep `count` watchers waiting, each on its own key or, for every second one, group."""
    async with AsyncExitStack() as stack:
        connect = partial(ring.async_client, timeout=10)
        kvs = [await stack.enter_async_context(connect()) for _ in range(clients)]
        tasks, targets = [], []
        for number in range(count):
            kv, key = kvs[number % clients], f"idle:{number}"
            bucket = kv.group(key) if number % 2 else kv
            if number % 2:
                await bucket.put_many(dict.fromkeys(range(IDLE_GROUP_KEYS), 0), raise_on_error=True)
            watch = bucket.watch(None if number % 2 else key)
            await anext(watch)
            tasks.append(asyncio.create_task(arrival(watch, "done")))
            targets.append((bucket, key))
        yield
        for bucket, key in targets:
            await bucket.put(key, "done")
        await asyncio.wait_for(asyncio.gather(*tasks), 30)  # all of them were still watching


async def idle(ring: LocalRing, count: int, clients: int, seconds: float) -> None:
    async def load(seconds: float) -> float:
        before = cpu_s(children())
        await asyncio.sleep(seconds)
        return (cpu_s(children()) - before) / seconds

    await asyncio.to_thread(ring.wait_converged, 120)
    without = await load(seconds / 6)
    async with watchers(ring, count, clients):
        print(
            f"idle, {count:,} watchers in {clients:,} clients: {await load(seconds):.1%} of a core "
            f"per node, {without:.1%} without (target for 1,000: under 5%)"
        )


async def puts(ring: LocalRing, rounds: int) -> None:
    async def cost_us(kv: dynamo.AsyncClient, pids: set[str]) -> float:
        before = cpu_s(pids)
        items = {f"k{i}": i for i in range(PUT_KEYS)}
        await kv.put_many(items, w="all", timeout=10, raise_on_error=True)
        return (cpu_s(pids) - before) / PUT_KEYS * 1e6

    plain = children()
    with dynamo.local(nodes=3, auth=False) as other:
        watched = children() - plain
        async with ring.async_client() as a, other.async_client() as b, watchers(other, 1, 1):
            pairs = [(await cost_us(a, plain), await cost_us(b, watched)) for _ in range(rounds)]
    without, beside = map(median, zip(*pairs, strict=True))
    low, middle, high = quantiles([b / a for a, b in pairs], n=4)
    print(
        f"puts: {without:.1f} us of CPU per node, {beside:.1f} us while another key is watched; "
        f"paired ratio {middle:.2f}, quartiles {low:.2f} to {high:.2f}"
    )


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--only", choices=("latency", "idle", "puts"), help="run one part")
    parser.add_argument("--rounds", type=int, default=300, help="latency samples")
    parser.add_argument("--watchers", type=int, default=1_000, help="idle watchers")
    parser.add_argument("--clients", type=int, default=50, help="clients that share them")
    parser.add_argument("--seconds", type=float, default=30, help="length of the idle measurement")
    args = parser.parse_args()
    if min(args.rounds, args.watchers, args.clients, args.seconds) <= 0:
        parser.error("all numbers must be above 0")
    for part in [args.only] if args.only else ["latency", "idle", "puts"]:
        with dynamo.local(nodes=3, auth=False) as ring:
            if part == "latency":
                for grouped in (False, True):
                    asyncio.run(latency(ring, args.rounds, grouped))
            elif part == "idle":
                asyncio.run(idle(ring, args.watchers, args.clients, args.seconds))
            else:
                asyncio.run(puts(ring, 2 + args.rounds // 5))


if __name__ == "__main__":
    main()
