"""Simulator tools: parallel campaigns, replay, shrinking and regression files.

Most tests use fake results or an injected bug, because correct code gives these tools nothing to
report.
"""

from __future__ import annotations

import json
import os
import re
import signal
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from dynamo.cli.main import main
from dynamo.cli.simulator import single_seed
from dynamo.sim import bugs
from dynamo.sim.campaigns.bug_search import INVARIANTS, BugSearch
from dynamo.sim.campaigns.jobs import BROKEN, CRASHED, DIFFERS, HUNG, Job, Outcome
from dynamo.sim.campaigns.line_coverage import LineCoverage, ranges
from dynamo.sim.campaigns.totals import RARE_STATES_FROM, CampaignTotals
from dynamo.sim.campaigns.worker_pool import SeedPool
from dynamo.sim.hardware.network import NetworkConditions
from dynamo.sim.runs import regressions
from dynamo.sim.runs.profiles import short
from dynamo.sim.runs.regressions import Regression, RegressionFileError
from dynamo.sim.runs.scenario import Draw
from dynamo.sim.runs.shrink import Shrinker, Trial
from dynamo.sim.runs.simulation import faults_of, run
from tests.support.waiting import is_running

pytestmark = pytest.mark.thorough

OLD_FILE = Path(__file__).with_name("regression_file_of_an_earlier_release.json")
BUG = "nothing-superseded"  # caught by the first seed that overwrites a value


# --- Regression files -----------------------------------------------------------------------------


def performed(job: Job) -> Outcome:
    from dynamo.sim.campaigns.worker_pool import run_job

    return run_job(job)


def a_regression(**changes: Any) -> Regression:
    scenario = replace(short(4), faults=faults_of(short(4)))
    first = Regression("I1", "A put was lost.", "seed 4 at commit 1234", "2025-01-31", scenario)
    return replace(first, **changes)


@pytest.mark.heavy
def test_regression_file_round_trip_gives_the_same_run() -> None:
    written = a_regression()
    read = regressions.read(regressions.write(written))
    assert read == written
    assert run(read.draw).digest == run(short(4)).digest


def test_regression_file_is_readable() -> None:
    lines = regressions.write(a_regression()).splitlines()
    assert max(map(len, lines)) <= 100
    faults = [line for line in lines if '"kill"' in line or '"split"' in line]
    assert len(faults) <= len(faults_of(short(4)))
    assert '  "sentence": "A put was lost.",' in lines


@pytest.mark.parametrize(
    ("change", "complaint"),
    [
        (lambda text: text[:-9], "is not JSON"),
        (lambda text: "[1]", "dynamo sim shrink SEED"),
        (lambda text: text.replace('"nodes": ', '"nodes": "x", "n": '), "does not know"),
        (lambda text: text.replace('"load_ms": ', '"load_ms": 1.5e3, "x": '), "does not know"),
        (lambda text: text.replace('"seed": 4', '"seed": "four"'), "Expected `int`, got `str`"),
        (lambda text: text.replace('"n": ', '"n": -'), "n must be at least 1"),
        (lambda text: text.replace('"date"', '"day"'), "does not know"),
    ],
)
def test_invalid_regression_file_is_rejected_with_a_reason(
    change: Callable[[str], str], complaint: str
) -> None:
    text = regressions.write(a_regression())
    assert change(text) != text
    with pytest.raises(RegressionFileError, match=complaint) as caught:
        regressions.read(change(text), "a.json")
    assert str(caught.value).startswith("a.json is")


def test_regression_file_can_expect_a_pass_or_a_violation() -> None:
    mended, open_ = a_regression(), a_regression(expected="I1")
    assert mended.as_expected([])
    assert not mended.as_expected(["I1"])
    assert open_.as_expected(["I5", "I1"])
    assert not open_.as_expected([])


# --- Shrinking ------------------------------------------------------------------------------------


def shrunk(
    shrinker: Shrinker,
    run_trial: Callable[[Draw], Trial],
    tries: int = 3_000,
    until: Callable[[], bool] = lambda: False,
) -> Draw:
    steps = shrinker.steps()
    try:
        candidate = next(steps)
        for _ in range(tries):
            candidate = steps.send(run_trial(candidate))
            if until():
                break
    except StopIteration:
        pass
    return shrinker.best


def weigh(scenario: Draw) -> int:
    """Return a fake event count that grows with the size of the scenario."""
    clients = [profile for profile in scenario.habits if profile is not None]
    acts = sum(profile.acts or 200 for profile in clients)
    return scenario.nodes * scenario.load_ms + acts + len(scenario.faults or faults_of(scenario))


def a_large_draw() -> Draw:
    candidates = (short(seed) for seed in range(100))
    return next(
        d for d in candidates if d.nodes >= 5 and len(d.habits) >= 5 and len(faults_of(d)) > 9
    )


@pytest.mark.heavy
def test_shrinking_removes_everything_the_failure_does_not_need() -> None:
    scenario = a_large_draw()
    guilty = faults_of(scenario)[4]

    def run_trial(candidate: Draw) -> Trial:
        breaks = (
            candidate.habits[2] is not None
            and candidate.load_ms >= 700
            and candidate.nodes >= 2
            and guilty.kind in [fault.kind for fault in candidate.faults or ()]
        )
        return Trial(("I3",) if breaks else (), weigh(candidate))

    first = replace(scenario, faults=faults_of(scenario))
    best = shrunk(Shrinker(scenario, "I3", Trial(("I3",), weigh(first))), run_trial)
    assert [i for i, profile in enumerate(best.habits) if profile is not None] == [2]
    assert [fault.kind for fault in best.faults or ()] == [guilty.kind]
    assert 700 <= best.load_ms < 800
    assert best.nodes == max(2, int(guilty.host[1:]) if guilty.host else 2)
    assert best.weather == NetworkConditions(jitter_ms=0)
    assert best.habits[2] is not None
    assert best.habits[2].acts == 1
    assert not best.encode


def test_shrinking_rejects_candidates_that_violate_another_invariant() -> None:
    scenario = short(4)

    def run_trial(candidate: Draw) -> Trial:
        return Trial(("I9",), 1)

    shrinker = Shrinker(scenario, "I1", Trial(("I1",), 100))
    assert shrunk(shrinker, run_trial) == scenario
    assert shrinker.tried > 20


def test_shrinking_stopped_early_keeps_its_progress() -> None:
    def run_trial(candidate: Draw) -> Trial:
        return Trial(("I1",), weigh(candidate))

    scenario = a_large_draw()
    shrinker = Shrinker(scenario, "I1", Trial(("I1",), weigh(scenario)))
    shrunk(shrinker, run_trial, tries=4)
    assert 0 < shrinker.share < 0.9


@pytest.mark.heavy
def test_real_failure_shrinks_to_a_tenth_of_its_events_with_a_short_timeline() -> None:
    def run_trial(candidate: Draw) -> Trial:
        outcome = performed(Job(1, bug=BUG, draw=candidate, story=False))
        return Trial(tuple(outcome.numbers), outcome.events, outcome.broke_ms)

    def is_small() -> bool:
        if shrinker.share > 0.1:
            return False
        again = performed(Job(1, bug=BUG, draw=shrinker.best))
        assert shrinker.number in again.numbers
        return len(again.story.splitlines()) < 60

    scenario = short(54)
    first = run_trial(scenario)
    shrinker = Shrinker(scenario, first.numbers[0], first)
    best = shrunk(shrinker, run_trial, tries=150, until=is_small)
    assert is_small(), f"{shrinker.share:.0%} of the events are left"
    assert not performed(Job(1, draw=best)).failure, "it passes without the injected bug"


# --- Campaign totals and verdict ------------------------------------------------------------------


def an_outcome(seed: int = 1, **changes: Any) -> Outcome:
    first = Outcome(
        seed,
        nodes=5,
        ops={"ok": 90, "info": 10},
        marks={"fault kill": 2, "siblings seen": 1},
        steps=10,
        events=50_000,
        simulated_ms=20_000,
        cpu_s=0.25,
    )
    return replace(first, **changes)


def totals_of(
    seeds: int, *rare_states: str, require_states: bool = True, **changes: Any
) -> CampaignTotals:
    totals = CampaignTotals(rare_states, require_states)
    for seed in range(seeds):
        totals.add(an_outcome(seed, **changes))
    return totals


def test_campaign_totals() -> None:
    summary = totals_of(180, "siblings seen", "never seen").plain()
    assert summary["seeds"] == 180
    assert summary["simulated_hours"] == 1.0
    assert summary["ops_checked"] == 18_000
    assert summary["events_per_s"] == 200_000
    assert summary["speed"] == summary["speed_five_nodes"] == 80
    assert summary["faults"] == {"kill": 360}
    assert (summary["sometimes_hit"], summary["sometimes_defined"]) == (1, 2)
    assert summary["missed"] == ["never seen"]
    assert summary["clean"]


def test_large_campaign_fails_if_it_reaches_too_few_rare_states() -> None:
    names = ["siblings seen", *(f"state {i}" for i in range(20))]
    few = totals_of(RARE_STATES_FROM - 1, *names)
    assert few.clean
    enough = totals_of(RARE_STATES_FROM, *names)
    assert enough.too_few_rare_states
    assert not enough.clean
    assert totals_of(RARE_STATES_FROM, *names, require_states=False).clean, (
        "calm profiles are exempt"
    )
    assert totals_of(RARE_STATES_FROM, *names[:2], marks=dict.fromkeys(names, 1)).clean


def test_one_failed_seed_fails_the_campaign() -> None:
    totals = totals_of(3)
    totals.add(an_outcome(7, failure=BROKEN, violations=[("I1", "k0", "x is lost")]))
    assert not totals.clean
    assert totals.plain()["failed"][0]["numbers"] == ["I1"]
    assert ("failed", "1: I1 in 1") in totals.rows()


# --- Many seeds in several processes --------------------------------------------------------------

# Source code that a worker runs before serving, to make it misbehave in one way.
HASH_ORDER = """
from dynamo.core.node import Node
real = Node.commit
Node.commit = lambda self: sorted(real(self), key=lambda one: hash(str(one[0])))
"""
HANGS = """
from dynamo.sim.campaigns import worker_pool
real = worker_pool.run_job
def run_job(job):
    while job.seed == 3:
        pass
    return real(job)
worker_pool.run_job = run_job
"""
DIES = HANGS.replace("while", "if").replace("pass", "print('last words'); import os; os.abort()")
RAISES = HANGS.replace("while", "if").replace("pass", "raise OSError('a broken simulator')")


def a_pool(prelude: str = "", jobs: int = 2, limit_s: float = 60.0) -> SeedPool:
    source = prelude + "\nfrom dynamo.sim.campaigns.worker_pool import serve\nserve()"
    return SeedPool(jobs, limit_s=limit_s, command=["-c", source])


def outcomes(pool: SeedPool, *jobs: Job) -> dict[int, Outcome]:
    left = list(jobs)
    finished = pool.run(lambda: left.pop(0) if left else None)
    return {outcome.seed: outcome for outcome in finished if outcome is not None}


def quick(seed: int, **how: Any) -> Job:
    scenario = short(seed)
    return Job(seed, draw=replace(scenario, load_ms=300, kinds=()), **how)


@pytest.mark.heavy
@pytest.mark.net
def test_seed_gives_the_same_run_in_workers_with_different_hash_seeds() -> None:
    with a_pool() as pool:
        assert len({worker.hash_seed for worker in pool.workers}) == 2
        by_seed = outcomes(pool, *(quick(seed, twice=seed < 2) for seed in range(4)))
    assert [by_seed[seed].failure for seed in range(4)] == [""] * 4
    assert [by_seed[seed].twice for seed in range(4)] == [True, True, False, False]


@pytest.mark.heavy
@pytest.mark.net
def test_dependence_on_hash_order_is_detected() -> None:
    with a_pool(HASH_ORDER, jobs=1) as pool:
        outcome = pool.one(quick(1, twice=True))
    assert outcome.failure == DIFFERS
    assert outcome.numbers == ["I16"]
    assert "PYTHONHASHSEED=2" in outcome.story
    assert "PYTHONHASHSEED=3" in outcome.story


@pytest.mark.heavy
@pytest.mark.net
def test_hanging_seed_fails_and_the_others_continue() -> None:
    with a_pool(HANGS, limit_s=2.0) as pool:
        by_seed = outcomes(pool, *map(quick, range(6)))
    assert [by_seed[seed].failure for seed in range(6)] == ["", "", "", HUNG, "", ""]
    assert "had not finished after 2 s" in by_seed[3].story
    assert by_seed[3].draw.startswith("seed 3")


@pytest.mark.heavy
@pytest.mark.net
def test_crashed_worker_fails_its_seed_with_its_last_output() -> None:
    with a_pool(DIES) as pool:
        by_seed = outcomes(pool, *map(quick, range(6)))
    assert [by_seed[seed].failure for seed in range(6)] == ["", "", "", CRASHED, "", ""]
    assert "signal 6\nlast words" in by_seed[3].story


@pytest.mark.heavy
@pytest.mark.net
def test_simulator_exception_fails_the_seed_with_the_traceback() -> None:
    with a_pool(RAISES) as pool:
        by_seed = outcomes(pool, *map(quick, range(2, 5)))
    assert by_seed[3].failure == CRASHED
    assert "OSError: a broken simulator" in by_seed[3].story


def children(parent: int) -> list[int]:
    asked = subprocess.run(["ps", "-o", "pid=", "--ppid", str(parent)], capture_output=True)
    return [int(pid) for pid in asked.stdout.split()]


def wait_for(what: Callable[[], Any], limit_s: float = 20.0) -> Any:
    until_s = time.monotonic() + limit_s
    while time.monotonic() < until_s:
        if value := what():
            return value
        time.sleep(0.02)
    pytest.fail("timed out waiting for the condition")


@pytest.fixture
def campaign() -> Iterator[subprocess.Popen[str]]:
    """A campaign started from the command line, with both workers running."""
    process = subprocess.Popen(
        [sys.executable, "-m", "dynamo", "sim", "run", "--minutes", "5", "--jobs", "2"],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
        process_group=0,
    )
    with process:
        wait_for(lambda: len(children(process.pid)) == 2)
        yield process
        process.kill()


@pytest.mark.heavy
@pytest.mark.net
@pytest.mark.skipif(not Path("/proc/self/stat").exists(), reason="looks processes up in /proc")
@pytest.mark.parametrize("how", [signal.SIGINT, signal.SIGKILL])
def test_workers_exit_when_the_campaign_is_interrupted_or_killed(
    how: int, campaign: subprocess.Popen[str]
) -> None:
    workers = children(campaign.pid)
    os.kill(campaign.pid, how)
    out, _ = campaign.communicate(timeout=20)
    wait_for(lambda: not any(map(is_running, workers)))
    if how == signal.SIGINT:
        assert campaign.returncode == 130
        assert "No seed finished" in out or "Interrupted" in out


# --- The command line -----------------------------------------------------------------------------


def called(capsys: pytest.CaptureFixture[str], *args: str) -> tuple[int, str, str]:
    code = main(["sim", *args])
    out, err = capsys.readouterr()
    return code, out, err


@pytest.mark.heavy
@pytest.mark.net
def test_clean_campaign_prints_a_json_summary(capsys: pytest.CaptureFixture[str]) -> None:
    args = ("run", "--seeds", "0..1", "--profile", "short", "--json")
    code, out, err = called(capsys, *args)
    summary = json.loads(out)
    assert (code, err) == (0, "")
    assert summary["seeds"] == 2
    assert summary["ran_twice"] == 1
    wanted = "violations simulated_hours events ops_checked sometimes_hit sometimes_defined"
    assert not [x for x in [*wanted.split(), "commit", "profile", "speed"] if x not in summary]
    assert {"faults", "missed", "failed"} <= summary.keys()
    assert summary["events"] > 10_000
    assert summary["ops_checked"] > 100


@pytest.mark.heavy
@pytest.mark.net
def test_failed_seed_is_printed_with_its_settings_timeline_and_shrink_command(
    capsys: pytest.CaptureFixture[str],
) -> None:
    args = ("run", "--seeds", "0", "--profile", "short", "--bug", BUG)
    code, out, err = called(capsys, *args)
    assert code == 1
    assert "FAILED seed 0 at " in out
    assert "an invariant was violated: I" in out
    assert "settings" in out
    assert f"dynamo sim shrink 0 --profile short --bug {BUG}" in out
    assert " puts " in out
    assert out.endswith("FAILED: 1 seed of 1.\n")


@pytest.fixture
def seeds_run(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Replace the workers. Seeds that end in 3 fail, and the fifth to start is interrupted."""
    seeds: list[int] = []

    def outcomes(pool: SeedPool, next_job: Callable[[], Job | None]) -> Iterator[Outcome]:
        while job := next_job():
            seeds.append(job.seed)
            if len(seeds) == 5:
                raise KeyboardInterrupt
            yield Outcome(job.seed, HUNG if job.seed % 10 == 3 else "", events=1)

    monkeypatch.setattr(SeedPool, "run", outcomes)
    return seeds


@pytest.mark.parametrize("selection", [("--seeds", "0..9"), ("--count", "10")])
def test_interrupted_campaign_continues_from_its_journal(
    selection: tuple[str, str],
    seeds_run: list[int],
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
) -> None:
    journal = tmp_path / "run.jsonl"
    args = ("run", *selection, "--journal", str(journal))
    assert called(capsys, *args)[0] == 130
    journal.write_bytes(journal.read_bytes()[:-5])  # the last line was cut off
    for _ in range(2):
        code, out, _ = called(capsys, *args)
        assert (code, out.count("FAILED seed")) == (1, 1)
        assert out.endswith("FAILED: 1 seed of 10.\n")
    assert [seed - seeds_run[0] for seed in seeds_run] == [0, 1, 2, 3, 4, *range(3, 10)]


@pytest.mark.parametrize(
    ("edit", "options", "complaint"),
    [
        (bytes, ("--seeds", "1..2"), "another campaign: seeds from 0, profile swarm"),
        (bytes, ("--profile", "short"), "another campaign"),
        (lambda text: text.replace(b'"revision":"', b'"revision":"x'), (), "another campaign"),
        (lambda text: text.replace(b'"seed":1', b'"seed":\xff'), (), "damaged in line 3"),
        (lambda text: b"notes", (), "not a campaign journal"),
    ],
)
def test_other_files_are_not_used_as_a_journal(
    edit: Callable[[bytes], bytes],
    options: tuple[str, ...],
    complaint: str,
    seeds_run: list[int],
    tmp_path: Path,
    capsys: pytest.CaptureFixture[str],
) -> None:
    journal = tmp_path / "run.jsonl"
    assert called(capsys, "run", "--seeds", "0..1", "--journal", str(journal))[0] == 0
    journal.write_bytes(text := edit(journal.read_bytes()))
    code, _, err = called(capsys, "run", *options, "--journal", str(journal))
    assert (code, journal.read_bytes(), seeds_run) == (2, text, [0, 1])
    assert complaint in " ".join(err.split())


@pytest.mark.parametrize(
    ("args", "complaint"),
    [
        (("run", "--seeds", "9..3"), "such as 0..199"),
        (("run", "--seeds", "1..3", "--count", "4"), "cannot be used with --count"),
        (("run", "--profile", "sunny"), "there are default"),
        (("run", "--bug", "nothing-supersedes"), f"did you mean {BUG}"),
        (("replay", "nowhere.json"), "neither a seed number nor"),
        (("replay", "1", "--profile", "short", "--key", "k77"), "they wrote"),
    ],
)
def test_invalid_arguments_are_rejected_with_a_suggestion(
    args: tuple[str, ...], complaint: str, capsys: pytest.CaptureFixture[str]
) -> None:
    code, out, err = called(capsys, *args)
    assert (code, out) == (2, "")
    assert complaint in err


@pytest.mark.heavy
def test_replay_of_a_clean_seed_shows_the_history_of_a_key(
    capsys: pytest.CaptureFixture[str],
) -> None:
    code, out, _ = called(capsys, "replay", "1", "--profile", "short", "--key", "k0")
    assert code == 0
    assert "What happened to k0" in out
    assert " puts " in out
    assert "Clean: no invariant was violated." in out


def test_file_of_an_earlier_release_is_replayed(capsys: pytest.CaptureFixture[str]) -> None:
    """It lacks the fields that were added since, including those that its profile implied."""
    code, out, _ = called(capsys, "replay", str(OLD_FILE), "--json")
    replayed, saved = json.loads(out), json.loads(OLD_FILE.read_text("utf-8"))["draw"]
    assert (code, replayed["violations"]) == (0, [])
    assert replayed["simulated_ms"] > saved["load_ms"]
    assert replayed["draw"]["config"].items() >= saved["config"].items()
    assert (replayed["draw"]["broken"], replayed["draw"]["buries"]) == (saved["broken"], True)


@pytest.mark.heavy
@pytest.mark.net
def test_shrunk_file_reproduces_the_failure(
    capsys: pytest.CaptureFixture[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    # Each candidate counts as 0.3 s, so that a slow machine tries as many as a fast one.
    trial = Mock(wraps=single_seed._trial)
    monkeypatch.setattr(single_seed, "_trial", trial)
    elapsed_s = property(lambda _: 0.3 * trial.call_count)
    monkeypatch.setattr(single_seed.ProgressLine, "elapsed_s", elapsed_s)
    file = tmp_path / "small.json"
    code, out, _ = called(
        capsys,
        "shrink",
        "2",
        "--profile",
        "short",
        "--bug",
        BUG,
        "--out",
        str(file),
        "--within",
        "6s",
        "--description",
        "Nothing is ever superseded.",
        "--json",
    )
    summary = json.loads(out)
    assert code == 0
    assert summary["events"] < summary["events_before"]
    regression = regressions.read(file.read_text("utf-8"))
    assert (regression.violated, regression.plant, regression.expected) == (
        summary["number"],
        BUG,
        "clean",
    )
    assert regression.sentence == "Nothing is ever superseded."

    code, out, _ = called(capsys, "replay", str(file), "--json")
    again = json.loads(out)
    assert code == 1
    assert again["digest"] == regression.digest
    assert again["events"] == summary["events"]
    assert regression.violated in [violation["number"] for violation in again["violations"]]


@pytest.mark.heavy
@pytest.mark.net
def test_shrink_writes_to_the_current_directory_by_default(
    capsys: pytest.CaptureFixture[str], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    small = replace(short(2), load_ms=300, kinds=())
    (tmp_path / "given.json").write_text(regressions.write(a_regression(draw=small, plant=BUG)))
    monkeypatch.chdir(tmp_path)
    code, out, _ = called(capsys, "shrink", "given.json", "--within", "1ms", "--json")
    summary = json.loads(out)
    assert (code, summary["file"]) == (0, f"{summary['number']}-2.json")
    assert regressions.read((tmp_path / summary["file"]).read_text("utf-8")).plant == BUG


@pytest.mark.heavy
@pytest.mark.net
def test_shrinking_a_clean_seed_fails(capsys: pytest.CaptureFixture[str]) -> None:
    code, out, _ = called(capsys, "shrink", "5", "--profile", "short")
    assert code == 1
    assert "violates no invariant" in out


@pytest.mark.heavy
@pytest.mark.net
def test_zoo_reports_how_many_seeds_each_bug_took(capsys: pytest.CaptureFixture[str]) -> None:
    names = (BUG, "only-the-new-value-replicated")
    code, out, _ = called(capsys, "zoo", *names, "--profile", "short", "--seeds", "20", "--json")
    summary = json.loads(out)
    assert code == 0
    assert (summary["planted"], summary["caught"]) == (2, 2)
    assert 1 <= summary["median_seeds"] <= 20
    assert {entry["name"] for entry in summary["entries"]} == {*names}
    assert {entry["by"] for entry in summary["entries"]} == {*summary["first_by"]}


# --- Hunts and coverage ---------------------------------------------------------------------------


def test_hunt_reports_the_lowest_failing_seed_in_any_completion_order() -> None:
    search = BugSearch((BUG,), seeds_max=9)
    jobs = [search.next_job() for _ in range(3)]
    assert [job and job.seed for job in jobs] == [0, 1, 2]
    search.add(an_outcome(2, failure=BROKEN, bug=BUG, violations=[("I4", "k", "late")]))
    search.add(an_outcome(0, bug=BUG))
    assert search.next_job() is None, "no further seed starts once the bug is caught"
    search.add(an_outcome(1, failure=BROKEN, bug=BUG, violations=[("I3", "k", "early")]))
    assert search.plain()["entries"][0]["seeds"] == 2
    assert search.plain()["entries"][0]["by"] == "I3"


def test_unrelated_violation_does_not_count_as_catching_a_bug() -> None:
    search = BugSearch((BUG,), seeds_max=2)
    misfit = [("N0", "", "TypeError in merge, line 1: takes 2 positional arguments")]
    for violations in ([("I15", "", "over a limit")], misfit):
        job = search.next_job()
        assert job is not None
        search.add(an_outcome(job.seed, failure=BROKEN, bug=BUG, violations=violations))
    assert search.caught == []


def test_hunt_reports_uncaught_bugs_and_unexercised_invariants() -> None:
    search = BugSearch((BUG,), seeds_max=1)
    assert search.next_job() is not None
    search.add(an_outcome(0, bug=BUG))
    assert search.next_job() is None
    assert not search.clean
    everything = BugSearch()
    assert "I1" in everything.idle


def test_list_of_judged_invariants_matches_the_source() -> None:
    folder = Path(bugs.__file__).parent
    files = [file for file in folder.parent.rglob("*.py") if file.parent != folder]
    texts = [file.read_text("utf-8") for file in files if file.stem != "bug_search"]
    in_source = {number for text in texts for number in re.findall(r'"([IDGLX]\d+)"', text)}
    assert in_source == set(INVARIANTS)


def test_coverage_counts_only_lines_inside_functions() -> None:
    text = "import sys\nclass C:\n x = 1\n def f(self, a):\n  if a:\n   return 1\n  return 2\n"
    lines = LineCoverage({"made-up.py": text})
    scope: dict[str, Any] = {}
    exec(compile(text, "made-up.py", "exec"), scope)
    with lines:
        scope["C"]().f(True)
    assert lines.missed() == {"made-up.py": [7]}
    assert lines.counts() == {"made-up.py": (2, 3)}
    with lines:
        scope["C"]().f(False)
    assert lines.missed() == {"made-up.py": []}


def test_line_numbers_are_shown_as_ranges() -> None:
    assert ranges([12, 15, 16, 17, 40]) == "12, 15-17, 40"
    assert ranges([]) == ""
