"""The invariants hold when the pages of scans and background work are read ahead."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dynamo.sim.failures.force import OF_SLOW_PAGES
from dynamo.sim.runs.simulation import draw, run
from tests.support.repetitions import slow_after

pytestmark = pytest.mark.heavy

FORCED = tuple((name, point.chance) for name, point in OF_SLOW_PAGES.items())


@pytest.mark.parametrize("profile", slow_after(1, ["deletes", "groups", "membership"]))
def test_postponed_and_shortened_pages_violate_no_invariant(profile):
    report = run(replace(draw(3, profile), forced=FORCED), tracing=False)
    assert not report.violations, report.story()
    assert report.marks["forced pages uncached"]
