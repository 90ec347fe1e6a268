"""Measures a local store: the package's engine, plus faults, node metrics and CPU accounting."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass, field, replace

import dynamo
from bench.common.machine import Usage, memory_mb
from bench.common.monitor import addresses_of, monitoring
from bench.common.stores import RunningStore, store
from bench.faults import timeline
from dynamo.bench.engine.check import CheckResult, check
from dynamo.bench.engine.drivers import Fields, Spec, StoreDriver
from dynamo.bench.engine.executor import Executor
from dynamo.bench.engine.history import History
from dynamo.bench.engine.loops import LoadLoop, run_interruptible
from dynamo.bench.engine.pool import Progress, WorkerPool, workers
from dynamo.bench.engine.worker import LoadSettings
from dynamo.bench.results.summary import Json, summarize
from dynamo.bench.workloads.definition import Workload

CONVERGE_S = 60.0
CHECKED_KEYS = 200_000
NOOP_SECONDS = 0.5


@dataclass(frozen=True)
class Setup(LoadSettings):
    """Everything about a run except its workload."""

    store: str = "dynamo"
    nodes: int = 3
    durability: str = "fsync"
    r: int = 0
    w: int = 0
    repeats: int = 3
    faults: str = ""
    pinned: bool = False
    production: bool = False  # see `stores.Dynamo`
    knobs: Json = field(default_factory=dict)

    def closed(self, in_flight: int) -> Setup:
        return replace(
            self, rate=0.0, in_flight=in_flight, processes=min(self.processes, in_flight)
        )

    def describe(self, rates: str = "") -> str:
        loop = f"open loop at {rates or f'{self.rate:,.0f}'} ops/s ({self.arrivals})"
        settings = {"r": self.r, "w": self.w, "pinned": self.pinned, "faults": self.faults}
        settings = {name: value for name, value in settings.items() if value} | self.knobs
        return (
            f"{self.nodes} nodes, {self.durability}; "
            f"{loop if self.rate else f'{self.in_flight} in flight'}; processes={self.processes}; "
            f"{self.repeats} x {self.seconds:g} s after {self.warm_up_s:g} s of warm-up"
        ) + "".join(f"; {name}={value}" for name, value in settings.items())


class Noop(StoreDriver):
    """A dict that takes one turn of the event loop per operation."""

    def __init__(self) -> None:
        self.data: dict[str, list[bytes]] = {}

    async def read(self, key: str) -> list[bytes]:
        return await asyncio.sleep(0, self.data.get(key, []))

    async def update(self, key: str, value: bytes) -> None:
        self.data[key] = await asyncio.sleep(0, [value])

    async def delete(self, key: str) -> None:
        self.data[key] = await asyncio.sleep(0, [])

    async def add(self, key: str, fields: Fields) -> None:
        await asyncio.sleep(0)

    async def fields(self, key: str) -> Fields:
        return await asyncio.sleep(0, {})


def noop_rate(workload: Workload) -> float:
    """Return the operations per CPU second that one worker generates without a store."""
    executor, began = Executor(workload, Noop(), 0, 0), time.thread_time()
    ops = run_interruptible(LoadLoop(executor.execute, executor.choose).closed(64, NOOP_SECONDS))
    return len(ops) / (time.thread_time() - began)


@contextmanager
def started(setup: Setup, noop_ops_s: float, label: str, progress: Progress) -> Iterator[Trial]:
    progress(f"{label}: Starting", 0.0)
    with store(setup.store).start(setup.nodes, setup.durability, vars(setup)) as running:
        yield Trial(running, noop_ops_s, lambda what, done: progress(f"{label}: {what}", done))


@dataclass
class Trial:
    """Measurements on one running store, followed by one check of all its data."""

    running: RunningStore
    noop_ops_s: float
    progress: Progress
    history: History = field(default_factory=History)

    def _spec(self, workload: Workload) -> Spec:
        return self.running.spec | ({"groups": workload.groups} if workload.groups else {})

    def workers(self, setup: Setup, workload: Workload) -> AbstractContextManager[WorkerPool]:
        ring = self.running.ring
        spec = self._spec(workload) | (self.running.any_replica if workload.any_replica else {})
        vias = [{"via": str(a)} for a in addresses_of(ring).values()] if setup.pinned else [{}]
        specs = [spec | vias[number % len(vias)] for number in range(setup.processes)]
        return workers(specs, workload, setup.seed, self.history, self.progress)

    def measure(self, setup: Setup, workload: Workload, load: bool = True) -> Json:
        """Measure once, with new workers."""
        with self.workers(setup, workload) as pool:
            if load:
                pool.load()
            return self.run(pool, setup)

    def run(self, pool: WorkerPool, setup: Setup) -> Json:
        ring, workload, measured = self.running.ring, pool.workload, {}
        # Faults replace the processes of a ring. Other stores may run beside idle ones.
        servers = self.running.pids if ring is None else None
        level = f"{setup.rate:,.0f} ops/s" if setup.rate else f"{setup.in_flight} in flight"
        with ExitStack() as stack:
            start, pids = pool.start(setup), [process.pid for process in pool.processes]
            if ring is not None:
                measured["nodes"] = stack.enter_context(monitoring(ring, start))
                if steps := timeline.parse(setup.faults, ring.nodes, setup.seconds):
                    stack.enter_context(timeline.Timeline(ring, steps, start, measured))
            pool.wait(start, f"Running {workload.name}, {level}")
            before = Usage.now(pids, servers)
            pool.wait(start + setup.seconds, f"Running {workload.name}, {level}")
            used = Usage.now(pids, servers).since(before)
            measured |= summarize(pool, start, setup, True, self.noop_ops_s, ring is not None)
        scale = 1e6 / max(1.0, measured["ops"]["all"]["ops_s"] * setup.seconds)
        measured["cpu"] = {
            "us_per_op": round((used.servers + used.workers) * scale, 1),
            "nodes_us_per_op": round(used.servers * scale, 1),
            "clients_us_per_op": round(used.workers * scale, 1),
            "others_busy": used.others_busy,
        }
        if ring is not None:
            counters, reads = measured["nodes"]["counters"], measured["siblings"]["reads"]
            repairs = counters["read_repairs"] + counters["read_repairs_own"]
            measured["repairs_per_read"] = round(repairs / reads, 6) if reads else 0.0
        return measured | {"memory_mb": memory_mb(self.running.pids)}

    def check(self, workload: Workload, keys_max: int = CHECKED_KEYS) -> Json:
        """Wait for convergence, and check the data as read from all replicas."""
        spec, began = self._spec(workload), time.monotonic()
        if self.running.ring is not None:
            spec |= {"r": "all", "timeout": 5.0}
            self.progress("Waiting for replicas to converge", 0.0)
            try:
                self.running.ring.wait_converged(timeout=CONVERGE_S)
            except dynamo.NotConverged as error:
                return CheckResult(lost=[str(error)]).to_json()
        took = {"replicas_agreed_after_s": round(time.monotonic() - began, 3)}
        return check(spec, workload, self.history, self.progress, keys_max).to_json() | took
