"""Nothing that reads what others have written falls over it: some wrong inputs for each reader.

python -m tests.fuzz run --inputs 5M       for longer: see there
"""

from __future__ import annotations

import pytest

from tests.fuzz import feeding
from tests.fuzz.targets import TARGETS

INPUTS = 6_000


@pytest.mark.parametrize("name", TARGETS)
def test_what_is_wrong_is_refused_as_callers_expect(name: str) -> None:
    target = TARGETS[name]
    assert feeding.right(name), "not even what is right is let in"
    found = feeding.feed(name, max(1, INPUTS // (target.share * target.each)), "tests")
    assert not found.findings


@pytest.mark.parametrize("finding", feeding.kept(), ids=lambda finding: finding[2])
def test_what_once_broke_something_does_not_any_more(finding: list[str]) -> None:
    name, data, _ = finding
    assert feeding.attempt(name, bytes.fromhex(data)) is None
