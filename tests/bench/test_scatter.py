"""The suite `scatter`."""

from __future__ import annotations

import json

import pytest

from bench import __main__ as command
from bench.scale import scatter

pytestmark = pytest.mark.thorough


def test_the_chance_of_loss_counts_the_failures_that_cover_a_replica_set() -> None:
    owners = [("a", "b", "c"), ("c", "a", "b"), ("b", "c", "a"), ("d", "e", "f")]
    expected = {"peers": 2, "replica_sets": 2, "loss_chance": 2 / 20, "mean_loss": 0.5}
    assert scatter.placement(owners) == expected


@pytest.mark.net
@pytest.mark.slow
@pytest.mark.timeout(300)
def test_each_ring_is_loaded_and_rebuilt(capsys: pytest.CaptureFixture[str]) -> None:
    words = "scatter --nodes 6 --widths 2 --pairs 2 --puts 100 --in-flight 8 --json"
    assert command.main(words.split()) == command.OK
    unlimited, limited = command.report_of(json.loads(capsys.readouterr().out)).tables[0].rows
    assert (unlimited[:3], limited[:3]) == (["off", "5", "20"], ["2", "2", "2"])
    assert not {"0", "–"} & {*unlimited, *limited}
