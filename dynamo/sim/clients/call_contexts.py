"""The driver, clock and codec with which simulated clients run the production call flows."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from dynamo.client.calls.batch import Flow
from dynamo.client.calls.call_context import DEFAULT_READ, CallContext, ReadArgs, ValueCoder
from dynamo.client.calls.pacing import Pacing
from dynamo.client.merge import union
from dynamo.client.options import Options
from dynamo.client.protocol.engine import Engine
from dynamo.client.protocol.metrics import ClientMetrics
from dynamo.client.protocol.op import Op
from dynamo.core.base import messages as m
from dynamo.sim.clients.caller import Caller
from dynamo.sim.clients.client_profiles import ClientProfile, Levels
from dynamo.sim.clients.process import Process
from dynamo.sim.clients.workload import CODEC, SimClient
from dynamo.sim.cluster.world import World

STRICT_READ = ReadArgs(r="quorum", pr="quorum", sloppy=False)
STRICT = Levels(m.QUORUM, m.QUORUM, m.QUORUM, m.QUORUM)


class WorldClock:
    """The time of a simulated world."""

    def __init__(self, world: World) -> None:
        self._world = world

    def now_ms(self) -> int:
        return self._world.now_ms

    def until_ms(self, timeout_ms: int) -> int:
        return self._world.now_ms + timeout_ms

    def wall_ms(self) -> int:
        return 0  # only the nodes of a world have wall clocks, so only they notice an expiry


class ManualDriver:
    """A driver that runs nothing, because a lane sends the operations of its flows (`calls`)."""

    def __init__(self, engine: Engine, callers: Process) -> None:
        self.callers = callers
        self.engine = engine

    @property
    def metrics(self) -> ClientMetrics:
        return self.engine.metrics

    def run(self, flow: Flow[Any]) -> Any:
        return flow


class SimulatedCalls(CallContext):
    """A call context whose keys are full keys, and whose siblings are merged by union."""

    on_hold: Callable[[Op], None] | None = None  # see `Pacing`

    def __init__(
        self, client: Caller, process: Process, options: Options, coder: ValueCoder
    ) -> None:
        driver, clock = ManualDriver(client.engine, process), WorldClock(client.world)
        super().__init__(driver, clock, options, coder, union, b"")
        if session := process.current.session:
            self.session = session.memory

    def pacing(self) -> Pacing:
        pacing = super().pacing()
        pacing.on_hold = self.on_hold
        return pacing


class StrictReadCalls(SimulatedCalls):
    """Reads with a strict quorum, whatever the options for writes."""

    def get_op(self, full: bytes, until: int, read: ReadArgs = DEFAULT_READ, flags: int = 0) -> Op:
        return super().get_op(full, until, STRICT_READ, flags)


def elements(payload: bytes) -> list[str]:
    """Return the elements of a value: its own write, and those merged into it."""
    head, body, *_ = *payload[1:].split(b"\n", 2), b""
    return [head.decode(errors="replace"), *filter(None, body.decode(errors="replace").split(","))]


class SimulatedBucket(ValueCoder):
    """A call context and its codec, which labels each value with the write that puts it.

    Values are lists of elements. Bytes stand for a value of that size, with no elements.

        payload = codec byte | uid | newline | elements, with commas | newline | bytes

    With `is_separate`, it has its own context caches, like another process of the application.
    """

    def __init__(
        self,
        client: SimClient,
        kind: type[SimulatedCalls] = SimulatedCalls,
        profile: ClientProfile | None = None,
        levels: Levels | None = None,
        is_separate: bool = True,
    ) -> None:
        self.profile = profile = profile or client.call_profile()
        if levels is None:
            levels = Levels()
            if profile.varied and kind is SimulatedCalls:
                levels = profile.levels._replace(r=0, pr=0)
        share = profile.plain_writes
        self.has_plain_writes = bool(share) and client.rng.random() < share
        options = Options(
            **levels._asdict(),
            durable=bool(profile.durable) and client.rng.random() < profile.durable,
            sloppy=profile.sloppy,
            timeout_ms=profile.timeout_ms,
            tries=profile.tries,
            via=profile.via,
            always_available=profile.always_available,
            on_context_lost="raise",
            plain_writes=self.has_plain_writes,
            write_back=profile.write_back,
        )
        self.process = Process(profile, client.rng) if is_separate else client.process
        self.calls = kind(client, self.process, options, self)
        self._client = client

    def encode(self, key: Any, value: list[str] | bytes) -> bytes:
        body = b"\n" + value if isinstance(value, bytes) else ",".join(value).encode()
        return CODEC + self._client.new_uid().encode() + (body and b"\n" + body)

    def decode(self, key: Any, payload: bytes) -> list[str]:
        return list(dict.fromkeys(elements(payload)))
