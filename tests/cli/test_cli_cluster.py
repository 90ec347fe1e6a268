"""Ring changes from the command line: which node gets each request, and what the operator sees.

Most tests use an `AdminFakeRing`. The last one uses real nodes.
"""

from __future__ import annotations

import colorsys
import io
import json
import re
import subprocess
import sys
import time
import xml.etree.ElementTree as ET
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from dynamo.admin import tasks
from dynamo.cli.change.planview import _moves
from dynamo.cli.change.tasks import _next_command
from dynamo.cli.common import exits
from dynamo.cli.common.shared import Shell
from dynamo.cli.main import main
from dynamo.embedded.pidfile import until
from tests.support.commands import Out
from tests.support.fakes.admin_ring import AdminFakeRing, FakeNode
from tests.support.plugins.ports import port_ranges

ZONES = {"n1": "", "n2": "", "n3": "", "n4": "", "n5": ""}
JOIN = {"verb": "join", "node": "n5"}


@pytest.fixture
def ring(monkeypatch: pytest.MonkeyPatch) -> AdminFakeRing:
    """Four members, and n5, which is running but has not joined."""
    return use(AdminFakeRing(ZONES, outside=["n5"]), monkeypatch)


def use(ring: AdminFakeRing, monkeypatch: pytest.MonkeyPatch) -> AdminFakeRing:
    monkeypatch.setattr("dynamo.admin.transport.AdminTransport", lambda key=None: ring)
    monkeypatch.delenv("DYNAMO_URL", raising=False)
    monkeypatch.setattr(tasks, "POLL_S", 0.001)
    monkeypatch.setattr(sys, "stdin", io.StringIO(""))
    return ring


def types(monkeypatch: pytest.MonkeyPatch, text: str) -> None:
    """Simulate an operator who types `text` at a terminal."""

    class Terminal(io.StringIO):
        def isatty(self) -> bool:
            return True

    monkeypatch.setattr(sys, "stdin", Terminal(text))


def command_text(capsys: Out, *argv: str, code: int = exits.OK) -> str:
    """Run a command and return its stdout and stderr together."""
    capsys.readouterr()
    assert main(list(argv)) == code
    out, err = capsys.readouterr()
    return out + err


def command_json(capsys: Out, *argv: str, code: int = exits.OK) -> dict[str, Any]:
    """Run a command with --json and return its object, from stdout or, on failure, stderr."""
    capsys.readouterr()
    assert main([*argv, "--json"]) == code
    out, err = capsys.readouterr()
    assert bool(out) != bool(err)
    result: dict[str, Any] = json.loads(out or err)
    return result


# --- stage --------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("argv", "body"),
    [
        (["join", "n5"], JOIN),
        (["join", "n5", "--weight", "2"], JOIN | {"weight": 2}),
        (["leave", "n2"], {"verb": "leave", "node": "n2"}),
        (["replace", "n2", "n5"], {"verb": "replace", "node": "n2", "by": "n5"}),
        (["replace", "n2", "--by", "n5"], {"verb": "replace", "node": "n2", "by": "n5"}),
        (["reweight", "n3", "2"], {"verb": "reweight", "node": "n3", "weight": 2}),
    ],
)
def test_change_is_only_staged_on_the_first_node_by_name(
    argv: list[str], body: dict[str, Any], ring: AdminFakeRing, capsys: Out
) -> None:
    text = command_text(capsys, "cluster", *argv)
    assert ring.done == [("n1", "stage", body)]
    assert text.startswith(f"Staged  {argv[0]} ")
    assert text.endswith("Nothing has changed yet. Next: dynamo cluster plan\n")


@pytest.mark.parametrize("argv", [["join", "n6"], ["replace", "n2", "n6"]])
def test_staging_waits_for_a_newly_started_node(
    argv: list[str], ring: AdminFakeRing, monkeypatch: pytest.MonkeyPatch, capsys: Out
) -> None:
    """As in README: `node start &`, immediately followed by `join`."""

    def time_passes(seconds: float) -> None:
        assert 0 < seconds < 1
        ring.nodes["n6"] = FakeNode(7006, "", 1, "out")

    monkeypatch.setattr(time, "sleep", time_passes)
    text = command_text(capsys, "cluster", *argv)
    assert "Waiting for the ring to discover n6.\n" in text
    assert [(verb, body["verb"]) for _, verb, body in ring.done] == [("stage", argv[0])]


def test_staging_an_unknown_node_is_refused_after_the_timeout(
    ring: AdminFakeRing, capsys: Out
) -> None:
    ring.refusal = {"error": "nothing was ever heard of 'n6'", "try": "dynamo node start"}
    text = command_text(capsys, "cluster", "join", "n6", "--timeout", "50ms", code=exits.REFUSED)
    assert "dynamo: nothing was ever heard of 'n6'\n" in text


def test_all_staged_changes_are_shown_as_text_and_json(ring: AdminFakeRing, capsys: Out) -> None:
    command_text(capsys, "cluster", "leave", "n2")
    assert "Staged  leave n2\n        join n5\n" in command_text(capsys, "cluster", "join", "n5")
    assert command_json(capsys, "cluster", "join", "n5")["staged"] == [
        {"verb": "leave", "node": "n2"},
        JOIN,
    ]


def test_changes_skip_a_node_that_refuses_requests(ring: AdminFakeRing, capsys: Out) -> None:
    ring.nodes["n1"].closed = "n1 is being drained: ask another node"
    command_text(capsys, "cluster", "join", "n5")
    assert ring.done[0][0] == "n2"
    for node in ring.nodes.values():
        node.closed = "no"
    assert "dynamo: no" in command_text(capsys, "cluster", "join", "n5", code=exits.REFUSED)


def test_changes_prefer_a_node_that_reaches_a_majority(
    ring: AdminFakeRing, monkeypatch: pytest.MonkeyPatch, capsys: Out
) -> None:
    """An isolated node considers the others dead and would allow their removal."""
    members = ring._members

    def as_seen(name: str) -> dict[str, Any]:
        reply = members(name)
        for member in reply["members"]:
            if name in alone and member["node"] != name:
                member["state"] = "down"
        return reply

    status, rounds = ring.status, []

    def slow(nodes: dict[str, Any], what: str, timeout: float) -> dict[str, Any]:
        rounds.append(timeout)
        reply = status(nodes, what, timeout)
        return reply if timeout > rounds[0] else {"n1": reply["n1"]}

    monkeypatch.setattr(ring, "_members", as_seen)
    alone = {"n1", "n2"}
    command_text(capsys, "cluster", "leave", "n4")
    alone = set(ZONES)
    command_text(capsys, "cluster", "leave", "n4")
    assert [name for name, _, _ in ring.done] == ["n3", "n1"], "and any, where none reaches most"
    alone = {"n1"}
    monkeypatch.setattr(ring, "status", slow)
    command_text(capsys, "cluster", "leave", "n4")
    assert ring.done[-1][0] == "n2", "the others have time to answer"
    assert rounds[0] < rounds[-1]


def test_refused_change_prints_reason_and_next_command_and_exits_8(
    ring: AdminFakeRing, capsys: Out
) -> None:
    ring.refusal = {"error": "n4 does not answer", "try": "dynamo cluster remove n4"}
    text = command_text(capsys, "cluster", "leave", "n4", code=exits.REFUSED)
    assert text == "dynamo: n4 does not answer\nNext: dynamo cluster remove n4\n"
    result = command_json(capsys, "cluster", "leave", "n4", code=exits.REFUSED)
    assert result["message"] == "n4 does not answer"
    assert result["try"] == "dynamo cluster remove n4"


def test_timed_out_change_is_reported_as_maybe_applied(ring: AdminFakeRing, capsys: Out) -> None:
    ring.silent = True
    result = command_json(capsys, "cluster", "join", "n5", "--timeout", "50ms", code=exits.UNKNOWN)
    assert result["maybe_applied"] is True
    assert "dynamo cluster plan" in result["message"]


@pytest.mark.parametrize(
    "argv",
    [
        ["cluster", "join", "n5"],
        ["cluster", "leave", "n2"],
        ["cluster", "remove", "n2"],
        ["cluster", "replace", "n2", "n5"],
        ["cluster", "reweight", "n2", "3"],
        ["cluster", "clear"],
        ["node", "drain", "n2"],
    ],
)
def test_a_dry_run_changes_nothing(argv: list[str], ring: AdminFakeRing, capsys: Out) -> None:
    ring.staged = [JOIN]
    text = command_text(capsys, *argv, "--dry-run")
    assert re.search(r"[Ww]ould ", text)
    assert command_json(capsys, *argv, "--dry-run")
    assert ring.done == []


def test_unknown_node_name_gets_a_suggestion(ring: AdminFakeRing, capsys: Out) -> None:
    text = command_text(capsys, "cluster", "join", "n55", "--dry-run", code=exits.REFUSED)
    assert "did you mean n5?" in text


@pytest.mark.parametrize("more", [[], ["n5", "--by", "n5"]])
def test_replace_requires_exactly_one_new_node(
    more: list[str], ring: AdminFakeRing, capsys: Out
) -> None:
    text = command_text(capsys, "cluster", "replace", "n2", *more, code=exits.USAGE)
    assert "dynamo cluster replace n2 NEWCOMER" in text


# --- confirmation prompts -----------------------------------------------------------------------


@pytest.fixture
def down(ring: AdminFakeRing) -> AdminFakeRing:
    ring.nodes["n4"].state = "down"
    ring.nodes["n1"].hints = {"n4": 1204}
    return ring


def test_remove_shows_its_impact_and_asks_for_the_node_name(
    down: AdminFakeRing, capsys: Out, monkeypatch: pytest.MonkeyPatch
) -> None:
    types(monkeypatch, "n4\n")
    text = command_text(capsys, "cluster", "remove", "n4", "--force")
    assert "DOWN 3m 20s" in text
    assert "at least 2 other live replicas" in text
    assert "1,204 hints pending for it" in text
    assert "data stored only on this node is abandoned" in text
    assert "type n4: " in text
    assert "Staged  remove n4, abandoning its replicas" in text
    assert down.done == [("n1", "stage", {"verb": "remove", "node": "n4", "force": True})]


@pytest.mark.parametrize("typed", ["", "y\n", "n5\n"])
def test_wrong_confirmation_changes_nothing(
    typed: str, down: AdminFakeRing, capsys: Out, monkeypatch: pytest.MonkeyPatch
) -> None:
    types(monkeypatch, typed)
    assert "nothing was changed" in command_text(
        capsys, "cluster", "remove", "n4", code=exits.REFUSED
    )
    assert down.done == []


def test_confirmation_without_a_terminal_requires_yes(down: AdminFakeRing, capsys: Out) -> None:
    assert "Add --yes" in command_text(capsys, "cluster", "remove", "n4", code=exits.REFUSED)
    assert down.done == []
    command_text(capsys, "cluster", "remove", "n4", "--yes")
    assert [verb for _, verb, _ in down.done] == ["stage"]


def test_json_mode_never_prompts(
    down: AdminFakeRing, capsys: Out, monkeypatch: pytest.MonkeyPatch
) -> None:
    types(monkeypatch, "n4\n")
    result = command_json(capsys, "cluster", "remove", "n4", code=exits.REFUSED)
    assert "--yes" in result["message"]
    assert command_json(capsys, "cluster", "remove", "n4", "--yes")["staged"]


def test_removing_a_live_node_shows_the_refusal_from_the_ring(
    ring: AdminFakeRing, capsys: Out
) -> None:
    ring.refusal = {"error": "n2 answers: let it leave", "try": "dynamo cluster leave n2"}
    text = command_text(capsys, "cluster", "remove", "n2", code=exits.REFUSED)
    assert "Next: dynamo cluster leave n2" in text


# --- plan ---------------------------------------------------------------------------------------


def test_plan_shows_ownership_transfers_and_next_commands(ring: AdminFakeRing, capsys: Out) -> None:
    ring.staged = [JOIN | {"weight": 2}]
    text = command_text(capsys, "cluster", "plan")
    assert "Staged  join n5 with weight 2" in text
    [row] = [line for line in text.splitlines() if line.startswith("n5")]
    assert re.fullmatch(r"n5 +2  up, joins +0\.0 % → +\d+\.\d % +0\.0 % → +\d+\.\d %", row)
    assert re.search(r"Moves \d+ of 192 replicas \(\d+ %\), in \d+ of 64 partitions: about", text)
    assert "of copying at the limit of 5.0 MiB/s per node" in text
    assert "No single node failure" in text
    assert f"Apply: dynamo cluster commit {ring.plan_id}\n" in text
    assert text.endswith("Clear: dynamo cluster clear\n")
    result = command_json(capsys, "cluster", "plan")
    assert {"plan", "staged", "moves", "bytes", "seconds", "nodes", "risks"} <= set(result)


def test_plan_shows_risks_violations_and_data_loss(ring: AdminFakeRing, capsys: Out) -> None:
    ring.staged = [JOIN]
    ring.extra = {"risks": ["if n1 fails"], "warnings": ["late"], "violations": ["two in z1"]}
    text = command_text(capsys, "cluster", "plan")
    assert "risk    if n1 fails" in text
    assert "warn    late" in text
    assert "broken  two in z1" in text
    assert "No single node failure" not in text
    ring.extra = {"loss": "all of 3 arcs"}
    assert "LOSS  all of 3 arcs" in command_text(capsys, "cluster", "plan")


def test_plan_and_commit_with_nothing_staged(ring: AdminFakeRing, capsys: Out) -> None:
    assert "nothing to plan: nothing is staged" in command_text(capsys, "cluster", "plan")
    assert command_json(capsys, "cluster", "plan") == {"plan": "", "staged": []}
    text = command_text(capsys, "cluster", "commit", "--yes", code=exits.REFUSED)
    assert "nothing is staged" in text


# --- commit and clear ---------------------------------------------------------------------------


def test_commit_with_a_plan_id_does_not_prompt(ring: AdminFakeRing, capsys: Out) -> None:
    ring.staged = [JOIN]
    text = command_text(capsys, "cluster", "commit", ring.plan_id[:6])
    assert ring.done[-1] == ("n1", "commit", {"plan": ring.plan_id})
    assert "Committed as task c3-9f21" in text
    assert "Next: dynamo tasks c3-9f21 --wait" in text


def test_commit_of_a_removal_prints_its_warnings(ring: AdminFakeRing, capsys: Out) -> None:
    ring.staged = [{"verb": "remove", "node": "n2", "force": False, "discard": False}]
    ring.extra = {"warnings": ["n2 may hold the only copies"]}
    assert "n2 may hold the only copies" in command_text(capsys, "cluster", "commit", "--yes")


def test_commit_with_a_stale_plan_id_is_refused(ring: AdminFakeRing, capsys: Out) -> None:
    ring.staged = [JOIN]
    text = command_text(capsys, "cluster", "commit", "0000", code=exits.REFUSED)
    assert "changed since plan 0000" in text
    assert "Next: dynamo cluster plan" in text
    assert "too short" in command_text(capsys, "cluster", "commit", "3f", code=exits.USAGE)
    assert [verb for _, verb, _ in ring.done] == ["plan"]


def test_commit_without_a_plan_id_shows_the_plan_and_prompts(
    ring: AdminFakeRing, capsys: Out, monkeypatch: pytest.MonkeyPatch
) -> None:
    ring.staged = [JOIN]
    text = command_text(capsys, "cluster", "commit", code=exits.REFUSED)
    assert "PRIMARY now → after" in text
    types(monkeypatch, "yes\n")
    assert "Committed as task" in command_text(capsys, "cluster", "commit")


def test_commit_that_may_lose_data_prompts_even_with_a_plan_id(
    down: AdminFakeRing, capsys: Out, monkeypatch: pytest.MonkeyPatch
) -> None:
    down.staged = [{"verb": "remove", "node": "n4", "force": True}]
    down.extra = {"loss": "all keys of 3 arcs"}
    text = command_text(capsys, "cluster", "commit", down.plan_id, code=exits.REFUSED)
    assert "LOSS  all keys of 3 arcs" in text
    types(monkeypatch, "yes\n")
    assert "did not match" in command_text(
        capsys, "cluster", "commit", down.plan_id, code=exits.REFUSED
    )
    types(monkeypatch, "n4\n")
    assert "Committed" in command_text(capsys, "cluster", "commit", down.plan_id)


def test_a_dry_run_of_a_commit_shows_the_plan(ring: AdminFakeRing, capsys: Out) -> None:
    ring.staged = [JOIN]
    assert "PRIMARY now → after" in command_text(capsys, "cluster", "commit", "--dry-run")
    result = command_json(capsys, "cluster", "commit", "--dry-run")
    assert result["would_commit"] == ring.plan_id
    assert {verb for _, verb, _ in ring.done} == {"plan"}


def test_clear_unstages_all_changes_or_those_of_one_node(ring: AdminFakeRing, capsys: Out) -> None:
    ring.staged = [JOIN, {"verb": "leave", "node": "n2"}]
    assert "Cleared: leave n2." in command_text(capsys, "cluster", "clear", "n2")
    assert ring.staged == [JOIN]
    assert command_json(capsys, "cluster", "clear") == {"forgotten": [JOIN], "staged": []}
    assert "Nothing is staged." in command_text(capsys, "cluster", "clear")


# --- tasks --------------------------------------------------------------------------------------


@pytest.fixture
def moving(ring: AdminFakeRing) -> AdminFakeRing:
    """n5 is joining, and has received some of its partitions."""
    ring.staged = [JOIN]
    ring._do_commit({"plan": ring.plan_id})
    ring.step = 10
    ring._advance()
    ring.step = 0
    return ring


def test_tasks_lists_all_tasks_or_shows_one(moving: AdminFakeRing, capsys: Out) -> None:
    text = command_text(capsys, "tasks")
    assert re.search(r"c3-9f21 +running .* 10 of \d+ \(\d+ %\) +n5 joins", text)
    assert "Next: dynamo tasks c3-9f21 --wait" in text
    moving.tasks[0]["waiting"] = ["n5 is down: 12 arcs wait for it"]
    moving.tasks[0]["waiting_here"] = ["n2 has to compare"]
    text = command_text(capsys, "tasks", "c3")
    assert "waiting  n5 is down: 12 arcs wait for it" in text
    assert text.count("waiting  n2 has to compare") == 1, "what only another node knows"
    assert command_json(capsys, "tasks", "c3")["task"] == "c3-9f21"
    assert "there is no task 'c9'" in command_text(capsys, "tasks", "c9", code=exits.USAGE)


def test_tasks_wait_returns_when_the_task_is_done(moving: AdminFakeRing, capsys: Out) -> None:
    moving.step = 7
    assert "DONE: n5 joins. " in command_text(capsys, "tasks", "--wait")
    assert "No task is running" in command_text(capsys, "tasks", "--wait")
    assert command_json(capsys, "tasks", "c3", "--wait")["state"] == "done"


def test_commit_can_wait_for_its_task(ring: AdminFakeRing, capsys: Out) -> None:
    ring.staged, ring.step = [JOIN], 50
    assert command_json(capsys, "cluster", "commit", "--yes", "--wait")["state"] == "done"


def test_finished_leave_suggests_stopping_the_node(ring: AdminFakeRing, capsys: Out) -> None:
    ring.staged, ring.step = [{"verb": "leave", "node": "n2"}], 50
    text = command_text(capsys, "cluster", "commit", "--yes", "--wait")
    assert "Next: stop n2 with the service manager" in text
    assert "n2 holds no data" in text
    both = {"n5": "join", "n3": "leave", "n2": "leave"}
    with Shell(False, "dynamo://127.0.0.1:7001", None) as shell:
        assert "n3 and n2 hold no data" in _next_command(shell, {"nodes": both})


def test_tasks_wait_reports_the_blocker_and_times_out(moving: AdminFakeRing, capsys: Out) -> None:
    moving.tasks[0]["waiting"] = ["n5 is down: 12 arcs wait for it"]
    text = command_text(capsys, "tasks", "--wait", "--timeout", "30ms", code=exits.UNKNOWN)
    assert text.count("c3-9f21 is waiting: n5 is down") == 1
    assert "still running" in text


def test_ctrl_c_leaves_the_task_running_and_suggests_next_commands(
    moving: AdminFakeRing, capsys: Out, monkeypatch: pytest.MonkeyPatch
) -> None:
    def interrupted(seconds: float) -> None:
        raise KeyboardInterrupt

    monkeypatch.setattr(time, "sleep", interrupted)
    text = command_text(capsys, "tasks", "--wait", code=exits.INTERRUPTED)
    assert "dynamo tasks c3-9f21 --wait" in text
    assert "dynamo tasks c3-9f21 --abort" in text
    assert moving.tasks[0]["state"] == "running"


def test_tasks_wait_survives_a_temporarily_unreachable_ring(
    moving: AdminFakeRing, capsys: Out, monkeypatch: pytest.MonkeyPatch
) -> None:
    calls = 0
    choose_contact = tasks.choose_contact

    def now_and_then(connection: Any) -> Any:
        nonlocal calls
        calls += 1
        if calls in (1, 3, 4):
            raise ConnectionError
        return choose_contact(connection)

    monkeypatch.setattr(tasks, "choose_contact", now_and_then)
    moving.step = 20
    assert "DONE" in command_text(capsys, "tasks", "c3", "--wait")
    assert calls >= 5


def test_abort_and_resume_create_new_tasks(moving: AdminFakeRing, capsys: Out) -> None:
    text = command_text(capsys, "tasks", "c3", "--abort")
    assert moving.done[-1][1:] == ("abort", {"task": "c3-9f21"})
    assert "10 will move back" in text
    assert "Next: dynamo tasks c4-9f21 --wait" in text
    failed = command_text(capsys, "tasks", "c3", "--wait", code=exits.TASK_FAILED)
    assert "c3-9f21 was aborted" in failed
    assert command_json(capsys, "tasks", "--resume")["resumes"] == "c3-9f21"
    moving.step = 64
    assert "DONE: n5 joins. " in command_text(capsys, "tasks", "c5", "--wait")


def test_abort_dry_run_and_abort_with_resume_change_nothing(
    moving: AdminFakeRing, capsys: Out
) -> None:
    assert "Would abort c3-9f21" in command_text(capsys, "tasks", "--abort", "--dry-run")
    assert command_json(capsys, "tasks", "--abort", "--dry-run")["would"] == "abort"
    assert "cannot be used" in command_text(
        capsys, "tasks", "--abort", "--resume", code=exits.USAGE
    )
    assert moving.done == []


def test_abort_dry_run_says_that_a_removal_cannot_be_undone(
    moving: AdminFakeRing, capsys: Out
) -> None:
    moving.tasks[0]["changes"] = ["n5 takes over from n2, which is removed"]
    moving.tasks[0]["nodes"] = {"n2": "remove", "n5": "join"}
    text = " ".join(command_text(capsys, "tasks", "--abort", "--dry-run").split())
    assert "The removal of n2 cannot be undone" in text
    assert "previous ownership" not in text


def test_empty_task_list(ring: AdminFakeRing, capsys: Out) -> None:
    assert "No ring changes" in command_text(capsys, "tasks")
    assert command_json(capsys, "tasks") == {"tasks": []}


# --- status and health --------------------------------------------------------------------------


def test_status_shows_joining_node_remaining_partitions_and_next_command(
    moving: AdminFakeRing, capsys: Out
) -> None:
    text = command_text(capsys, "status")
    assert "ring state: all agree" in text
    assert re.search(r"n5 .* up, joining \+\d+ ", text)
    assert re.search(r"n1 .* up, −\d+ ", text)
    assert "CHANGING: all keys are readable and writable" in text
    assert re.search(r"\d+ partitions of 64 have yet to move \(n5 joins, c3-9f21\)", text)
    assert "Next: dynamo tasks c3-9f21 --wait" in text
    result = command_json(capsys, "status")
    assert result["verdict"] == "changing"
    assert result["changes"]["tasks"] == ["c3-9f21"]
    assert {node["name"]: node["wish"] for node in result["nodes"]}["n5"] == "joining"


def test_status_does_not_suggest_joining_a_node_that_is_down(
    ring: AdminFakeRing, capsys: Out
) -> None:
    ring.nodes["n5"].state = "down"
    text = command_text(capsys, "status")
    assert "DOWN" in text
    assert "cluster join" not in text


def test_status_shows_leaving_nodes_non_members_and_staged_changes(
    ring: AdminFakeRing, capsys: Out
) -> None:
    text = command_text(capsys, "status")
    assert "up, not joined" in text
    assert "Next: dynamo cluster join n5" in text
    ring.staged = [{"verb": "leave", "node": "n2"}]
    text = command_text(capsys, "status")
    assert "Staged, not committed: leave n2." in text
    assert "HEALTHY" in text
    assert "Next: dynamo cluster plan" in text
    ring._do_commit({"plan": ring.plan_id})
    assert re.search(r"n2 .* up, leaving −\d+ ", command_text(capsys, "status"))


def test_health_waits_for_rebalancing_to_finish(moving: AdminFakeRing, capsys: Out) -> None:
    text = command_text(capsys, "health", code=exits.UNHEALTHY)
    assert "CHANGING" in text
    moving.step = 9
    text = command_text(capsys, "health", "--wait", "20s")
    assert "waiting: " in text
    assert "HEALTHY" in text


def test_health_stops_waiting_for_a_removed_node(ring: AdminFakeRing, capsys: Out) -> None:
    ring.nodes["n4"].state = "down"
    ring.staged = [{"verb": "remove", "node": "n4"}]
    ring._do_commit({"plan": ring.plan_id})
    assert "n4 is down" in command_text(capsys, "health", code=exits.UNHEALTHY)
    ring.step = 40
    assert "HEALTHY: all 3 nodes are up" in command_text(capsys, "health", "--wait", "5s")


def test_ring_state_disagreement_is_unhealthy(ring: AdminFakeRing, capsys: Out) -> None:
    ring.nodes["n3"].hash = "44aa" * 4
    text = command_text(capsys, "health", code=exits.UNHEALTHY)
    assert "nodes disagree on the ring state: n1 n2 n4 | n3" in text
    assert command_json(capsys, "status")["changes"]["views"] == [["n1", "n2", "n4"], ["n3"]]
    assert "NOT CONVERGED" in command_text(capsys, "gossip")


def test_routine_gossip_does_not_affect_health(ring: AdminFakeRing, capsys: Out) -> None:
    ring.nodes["n3"].stable_hash, ring.nodes["n3"].hash = ring.nodes["n3"].hash, "44aa" * 4
    assert "HEALTHY" in command_text(capsys, "health")
    assert "NOT CONVERGED" in command_text(capsys, "gossip")


def test_member_that_refuses_requests_is_unhealthy(ring: AdminFakeRing, capsys: Out) -> None:
    ring.nodes["n2"].closed = "n2 is being drained"
    text = command_text(capsys, "health", code=exits.UNHEALTHY)
    assert "n2 refuses requests: n2 is being drained" in text
    assert "RECOVERING" in text


# --- transfers, gossip, drain -------------------------------------------------------------------


def test_transfers_lists_active_copies_and_explains_waits(
    moving: AdminFakeRing, capsys: Out
) -> None:
    copy = {"what": "copy", "arc": 3, "from": ["n1", "n3"], "to": "n5", "phase": 1}
    copy["stalled"] = False
    wait = copy | {"what": "propose", "arc": 1, "phase": 0, "rows": 0, "bytes": 0}
    copy |= {"rows": 1204, "bytes": 96_000, "since_ms": 4200, "why": "", "retry_ms": 0}
    wait |= {"since_ms": 31_000, "why": "n4 is down", "retry_ms": 2500}
    moving.transfers = {"n5": [wait, copy]}
    text = command_text(capsys, "transfers")
    assert re.search(r"copy +3  n1, n3 → n5  copying  1,204  94 KiB", text)
    assert "propose" not in text
    assert "waiting  n5, partition 1: n4 is down; retrying in 2.5 s" in text
    assert "n5 is receiving 4.7 MiB/s of at most 5.0 MiB/s." in text
    result = command_json(capsys, "transfers")
    assert result["arcs_left"] > 0
    assert len([item for node in result["nodes"] for item in node["transfers"]]) == 2


def test_transfers_and_gossip_on_an_idle_ring(ring: AdminFakeRing, capsys: Out) -> None:
    assert "No transfers" in command_text(capsys, "transfers")
    text = command_text(capsys, "gossip")
    assert "CONVERGED: all 4 responding nodes agree on the ring." in text
    assert re.search(r"n1 +up +9f3a21c4 +1,204 ", text)
    assert set(command_json(capsys, "gossip")) == {"views", "nodes", "silent"}


def test_drain_waits_for_hinted_handoff_to_live_nodes(ring: AdminFakeRing, capsys: Out) -> None:
    text = command_text(capsys, "node", "drain", "n2")
    assert ring.done == [("n2", "drain", {"node": "n2"})]
    assert "it accepts no requests and has no pending hints" in text
    ring.nodes["n4"].state = "down"
    ring.nodes["n2"].hints = {"n4": 3}
    assert "3 hints for n4 will stay on its disk" in command_text(capsys, "node", "drain", "n2")
    ring.nodes["n2"].hints = {"n3": 3}
    text = command_text(capsys, "node", "drain", "n2", "--timeout", "30ms", code=exits.UNKNOWN)
    assert "still has pending hints" in text
    assert command_json(capsys, "node", "drain", "n2", "--off") == {"node": "n2", "draining": False}


def test_down_or_unknown_node_cannot_be_drained(down: AdminFakeRing, capsys: Out) -> None:
    assert "cannot be drained" in command_text(capsys, "node", "drain", "n4", code=exits.REFUSED)
    assert "no member 'n9'" in command_text(capsys, "node", "drain", "n9", code=exits.REFUSED)


# --- the ring map and SVG -----------------------------------------------------------------------


def test_ring_map_has_a_symbol_per_partition_and_marks_moves(
    moving: AdminFakeRing, capsys: Out
) -> None:
    text = command_text(capsys, "ring")
    assert "OF TARGET" in text
    lines = text.splitlines()
    [at] = [i for i, line in enumerate(lines) if line.startswith("     0  ")]
    signs, marks = lines[at][8:], lines[at + 1][8:]
    assert signs == "".join(owners[0][1:] for owners in moving.current)
    goals = zip(moving.goals, moving.current, strict=True)
    assert marks.ljust(64) == "".join(
        "^" if {*goal} != {*current} else " " for goal, current in goals
    )


def test_plan_gives_no_duration_if_copying_is_not_what_takes_time() -> None:
    plan: Any = {"moves": 768, "arcs": 1024, "partitions": 1024, "bytes": 3 << 20}
    plan["nodes"] = [{"replicas_after": 3072}]
    plan["limit_bytes_per_s"] = 5 << 20
    assert "copying" not in _moves(plan | {"seconds": 0.1})
    assert "5.0 s of copying" in _moves(plan | {"seconds": 5.0})


def test_ring_draws_only_a_dead_node_in_red_and_none_in_green(
    ring: AdminFakeRing, capsys: Out, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name, value in {"FORCE_COLOR": "1", "COLORTERM": "truecolor", "TERM": "xterm"}.items():
        monkeypatch.setenv(name, value)
    monkeypatch.delenv("NO_COLOR", raising=False)
    ring.nodes["n3"].state = "down"
    signs = re.findall(r"48;2;(\d+);(\d+);(\d+)m ?(\d)", command_text(capsys, "ring"))
    hues = {sign: 360 * colorsys.rgb_to_hsv(*map(int, rgb))[0] for *rgb, sign in signs}
    assert [sign for sign, hue in hues.items() if not 20 < hue < 340] == ["3"]
    assert [sign for sign, hue in hues.items() if 70 < hue < 170] == []


def test_idle_ring_with_zones_is_shown_as_balanced(
    capsys: Out, monkeypatch: pytest.MonkeyPatch
) -> None:
    zones = {"n1": "a", "n2": "a", "n3": "b", "n4": "b", "n5": "c"}
    use(AdminFakeRing(zones), monkeypatch)
    assert command_text(capsys, "ring").count("100 %") >= len(zones)


@pytest.mark.parametrize(("nodes", "partitions"), [(1, 1), (4, 64), (30, 1024), (3, 4096)])
def test_svg_is_well_formed_and_shows_every_node(
    nodes: int, partitions: int, tmp_path: Path, capsys: Out, monkeypatch: pytest.MonkeyPatch
) -> None:
    ring = use(
        AdminFakeRing({f"n{i:02}": f"z{i % 3}" for i in range(nodes)}, (), partitions), monkeypatch
    )
    ring.nodes[f"n{nodes - 1:02}"].state = "down" if nodes > 1 else "up"
    file = tmp_path / "ring.svg"
    assert str(file) in command_text(capsys, "ring", "--svg", str(file))
    text = file.read_text("utf-8")
    root = ET.fromstring(text)
    texts = {element.text for element in root.iter() if element.tag.endswith("text")}
    assert set(ring.nodes) <= texts
    assert "http" not in text.replace("http://www.w3.org/2000/svg", "")
    assert ("DOWN" in texts) == (nodes > 1)
    assert len(text) < 1_000_000


def test_svg_option_works_with_json_but_not_with_key(
    ring: AdminFakeRing, tmp_path: Path, capsys: Out
) -> None:
    file = str(tmp_path / "ring.svg")
    assert command_json(capsys, "ring", "--svg", file)["svg"] == file
    assert "--key" in command_text(capsys, "ring", "--svg", file, "--key", "a", code=exits.USAGE)


# --- on real nodes ------------------------------------------------------------------------------


@pytest.mark.heavy
@pytest.mark.net
def test_nodes_join_and_leave_a_real_ring_through_the_cli(
    tmp_path: Path, capsys: Out, monkeypatch: pytest.MonkeyPatch
) -> None:
    ports = dict(zip(("--client-port", "--peer-port"), port_ranges(4), strict=True))
    options = [word for pair in ports.items() for word in map(str, pair)]
    monkeypatch.setenv("DYNAMO_CLUSTER_PARTITIONS", "64")
    monkeypatch.setenv("DYNAMO_TUNING_GOSSIP_MS", "100")
    monkeypatch.delenv("DYNAMO_URL", raising=False)
    created = command_json(capsys, "config", "init", str(tmp_path), "--nodes", "3", *options)
    monkeypatch.setenv("DYNAMO_URL", f"{created['url']}?timeout=10s")
    monkeypatch.setenv("DYNAMO_KEY", str(tmp_path / "admin.key"))
    with ExitStack() as running:
        for file in created["files"]:
            running.enter_context(_started(file))
        assert main(["health", "--wait", "30s"]) == exits.OK
        for number in range(30):
            assert main(["put", f"key:{number}", "tea"]) == exits.OK
        joined = command_json(capsys, "config", "init", "--join", created["files"][0])
        command_json(capsys, "keys", "admit", str(tmp_path / "n4.key"))
        running.enter_context(_started(joined["files"][0]))
        assert until(lambda: "n4" in command_json(capsys, "status")["changes"]["outside"], 30)
        assert command_json(capsys, "cluster", "join", "n4")["staged"][0]["node"] == "n4"
        plan = command_json(capsys, "cluster", "plan")
        assert sum(node["replicas_after"] for node in plan["nodes"]) == 192
        done = command_json(capsys, "cluster", "commit", plan["plan"], "--wait", "--timeout", "60s")
        assert done["state"] == "done"
        assert main(["cluster", "leave", "n1"]) == exits.OK
        assert main(["cluster", "commit", "--yes", "--wait", "--timeout", "60s"]) == exits.OK
        assert main(["health", "--wait", "30s"]) == exits.OK
        result = command_json(capsys, "status")
        assert [node["name"] for node in result["nodes"]] == ["n2", "n3", "n4"]
        assert until(
            lambda: {x["keys"] for x in command_json(capsys, "status")["nodes"]} == {30}, 30
        )
        text = command_text(capsys, "cluster", "join", "n1", code=exits.REFUSED)
        assert "its data directory cannot rejoin" in text


def _started(file: str) -> subprocess.Popen[bytes]:
    argv = [sys.executable, "-m", "dynamo", "node", "start", "--exit-with-stdin", "-c", file]
    pipe, quiet = subprocess.PIPE, subprocess.DEVNULL
    return subprocess.Popen(argv, stdin=pipe, stdout=quiet, stderr=quiet)
