"""An outage of one node changes no result of calls that do not overlap, and all succeed."""

from __future__ import annotations

from functools import cache

import pytest

from tests.support.rings.simulated.histories import CALLS, HEALTHY, OUTAGES, histories, run

pytestmark = pytest.mark.timeout(600)

# A call whose only attempt went to the faulty node has an unknown outcome.
WITH_ERRORS = ("pause", "blip", "short isolation", "lasting isolation")
CORE_CALLS = {"write", "write short", "discard", "touch", "delete", "nothing"}
CORE_CALLS |= {"write value", "write set"}
# Each list has its own ring. All histories at once would exhaust the client's retry budget.
SELECTIONS = {
    "core": [[x for x in histories("set", "counter", "mixed") if CORE_CALLS.issuperset(x[1:])]],
    "all": [histories(bucket) for bucket in CALLS],
}


def results_of(selection: str, outage, nodes: int, has_new_clients: bool):
    results = {}
    for chosen in SELECTIONS[selection]:
        results |= run(chosen, outage, nodes, has_new_clients)
    return results


@cache
def healthy_results(selection: str, nodes: int, has_new_clients: bool):
    return results_of(selection, HEALTHY, nodes, has_new_clients)


def compare(selection: str, outage: str, nodes: int, has_new_clients: bool) -> None:
    expected = healthy_results(selection, nodes, has_new_clients)
    results = results_of(selection, OUTAGES[outage], nodes, has_new_clients)
    valid = [history for history in results if not expected[history].errors]
    compared = [x for x in valid if not (outage in WITH_ERRORS and results[x].errors)]
    assert len(compared) > 0.75 * len(results)
    differences = {x: (results[x], expected[x]) for x in compared if results[x] != expected[x]}
    assert not differences, f"{len(differences)} of {len(compared)} histories differ"


@pytest.mark.invariant("I43")
@pytest.mark.parametrize("outage", OUTAGES)
def test_an_outage_changes_no_result_of_the_core_calls(outage):
    compare("core", outage, 3, has_new_clients=True)


@pytest.mark.heavy
@pytest.mark.parametrize("outage", OUTAGES)
@pytest.mark.parametrize("nodes", [3, 5])
@pytest.mark.parametrize("has_new_clients", [False, True], ids=["same client", "new clients"])
def test_an_outage_changes_no_result_of_any_call(outage, nodes, has_new_clients):
    compare("all", outage, nodes, has_new_clients)
