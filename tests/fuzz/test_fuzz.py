"""A short fuzz run of every target, and regression tests for earlier findings.

For longer runs, use `python -m tests.fuzz run --inputs 5M`.
"""

from __future__ import annotations

import pytest

from tests.fuzz import feeding
from tests.fuzz.targets import TARGETS

pytestmark = pytest.mark.thorough

INPUTS = 6_000


@pytest.mark.parametrize("name", TARGETS)
def test_invalid_input_raises_only_the_expected_errors(name: str) -> None:
    target = TARGETS[name]
    assert feeding.count_accepted(name), "the target accepts none of its valid samples"
    results = feeding.feed(name, max(1, INPUTS // (target.share * target.each)), "tests")
    assert not results.findings


@pytest.mark.parametrize("finding", feeding.saved_findings(), ids=lambda finding: finding[2])
def test_earlier_finding_stays_fixed(finding: list[str]) -> None:
    name, data, _ = finding
    assert feeding.attempt(name, bytes.fromhex(data)) is None
