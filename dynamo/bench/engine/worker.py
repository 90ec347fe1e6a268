"""A load-generating process, and its messages to and from `pool`.

Standard input is a socket that carries MessagePack in both directions. A worker ignores stop
signals, so that it can still report which keys it wrote. It exits when the socket closes.
"""

from __future__ import annotations

import asyncio
import gc
import os
import random
import signal
import time
from dataclasses import dataclass
from itertools import takewhile
from multiprocessing.connection import Connection

from msgspec import Struct, field, msgpack

from dynamo.bench.engine.drivers import Spec, connected
from dynamo.bench.engine.executor import Executor
from dynamo.bench.engine.loops import LoadLoop, for_each
from dynamo.bench.workloads.definition import Workload
from dynamo.bench.workloads.generators import arrivals
from dynamo.bench.workloads.values import CorruptValue, Tag

PROGRESS_KEYS = 20  # keys loaded between progress messages


@dataclass(frozen=True)
class LoadSettings:
    """The load of all workers together. A `rate` of 0 selects a closed loop of `in_flight`."""

    rate: float = 2_000.0
    arrivals: str = "poisson"
    in_flight: int = 0
    seconds: float = 10.0
    warm_up_s: float = 2.0
    processes: int = 2
    seed: int = 1
    timeout_s: float = 2.0
    p99_s: float = 0.0  # the latency goal, or 0 for none
    key_shift: int = 0  # see `Executor`
    log: str = ""  # the folder for operation logs


class WorkerPlan(Struct):
    """The first message to a worker."""

    driver: Spec
    workload: Workload
    writer: int
    number: int
    workers: int
    seed: int


class Command(Struct):
    """`verb` is "load", "run" or "stop". Each of the first two gets a Reply."""

    verb: str
    settings: LoadSettings = LoadSettings()
    start: float = 0.0  # when the warm-up ends, by `time.monotonic()`


class Reply(Struct):
    """The results of the last command, and the worker's whole history."""

    ops: dict[str, bytes] = field(default_factory=dict)
    writes: dict[str, bytes] = field(default_factory=dict)
    reads: dict[str, bytes] = field(default_factory=dict)
    extras: dict[int, list[Tag]] = field(default_factory=dict)
    errors: dict[str, int] = field(default_factory=dict)
    busy: float = 0.0  # share of a core used during the measurement
    failure: str = ""
    corrupt: bool = False


class Worker:
    """Runs the commands of the parent process."""

    def __init__(self, parent: Connection) -> None:
        self._parent = parent
        self._plan = msgpack.decode(parent.recv_bytes(), type=WorkerPlan)
        self._commands: asyncio.Queue[Command] = asyncio.Queue()
        self._load: LoadLoop | None = None
        self._stopped = False

    def send(self, message: Reply | int) -> None:
        try:
            self._parent.send_bytes(msgpack.encode(message))
        except OSError:
            os._exit(1)

    def _receive(self) -> None:
        try:
            command = msgpack.decode(self._parent.recv_bytes(), type=Command)
        except EOFError, OSError:
            os._exit(1)
        self._commands.put_nowait(command)
        self._stopped = command.verb == "stop"
        if self._stopped and self._load:
            self._load.stop()

    async def serve(self) -> None:
        plan = self._plan
        asyncio.get_running_loop().add_reader(self._parent, self._receive)
        async with connected(plan.driver) as driver:
            executor = Executor(plan.workload, driver, plan.writer, plan.seed)
            gc.collect()  # otherwise many workers would all do this as their first run begins
            gc.freeze()
            self.send(Reply())
            while (command := await self._commands.get()).verb != "stop":
                reply = Reply()
                try:
                    if command.verb == "load":
                        await self._preload(executor)
                    elif not self._stopped:
                        reply = await self._run(executor, command.settings, command.start)
                except Exception as error:
                    reply = Reply(
                        failure=str(error) or repr(error), corrupt=type(error) is CorruptValue
                    )
                reply.writes, reply.reads = executor.writes.pack(), executor.reads.pack()
                reply.extras = executor.reads.extras
                self.send(reply)

    async def _preload(self, executor: Executor) -> None:
        async def store(key: int) -> None:
            await executor.write(key)
            if key // self._plan.workers % PROGRESS_KEYS == 0:
                self.send(key)

        keys = range(self._plan.number, self._plan.workload.count, self._plan.workers)
        await for_each(takewhile(lambda _: not self._stopped, keys), store)

    async def _run(self, executor: Executor, settings: LoadSettings, start: float) -> Reply:
        plan, began, end = self._plan, start - settings.warm_up_s, start + settings.seconds
        load = self._load = LoadLoop(executor.execute, executor.choose, settings.timeout_s)
        executor.errors.clear()
        executor.key_shift = settings.key_shift
        gc.collect()
        gc.freeze()
        # CPU time is sampled at the start and end of the measurement. A driver that blocks the
        # event loop delays both timers, and is sampled over the whole run instead.
        samples: list[tuple[float, float]] = []

        def sample() -> None:
            samples.append((time.monotonic(), time.process_time()))

        timers = [asyncio.get_running_loop().call_at(at, sample) for at in (began, start, end)]
        if settings.rate:
            rng = random.Random(f"{settings.seed} arrivals {plan.writer}")
            # Stagger evenly spaced workers, which would otherwise send at the same moments.
            began += plan.number / settings.rate if settings.arrivals == "fixed" else 0.0
            offsets = arrivals(settings.arrivals, rng, settings.rate / plan.workers)
            await load.open(takewhile(lambda due: due < end, (began + x for x in offsets)))
        else:
            await asyncio.sleep(began - time.monotonic())
            lanes = len(range(plan.number, settings.in_flight, plan.workers))
            await load.closed(lanes, end - time.monotonic())
        for timer in timers:
            timer.cancel()
        sample()
        first = max((s for s in samples[:2] if s[0] < end), default=samples[0])
        last = samples[:3][-1]
        busy = (last[1] - first[1]) / max(last[0] - first[0], settings.seconds)
        return Reply(ops=load.ops.pack(), errors=dict(executor.errors), busy=busy)


def main() -> None:
    for number in (signal.SIGINT, signal.SIGTERM, signal.SIGHUP):
        signal.signal(number, signal.SIG_IGN)
    try:
        worker = Worker(Connection(0))
    except EOFError, OSError:
        return
    try:
        asyncio.run(worker.serve())
    except Exception as error:
        worker.send(Reply(failure=str(error) or repr(error)))


if __name__ == "__main__":
    main()
