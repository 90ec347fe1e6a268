"""The profiles `available` and `hot`."""

from collections import Counter

import pytest

from dynamo.sim import run
from dynamo.sim.runs.profiles import PROFILES

pytestmark = pytest.mark.heavy


@pytest.mark.parametrize(
    ("profile", "states"),
    [
        ("available", ["degraded write", "degraded read of a missing key", "range completed"]),
        ("hot", ["put overwritten", "put overwritten in its client", "session edited"]),
    ],
)
@pytest.mark.parametrize("seeds_min", [3, pytest.param(6, marks=pytest.mark.slow)])
def test_seeds_are_clean_and_reach_the_states_of_their_profile(
    profile: str, states: list[str], seeds_min: int
) -> None:
    marks: Counter[str] = Counter()
    for seed in range(6):
        report = run(PROFILES[profile](seed), tracing=False)
        assert not report.violations, report.story()
        marks.update(report.marks)
        if seed + 1 >= seeds_min and all(marks[state] for state in states):
            break
    assert [state for state in states if not marks[state]] == []
