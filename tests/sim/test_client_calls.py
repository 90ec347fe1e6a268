"""The swarm runs the production client's calls, with its context caches."""

import asyncio
from pathlib import Path

import pytest

import dynamo
from dynamo.client import causality
from dynamo.sim import draw, run
from dynamo.sim.campaigns.line_coverage import LineCoverage
from dynamo.sim.clients.workload import SimClient
from dynamo.sim.runs.swarm import generate

pytestmark = pytest.mark.thorough

CALLERS = ("plain puts", "batches", "requests", "sessions", "small context caches", "idle threads")


@pytest.mark.timeout(900)
def test_25_seeds_reach_most_functions_that_decide_what_a_put_replaces() -> None:
    files = Path(causality.__file__).parent.glob("*.py")
    coverage = LineCoverage({str(file): file.read_text("utf-8") for file in files})
    for seed in range(25):
        with coverage:
            run(draw(seed, "swarm"), tracing=False)
        reached, total = coverage.function_counts()
        if reached >= 0.8 * total:
            break
    assert reached >= 0.8 * total


def test_seed_is_unaffected_by_earlier_calls_and_by_the_task_and_request_that_run_it() -> None:
    scenario = generate(1, CALLERS, "swarm")
    first = run(scenario)
    assert not first.violations, first.story()
    clients = [x for x in first.world.clients.values() if isinstance(x, SimClient)]
    assert any(client.process.model.has_evicted for client in clients)

    async def in_task() -> str:
        with dynamo.request():
            return run(scenario).digest

    assert asyncio.run(in_task()) == first.digest
