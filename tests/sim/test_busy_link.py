"""A backlog drains while a steady load uses most of the link between two sites (I28)."""

import asyncio
import random

import pytest

import dynamo
import dynamo.sim
from dynamo.sim.runs.simulation import draw, run
from tests.support.rings.simulated.server_timers import SERVER_TIMERS

pytestmark = pytest.mark.heavy

TRIGGER_S, HINT_OVERHEAD_BYTES = 5, 130


def seconds_to_recover(
    *, trigger="cut", share=0.85, nodes=6, size=20_000, rate=20, timeout=1, rtt=0.04, sites=None
):
    """Return when the hints are gone after a trigger, and the least time that this can take."""
    value = random.Random(1).randbytes(size)
    mbit = 3 * (size + HINT_OVERHEAD_BYTES) * rate * 8 / share / 1e6
    ideal_s, calls = TRIGGER_S * share / (1 - share), []

    async def put(kv, key):
        try:
            await kv.put(key, value, sites=sites)
        except dynamo.QuorumTimeout, dynamo.QuorumUnavailable:
            assert sites, "only a put that waits for the other site may fail"

    async def load(kv, seconds, puts_per_s=rate, link_mbit=mbit):
        ring.limit_bandwidth("us", mbit=link_mbit)
        for _ in range(seconds * puts_per_s):
            calls.append(asyncio.ensure_future(put(kv, f"k{len(calls)}")))
            await asyncio.sleep(1 / puts_per_s)

    async def trial(kv):
        await load(kv, 2)
        if trigger == "cut":
            ring.cut_off("us")
            await load(kv, TRIGGER_S)
            ring.heal()
        elif trigger == "burst":
            await load(kv, 1, puts_per_s=(TRIGGER_S + 1) * rate)
        else:
            await load(kv, TRIGGER_S, link_mbit=mbit / 3)
        began, hosts = ring.now, ring.world.hosts.values()
        await load(kv, 2)
        assert any(host.node.hints.pending for host in hosts)
        while any(host.node.hints.pending for host in hosts) and ring.now - began < 3 * ideal_s:
            await load(kv, 1)
        took.append(ring.now - began)
        await asyncio.gather(*calls)

    took, layout = [], {"eu": nodes, "us": nodes}
    with dynamo.sim.Ring(sites=layout, seed=1, partitions=16, rtt=rtt, **SERVER_TIMERS) as ring:
        ring.world.logging = ring.world.tracing = False
        ring.advance(3)
        ring.run_async(trial, site="eu", timeout=timeout)
    return took[0], ideal_s


@pytest.mark.parametrize(
    "options",
    [
        {},
        {"trigger": "burst"},
        {"trigger": "less bandwidth"},
        {"timeout": 0.25},
        {"size": 150_000, "rate": 3},
        {"size": 400_000, "rate": 1, "share": 0.8},
        {"size": 400_000, "rate": 1, "share": 0.8, "nodes": 3},
        {"rate": 5},
        {"rtt": 0.3},
        {"sites": 2, "share": 0.75},
        pytest.param({"timeout": 10, "nodes": 3}, marks=pytest.mark.slow),
        pytest.param({"size": 1_000, "rate": 100, "nodes": 3}, marks=pytest.mark.slow),
        pytest.param({"size": 150_000, "rate": 3, "nodes": 15}, marks=pytest.mark.slow),
    ],
    ids=lambda options: " ".join(f"{name}={value}" for name, value in options.items()) or "cut",
)
def test_a_backlog_drains_under_a_steady_load(options):
    took_s, ideal_s = seconds_to_recover(**options)
    assert took_s < 2.5 * ideal_s


@pytest.mark.parametrize("seed", [2, 3])
def test_the_busy_link_profile_drains_its_backlog(seed):
    report = run(draw(seed, "busy-link"), tracing=False)
    assert not report.violations, report.story()
    assert report.marks["backlog drained under load"]
