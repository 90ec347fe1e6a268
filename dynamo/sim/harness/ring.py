"""`dynamo.sim.Ring`: a ring for unit tests, with real nodes under virtual time.

    with dynamo.sim.Ring(nodes=3, seed=7, faults="mild") as ring:
        kv = ring.client()
        kv["cart"] = ["tea"]                  # blocks, and virtual time passes
        ring.run(alice, bob)                  # functions of a client, interleaved
        ring.heal()
        ring.wait_converged()

Nodes and clients run the production code, while the network, clocks and disks are simulated. The
seed determines latencies, faults and scheduling, so a test always runs the same way for one seed.

Leaving the block with an exception adds a note to it: the seed and the key's history.
"""

from __future__ import annotations

import random
import threading
from collections.abc import Callable, Coroutine, Mapping, Sequence
from functools import partial
from itertools import count
from statistics import median_low
from types import TracebackType
from typing import TYPE_CHECKING, Any, Self

from msgspec.structs import replace

from dynamo.client.api.virtual import VirtualAsyncClient, VirtualClient
from dynamo.client.calls.converged import ConvergenceProgress
from dynamo.client.calls.node_requests import majority_state
from dynamo.client.deadlines import Clock
from dynamo.client.errors import ClientClosed
from dynamo.client.options import Options, Seconds, as_seconds, resolve, take_codec
from dynamo.client.protocol.op import Op
from dynamo.core.admin import lag_reports
from dynamo.core.base import messages as m
from dynamo.sim.harness import failure_report, seeding
from dynamo.sim.harness.impairments import ImpairableCluster
from dynamo.sim.harness.scheduler import TurnScheduler
from dynamo.sim.runs.application_ring import LoggingCaller

if TYPE_CHECKING:
    from dynamo.client.api.aio import AsyncClient
    from dynamo.client.api.blocking import Client
    from dynamo.sim.harness.event_loop import VirtualLoop

TIMELINE_LINES = 60


class Ring(ImpairableCluster, Clock):
    """A ring of real nodes in virtual time. Its `seed` determines latencies and `faults`.

    It has the members of `LocalRing`, such as the list `nodes`, except `url`, `url_of` and `path`.
    """

    def __init__(
        self,
        nodes: int = 3,
        *,
        sites: Mapping[str, int] | None = None,
        rtt: Seconds = 0.04,
        seed: int = 0,
        faults: str | Sequence[str] = "none",
        **node_options: Any,
    ) -> None:
        """Create a ring. Raises ConfigurationError for invalid arguments.

        Instead of `nodes`, `sites` can give the number of nodes in each site, and `rtt` is
        the round-trip time between sites. `faults` is "none", "mild", "storm" or a list of fault
        kinds. `node_options` are node settings.
        """
        ImpairableCluster.__init__(
            self, nodes, sites=sites, rtt=as_seconds(rtt), seed=seed, faults=faults, **node_options
        )
        Clock.__init__(self)
        self.loop: VirtualLoop | None = None
        self._scheduler: TurnScheduler | None = None
        self._busy = threading.Lock()
        self._names: dict[str, int] = {}
        self._number = next(_ring_numbers)

    def __enter__(self) -> Self:
        if self._is_open:
            raise RuntimeError("this ring is open already")
        return self.open()

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        if error is not None and not isinstance(error, KeyboardInterrupt | SystemExit):
            self.explain(error)
        self.close()

    def open(self) -> Self:
        """Start the nodes and begin injecting faults, unless the ring is open already."""
        if not self._is_open:
            self._is_open = True
            super().open()
        return self

    def close(self) -> None:
        """Reject further calls. A simulated ring holds no external resources."""
        self._is_open = False

    # --- time -------------------------------------------------------------------------------------

    @property
    def now_ms(self) -> int:
        """Virtual milliseconds since the ring was made."""
        return self.world.now_ms

    def advance(self, seconds: Seconds) -> None:
        """Advance virtual time. Use this in place of `time.sleep` in the code under test.

        Inside a function passed to `run`, only that function waits.
        """
        until_ms = self.world.now_ms + max(0, round(as_seconds(seconds) * 1000))
        self.world.at(until_ms, lambda: None)
        self.wait(lambda: self.world.now_ms >= until_ms)

    def wait(self, ready: Callable[[], bool]) -> None:
        """Advance virtual time until `ready()`. Inside `run`, other functions run meanwhile."""
        self._check_open()
        scheduler = self._scheduler
        if scheduler is not None:
            actor = scheduler.current
            if actor is None or threading.current_thread() is not actor.thread:
                raise RuntimeError(_WRONG_THREAD)
            actor.wait(ready)
            return
        if not self._busy.acquire(blocking=False):
            raise RuntimeError(_WRONG_THREAD)
        try:
            while not ready():
                self.world.turn()
        finally:
            self._busy.release()

    def wait_converged(self, timeout: Seconds = 30.0) -> None:
        """Wait until all hints are delivered and all replicas are in sync.

        After `timeout` virtual seconds, raises `dynamo.NotConverged` with the affected partitions
        and nodes. A ring rarely converges while faults are being injected, so call `heal()` first.
        """
        began_ms = self.world.now_ms
        progress = ConvergenceProgress(self.nodes)
        table = self.world.table
        while True:
            progress.learn_owners([table.owners(number) for number in range(table.partitions)])
            if progress.record_round(self._reports("roots")):
                return
            passed = (self.world.now_ms - began_ms) / 1000
            if passed >= as_seconds(timeout):
                raise progress.error(passed)
            self.advance(0.02)

    def accept_loss(self) -> None:
        """Wait for the ring to converge, and then accept its losses, as `LocalRing` does."""
        self.wait_converged()
        body = {"do": "accept", "arcs": [*range(self.world.table.partitions)]}
        for name in self._responsive():
            self.world.command(name, "repair", body)

    def status(self) -> dict[str, Any]:
        """Return the state of the nodes and sites, with the fields of `LocalRing.status`."""
        self._check_open()
        if len(self.sites) > 1:  # a node measures the lag at the time of its latest step
            for name in self._responsive():
                self.world.wants_turn(self.world.hosts[name])
            self.world.run_until(self.world.now_ms)
        reports = self._reports("status")
        first = next(iter(reports.values()), None)
        lag: dict[str, dict[str, float]] = {site: {} for site in self.sites}
        for (source, target), age_ms in lag_reports.combined(reports).items():
            lag.setdefault(source, {})[target] = age_ms / 1000
        return {
            "cluster": first["cluster"] if first else "sim",
            "nodes": [
                {
                    "name": name,
                    "address": self.world.address_of[name],
                    "state": majority_state(name, reports),
                }
                for name in self.nodes
            ],
            "hints": sum(sum(report["hints"].values()) for report in reports.values()),
            "ring": first["ring"] if first else {},
            "sites": self.sites,
            "lag": lag,
        }

    def _reports(self, what: str) -> dict[str, Any]:
        return {
            name: getattr(node.components.inspection, what)()
            for name, node in self._responsive().items()
        }

    # --- clients ----------------------------------------------------------------------------------

    def client(self, via: str | None = None, **options: Any) -> Client:
        """A blocking client; with `via` it talks to that node only. Options as for `connect`."""
        return self._client("kv", via, options)

    def _client(self, name: str, via: str | None, options: dict[str, Any]) -> VirtualClient:
        resolved, merge, codec = self._resolve(via, options)
        return VirtualClient(
            _RingTransport(self, self._new_caller(name, resolved)), resolved, merge, codec
        )

    def async_client(self, via: str | None = None, **options: Any) -> AsyncClient:
        """An asyncio client with `via` and options as in `client`, for use inside `run_async`."""
        return self._async_client("kv", via, options)

    def _async_client(
        self, name: str, via: str | None, options: dict[str, Any]
    ) -> VirtualAsyncClient:
        resolved, merge, codec = self._resolve(via, options)
        return VirtualAsyncClient(
            _RingTransport(self, self._new_caller(name, resolved)), resolved, merge, codec
        )

    def _resolve(self, via: str | None, given: dict[str, Any]) -> tuple[Options, Any, Any]:
        self._check_open()
        if via is not None:
            self._check(via)
        options = dict(given, via=via)
        merge, codec = options.pop("merge", None), take_codec(options)
        seeds = ",".join(self.world.addresses)
        return resolve(f"dynamo://{seeds}", {}, options), merge, codec

    def _new_caller(self, name: str, options: Options) -> LoggingCaller:
        # Node names are taken too. Clients with the same name are numbered.
        unique, number = name, self._names.get(name, 0)
        while unique in self._names or unique == "kv" or unique in self.world.hosts:
            number += 1
            unique = f"{name}-{number}"
        self._names[unique] = 1
        self._names[name] = max(number, 1)
        rng = random.Random(f"{self.seed}/client/{unique}")
        limits = options.max_in_flight, options.max_queued_bytes
        return LoggingCaller(unique, self, rng, options.via, *limits, options.site)

    @property
    def url(self) -> str:
        """Always raises, because a simulated ring has no network address. Use `client()`."""
        raise AttributeError(
            "a simulated ring has no address that dynamo.connect could use: call ring.client()"
        )

    # --- concurrency ------------------------------------------------------------------------------

    def run(self, *functions: Callable[[Client], Any], **options: Any) -> list[Any]:
        """Run blocking functions concurrently and return their results in order.

        Each receives its own client, created with `options`, and starts within 20 ms. One function
        runs at a time until it waits, and the seed picks the next. The first exception stops the
        other functions and is raised.
        """
        self._check_open()
        if self._scheduler is not None or self.loop is not None:
            raise RuntimeError("run() cannot be used inside a function that run() is running")
        if not self._busy.acquire(blocking=False):
            raise RuntimeError(_WRONG_THREAD)
        scheduler = TurnScheduler(
            random.Random(f"{self.seed}/turns/{self.world.now_ms}"), self.world.turn
        )
        calls = [
            (name, self._actor_body(name, function, options))
            for name, function in _named(functions)
        ]
        self._scheduler = scheduler
        try:
            return scheduler.run(calls)
        finally:
            self._scheduler = None
            self._busy.release()

    def _actor_body(
        self, name: str, function: Callable[[Client], Any], options: dict[str, Any]
    ) -> Callable[[], Any]:
        pause = self._rng.randrange(20) / 1000

        def act() -> Any:
            self.advance(pause)
            with self._client(name, None, options) as kv:
                return function(kv)

        return act

    def run_async(
        self,
        *functions: Callable[[AsyncClient], Coroutine[Any, Any, Any]],
        **options: Any,
    ) -> list[Any]:
        """Run coroutine functions as `run` does, as tasks of an event loop in virtual time.

        Asyncio's gather, TaskGroup, timeout, sleep and queues all work. Threads and sockets do not,
        because nothing outside the ring can wake the loop. Call it from a plain function: inside a
        running event loop, it raises RuntimeError.
        """
        from dynamo.sim.harness.event_loop import VirtualLoop, is_loop_running, run_all

        self._check_open()
        if self._scheduler is not None or self.loop is not None:
            raise RuntimeError("run_async() cannot be used inside a function that runs in the ring")
        if is_loop_running():
            raise RuntimeError(
                "run_async() runs its own event loop: call it from a plain `def` test, not from a "
                "coroutine"
            )
        connect = partial(self._async_client, via=None, options=options)
        self.loop = VirtualLoop(self)
        try:
            return run_all(self.loop, _named(functions), connect, self._rng)
        finally:
            self.loop = None

    # --- failures ---------------------------------------------------------------------------------

    def story(self, key: str | bytes, bucket: str = "default", last: int = TIMELINE_LINES) -> str:
        """Return the `last` events of a key in `bucket`: calls, faults and messages of nodes."""
        return failure_report.of_key(self, failure_report.full(bucket, key), last)

    def explain(self, error: BaseException) -> None:
        """Add notes to an exception: how to reproduce it, and the history of its key."""
        if any(note.startswith(failure_report.HEAD) for note in getattr(error, "__notes__", ())):
            return
        again = f"reproduce: pytest --dynamo-seed {self.seed}, or {seeding.VARIABLE}={self.seed}"
        error.add_note(f"{failure_report.HEAD}{self!r}   {again}")
        key = failure_report.subject(self, error)
        if key:
            error.add_note(failure_report.of_key(self, key, TIMELINE_LINES))


class _RingTransport:
    """The transport that connects one client to the simulated ring."""

    def __init__(self, ring: Ring, line: LoggingCaller) -> None:
        self.clock = ring
        self.line = line
        self.engine = line.engine
        self.metrics = line.engine.metrics
        self.wait = ring.wait

    def wall_ms(self) -> int:
        world = self.clock.world
        return world.now_ms + median_low(host.wall_ms for host in world.hosts.values())

    def begin(self, op: Op, ended: Callable[[Op], None]) -> None:
        self.clock._check_open()
        self.line.send(op, partial(self._identify, ended) if op.kind is m.Ring else ended)

    def _identify(self, ended: Callable[[Op], None], op: Op) -> None:
        """Let a scan tell simulated rings apart, which all have the same name and secret."""
        if isinstance(op.response, m.RingIs):
            op.response = replace(op.response, ring_id=(self.clock._number,))
        ended(op)

    def begin_all(self, ops: list[Op], ended: Callable[[Op], None]) -> None:
        with self.line.grouping():
            for op in ops:
                self.begin(op, ended)
        self.line.world.attend(self.line)

    def cancel(self, op: Op) -> None:
        self.line.cancel(op)

    def close(self) -> None:
        self.line.close(lambda: ClientClosed("the client was closed while this call was in flight"))

    def create_future(self) -> Any:
        loop = self.clock.loop
        if loop is None:
            raise RuntimeError("clients from async_client() work inside ring.run_async() only")
        return loop.create_future()


_ring_numbers = count()
_WRONG_THREAD = (
    "a simulated ring is used by one thread at a time, or by the functions of ring.run(): virtual "
    "time cannot be shared between independent threads"
)


def _named(functions: Sequence[Any]) -> list[tuple[str, Any]]:
    """Give each function a unique name for failure reports."""
    by_name: dict[str, Any] = {}
    for function in functions:
        name = getattr(function, "__name__", "actor").strip("<>")
        number = 1
        while (unique := name if number == 1 else f"{name}-{number}") in by_name:
            number += 1
        by_name[unique] = function
    return list(by_name.items())
