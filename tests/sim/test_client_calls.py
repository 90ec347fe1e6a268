"""The swarm runs the production client's calls, with its context caches."""

import asyncio

import pytest

import dynamo
from dynamo.client import causality
from dynamo.sim import run
from dynamo.sim.campaigns.function_coverage import (
    CallRecorder,
    FunctionCoverage,
    implemented_functions,
)
from dynamo.sim.campaigns.worker_pool import read_sources
from dynamo.sim.clients.workload import SimClient
from dynamo.sim.runs.swarm import generate

pytestmark = pytest.mark.heavy

CALLERS = (
    "plain puts",
    "batches",
    "requests",
    "sessions",
    "small context caches",
    "automatic contexts",
)
# With these features, clients also delete and modify values, and some calls fail.
ACTIONS_AND_FAULTS = ("deletes", "modify", "crashes", "network partitions")
SPECIAL_METHODS = (".__repr__", ".__len__", ".__eq__", ".__hash__")  # these decide nothing
NOT_SIMULATED = ("tasks.py", "frameworks.py")  # the swarm has no event loop and no web framework


def test_swarm_clients_reach_most_functions_that_decide_what_a_put_replaces() -> None:
    directory = causality.__path__[0]
    defined = implemented_functions(read_sources(directory))
    defined = {name for name in defined if not name.endswith(SPECIAL_METHODS)}
    defined = {name for name in defined if not name.startswith(NOT_SIMULATED)}
    calls = CallRecorder(directory)
    for seed in range(5):
        with calls:
            run(generate(seed, (*CALLERS, *ACTIONS_AND_FAULTS), "swarm"), tracing=False)
        coverage = FunctionCoverage(defined, calls.functions())
        if coverage.run >= 0.8 * len(defined):
            break
    assert coverage.run >= 0.8 * len(defined), coverage.missed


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
