"""An abandoned call releases everything that it held, at whichever step it is abandoned."""

import asyncio
import itertools
import threading
from contextlib import suppress
from functools import partial

import pytest

import dynamo
from dynamo.client.calls import batch, modifying
from dynamo.embedded.pidfile import until
from dynamo.sim import Ring
from tests.support.fakes.socket_ring import SocketFakeRing

pytestmark = pytest.mark.thorough

LONG_S = 600  # a call that waits for half of this outlasts its test


class Killed(BaseException):
    """Like gevent's Timeout and GreenletExit, or the exception of a signal handler."""


def kill(_):
    raise Killed


def assert_idle(kv):
    engine = kv._driver.engine
    assert (engine.in_flight, engine.queued_bytes, engine.operations.active) == (0, 0, {})
    assert (engine.operations.queues._turns, engine.operations.queues._waiting) == ({}, {})


async def scan(kv):
    return [entry async for entry in kv.scan()]


CALLS = {
    "modify": lambda kv: kv.modify("k", lambda n: n + 1, 0),
    "pop": lambda kv: kv.pop("k", None),
    "setdefault": lambda kv: kv.setdefault("k", 1),
    "add": lambda kv: kv.add("k", 1),
    "touch": lambda kv: kv.touch("k", 60),
    "overwrite": lambda kv: kv.put("k", 1),
    "delete": lambda kv: kv.delete("k"),
    "batch": lambda kv: kv.put_many({"k": 1, "other": 2}),
    "scan": scan,
}


class CancelAt:
    """Cancels a task when its n-th operation starts, or has finished but not yet resumed it."""

    def __init__(self, transport, step):
        self.task, self.came, self._left, self._begin = None, False, step, transport.begin
        transport.begin = self.begin

    def begin(self, op, ended):
        def end(op):
            ended(op)
            self._count()

        self._count()
        self._begin(op, end)

    def _count(self):
        self._left -= 1
        if self._left == -1:
            self.came = self.task.cancel()


@pytest.mark.parametrize("name", CALLS)
def test_a_task_that_is_cancelled_at_any_step_holds_nothing(name):
    async def cancel(step, kv):
        await kv.ping()
        canceller = CancelAt(kv._driver.transport, step)
        canceller.task = asyncio.ensure_future(CALLS[name](kv))
        with suppress(asyncio.CancelledError):
            await canceller.task
        assert_idle(kv)
        return canceller.came

    with Ring(nodes=3, partitions=2) as ring:
        for step in itertools.count():
            ring.client()["k"] = 0
            if ring.run_async(partial(cancel, step)) == [False]:
                break
    assert step > 1


def test_a_simulated_call_that_waits_for_a_cancelled_one_starts_at_once():
    async def race(kv):
        first = asyncio.ensure_future(kv.modify("k", kill, 0))
        second = asyncio.ensure_future(kv.modify("k", lambda n: n + 1, 0))
        async with asyncio.timeout(1):
            return await asyncio.gather(first, second, return_exceptions=True)

    with Ring(nodes=3, partitions=2) as ring:
        [[error, value]] = ring.run_async(race, timeout=LONG_S)
        assert (type(error), value) == (Killed, 1)
        kv = ring.client()
        with pytest.raises(Killed):
            kv.modify("k", kill)
        assert_idle(kv)


def in_batch(kv, change):
    flow = modifying.modify(kv._calls, "k", change, 0)
    return kv._driver.run_batch(batch.batch([("k", flow)], True, kv._calls.pacing()))


RUNS = {"alone": lambda kv, change: kv.modify("k", change, 0), "in a batch": in_batch}


@pytest.mark.net
@pytest.mark.parametrize("run", RUNS)
def test_a_thread_that_waits_for_a_killed_call_continues(run):
    def change(_):
        waiting.start()
        assert until(lambda: kv._driver.engine.operations.queues._waiting, 30)
        raise Killed

    with SocketFakeRing() as fake, dynamo.connect(fake.url, timeout=LONG_S) as kv:
        waiting = threading.Thread(target=kv.modify, args=("k", lambda n: n + 1, 0))
        with pytest.raises(Killed):
            RUNS[run](kv, change)
        waiting.join(30)
        assert not waiting.is_alive()
        assert_idle(kv)


@pytest.mark.net
@pytest.mark.parametrize("run", RUNS)
@pytest.mark.parametrize("is_answered", [False, True])
def test_a_task_that_waits_for_a_cancelled_call_continues(run, is_answered):
    async def main():
        async with dynamo.connect_async(fake.url, timeout=LONG_S) as kv:
            await kv.get("k")
            first = asyncio.ensure_future(RUNS[run](kv, lambda n: n + 10))
            second = asyncio.ensure_future(kv.modify("k", lambda n: n + 1, 0))
            await asyncio.sleep(0)
            read, *_ = *kv._driver.engine.operations.active, *kv._driver.engine.deferred
            while is_answered and not read.done:
                await asyncio.sleep(0)
            first.cancel()
            assert await asyncio.wait_for(second, 30) == 1
            assert_idle(kv)

    with SocketFakeRing() as fake:
        asyncio.run(main())
