"""The asyncio driver starts the calls of many tasks together, and resumes the tasks together."""

import asyncio
from contextvars import ContextVar

import pytest

import dynamo
from dynamo.client.drivers.task_wakeups import complete
from tests.support.client_fakes import HOLD, FakeRing, silent

pytestmark = pytest.mark.thorough

NUMBER: ContextVar[int] = ContextVar("number")


async def waiting_tasks(resumed, action=lambda number: None):
    """Start six tasks, each of which waits for its own future and then records its number."""
    futures = [asyncio.get_running_loop().create_future() for _ in range(6)]

    async def wait(number):
        NUMBER.set(number)
        await futures[number]
        assert asyncio.current_task() is tasks[number]
        resumed.append(NUMBER.get())
        action(number)

    tasks = [asyncio.create_task(wait(number)) for number in range(6)]
    await asyncio.sleep(0)
    return futures, tasks


@pytest.mark.parametrize("debug", [False, True])
def test_tasks_resume_in_order_in_their_own_contexts_in_the_next_iteration(debug):
    async def story():
        resumed = []
        futures, tasks = await waiting_tasks(resumed)
        complete(asyncio.get_running_loop(), futures)
        assert resumed == []
        await asyncio.sleep(0)
        assert resumed == [0, 1, 2, 3, 4, 5]
        await asyncio.gather(*tasks)

    asyncio.run(story(), debug=debug)


def test_a_task_can_be_cancelled_until_it_resumes():
    async def story():
        resumed = []
        futures, tasks = await waiting_tasks(resumed, lambda number: tasks[4].cancel())
        tasks[0].cancel()
        complete(asyncio.get_running_loop(), futures)
        tasks[2].cancel()
        await asyncio.wait(tasks, timeout=30)
        assert resumed == [1, 3, 5]
        assert [task.cancelled() for task in tasks] == [True, False] * 3

    asyncio.run(story(), debug=False)


def test_other_tasks_resume_after_ctrl_c_in_one_of_them():
    def interrupt(number):
        if number == 1:
            raise KeyboardInterrupt

    resumed, loop = [], asyncio.new_event_loop()
    loop.set_debug(False)
    try:
        futures, tasks = loop.run_until_complete(waiting_tasks(resumed, interrupt))
        complete(loop, futures)
        with pytest.raises(KeyboardInterrupt):
            loop.run_forever()
        loop.run_until_complete(asyncio.sleep(0))
        assert resumed == [0, 1, 2, 3, 4, 5]
        assert isinstance(tasks[1].exception(), KeyboardInterrupt)
    finally:
        loop.close()


@pytest.mark.net
@pytest.mark.parametrize("ending", ["cancel", "close"])
def test_a_call_is_in_flight_and_can_end_before_it_is_sent(ending):
    async def story(ring):
        async with dynamo.connect_async(ring.url, timeout=60, wait=30) as kv:
            calls = [kv.put(f"k{number}", number) for number in range(5)]
            futures = [call.send(None) for call in calls]  # the loop has no chance to send them
            assert kv.metrics()["in_flight"] == 5
            if ending == "close":
                await kv.aclose()
                await asyncio.wait(futures, timeout=30)
            for call in calls:
                with pytest.raises(dynamo.ClientClosed if ending == "close" else KeyError):
                    call.send(None) if ending == "close" else call.throw(KeyError())
            await asyncio.sleep(0)
            assert kv.metrics()["in_flight"] == 0

    with FakeRing(answer=silent) as ring:
        asyncio.run(story(ring))
        assert ring.frames == []


@pytest.mark.net
def test_an_idle_client_discards_the_responses_to_cancelled_calls():
    """Unread responses would stay in memory, and hide the end of their connection."""

    def hold_slow_keys(node, message):
        return HOLD if b"slow" in getattr(message, "key", b"") else NotImplemented

    async def story(ring):
        async with dynamo.connect_async(ring.url, timeout=60, wait=30) as kv:
            tasks = [asyncio.create_task(kv.put(f"slow{number}", 1)) for number in range(5)]
            while not ring.frames:
                await asyncio.sleep(0.001)
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)
            await kv.put("fast", 1)  # the last response that is awaited
            ring.release()
            while kv.metrics()["late"] < 5:
                await asyncio.sleep(0.001)

    with FakeRing(1, hold_slow_keys) as ring:
        asyncio.run(asyncio.wait_for(story(ring), 10))
