"""The invariants hold when the pages of scans and background work are read ahead."""

from __future__ import annotations

from dataclasses import replace

import pytest

from dynamo.sim.failures.force import OF_SLOW_PAGES
from dynamo.sim.runs.simulation import draw, run

FORCED = tuple((name, point.chance) for name, point in OF_SLOW_PAGES.items())


@pytest.mark.thorough
@pytest.mark.parametrize(
    ("profile", "seed"),
    [("deletes", 3), ("groups", 5), pytest.param("membership", 4, marks=pytest.mark.slow)],
)
def test_postponed_and_shortened_pages_violate_no_invariant(profile, seed):
    report = run(replace(draw(seed, profile), forced=FORCED), tracing=False)
    assert not report.violations, report.story()
    assert report.marks["forced pages uncached"]
