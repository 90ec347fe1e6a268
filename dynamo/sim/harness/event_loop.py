"""An asyncio event loop that runs on a simulated ring's virtual time.

Only `select` is replaced: it advances the simulation until a callback is ready or a timer is due.
"""

from __future__ import annotations

import asyncio
import random
import selectors
from collections.abc import Callable, Sequence
from math import ceil
from typing import Any

from dynamo.client.api.aio import AsyncClient
from dynamo.sim.runs.application_ring import SimulatedCluster

Connect = Callable[[str], AsyncClient]  # creates the client of the function with this name


class _Selector(selectors.SelectSelector):
    """A selector that waits only for virtual time."""

    loop: VirtualLoop

    def select(self, timeout: float | None = None) -> list[Any]:
        if timeout is None or timeout > 0:
            self.loop.pass_time(timeout)
        return []


class VirtualLoop(asyncio.SelectorEventLoop):
    """The loop of one `run_async`."""

    _ready: Sequence[Any]

    def __init__(self, ring: SimulatedCluster) -> None:
        selector = _Selector()
        selector.loop = self
        self.ring = ring
        super().__init__(selector)

    def time(self) -> float:
        """Virtual seconds."""
        return self.ring.world.now_ms / 1000

    def pass_time(self, seconds: float | None) -> None:
        """Advance the simulation until a callback is ready or `seconds` have passed."""
        world = self.ring.world
        if seconds is None:
            while not self._ready:
                if not any(getattr(client, "busy", False) for client in world.clients.values()):
                    raise RuntimeError(
                        "deadlock, every task is waiting: in a simulated ring "
                        "only its clients, asyncio.sleep and other tasks can wake a task, "
                        "not threads or sockets"
                    )
                world.turn()
            return
        until_ms = world.now_ms + max(1, ceil(round(seconds * 1000, 6)))
        while not self._ready and world.tick_until(until_ms):
            pass


def is_loop_running() -> bool:
    """Whether this thread is inside an event loop."""
    try:
        return asyncio.get_running_loop().is_running()
    except RuntimeError:
        return False


def run_all(
    loop: VirtualLoop, functions: list[tuple[str, Any]], connect: Connect, rng: random.Random
) -> list[Any]:
    """Run coroutine functions of a client as tasks; the first failure cancels the others."""
    with asyncio.Runner(loop_factory=lambda: loop) as runner:
        return runner.run(_gather(functions, connect, rng))


async def _gather(
    functions: list[tuple[str, Any]], connect: Connect, rng: random.Random
) -> list[Any]:
    async def act(name: str, function: Any, pause: float) -> Any:
        await asyncio.sleep(pause)
        async with connect(name) as kv:
            return await function(kv)

    tasks = [
        asyncio.create_task(act(name, function, rng.randrange(20) / 1000), name=name)
        for name, function in functions
    ]
    try:
        return list(await asyncio.gather(*tasks))
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
