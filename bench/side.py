"""One of two checkouts under comparison, in a process of its own: see `bench.compare`.

Its dynamo is that of the checkout; bench is always the one that compares, so both are measured
alike. Reads "go" lines, answers each with one line of JSON: figure -> value.
"""

from __future__ import annotations

import asyncio
import json
import sys
from itertools import count
from time import thread_time
from typing import Any

import dynamo
from bench import quick


async def answer_of_ring(trial: dict[str, Any]) -> None:
    """Puts of new keys, then gets, in a closed loop, whenever asked.

    One ring and one client for all turns: what starting and connecting cost differs by more from
    turn to turn than what is looked for.
    """
    load = quick.Load(
        nodes=trial["nodes"],
        durability=trial["durability"],
        in_flight=trial["in_flight"],
        size=trial["size"],
        seconds=trial["seconds"] / 2,
        ops=None,
        repeats=1,
    )
    with dynamo.local(nodes=load.nodes, durability=load.durability) as ring:
        async with ring.async_client() as kv:
            tell({"dynamo": dynamo.__file__})
            for turn in count():
                if not await asyncio.to_thread(sys.stdin.readline):
                    return
                found = await quick.puts_and_gets(kv, load, f"turn-{turn}")
                tell(
                    {
                        f"{op} {name}": figures[name]
                        for op, figures in found.items()
                        for name in ("ops_s", "p50_ms", "p99_ms", "cpu_us")
                        if figures[name] > 0
                    }
                )


def figures_of_pieces(trial: dict[str, Any]) -> dict[str, float]:
    """The best time of every piece that is asked for; a disk is too noisy for this."""
    # Not for rings: pieces are of the inside, which another checkout may not have like this one.
    from bench.micro import components as micro

    pieces = [
        piece
        for piece in micro.pieces()
        if trial["only"] in piece[0] and not micro.on_disk(piece[0])
    ]
    seconds = trial["seconds"] / max(1, len(pieces))
    return {
        f"{name} us": micro.timed(call, per_call, seconds, thread_time)["best_us"]
        for name, per_call, call in pieces
    }


def tell(found: dict[str, Any]) -> None:
    print(json.dumps(found), flush=True)


def main() -> None:
    trial = json.loads(sys.stdin.readline())
    if trial["what"] == "ring":
        asyncio.run(answer_of_ring(trial))
        return
    tell({"dynamo": dynamo.__file__})
    for _ in sys.stdin:
        tell(figures_of_pieces(trial))


if __name__ == "__main__":
    main()
