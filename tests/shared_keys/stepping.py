"""Runs the calls of real clients one request at a time.

Each client's transport is replaced by a `Gate`, which holds its requests until the test sends them.
A call runs in a real thread or asyncio task, so the client identifies its callers as usual. Only
one of them runs at a time.
"""

import asyncio
import inspect
import threading
from contextlib import nullcontext
from itertools import count

import dynamo
from dynamo.client.api.virtual import VirtualAsyncClient, VirtualClient
from dynamo.client.options import resolve
from dynamo.client.protocol.op import PAUSE
from dynamo.core.base import messages as m
from dynamo.sim import Ring
from dynamo.sim.hardware.network import NetworkConditions
from dynamo.testing.fakedriver import FakeTransport

TIMEOUT_S = 10
LOOP_ITERATIONS_MAX = 100
FINISHING_ITERATIONS = 3  # until a task that waits for a finished one has resumed
# Long intervals make idle time cheap.
RING_SETTINGS = {"partitions": 1, "probe_ms": 1_000, "suspicion_ms": 8_000, "exchange_ms": 10_000}


class RingBackend:
    """A healthy simulated ring, in which requests arrive in the order in which they are sent."""

    def __init__(self, seed):
        self.ring = Ring(nodes=3, seed=seed, **RING_SETTINGS)
        world = self.ring.world
        for host in world.hosts.values():
            host.set_wall(world.hosts["n1"].wall_ms)
        self.ring.open()
        world.network.conditions = NetworkConditions(delay_ms=2, jitter_ms=0)
        self.advance, self.wait = self.ring.advance, self.ring.wait

    def transport(self):
        client = self.ring.client()
        client.ping()
        return client._driver.transport


class FakeBackend:
    """The store of a `FakeClient`, shared by several clients."""

    def __init__(self, seed):
        self._transport = FakeTransport(seed)
        self._transport.decoders["default"] = lambda key, payload: payload

    def transport(self):
        return self._transport

    def advance(self, seconds):
        self._transport.clock.at_ms += round(seconds * 1000)

    def wait(self, ready):
        assert ready()


class Gate:
    """A transport that gives its operations to the running call, instead of sending them."""

    def __init__(self, stepper, inner):
        self._stepper, self.inner = stepper, inner
        self.clock, self.metrics, self.engine = inner.clock, inner.metrics, inner.engine
        self.wall_ms, self.cancel, self.close = inner.wall_ms, inner.cancel, inner.close
        self.create_future = stepper.loop.create_future

    def begin_all(self, ops, ended):
        call = self._stepper.running
        call.gate, call.ops, call.ended = self, ops, ended

    def wait(self, ready):
        while not ready():
            self._stepper.running.worker.pause()


class SteppedCall:
    """A call in progress. `ops` is its next request, or [] once it has a result or an error."""

    def __init__(self, worker, function, scope, way):
        self.worker, self.function, self.scope = worker, function, scope or nullcontext()
        self.way, self.is_started = way, False
        self.ops, self.gate, self.ended = [], None, None
        self.is_done, self.result, self.error = False, None, None

    @property
    def is_write(self):
        return bool(self.ops) and self.ops[0].kind is m.Put

    @property
    def is_queued(self):
        """Whether its request would wait for another call of the same client."""
        ticket, engine = self.ops[0].ticket, self.gate.engine
        if ticket is None or ticket.begun or engine is None:
            return False
        return bool(engine.operations.queues.active_tickets())


class ThreadWorker:
    """A thread that runs only between `resume` and its next `pause`."""

    def __init__(self):
        self._running, self._paused = threading.Semaphore(0), threading.Semaphore(0)
        self._call = None
        self._thread = threading.Thread(target=self._run, daemon=True)
        self._thread.start()

    def _run(self):
        while self._running.acquire() and (call := self._call):
            try:
                with call.scope:
                    call.result = call.function()
            except Exception as error:
                call.error = error
            call.is_done = True
            self._paused.release()

    def resume(self, call):
        self._call = call
        self._running.release()
        self._paused.acquire()

    def pause(self):
        self._paused.release()
        self._running.acquire()
        if self._call is None:
            self._running.release()
            raise dynamo.ClientClosed("the test has ended")

    def stop(self):
        self._call = None
        self._running.release()
        self._thread.join()


async def _in_task_group(coroutine):
    async with asyncio.TaskGroup() as group:
        group.create_task(coroutine)


# The ways in which a task waits for a call.
AWAITED_WAYS = {
    "direct": lambda coroutine: coroutine,
    "gather": asyncio.gather,
    "TaskGroup": _in_task_group,
    "wait_for": lambda coroutine: asyncio.wait_for(asyncio.create_task(coroutine), 3600),
    "shield": asyncio.shield,
    "create_task": asyncio.create_task,
}
# With these, it makes other calls meanwhile. Only a task group awaits its task.
CONCURRENT_WAYS = ("open TaskGroup", "background")


class TaskWorker:
    """An asyncio task, whose loop runs only during `resume`."""

    def __init__(self, loop):
        self._loop, self._calls, self._background = loop, asyncio.Queue(), []
        self._task = loop.create_task(self._run())

    async def _run(self):
        async with asyncio.TaskGroup() as group:
            while call := await self._calls.get():
                if call.way == "background":
                    self._background.append(asyncio.create_task(self._make(call)))
                elif call.way == "open TaskGroup":
                    group.create_task(self._make(call))
                else:
                    with call.scope:
                        await AWAITED_WAYS[call.way](self._make(call))

    @staticmethod
    async def _make(call):
        try:
            result = call.function()
            call.result = await result if inspect.isawaitable(result) else result
        except Exception as error:
            call.error = error
        call.is_done = True

    def resume(self, call):
        if not call.is_started:
            call.is_started = True
            self._calls.put_nowait(call)
        self._run_until(lambda: call.ops or call.is_done)
        if call.is_done and call.way != "direct":
            iterations = count()
            self._run_until(lambda: next(iterations) == FINISHING_ITERATIONS)

    def _run_until(self, is_ready):
        for _ in range(LOOP_ITERATIONS_MAX):
            if is_ready():
                return
            self._loop.call_soon(self._loop.stop)
            self._loop.run_forever()
        raise AssertionError("the task waits for something other than a request")

    def stop(self):
        for task in self._task, *self._background:
            task.cancel()
            self._run_until(task.done)


class Stepper:
    """Creates clients and workers, starts their calls, and sends their requests."""

    def __init__(self, backend):
        self.backend = backend
        self.loop = asyncio.new_event_loop()
        self.running = None
        self._workers = []
        self._observer = backend.transport()
        self.observer = self._client(VirtualClient, self._observer)

    @staticmethod
    def _client(kind, transport):
        return kind(transport, resolve("dynamo://model", {}, {"timeout": TIMEOUT_S}), None, None)

    def client(self, is_async):
        gate = Gate(self, self.backend.transport())

        async def connect():
            return self._client(VirtualAsyncClient, gate)

        if is_async:
            return self.loop.run_until_complete(connect())
        return self._client(VirtualClient, gate)

    def worker(self, is_async):
        self._workers.append(TaskWorker(self.loop) if is_async else ThreadWorker())
        return self._workers[-1]

    def stop(self, worker):
        self._workers.remove(worker)
        worker.stop()

    def close(self):
        for worker in self._workers[:]:
            self.stop(worker)
        self.loop.close()

    @property
    def now(self):
        """The Unix time by which values expire."""
        return self._observer.wall_ms() / 1000

    def start(self, worker, function, scope=None, way="direct"):
        """Run a call up to its first request."""
        call = self.running = SteppedCall(worker, function, scope, way)
        worker.resume(call)
        return call

    def send(self, calls, interval=0.0):
        """Send the next request of each call, and wait for all responses."""
        finished = []
        for call in calls:
            call.gate.inner.begin_all(call.ops, finished.append)
            self.backend.advance(interval)
        self.backend.wait(lambda: len(finished) == sum(len(call.ops) for call in calls))

    def drop(self, call):
        """Make a call's next request fail as if it had been lost."""
        for op in call.ops:
            op.deadline_ms, deadline_ms = call.gate.clock.now_ms, op.deadline_ms
        self.send([call])
        for op in call.ops:
            op.deadline_ms = deadline_ms
        self.drop_response(call)

    def drop_response(self, call):
        """Make a request that has been sent time out."""
        for op in call.ops:
            call.gate.cancel(op)
            op.response, op.uncertain = None, op.kind is m.Put
            op.error = dynamo.QuorumTimeout("no response", maybe_applied=op.uncertain)

    def resume(self, call):
        """Give a call its responses, and run it up to its next request or to its end.

        Pauses do not count as requests, and neither do the further requests of one read. Return
        whether there were any of those.
        """
        is_read, has_continued = not call.is_write, False
        while True:
            ops, call.ops, self.running = call.ops, [], call
            for op in ops:
                call.ended(op)
            call.worker.resume(call)
            if call.is_done or call.is_write or not (is_read or call.ops[0].kind is PAUSE):
                return has_continued
            has_continued = is_read
            self.send([call])
