"""The asyncio driver starts the calls of many tasks together."""

import asyncio

import pytest

import dynamo
from tests.support.fakes.socket_ring import HOLD, SocketFakeRing, silent

pytestmark = pytest.mark.thorough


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

    with SocketFakeRing(answer=silent) as ring:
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

    with SocketFakeRing(1, hold_slow_keys) as ring:
        asyncio.run(asyncio.wait_for(story(ring), 10))
