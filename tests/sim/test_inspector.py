"""The final inspection compares a node's bucket names with its disk."""

from dataclasses import replace

import pytest

from dynamo.core.admin.usage import Usage
from dynamo.sim import run
from dynamo.sim.runs.profiles import short

pytestmark = pytest.mark.thorough


@pytest.mark.parametrize(
    ("change", "is_wrong"),
    [(dict, False), (lambda names: {}, True), (lambda names: names | {"ff": {}}, True)],
    ids=["correct", "omitted", "invented"],
)
def test_wrong_bucket_names_are_reported(monkeypatch, change, is_wrong):
    original = Usage.names

    def names(self, argument):
        page = original(self, argument)
        return page | {"buckets": change(page["buckets"])}

    monkeypatch.setattr(Usage, "names", names)
    report = run(replace(short(1), load_ms=200, kinds=()))
    assert {"its buckets" in str(x) for x in report.violations} == ({True} if is_wrong else set())
