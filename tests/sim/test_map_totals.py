"""The counter of a simulated map must match its elements (I7)."""

import pytest

from dynamo.sim.checkers import crdts
from tests.sim.checker_bench import Bench


@pytest.mark.parametrize(
    ("total", "copied", "expected"),
    [
        (30, "", []),
        (40, "", ["I7"]),
        (40, "a1", []),
        (40, "a2", ["I7"]),
        (35, "b1", ["I7"]),
        (20, "a1", ["I7"]),
    ],
)
def test_only_an_update_that_a_clone_may_have_applied_can_count_twice(total, copied, expected):
    bench = Bench()
    writes = bench.world.oracle.writes
    updates = [
        crdts.RecordedUpdate(writes[uid], amount, uid, copied=lambda uid=uid: uid == copied)
        for uid, amount in (("a1", 10), ("a2", 20), ("b1", 5))
    ]
    fields = {crdts.ELEMENTS: {"a1", "a2"}, crdts.INNER: {crdts.TOTAL: total}}
    crdts.CrdtChecker(bench.world)._check_total(crdts.MAPS, fields, updates, "at rest")
    assert bench.numbers() == expected
