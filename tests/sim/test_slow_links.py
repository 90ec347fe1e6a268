"""The `wan` profile: hot keys on slow links."""

import pytest

from dynamo.sim import run
from dynamo.sim.runs.profiles import wan
from tests.support.repetitions import slow_after

pytestmark = pytest.mark.heavy


@pytest.mark.parametrize("number", slow_after(1, range(4)))
def test_hints_drain_under_load_on_slow_links(number: int) -> None:
    report = run(wan(number), tracing=False)
    assert not report.violations, report.story()
    assert report.marks["hints_created"]
    assert report.marks["checked for hints under load"]
