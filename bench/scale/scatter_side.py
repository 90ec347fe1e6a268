"""One ring of `scatter`, in a process that imports dynamo from the checkout under test.

It is started as a script with its configuration as the argument. Each line of input names a
measurement, and is answered with a line of JSON.
"""

from __future__ import annotations

import asyncio
import json
import os
import runpy
import sys
import time
from itertools import count
from pathlib import Path
from typing import Any

import dynamo

CHANGE_S = 600.0
DETECTION_S = 3.0  # until the other nodes suspect a killed one
SHARED = runpy.run_path(str(Path(__file__).parents[1] / "compare" / "side.py"))


def rebuild(ring: Any, verb: str) -> float:
    """Kill a node, and return the seconds that it takes to replace or remove it."""
    dead = ring.nodes[0]
    change = {"verb": verb, "node": dead} | ({"by": ring.add_node()} if verb == "replace" else {})
    ring.kill(dead)
    time.sleep(DETECTION_S)
    began = time.monotonic()
    ring.change([change], CHANGE_S)
    return round(time.monotonic() - began, 2)


async def serve(config: dict[str, Any], width: int) -> None:
    from bench.common.machine import cpu_seconds, descendants
    from bench.load import quick
    from dynamo.bench.engine.loops import OK

    async def put(_: int) -> int:
        await kv.put(f"key{next(numbers)}", value)
        return OK

    async def puts() -> dict[str, float]:
        before = {pid: cpu_seconds(pid) for pid in descendants(os.getpid())}
        metrics = await quick.phase(put, load)
        used = [cpu_seconds(pid) - seconds for pid, seconds in before.items()]
        return metrics | {"cpu_us_busiest": metrics["cpu_us_nodes"] * max(used) / sum(used)}

    numbers, value, send = count(), b"v" * config["size"], SHARED["send"]
    load = quick.Config(in_flight=config["in_flight"], seconds=None, ops=config["puts"])
    with dynamo.local(nodes=config["nodes"], auth=False, **config["options"]) as ring:
        if width:
            ring.change([{"verb": "scatter-width", "scatter_width": width}], CHANGE_S)
        async with ring.async_client(timeout=10) as kv:
            send({"module": dynamo.__file__, "url": ring.url})
            while what := (await asyncio.to_thread(sys.stdin.readline)).strip():
                if what == "put":
                    send(await puts())
                else:
                    send(await asyncio.to_thread(rebuild, ring, what))


if __name__ == "__main__":
    SHARED["use_this_harness"]()
    asyncio.run(serve(json.loads(sys.argv[1]), int(sys.argv[2])))
