"""The driver and the clock with which simulated clients run the production call flows."""

from __future__ import annotations

from contextlib import nullcontext
from typing import Any

from dynamo.client.calls.batch import Flow
from dynamo.client.calls.call_context import DEFAULT_READ, CallContext, ReadArgs, ValueCoder
from dynamo.client.causality.context_cache import ContextCache, SharedContexts
from dynamo.client.merge import union
from dynamo.client.options import Options
from dynamo.client.protocol.engine import Engine
from dynamo.client.protocol.metrics import ClientMetrics
from dynamo.client.protocol.op import Op
from dynamo.core.base import messages as m
from dynamo.sim.clients.caller import Caller
from dynamo.sim.clients.client_profiles import OWN_LEVELS, Levels
from dynamo.sim.cluster.world import World

STRICT_READ = ReadArgs(r="quorum", pr="quorum", sloppy=False)


class WorldClock:
    """The time of a simulated world."""

    def __init__(self, world: World) -> None:
        self._world = world

    def now_ms(self) -> int:
        return self._world.now_ms

    def until_ms(self, timeout_ms: int) -> int:
        return self._world.now_ms + timeout_ms

    def wall_ms(self) -> int:
        raise AssertionError("only the nodes of a world have wall clocks")


class SingleCaller:
    """The context caches of a client with one caller."""

    def __init__(self) -> None:
        self.shared = SharedContexts(nullcontext())
        self._cache = ContextCache()

    def current_cache(self) -> ContextCache:
        return self._cache


class ManualDriver:
    """A driver that runs nothing, because an action sends each operation of its flow itself."""

    def __init__(self, engine: Engine) -> None:
        self.callers = SingleCaller()
        self.metrics = ClientMetrics()
        self.engine = engine

    def run(self, flow: Flow[Any]) -> Any:
        raise AssertionError("actions run their own flows")


class SimulatedCalls(CallContext):
    """A call context whose keys are full keys, and whose siblings are merged by union."""

    levels = OWN_LEVELS  # of its reads

    def __init__(self, client: Caller, options: Options, coder: ValueCoder) -> None:
        super().__init__(
            ManualDriver(client.engine), WorldClock(client.world), options, coder, union, b""
        )


class StrictReadCalls(SimulatedCalls):
    """Reads with a strict quorum, whatever the options for writes."""

    levels = Levels(m.QUORUM, m.QUORUM, m.QUORUM, m.QUORUM)

    def get_op(self, full: bytes, until: int, read: ReadArgs = DEFAULT_READ, flags: int = 0) -> Op:
        return super().get_op(full, until, STRICT_READ, flags)
