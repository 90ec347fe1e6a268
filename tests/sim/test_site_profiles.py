"""The profiles `replicas`, `scatter` and `sites`, and the checks that count per site."""

from collections import Counter
from dataclasses import replace

import pytest

from dynamo.core.antientropy.verification import Verification
from dynamo.core.coordinator.put_state import PutOperation
from dynamo.sim import run
from dynamo.sim.bugs.sites import SPANNING
from dynamo.sim.checkers.history import EVERY_SITE, OK, Scope
from dynamo.sim.checkers.oracle import Oracle
from dynamo.sim.failures.faults import Fault
from dynamo.sim.runs.profiles import PROFILES, short

pytestmark = pytest.mark.thorough


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("profile", "states"),
    [
        ("replicas", ["committed: replicas", "committed: abort", "fault wipe", "scan completed"]),
        ("scatter", ["committed: scatter-width", "committed: join", "committed: leave"]),
        (
            "sites",
            [
                "committed: replicas",
                "committed: destroy",
                "site wiped",
                "fault site",
                "write covered by the reported lag",
            ],
        ),
    ],
)
@pytest.mark.timeout(600)
@pytest.mark.parametrize("seeds_min", [2, pytest.param(10, marks=pytest.mark.slow)])
def test_seeds_are_clean_and_reach_the_states_of_their_profile(
    profile: str, states: list[str], seeds_min: int
) -> None:
    marks: Counter[str] = Counter()
    for count, seed in enumerate((2, 3, 5, 4, 0, 1, 7, 8, 9, 6), 1):  # the most varied first
        report = run(PROFILES[profile](seed), tracing=False)
        assert not report.violations, report.story()
        marks.update(report.marks)
        if count >= seeds_min and all(marks[state] for state in states):
            break
    assert [state for state in states if not marks[state]] == []


@pytest.mark.parametrize(
    ("written", "read", "is_stale"),
    [
        (Scope("eu"), Scope("eu"), True),
        (Scope("eu"), Scope("us"), False),
        (Scope("eu", 2), Scope("us"), False),
        (Scope("eu", 2), Scope("us", 2), True),
        (Scope("eu", EVERY_SITE), Scope("us"), True),
        (Scope("eu"), Scope("us", EVERY_SITE), True),
    ],
)
def test_read_in_one_of_three_sites_is_stale_only_if_it_overlaps_the_write(
    written: Scope, read: Scope, is_stale: bool
) -> None:
    oracle = Oracle()
    oracle.site_count = 3
    write = oracle.begin_write(b"k", "a1", 0, 10)
    write.scope = written
    oracle.end_write(write, OK, 20, strict=True)
    oracle.strict_read(b"k", [], 30, 40, read)
    assert [violation.number for violation in oracle.violations] == ["I6"] * is_stale


@pytest.mark.heavy
def test_failed_put_in_a_site_that_is_cut_off_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    scenario = SPANNING(short(0))
    clients = tuple(x and replace(x, spanning=0.0, timeout_ms=900) for x in scenario.habits)
    cut = (Fault(1_600, "site", "n1", 2_000),)
    scenario = replace(scenario, habits=clients, faults=cut, load_ms=2_000)
    assert not run(scenario, tracing=False).violations
    from_every_site = property(lambda op: len(op.acked) == len(op.owners))
    monkeypatch.setattr(PutOperation, "has_quorum", from_every_site)
    assert [x.number for x in run(scenario, tracing=False, brief=True).violations] == ["I13"]


@pytest.mark.heavy
def test_lag_that_stays_unknown_at_rest_is_reported(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Verification, "unverified_sites", lambda self: ["us"])
    report = run(SPANNING(short(0)), tracing=False, brief=True)
    assert [violation.number for violation in report.violations] == ["I26"]
