"""Calm stretches form batches, their faults meet those, and the simulator reports on both."""

from dataclasses import replace

import pytest

from dynamo.sim import run
from dynamo.sim.bugs.batches import CALM
from dynamo.sim.campaigns.jobs import Outcome
from dynamo.sim.campaigns.totals import CampaignTotals
from dynamo.sim.clients.bursts import KEY_SETS
from dynamo.sim.failures.faults import Stretch
from dynamo.sim.runs.profiles import short
from dynamo.sim.runs.timeline import tell

pytestmark = pytest.mark.thorough


def test_most_puts_of_a_calm_stretch_are_replicated_in_batches_that_a_timeline_shows() -> None:
    report = run(CALM(short(0)), logging=True)
    assert not report.violations, report.story()
    assert report.marks["puts_batched"] > report.marks["put received"] / 2
    assert report.marks["batch of rows received"] > 0
    keys = [key for key in KEY_SETS["plain"] if report.world.oracle.writes_of(key)]
    lines = [line for key in keys[:4] for line in tell(report.world, key, 200).splitlines()]
    for words in ("and replicates", "acknowledges"):
        assert any(words in line and "(in a batch of" in line for line in lines), words


@pytest.mark.parametrize(
    "stretch",
    [
        Stretch("mute", on_replica=True, after_ms=-1, for_ms=100),
        Stretch("pause", on_replica=True, for_ms=100),
        Stretch("drain", for_ms=30, hold=True),
    ],
    ids=lambda stretch: stretch.kind,
)
def test_fault_of_a_calm_stretch_interrupts_a_batch(stretch: Stretch) -> None:
    scenario = replace(CALM(short(0)), stretches=(stretch,))
    report = run(scenario, tracing=False)
    assert not report.violations, report.story()
    assert report.marks[f"fault {stretch.kind}"] == 1
    assert report.marks["puts_separated"] > 0


def test_campaign_reports_the_share_of_puts_in_batches() -> None:
    totals = CampaignTotals()
    totals.add(Outcome(0, marks={"put received": 300, "puts_batched": 100, "puts_separated": 7}))
    totals.add(Outcome(1, marks={"put received": 100}))
    assert totals.plain()["puts"] == {"total": 400, "batched": 100, "separated": 7}
    assert "100 (25%)" in dict(totals.rows())["puts"]
