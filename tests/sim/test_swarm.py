"""The swarm generator, and the pairs of features that a campaign reports."""

from dataclasses import replace
from itertools import combinations

import pytest

from dynamo.sim import bugs, draw, run
from dynamo.sim.bugs import batches as batch_bugs
from dynamo.sim.bugs import combinations as combined_bugs
from dynamo.sim.campaigns.jobs import Outcome
from dynamo.sim.campaigns.totals import RARE_STATES_FROM, CampaignTotals
from dynamo.sim.failures import force
from dynamo.sim.failures.faults import BATCH_FAULTS, KINDS, ON_REQUEST
from dynamo.sim.runs import regressions
from dynamo.sim.runs.features import FEATURES, ILLEGAL, exercised, legal_pairs
from dynamo.sim.runs.presets import Preset
from dynamo.sim.runs.profiles import PROFILES
from dynamo.sim.runs.swarm import choose
from tests.support.repetitions import slow_after

pytestmark = pytest.mark.thorough


def test_five_hundred_seeds_draw_every_legal_pair() -> None:
    drawn = {pair for seed in range(500) for pair in combinations(choose(seed), 2)}
    assert drawn == set(legal_pairs())


def test_swarm_seeds_force_every_branch_and_inject_every_kind_of_fault() -> None:
    scenarios = [draw(seed, "swarm") for seed in range(500)]
    assert {name for x in scenarios for name, _ in x.forced} == set(force.ALL_POINTS)
    # "restore" is a rollback that nodes cannot detect, which the guarantees exclude.
    in_stretches = {stretch.kind for x in scenarios for stretch in x.stretches}
    assert in_stretches == {"", *BATCH_FAULTS}
    in_load = {kind for x in scenarios for kind in x.kinds}
    assert in_load == {*KINDS, *ON_REQUEST} - {"restore", "drain", "disorder"}


def test_feature_counts_only_if_it_took_effect() -> None:
    assert exercised(["zones", "join", "clones"], {"fault clone": 1}) == ["zones", "clones"]


def test_large_campaign_fails_if_no_single_seed_exercises_a_pair() -> None:
    totals = CampaignTotals(require_pairs=True)
    for seed in range(RARE_STATES_FROM):
        assert totals.clean
        illegal = [pair[seed >> at & 1] for at, pair in enumerate(ILLEGAL, 1)]
        without = (("sites", "hot keys")[seed % 2], *illegal)
        totals.add(Outcome(seed, features=[name for name in FEATURES if name not in without]))
    assert totals.plain()["pairs_missed"] == ["sites + hot keys"]
    assert not totals.clean
    totals.add(Outcome(0, features=["sites", "hot keys"]))
    assert totals.clean


def test_swarm_scenario_can_be_saved_and_read() -> None:
    for seed in range(20):
        scenario = draw(seed, "swarm")
        assert regressions.from_plain(regressions.plain(scenario)) == scenario


def test_file_of_an_earlier_release_keeps_the_checks_of_its_profile() -> None:
    saved = regressions.plain(replace(draw(1, "short"), profile="deletes"))
    del saved["buries"]
    assert regressions.from_plain(saved).buries


@pytest.mark.parametrize(
    "preset", [x for x in PROFILES.values() if isinstance(x, Preset)], ids=lambda x: x.name
)
def test_preset_has_its_own_features_and_no_others(preset: Preset) -> None:
    listed = {*preset.always, *preset.often, *preset.sometimes}
    assert listed <= set(FEATURES)
    for seed in range(20):
        assert set(preset.always) <= set(preset(seed).features) <= listed


@pytest.mark.parametrize("seed", slow_after(2, range(12)))
def test_swarm_seed_violates_no_invariant(seed: int) -> None:
    report = run(draw(seed, "swarm"), tracing=False)
    assert not report.violations, report.story()


@pytest.mark.slow  # `test_bugs` runs the same bugs in tailored scenarios
@pytest.mark.timeout(3_600)
@pytest.mark.parametrize("bug", batch_bugs.bug.entries, ids=lambda bug: bug.name)
def test_search_finds_a_bug_in_batches(bug: bugs.InjectedBug) -> None:
    assert bugs.search(bug) is not None


@pytest.mark.slow  # `test_bugs` runs the same bugs in tailored scenarios
@pytest.mark.timeout(3_600)
@pytest.mark.parametrize("bug", combined_bugs.bug.entries, ids=lambda bug: bug.name)
def test_plain_swarm_seeds_find_a_bug_that_needs_two_features(bug: bugs.InjectedBug) -> None:
    assert bugs.search(bug) is not None
