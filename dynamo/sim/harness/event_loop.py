"""An asyncio event loop that runs on a simulated ring's virtual time.

Only `select` is replaced: it advances the simulation until a callback is ready or a timer is due.
"""

from __future__ import annotations

import asyncio
import selectors
from collections.abc import Sequence
from math import ceil
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from dynamo.sim.harness.ring import Ring

NEVER_MS = 1 << 60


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

    def __init__(self, ring: Ring) -> None:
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


def run_all(ring: Ring, functions: list[tuple[str, Any]], options: dict[str, Any]) -> list[Any]:
    """Run coroutine functions of a client as tasks; the first failure cancels the others."""
    with asyncio.Runner(loop_factory=lambda: VirtualLoop(ring)) as runner:
        loop = runner.get_loop()
        assert isinstance(loop, VirtualLoop)
        ring.loop = loop
        try:
            return runner.run(_together(ring, functions, options))
        finally:
            ring.loop = None


async def _together(
    ring: Ring, functions: list[tuple[str, Any]], options: dict[str, Any]
) -> list[Any]:
    async def act(name: str, function: Any, pause: float) -> Any:
        await asyncio.sleep(pause)
        async with ring._async_client(name, None, options) as kv:
            return await function(kv)

    tasks = [
        asyncio.create_task(act(name, function, ring._rng.randrange(20) / 1000), name=name)
        for name, function in functions
    ]
    try:
        return list(await asyncio.gather(*tasks))
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
