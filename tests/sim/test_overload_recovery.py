"""A ring whose load fits recovers from a burst, a stall or a restart while that load continues.

`tests/support/rings/simulated/overload_trials.py` describes the trials.
"""

from __future__ import annotations

from dataclasses import replace
from itertools import product

import pytest

from tests.support.rings.simulated.overload_trials import (
    READS,
    LoadedSimulatedRing,
    Trial,
    mean_share,
    run,
)

RESOURCES = ("cpu", "disk", "link")
TRIGGERS = ("burst", "stall", "restart")
MARGINS = {
    "85%": {"load": 0.85, "limit_s": 100},
    "short timeout": {"timeout_ms": 250},
    "long timeout": {"timeout_ms": 5_000},
    "five nodes": {"nodes": 5},
    "ten clients": {"clients": 10},
}


def assert_recovers(trial, tolerance=0.07):
    outcome = run(trial)
    assert mean_share(outcome.before) == pytest.approx(trial.load, abs=tolerance)
    assert outcome.recovery_s is not None, outcome.events


@pytest.mark.thorough
@pytest.mark.parametrize("calls", ["puts", "gets"])
def test_a_busy_client_link_recovers_from_a_stall(calls):
    assert_recovers(Trial("link", calls, "stall", values_per_s=50, value_bytes=5_000, limit_s=20))


@pytest.mark.thorough
def test_nodes_that_are_busy_with_gets_recover_from_a_burst():
    assert_recovers(Trial("cpu", "gets", "burst", trigger_s=1, message_us=1_500, limit_s=10))


@pytest.mark.thorough
def test_no_call_fails_while_a_primary_with_an_overloaded_disk_is_being_detected():
    ring = LoadedSimulatedRing(Trial("disk", "puts", "none", value_bytes=1_000))
    assert [ring.run_second(130).failed for _ in range(5)] == [0] * 5
    assert ring.events()["retries"] > 50


@pytest.mark.heavy
@pytest.mark.parametrize("resource", RESOURCES)
def test_a_trial_detects_a_load_that_does_not_fit(resource):
    assert run(Trial(resource, "puts", "none", later_load=1.15, limit_s=15)).recovery_s is None


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("resource", "calls", "trigger"), list(product(RESOURCES, READS, TRIGGERS))
)
def test_a_ring_recovers_at_70_percent_of_a_resource(resource, calls, trigger):
    assert_recovers(Trial(resource, calls, trigger, limit_s=30))


@pytest.mark.slow
@pytest.mark.parametrize("margin", MARGINS)
@pytest.mark.parametrize(
    ("resource", "calls", "trigger"), list(product(RESOURCES, READS, TRIGGERS))
)
def test_a_ring_recovers_with_other_loads_timeouts_and_sizes(resource, calls, trigger, margin):
    """The share varies more here, because reads move away from a slow node and back."""
    assert_recovers(replace(Trial(resource, calls, trigger), **MARGINS[margin]), tolerance=0.12)


@pytest.mark.slow
@pytest.mark.parametrize("trigger", TRIGGERS)
@pytest.mark.parametrize(
    "trial",
    [
        Trial("link", "puts", "none", has_one_queue=True),
        Trial("link", "puts", "none", value_bytes=500_000, values_per_s=10, timeout_ms=5_000),
        Trial("disk", "puts", "none", value_bytes=500_000, values_per_s=10, timeout_ms=5_000),
        Trial("disk", "puts", "none", slow_syncs=True),
        Trial("disk", "puts", "none", is_primary=False),
    ],
    ids=[
        "one queue",
        "large on link",
        "large on disk",
        "slow syncs",
        "replica disk",
    ],
)
def test_a_ring_recovers_with_other_hardware_and_large_values(trial, trigger):
    assert_recovers(replace(trial, trigger=trigger))
