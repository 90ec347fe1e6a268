"""While one node hangs, calls fail over, even if the whole ring has stalled just before (I44)."""

import asyncio

import pytest

import dynamo
import dynamo.sim

THOROUGH = pytest.mark.thorough


@pytest.mark.invariant("I44")
@pytest.mark.parametrize(
    ("nodes", "hung", "gap_s", "rate"),
    [
        (3, "n1", 0.5, 20),
        pytest.param(3, "n1", 0, 100, marks=THOROUGH),
        pytest.param(3, "n1", 0.03, 100, marks=THOROUGH),
        pytest.param(3, "n2", 0.2, 20, marks=THOROUGH),
        pytest.param(5, "n1", 0.2, 100, marks=THOROUGH),
    ],
)
def test_no_call_fails_while_one_node_hangs_after_a_stall(nodes, hung, gap_s, rate):
    stall_from_s, stall_until_s, failed = 0.5, 1.3, []

    async def faults():
        await asyncio.sleep(stall_from_s)
        for name in ring.nodes:
            ring.pause(name)
        await asyncio.sleep(stall_until_s - stall_from_s)
        for name in ring.nodes:
            if gap_s or name != hung:
                ring.resume(name)
        await asyncio.sleep(gap_s)
        ring.pause(hung)

    async def call(kv, number):
        await asyncio.sleep(number / rate)
        try:
            await (kv.put(f"k{number}", number) if number % 2 else kv.get(f"k{number}"))
        except dynamo.DynamoError:
            failed.append(number / rate)

    async def load(kv):
        await kv.put("first", 1)
        await asyncio.gather(faults(), *(call(kv, number) for number in range(3 * rate)))

    with dynamo.sim.Ring(nodes=nodes, seed=2, partitions=8) as ring:
        ring.run_async(load)
    assert [began_s for began_s in failed if began_s >= stall_until_s] == []
