"""The nemesis: tests that its checker detects violations, and short real runs."""

from __future__ import annotations

import os
import signal
import subprocess
import sys
from collections import Counter
from pathlib import Path

import msgspec
import pytest

from dynamo.embedded.pidfile import until
from tests.nemesis import __main__ as console
from tests.nemesis import mixes
from tests.nemesis.faults import cut
from tests.nemesis.history import LOYAL, Call, Loss, Step, View, text_of, uid_of
from tests.nemesis.run import Plan, Result
from tests.nemesis.verdict import HistoryChecker
from tests.support import ROOT

pytestmark = pytest.mark.thorough

MS = 1_000


# --- the checker, with hand-written histories -----------------------------------------------------


def call(at_ms: int, kind: str, uid: str = "", status: str = "ok", key: str = "k", **about) -> Call:
    """Return a call with one request, which starts at `at_ms` and takes 5 ms."""
    step = Step(kind, key, at_ms * MS, (at_ms + 5) * MS, status, uid=uid, voices=2, **about)
    end_us = (at_ms + 6) * MS
    return Call("u", at_ms, kind, key, at_ms * MS, (at_ms + 2_000) * MS, end_us, [step])


def violated(calls: list[Call], shows: list[str] | int, *losses: Loss, key: str = "k") -> list[str]:
    """Return the invariants violated if two nodes return `shows` at rest."""
    verdict = HistoryChecker()
    verdict.play(calls, losses)
    verdict.rest([View(key, node, shows) for node in ("n1", "n2")])
    return sorted({violation.number for violation in verdict.violations})


WRITTEN = [call(0, "put", "a"), call(10, "get", shows=["a"]), call(20, "put", "b", over=["a"])]


def test_valid_history_has_no_violations() -> None:
    assert violated(WRITTEN, ["b"]) == []
    blind = call(22, "put", "c")
    assert violated([*WRITTEN, blind], ["b", "c"]) == []
    assert violated([*WRITTEN, call(30, "delete", "d", over=["b"])], []) == []


@pytest.mark.parametrize(
    ("calls", "shows", "numbers"),
    [
        ([call(0, "put", "a")], [], ["I1"]),  # a lost write
        ([*WRITTEN, call(30, "put", "c")], ["b"], ["I1"]),  # lost next to a concurrent write
        ([call(0, "put", "a", "fail")], ["a"], ["I2"]),  # a failed write is visible
        ([call(0, "put", "a")], ["a", "x"], ["I2"]),
        ([*WRITTEN, call(30, "delete", "d", over=["b"])], ["b"], ["I3"]),  # a resurrection
        (WRITTEN, ["a", "b"], ["I4"]),
        ([call(0, "put", "a"), call(10, "get", shows=["!a"])], ["a"], ["I14"]),
        ([call(0, "put", "a", strict=True), call(10, "get", strict=True)], ["a"], ["I6"]),
    ],
)
def test_invariant_violation_is_detected(
    calls: list[Call], shows: list[str], numbers: list[str]
) -> None:
    assert violated(calls, shows) == numbers


def test_unknown_write_may_be_absent_and_low_w_write_may_be_lost_with_a_disk() -> None:
    unknown = call(0, "put", "a", "info")
    assert violated([unknown], []) == violated([unknown], ["a"]) == []
    weak = call(0, "put", "a", frail=True)
    assert violated([weak], []) == ["I1"]
    assert violated([weak], [], Loss("n1", 50 * MS)) == []


def test_put_does_not_supersede_unread_siblings() -> None:
    def unread(at_ms: int, uid: str, met: list[str]) -> Call:
        refused = call(at_ms, "get", shows=met)
        further = call(at_ms + 6, "put", uid, over=met, unread=True, shows=[uid, *met])
        return msgspec.structs.replace(further, steps=[*refused.steps, *further.steps])

    calls = [call(0, "put", "a"), call(1, "put", "b"), unread(10, "c", ["a", "b"])]
    assert violated(calls, ["a", "b", "c"]) == []
    assert violated(calls, ["a", "c"]) == ["I1"]
    calls.append(unread(30, "d", ["a", "b", "c"]))
    assert violated(calls, ["a", "b", "d"]) == []


def test_an_overwrite_in_one_round_replaces_only_an_earlier_only_value() -> None:
    def overwrite(*only_values: str) -> Call:
        return call(10, "put", "b", overwrite_us=11 * MS, only_values=list(only_values))

    earlier, sibling, later = call(0, "put", "a"), call(1, "put", "s"), call(12, "put", "c")
    assert violated([earlier, overwrite("a")], ["b"]) == []
    assert violated([earlier, overwrite("a")], ["a"]) == ["I1"]
    assert violated([earlier, overwrite()], ["b"]) == ["I1"]
    assert violated([earlier, sibling, overwrite("a")], ["b"]) == ["I1"]
    assert violated([overwrite("c"), later], ["b"]) == ["I1"]


def test_session_that_misses_its_own_write_is_detected() -> None:
    calls = [call(0, "put", "a"), call(10, "get")]
    assert violated(calls, ["a"]) == []  # allowed outside a session, with sloppy quorums
    for each in calls:
        each.habit = LOYAL
    assert violated(calls, ["a"]) == ["I6"]


def test_increment_counted_twice_or_lost_is_detected() -> None:
    calls = [
        call(at, "update", f"i{at}", status, "hits0") for at, status in ((0, "ok"), (9, "info"))
    ]
    for each, amount in zip(calls, (5, 7), strict=True):
        each.amount = amount
    assert violated(calls, 5, key="hits0") == violated(calls, 12, key="hits0") == []
    assert violated(calls, 10, key="hits0") == violated(calls, 7, key="hits0") == ["I7"]


def test_call_that_misses_its_deadline_is_detected() -> None:
    late = call(0, "put", "a")
    late.ended_us = 3_000 * MS
    assert violated([late], ["a"]) == ["I13"]
    late.ended_us = 0
    assert violated([late], ["a"]) == ["I13"]


def test_value_is_identified_by_its_first_line_and_verified_in_full() -> None:
    text = text_of("t.12")
    assert uid_of(text) == "t.12"
    assert uid_of(text[:-1]) == uid_of(text + "x") == "!t.12"


# --- the schedule ---------------------------------------------------------------------------------


def test_schedule_is_deterministic_and_independent_per_fault_kind() -> None:
    alone = mixes.schedule("7", "kill", 60)
    assert alone == mixes.schedule("7", "kill", 60) != mixes.schedule("8", "kill", 60)
    both = mixes.schedule("7", "kill,pause", 60)
    assert [event for event in both if event.kind == "kill"] == alone
    assert not [
        event for event in mixes.schedule("7", "all", 600, shim=False) if event.kind == "sync"
    ]
    assert {event.kind for event in mixes.schedule("7", "all", 6_000)} == {*mixes.KINDS} - {
        "canary"
    }


def test_partition_shapes_cut_the_expected_links() -> None:
    names = ["n1", "n2", "n3", "n4", "n5"]
    assert len(cut(names, "one")) == 4
    assert len(cut(names, "halves")) == 6
    assert len(cut(names, "bridge")) == 4  # n3 sees both sides
    ring = [name for pair in cut(names, "ring") for name in pair]
    assert [ring.count(name) for name in names] == [2] * 5  # each sees two others: a majority


def test_runs_cycle_through_mixes_and_print_totals(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    played = []

    def play(plan: Plan, directory: Path, say: object) -> Result:
        played.append((plan.mix, plan.seed))
        verdict = "valid" if len(played) < 3 else "unknown"
        return Result(verdict, [], Counter({"get ok": 700, "put info": 1, "kills": 2}))

    monkeypatch.setattr(console, "play", play)
    monkeypatch.setattr(console.tempfile, "mkdtemp", lambda prefix: "/nowhere")
    code = console.main(["run", "--seed", "s", "--runs", "3", "--mix", "kill,rot", "calm"])
    assert code == 1
    assert played == [("kill,rot", "s"), ("calm", "s.1"), ("kill,rot", "s.2")]
    last = capsys.readouterr().out.split("3 of 3 runs: ")[1].splitlines()
    assert last[0] == "2 valid, 0 invalid, 1 unknown"
    assert last[2].split() == ["get", "2,100", "0", "0"]
    assert last[-1].split() == ["kills", "6"]


# --- real runs ------------------------------------------------------------------------------------


def run(minutes: float, mix: str, code: int = 0, sync_ms: int = 0, read_ms: int = 0) -> str:
    done = subprocess.run(
        [
            sys.executable,
            "-m",
            "tests.nemesis",
            "run",
            "--minutes",
            str(minutes),
            "--seed",
            "1",
            "--mix",
            mix,
            f"--sync-ms={sync_ms}",
            f"--read-ms={read_ms}",
        ],
        cwd=ROOT,
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    )
    assert done.returncode == code, done.stdout
    return done.stdout


@pytest.mark.heavy
@pytest.mark.net
def test_kills_and_partitions_lose_no_write_in_a_ring_of_mixed_engines() -> None:
    said = run(0.1, "kill,partition")
    assert "VALID" in said
    assert "kill -9" in said
    assert "partition" in said


@pytest.mark.net
@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("mix", [*mixes.kinds_of("all"), *mixes.MIXES])
def test_run_of_every_mix_is_valid(mix: str) -> None:
    print(run(1.0, mix))


@pytest.mark.net
@pytest.mark.slow
@pytest.mark.timeout(600)
def test_kills_and_failed_syncs_lose_no_write_on_slow_disks() -> None:
    print(run(1.0, "kill,crash,restart,sync", sync_ms=3))


@pytest.mark.net
@pytest.mark.slow
@pytest.mark.timeout(600)
def test_kills_lose_no_write_while_threads_read_the_rows() -> None:
    print(run(1.0, "kill,crash,restart", read_ms=2))


@pytest.mark.net
@pytest.mark.slow
@pytest.mark.timeout(600)
def test_losing_three_disks_is_reported_as_data_loss() -> None:
    assert "  I1 " in run(0.5, "canary", code=1)


@pytest.mark.net
@pytest.mark.slow
def test_ctrl_c_leaves_nothing_behind(tmp_path: Path) -> None:
    environment = os.environ | {"TMPDIR": str(tmp_path)}
    running = subprocess.Popen(
        [sys.executable, "-m", "tests.nemesis", "run", "--mix", "pause,kill"],
        cwd=ROOT,
        env=environment,
        stdout=subprocess.DEVNULL,
        stderr=subprocess.DEVNULL,
    )
    assert until(lambda: any(tmp_path.glob("nemesis-*/events.log")), 60), "no fault has begun"
    assert mentioning(tmp_path)
    running.send_signal(signal.SIGINT)
    assert running.wait(60) == 130
    assert not mentioning(tmp_path)
    assert not list(tmp_path.iterdir())


def mentioning(directory: Path) -> list[bytes]:
    """Return the command lines of processes that mention `directory`."""
    matches = []
    for file in Path("/proc").glob("[0-9]*/cmdline"):
        try:
            line = file.read_bytes()
        except OSError:
            continue
        if str(directory).encode() in line:
            matches.append(line)
    return matches
