"""Membership changes: staging, planning, committing and aborting.

The first part sends requests to whole nodes. The second merges concurrent changes between bare
cluster states. The third runs long random histories of changes through the planner.
"""

from __future__ import annotations

import random
from collections import Counter
from collections.abc import Iterator, Sequence
from typing import Any

import pytest

from dynamo.core.admin.changes import ROUNDS, ROUNDS_STAGED, ChangeHandler
from dynamo.core.admin.ringview import RingView
from dynamo.core.base import messages as m
from dynamo.core.base.config import Config
from dynamo.core.base.node_context import NodeContext
from dynamo.core.base.trust import NEED_NOT_ASK
from dynamo.core.cluster import goals, ring
from dynamo.core.cluster.cluster_state import ClusterState
from dynamo.core.cluster.failure_detector import FailureDetector
from dynamo.core.cluster.gossip import Gossip
from dynamo.core.cluster.items import (
    FORCED,
    IN,
    LEAVING,
    LEFT,
    OUT,
    REMOVED,
    DesiredStatus,
    Goal,
)
from dynamo.core.cluster.membership_ops import Refusal
from dynamo.core.cluster.planner import Quota, tie_of
from dynamo.core.hints.hints import Hints
from dynamo.core.rows.replica import Replica
from dynamo.core.rows.trees import MerkleTrees
from dynamo.embedded.processes import free_ports
from dynamo.embedded.ring import local
from dynamo.net.addresses import Address
from dynamo.storage.memory import MemoryStore
from tests.core.admin.change_requests import JOINER, down, introduce, refused
from tests.support.repetitions import slow_after
from tests.support.rings.manual.base import ManualRing
from tests.support.rings.manual.ring_changes import change, commit, done, stage

pytestmark = pytest.mark.thorough


def stage_refused(
    manual_ring: ManualRing, via: str, verb: str, node: str, **more: Any
) -> tuple[str, str]:
    return refused(manual_ring, via, "stage", verb=verb, node=node, **more)


# --- staging --------------------------------------------------------------------------------------


def test_leave_of_unreachable_node_suggests_remove() -> None:
    manual_ring = ManualRing(5)
    down(manual_ring, "n3")
    error, advice = stage_refused(manual_ring, "n1", "leave", "n3")
    assert "is unreachable" in error
    assert advice == "dynamo cluster remove n3"
    assert stage(manual_ring, "n1", "remove", "n3")["staged"] == [
        {"verb": "remove", "node": "n3", "force": False, "discard": False}
    ]


@pytest.mark.parametrize("node", ["n1", "n3"])
def test_remove_of_running_node_suggests_leave(node: str) -> None:
    error, advice = stage_refused(ManualRing(5), "n1", "remove", node)
    assert "stop it first" in error
    assert advice == f"dynamo cluster leave {node}"


@pytest.mark.parametrize(
    ("status", "reason"),
    [(LEAVING, "is already leaving"), (LEFT, "no longer in"), (REMOVED, "no longer in")],
)
def test_leave_rejects_a_node_that_is_leaving_or_gone(status: int, reason: str) -> None:
    manual_ring = ManualRing(5)
    manual_ring.nodes["n1"].cluster.merge("w/n5", DesiredStatus(9, status, 1, 0))
    assert reason in stage_refused(manual_ring, "n1", "leave", "n5")[0]


def test_unknown_node_name_suggests_closest_match() -> None:
    manual_ring = ManualRing(3)
    introduce(manual_ring, "kiwi")
    assert "did you mean kiwi?" in stage_refused(manual_ring, "n1", "join", "kivi")[0]
    assert stage_refused(manual_ring, "n1", "join", "zebra")[1] == "dynamo config init --join FILE"


def test_join_rejects_current_and_former_members() -> None:
    manual_ring = ManualRing(3)
    assert "already a member" in stage_refused(manual_ring, "n1", "join", "n2")[0]
    for status, word in ((LEFT, "left the ring"), (REMOVED, "was removed")):
        introduce(manual_ring, "n9")
        manual_ring.nodes["n1"].cluster.merge("w/n9", DesiredStatus(9, status, 1, 0))
        error, _ = stage_refused(manual_ring, "n1", "join", "n9")
        assert word in error
        assert "with an empty data directory" in error


def test_replace_requires_an_unassigned_non_member() -> None:
    manual_ring = ManualRing(5)
    introduce(manual_ring, "n6", "n7")
    assert "specify a replacement" in stage_refused(manual_ring, "n1", "replace", "n2")[0]
    assert "itself" in stage_refused(manual_ring, "n1", "replace", "n2", by="n2")[0]
    assert "already a member" in stage_refused(manual_ring, "n1", "replace", "n2", by="n3")[0]
    assert stage_refused(manual_ring, "n1", "replace", "n6", by="n7")[1] == "dynamo cluster join n7"
    stage(manual_ring, "n1", "replace", "n2", by="n6")
    assert "already" in stage_refused(manual_ring, "n1", "replace", "n3", by="n6")[0]
    assert stage_refused(manual_ring, "n1", "join", "n6")[1] == "dynamo cluster clear n2"
    assert len(stage(manual_ring, "n1", "replace", "n2", by="n6")["staged"]) == 1, (
        "staging is idempotent"
    )


@pytest.mark.parametrize("weight", [-1, 1 << 21, "2", 1.5])
def test_a_weight_out_of_range_is_refused(weight: Any) -> None:
    assert "whole number" in stage_refused(ManualRing(3), "n1", "reweight", "n2", weight=weight)[0]


def test_the_last_member_cannot_leave() -> None:
    manual_ring = ManualRing(2)
    stage(manual_ring, "n1", "leave", "n1")
    assert "last member" in stage_refused(manual_ring, "n1", "leave", "n2")[0]
    introduce(manual_ring, "n3")
    stage(manual_ring, "n1", "join", "n3")
    assert len(stage(manual_ring, "n1", "leave", "n2")["staged"]) == 3


def test_clear_removes_one_or_all_staged_changes() -> None:
    manual_ring = ManualRing(5)
    for name in ("n1", "n2", "n3"):
        stage(manual_ring, "n1", "leave", name)
    assert [v["node"] for v in done(manual_ring, "n1", "clear", node="n2")["staged"]] == [
        "n1",
        "n3",
    ]
    assert "nothing is staged for n2" in refused(manual_ring, "n1", "clear", node="n2")[0]
    assert done(manual_ring, "n1", "clear") == {"staged": []}
    assert "nothing is staged" in refused(manual_ring, "n1", "plan")[0]


def test_second_commit_points_to_the_running_task() -> None:
    manual_ring = ManualRing(4)
    stage(manual_ring, "n1", "leave", "n2")
    task = commit(manual_ring, "n1")["task"]
    assert refused(manual_ring, "n1", "commit") == (
        f"nothing is staged: {task} is in progress",
        f"dynamo tasks {task}",
    )


@pytest.mark.parametrize(
    ("verb", "body"),
    [("stage", b"[]"), ("stage", b"\xff"), ("stage", b'{"verb": []}'), ("dance", b"{}"),
     ("stage", b'{"verb": "join", "node": 7}'), ("abort", b'{"task": {}}'), ("commit", b"{}"),
     ("stage", b'{"verb": "leave", "node": ["n1"]}'), ("clear", b'{"node": []}')],
)  # fmt: skip
def test_malformed_change_request_gets_an_error_response(verb: str, body: bytes) -> None:
    manual_ring = ManualRing(3)
    manual_ring.nodes["n1"].step(
        manual_ring.now, [(b"x", m.Change(1, 99, verb, body), manual_ring.now)]
    )
    outbox = manual_ring.nodes["n1"].step(
        manual_ring.now, [(b"x", m.Change(2, 99, verb, body), manual_ring.now)]
    )
    assert [(to, msg.done) for to, msg in outbox if isinstance(msg, m.Changed)] == [(b"x", 0)]


def test_removed_node_cannot_stage_changes() -> None:
    manual_ring = ManualRing(3)
    node = manual_ring.nodes["n1"]
    node.cluster.merge("w/n1", DesiredStatus(9, REMOVED, 1, 0))
    assert "was removed" in stage_refused(manual_ring, "n1", "leave", "n2")[0]


def test_staged_changes_survive_a_restart() -> None:
    manual_ring = ManualRing(3)
    stage(manual_ring, "n1", "leave", "n2")
    manual_ring.kill("n1")
    manual_ring.start("n1")
    manual_ring.run(5)
    assert [verb["node"] for verb in done(manual_ring, "n1", "plan")["staged"]] == ["n2"]


# --- the plan -------------------------------------------------------------------------------------


def test_a_plan_shows_shares_before_and_after_and_changes_nothing() -> None:
    manual_ring = ManualRing(5, partitions=64)
    introduce(manual_ring, "n6")
    for i in range(20):
        manual_ring.put("n1", f"v{i}", f"k{i}")
    stage(manual_ring, "n1", "join", "n6")
    before = manual_ring.nodes["n1"].cluster.hash
    plan = done(manual_ring, "n1", "plan")
    assert manual_ring.nodes["n1"].cluster.hash == before
    assert done(manual_ring, "n1", "plan")["plan"] == plan["plan"]
    shares = {node["node"]: node for node in plan["nodes"]}
    assert shares["n6"]["replicas_now"] == shares["n6"]["primary_now"] == 0
    assert shares["n6"]["replicas_after"] == plan["moves"] == 32
    assert shares["n6"]["status"] == "out"
    assert sum(node["replicas_after"] for node in plan["nodes"]) == 192
    assert sum(node["primary_after"] for node in plan["nodes"]) == 64
    assert plan["arcs"] == 32
    assert plan["bytes"] > 0
    assert plan["loss"] == ""
    assert plan["violations"] == []


def test_replacement_takes_over_exactly_the_replaced_nodes_partitions() -> None:
    manual_ring = ManualRing(5, partitions=64)
    introduce(manual_ring, "n6")
    cluster = manual_ring.nodes["n1"].cluster
    before = goals.current_owners(cluster)
    stage(manual_ring, "n1", "replace", "n2", by="n6")
    commit(manual_ring, "n1")
    after = goals.target_owners(cluster)
    assert after == [tuple("n6" if n == "n2" else n for n in names) for names in before]
    assert [cluster.status(name) for name in ("n2", "n6")] == [LEAVING, IN]


def test_a_dead_node_is_replaced_by_removing_it() -> None:
    manual_ring = ManualRing(5)
    introduce(manual_ring, "n6")
    down(manual_ring, "n2")
    stage(manual_ring, "n1", "replace", "n2", by="n6", force=True, discard=True)
    commit(manual_ring, "n1")
    desired = manual_ring.nodes["n1"].cluster.desired_statuses["n2"]
    assert (desired.status, desired.flags) == (REMOVED, 3)


def test_a_node_that_came_back_before_the_commit_is_not_removed() -> None:
    manual_ring = ManualRing(5)
    down(manual_ring, "n2")
    stage(manual_ring, "n1", "remove", "n2")
    plan = done(manual_ring, "n1", "plan")
    manual_ring.start("n2")
    manual_ring.run(300)
    error, advice = refused(manual_ring, "n1", "commit", plan=plan["plan"])[:2]
    assert "the staged remove is no longer possible: n2 is still running" in error
    assert advice == "dynamo cluster clear"


def test_plan_lists_single_node_failures_that_would_break_a_quorum() -> None:
    manual_ring = ManualRing(5, partitions=64)
    assert done_plan(manual_ring, "leave", "n2")["risks"] == []
    down(manual_ring, "n2")
    plan = done_plan(manual_ring, "remove", "n2")
    assert {text.split()[1] for text in plan["risks"]} == {"n1", "n3", "n4", "n5"}
    assert "fewer replicas than the quorum of 2" in plan["risks"][0]
    assert not any("in reach" in text for text in plan["violations"])


def test_plan_reports_risks_when_the_joining_node_is_down() -> None:
    manual_ring = ManualRing(3)
    introduce(manual_ring, "n6")
    manual_ring.run(600)
    stage(manual_ring, "n1", "join", "n6")
    plan = done(manual_ring, "n1", "plan")
    assert {text.split()[1] for text in plan["risks"]} == {"n1", "n2", "n3"}
    assert any("n6 is down" in text and "have to wait" in text for text in plan["warnings"])


def done_plan(manual_ring: ManualRing, verb: str, node: str, **more: Any) -> dict[str, Any]:
    done(manual_ring, "n1", "clear")
    stage(manual_ring, "n1", verb, node, **more)
    return done(manual_ring, "n1", "plan")


def test_removing_two_of_three_replicas_needs_force_and_reports_data_loss() -> None:
    manual_ring = ManualRing(6, partitions=64)
    down(manual_ring, "n2")
    down(manual_ring, "n3")
    stage(manual_ring, "n1", "remove", "n2")
    plan = done_plan(manual_ring, "remove", "n3")
    assert any("--force" in text for text in plan["violations"])
    assert plan["loss"] == ""
    stage(manual_ring, "n1", "remove", "n2", force=True)
    stage(manual_ring, "n1", "remove", "n3", force=True)
    plan = done(manual_ring, "n1", "plan")
    both = sum(
        {"n2", "n3"} <= {*names} for names in goals.current_owners(manual_ring.nodes["n1"].cluster)
    )
    assert f"{both} partitions have too few replicas left" in plan["loss"]
    assert not any("--force" in text for text in plan["violations"])


@pytest.mark.parametrize("levels", [{"r": 1, "w": 1}, {"r": 3, "w": 3}, {"n": 2}])
def test_plan_requires_force_when_quorum_settings_tolerate_no_dead_replica(
    levels: dict[str, int],
) -> None:
    """The fenced replicas must overlap every read and write quorum, so a quorum of one requires
    fencing all replicas."""
    manual_ring = ManualRing(5, partitions=64, **levels)
    down(manual_ring, "n2")
    violations = " ".join(done_plan(manual_ring, "remove", "n2")["violations"])
    assert "dynamo cluster remove n2 --force" in violations
    commit(manual_ring, "n1")
    node = manual_ring.nodes["n1"]
    [task] = RingView(
        node.config,
        node.cluster,
        node.components.changes.state,
        node.components.exchange.awaited_down_nodes,
    ).tasks()["tasks"]
    assert any("dynamo cluster remove n2 --force" in text for text in task["waiting"])
    plan = done_plan(manual_ring, "remove", "n2", force=True)
    assert not any("--force" in text for text in plan["violations"])


def test_forced_removal_reports_data_loss_only_when_no_replica_remains() -> None:
    manual_ring = ManualRing(5)
    down(manual_ring, "n2")
    assert "no acknowledged writes" in done_plan(manual_ring, "remove", "n2", force=True)["loss"]
    alone = ManualRing(3, n=1)
    down(alone, "n2")
    assert "all keys there are lost" in done_plan(alone, "remove", "n2", force=True)["loss"]


def test_partitions_without_a_surviving_replica_are_not_sent_between_sites() -> None:
    manual_ring = ManualRing(3, n=1, partitions=64)
    for number in range(30):
        manual_ring.put("n1", f"v{number}", f"k{number}")
    down(manual_ring, "n2")
    plan = done_plan(manual_ring, "remove", "n2", force=True)
    assert plan["bytes"] > 0
    assert plan["bytes_between_sites"] == 0


def test_plan_warns_of_too_few_members_zones_and_partitions() -> None:
    manual_ring = ManualRing(3)
    assert (
        "2 members for N=3: only 2 replicas per key"
        in done_plan(manual_ring, "leave", "n2")["violations"]
    )
    introduce(manual_ring, "n9", zone="b")
    plan = done_plan(manual_ring, "join", "n9")
    assert any("fewer than 30" in text for text in plan["violations"])
    # Only a warning: the site may have just two zones.
    assert (
        "N=3 replicas share 2 zones: a zone failure may take down 2 replicas" in plan["warnings"][0]
    )


# --- the commit -----------------------------------------------------------------------------------


def test_commit_writes_membership_goals_and_task_with_one_version_and_clears_staging() -> None:
    manual_ring = ManualRing(5, partitions=64)
    introduce(manual_ring, "n6")
    cluster = manual_ring.nodes["n1"].cluster
    stage(manual_ring, "n1", "join", "n6", weight=2)
    reply = commit(manual_ring, "n1")
    (number,) = cluster.tasks
    assert reply["task"] == goals.task_id(number)
    assert cluster.desired_statuses["n6"] == DesiredStatus(1, IN, 2, 0)
    changed = [goal for goal in cluster.goals if goal.ver]
    assert {goal.ver for goal in changed} == {number}
    assert len(changed) == reply["arcs"] < 64, "only changed partitions get a goal"
    assert cluster.tasks[number].before == (("n6", OUT, 1),)
    assert cluster.tasks[number].started_wall_ms == 5_000
    assert [item.kind for item in cluster.staged.values()] == [""]
    cluster.check()


def test_commit_rejects_a_stale_plan() -> None:
    manual_ring = ManualRing(5)
    introduce(manual_ring, "n6", "n7")
    stage(manual_ring, "n1", "join", "n6")
    plan = done(manual_ring, "n1", "plan")["plan"]
    stage(manual_ring, "n1", "join", "n7")
    assert "review the new plan" in refused(manual_ring, "n1", "commit", plan=plan)[0]
    done(manual_ring, "n1", "clear", node="n7")
    cluster = manual_ring.nodes["n1"].cluster
    owners = goals.target_owners(cluster)[0][::-1]
    number = 5 << 16
    cluster.change("g/0", Goal(number, tie_of(owners, ()), owners))
    assert "review the new plan" in refused(manual_ring, "n1", "commit", plan=plan)[0]
    commit(manual_ring, "n1")
    assert max(cluster.tasks) >> 16 == 6, "the version exceeds all known versions"


@pytest.mark.parametrize("what", ["stage", "commit", "abort", "resume"])
def test_change_is_synced_to_disk_before_the_response(what: str) -> None:
    manual_ring = ManualRing(3)
    node = manual_ring.nodes["n1"]
    body = {"verb": "leave", "node": "n2"}
    if what != "stage":
        done(manual_ring, "n1", "stage", **body)
        body = {"plan": done(manual_ring, "n1", "plan")["plan"]}
    if what in ("abort", "resume"):
        body = {"task": done(manual_ring, "n1", "commit", **body)["task"]}
    if what == "resume":
        done(manual_ring, "n1", "abort", **body)
    synced = []
    whole = node._store.commit
    node._store.commit = lambda sync=False: (synced.append(sync), whole(sync=sync))[1]
    done(manual_ring, "n1", what, **body)
    assert synced == [True]


def test_second_change_is_planned_from_current_owners_and_supersedes_the_first() -> None:
    """Two consecutive joins, before any data moves, cost the same as one double join."""
    one, two = ManualRing(5, partitions=64), ManualRing(5, partitions=64)
    for manual_ring in (one, two):
        introduce(manual_ring, "n6", "n7")
    for name in ("n6", "n7"):
        stage(one, "n1", "join", name)
        plan_one = commit(one, "n1")
        stage(two, "n1", "join", name)
    plan_two = commit(two, "n1")
    rosters = [manual_ring.nodes["n1"].cluster for manual_ring in (one, two)]
    assert goals.target_owners(rosters[0]) == goals.target_owners(rosters[1])
    assert plan_one["moves"] == plan_two["moves"]


def test_obsolete_staged_change_is_skipped_with_a_warning() -> None:
    manual_ring = ManualRing(5)
    introduce(manual_ring, "n6", "n7")
    stage(manual_ring, "n1", "join", "n6")
    cluster = manual_ring.nodes["n1"].cluster
    cluster.change("w/n6", DesiredStatus(1, IN, 1, 0))  # committed concurrently on another node
    stage(manual_ring, "n1", "join", "n7")
    plan = done(manual_ring, "n1", "plan")
    assert [verb["node"] for verb in plan["staged"]] == ["n7"]
    assert any("n6 is already a member" in text for text in plan["warnings"])


# --- abort and resume -----------------------------------------------------------------------------


def test_abort_restores_membership_and_goals_and_resume_reapplies_them() -> None:
    manual_ring = ManualRing(5, partitions=64)
    introduce(manual_ring, "n6")
    cluster = manual_ring.nodes["n1"].cluster
    before = goals.target_owners(cluster)
    stage(manual_ring, "n1", "join", "n6")
    task = commit(manual_ring, "n1")["task"]
    reply = done(manual_ring, "n1", "abort", task=task)
    assert reply["task"] == task
    assert cluster.desired_statuses["n6"] == DesiredStatus(2, OUT, 1, 0)
    assert goals.target_owners(cluster) == before
    assert [goals.task_id(n) for n in sorted(cluster.tasks)] == [task, reply["undo"]]
    assert refused(manual_ring, "n1", "abort", task=task)[1] == f"dynamo tasks {task} --resume"
    again = done(manual_ring, "n1", "resume", task=task)
    assert again["resumes"] == task
    assert cluster.desired_statuses["n6"].status == IN
    assert sum("n6" in names for names in goals.target_owners(cluster)) == 32
    assert "was not aborted" in refused(manual_ring, "n1", "resume", task=again["task"])[0]


def test_a_resume_that_would_repeat_only_part_of_a_task_is_not_reported_as_done() -> None:
    manual_ring = ManualRing(5, partitions=16)
    for name in "n6", "n7":
        introduce(manual_ring, name)
        stage(manual_ring, "n1", "join", name)
    task = commit(manual_ring, "n1")["task"]
    done(manual_ring, "n1", "abort", task=task)
    stage(manual_ring, "n1", "join", "n6")
    commit(manual_ring, "n1")
    assert change(manual_ring, "n1", "stage", verb="join", node="n6")[1]["code"] == "already_done"
    assert change(manual_ring, "n1", "resume", task=task)[1]["code"] == "wrong_state"


def test_abort_moves_back_only_partitions_that_have_switched() -> None:
    """A move that has reached phase 2 completes; undoing it takes a separate move."""
    manual_ring = ManualRing(5, partitions=64)
    introduce(manual_ring, "n6")
    cluster = manual_ring.nodes["n1"].cluster
    stage(manual_ring, "n1", "join", "n6")
    task = commit(manual_ring, "n1")["task"]
    gained = [partition for partition, goal in enumerate(cluster.goals) if goal.ver]
    for partition, phase in zip(gained, (ring.COPYING, ring.SWITCHED), strict=False):
        current, coming = (
            cluster.table.ownerships[partition].current,
            cluster.goals[partition].owners,
        )
        ownership = ring.proposal(1, ring.COPYING, current, coming)
        cluster.adopt(partition, ownership)
        if phase == ring.SWITCHED:
            cluster.adopt(partition, ring.advanced(ownership))
    reply = done(manual_ring, "n1", "abort", task=task)
    assert reply["arcs"] == reply["moves"] == 1
    assert goals.current_owners(cluster)[gained[1]] == cluster.table.ownerships[gained[1]].next
    assert not any("n6" in names for names in goals.target_owners(cluster))


def test_removal_cannot_be_aborted() -> None:
    manual_ring = ManualRing(5)
    down(manual_ring, "n2")
    stage(manual_ring, "n1", "remove", "n2")
    task = commit(manual_ring, "n1")["task"]
    assert "can rejoin only with an empty disk" in refused(manual_ring, "n1", "abort", task=task)[0]


def test_abort_skips_nodes_changed_by_a_later_commit() -> None:
    manual_ring = ManualRing(5)
    introduce(manual_ring, "n6", "n7")
    cluster = manual_ring.nodes["n1"].cluster
    for name in ("n6", "n7"):
        stage(manual_ring, "n1", "join", name)
    task = commit(manual_ring, "n1")["task"]
    stage(manual_ring, "n1", "reweight", "n6", weight=3)
    commit(manual_ring, "n1")
    assert done(manual_ring, "n1", "abort", task=task)["kept"] == [
        "n6 has been changed again since then"
    ]
    assert cluster.desired_statuses["n6"][1:] == (IN, 3, 0, "")
    assert cluster.desired_statuses["n7"][1:] == (OUT, 1, 0, "")


def test_abort_rejects_finished_and_unknown_tasks() -> None:
    manual_ring = ManualRing(5)
    introduce(manual_ring, "n6")
    cluster = manual_ring.nodes["n1"].cluster
    stage(manual_ring, "n1", "join", "n6")
    task = commit(manual_ring, "n1")["task"]
    assert f"did you mean {task}?" in refused(manual_ring, "n1", "abort", task=task[:-1])[0]
    arrive(cluster)
    assert "is done" in refused(manual_ring, "n1", "abort", task=task)[0]


def arrive(cluster: ClusterState) -> None:
    """Complete every partition move immediately."""
    for partition, goal in enumerate(cluster.goals):
        ownership = cluster.table.ownerships[partition]
        if not goals.is_at_goal(cluster, partition):
            move = ring.proposal(ownership.round + 1, ring.COPYING, ownership.current, goal.owners)
            cluster.adopt(partition, ring.advanced(ring.advanced(move)))


# --- drain and leave ------------------------------------------------------------------------------


def test_drain_lasts_until_cancelled_or_restart() -> None:
    manual_ring = ManualRing(3)
    assert done(manual_ring, "n1", "drain", node="n1") == {
        "node": "n1",
        "draining": True,
        "hints": 0,
    }
    closed = manual_ring.nodes["n1"].cluster.closed
    assert closed is not None
    assert closed[0] == m.NOT_READY
    assert "ask another node" in closed[1]
    done(manual_ring, "n1", "drain", node="n1")
    assert done(manual_ring, "n1", "drain", off=True)["draining"] is False
    assert manual_ring.nodes["n1"].cluster.closed is None
    assert "directly to n2" in refused(manual_ring, "n1", "drain", node="n2")[0]
    done(manual_ring, "n1", "drain")
    manual_ring.kill("n1")
    manual_ring.start("n1")
    manual_ring.run(5)
    assert manual_ring.nodes["n1"].cluster.closed is None


def test_leaving_node_marks_itself_left_once_it_has_no_partitions_or_rows() -> None:
    manual_ring = ManualRing(4)
    manual_ring.put("n1", "v")
    holder = manual_ring.owners()[0]
    node = manual_ring.nodes[holder]
    stage(manual_ring, holder, "leave", holder)
    commit(manual_ring, holder)
    manual_ring.run(1_500)
    assert node.cluster.status(holder) == LEAVING, "it still owns partitions"
    manual_ring.lose = lambda src, dst, message: isinstance(message, m.Offer)
    arrive(node.cluster)
    assert not node.table.partitions_of(holder)
    manual_ring.run(1_500)
    assert node.cluster.status(holder) == LEAVING, "it still holds a row"
    manual_ring.heal()
    manual_ring.run(4_000)
    assert node.cluster.status(holder) == LEFT
    assert node.cluster.closed is not None


# --- concurrent changes ---------------------------------------------------------------------------


class Side:
    """One node's cluster state and `ChangeHandler`, without a network."""

    def __init__(self, name: str, founders: Sequence[ring.Member], config: Config) -> None:
        me = next(member for member in founders if member.name == name)
        context = NodeContext(config, name, MemoryStore(), random.Random(1))
        context.turn.wall_ms = 1
        context.trust.report(NEED_NOT_ASK)
        self.cluster = context.add(ClusterState(context, me, founders))
        self.cluster.confirm()
        alone = StubNode()
        for kind in (Replica, FailureDetector, Gossip, Hints):
            context.add(alone, kind)
        self.changes = ChangeHandler(context, {})

    def commit(self, verbs: Sequence[tuple[str, dict[str, Any]]]) -> str:
        """Stage the valid changes and commit. Return the task id, or "" if refused."""
        for verb, body in verbs:
            try:
                self.changes._stage({"verb": verb, **body})
            except Refusal:
                continue
        try:
            return self.changes._commit({"plan": self.changes._decision()[2].id})["task"]
        except Refusal:
            self.changes._clear({})
            return ""

    def items(self) -> list[tuple[str, Any]]:
        buckets = [bucket for bucket, _ in self.cluster.buckets()]
        keys = [key for bucket in buckets for key in self.cluster.keys_in(bucket)]
        return [(key, self.cluster.item(key)) for key in keys]


class StubNode:
    """Stub for the dependencies of `ChangeHandler`. Every peer is up unless listed in `dead`."""

    def __init__(self) -> None:
        self.dead: list[str] = []
        self.keys = 0
        self.empty = True
        self.trees = MerkleTrees()

    def states(self) -> dict[str, str]:
        return PeerStates(self.dead)

    def state(self, name: str) -> str:
        return self.states().get(name)

    def counts(self) -> dict[str, int]:
        return {}


class PeerStates(dict):
    def __init__(self, dead: list[str]) -> None:
        self.dead = dead

    def get(self, name: str, default: str = "") -> str:
        return "down" if name in self.dead else "up"


def merge(sides: Sequence[Side], rng: random.Random) -> None:
    """Give every side all items, each in a different order."""
    items = [item for side in sides for item in side.items()]
    for side in sides:
        mine = items[:]
        rng.shuffle(mine)
        for key, item in mine:
            side.cluster.merge(key, item)
    assert len({side.cluster.hash for side in sides}) == 1


def check_wanted(cluster: ClusterState, config: Config) -> None:
    members = cluster.target_members()
    quota = Quota(members, config.n, config.partitions)
    wanted = goals.target_owners(cluster)
    loads = Counter(name for names in wanted for name in names)
    for names in wanted:
        assert len(names) == len({*names}) == min(config.n, len(members))
        assert all(name in members for name in names), "a goal names a node that is not staying"
        assert max(Counter(members[name][0] for name in names).values()) <= quota.zone_cap
    assert all(quota.low[name] <= loads[name] <= quota.high[name] for name in members)


def draw(rng: random.Random, side: Side, fresh: Iterator[str]) -> list[tuple[str, dict[str, Any]]]:
    """Generate one to three membership changes, some of them invalid."""
    cluster, verbs = side.cluster, []
    inside = [
        name for name, desired in cluster.desired_statuses.items() if desired.status == IN
    ] or ["n1"]
    out = [name for name in cluster.records if cluster.status(name) == OUT]
    for _ in range(rng.randint(1, 3)):
        verb = rng.choice(["join", "join", "leave", "remove", "replace", "reweight"])
        node = rng.choice(inside)
        side.changes._detector.dead = [node] if verb == "remove" or rng.random() < 0.2 else []
        body = {"node": node, "weight": rng.choice([1, 1, 2, 5]), "force": rng.random() < 0.5}
        if verb in ("join", "replace"):
            newcomer = rng.choice(out) if out and rng.random() < 0.5 else next(fresh)
            if newcomer not in cluster.records:
                cluster.merge(f"n/{newcomer}", JOINER._replace(zone=rng.choice(["", "a", "b"])))
            body |= {"node": newcomer} if verb == "join" else {"by": newcomer}
        verbs.append((verb, body))
    return verbs


def random_members(rng: random.Random, count: int, zones: int) -> list[ring.Member]:
    return [
        ring.Member(f"n{i}", "127.0.0.1", 1, 2, f"z{i % zones}" if zones > 1 else "")
        for i in range(1, count + 1)
    ]


def advance(side: Side, rng: random.Random) -> None:
    """Advance random partition moves by a random number of phases."""
    cluster = side.cluster
    for partition, goal in enumerate(cluster.goals):
        ownership = cluster.table.ownerships[partition]
        if not goal.ver or {*ownership.current} == {*goal.owners} or rng.random() < 0.5:
            continue
        move = ring.proposal(ownership.round + 1, ring.COPYING, ownership.current, goal.owners)
        for _ in range(rng.randint(0, 2)):
            move = ring.advanced(move)
        cluster.adopt(partition, move)


@pytest.mark.parametrize("seed", slow_after(15, range(40)))
def test_concurrent_changes_are_replanned_once_and_identically_on_every_node(seed: int) -> None:
    """K1, K2: after a merge in any order, one replan reaches a fixpoint."""
    rng = random.Random(seed)
    config = Config(n=3, partitions=32)
    members = random_members(rng, rng.randint(3, 9), rng.randint(1, 3))
    sides = [Side(member.name, members, config) for member in members[: rng.randint(2, 3)]]
    fresh = iter(f"j{i}" for i in range(1_000))
    for _ in range(rng.randint(1, 4)):
        for side in sides:
            for _ in range(rng.randint(0, 2)):
                side.commit(draw(rng, side, fresh))
                advance(side, rng)
        merge(sides, rng)
        tasks = max(side.cluster.tasks, default=0) if (side := sides[0]) else 0
        if not sides[0].cluster.target_members():
            return  # the sides together removed every member: an operator must decide
        mended = [side.changes.replan() for side in sides]
        assert len({*mended}) == 1
        assert len({side.cluster.hash for side in sides}) == 1, (
            "all nodes must compute the same plan"
        )
        check_wanted(sides[0].cluster, config)
        assert (max(sides[0].cluster.tasks, default=0) > tasks) == mended[0]
        assert not any(side.changes.replan() for side in sides), "replanning again changes nothing"
        for side in sides:
            side.cluster.check()


@pytest.mark.invariant("K1")
@pytest.mark.quick
def test_concurrent_joins_give_the_same_plan_as_a_double_join() -> None:
    """If no data has moved yet, replanning from the current owners gives the joint plan."""
    config = Config(n=3, partitions=64)
    members = random_members(random.Random(1), 5, 1)
    left, right, both = (Side(name, members, config) for name in ("n1", "n2", "n3"))
    for side in (left, right, both):
        for name in ("n6", "n7"):
            side.cluster.merge(f"n/{name}", JOINER)
    one = left.commit([("join", {"node": "n6"})])
    other = right.commit([("join", {"node": "n7"})])
    assert one != other
    assert {task.split("-")[0] for task in (one, other)} == {"c1"}, "distinct tasks share one round"
    both.commit([("join", {"node": "n6"}), ("join", {"node": "n7"})])
    merge([left, right], random.Random(2))
    assert left.changes.replan()
    assert goals.target_owners(left.cluster) == goals.target_owners(both.cluster)
    states = {n: s.state for n, s in goals.task_progress(left.cluster).items()}
    assert states.popitem()[1] == "running"
    assert "superseded" in states.values()
    arrive(left.cluster)
    states = {n: s.state for n, s in goals.task_progress(left.cluster).items()}
    assert list(states.values()) == ["superseded", "superseded", "done"]


def test_identical_concurrent_commits_merge_into_one_task() -> None:
    config = Config(n=3, partitions=64)
    members = random_members(random.Random(1), 5, 1)
    left, right = (Side(name, members, config) for name in ("n1", "n2"))
    for side in (left, right):
        side.cluster.merge("n/n6", JOINER)
    assert left.commit([("join", {"node": "n6"})]) == right.commit([("join", {"node": "n6"})])
    merge([left, right], random.Random(2))
    assert len(left.cluster.tasks) == 1
    assert not left.changes.replan()


def crossed(zone: str = "") -> tuple[Side, Side]:
    config = Config(n=3, partitions=64)
    members = random_members(random.Random(1), 5, 1)
    left, right = (Side(name, members, config) for name in ("n1", "n2"))
    left.cluster.merge("n/n6", JOINER._replace(zone=zone))
    left.commit([("join", {"node": "n6"})])
    right.commit([("leave", {"node": "n5"})])
    return left, right


def rounds(side: Side, count: int, start: int = 0) -> int:
    """Run `count` gossip rounds. Return the round (from 1) that replanned, or 0."""
    converged_round = 0
    for turn in range(1, count + 1):
        before = max(side.cluster.tasks)
        side.changes.run((start + turn) * side.changes._config.gossip_ms)
        if max(side.cluster.tasks) != before:
            assert not converged_round, "replanned more than once"
            converged_round = turn
    return converged_round


def test_only_the_lowest_named_live_node_replans_after_a_quiet_period() -> None:
    left, right = crossed()
    merge([left, right], random.Random(1))
    assert rounds(right, 3 * ROUNDS) == 0, "n1 is up and has a lower name"
    assert rounds(left, 3 * ROUNDS) == ROUNDS + 1
    left, right = crossed()
    merge([left, right], random.Random(1))
    right.changes._detector.dead = ["n1"]
    assert rounds(right, 3 * ROUNDS) == ROUNDS + 1


def test_staged_changes_delay_replanning_for_a_limited_time() -> None:
    left, right = crossed()
    merge([left, right], random.Random(1))
    left.changes._stage({"verb": "reweight", "node": "n2", "weight": 2})
    assert rounds(left, ROUNDS_STAGED) == 0
    assert rounds(left, ROUNDS, ROUNDS_STAGED) == 1


def test_membership_updates_delay_replanning_but_moves_do_not() -> None:
    left, right = crossed()
    merge([left, right], random.Random(1))
    assert rounds(left, ROUNDS) == 0
    left.cluster.merge("w/n4", DesiredStatus(2, IN, 2, 0))
    assert rounds(left, ROUNDS // 2, ROUNDS) == 0
    advance(left, random.Random(3))
    assert rounds(left, ROUNDS, 2 * ROUNDS) == ROUNDS - ROUNDS // 2 + 1


def test_zone_change_does_not_trigger_automatic_rebalancing() -> None:
    """Only an operator's commit moves partitions; the next plan uses the new zone."""
    left, right = crossed()
    merge([left, right], random.Random(1))
    assert left.changes.replan()
    record = left.cluster.records["n3"]
    left.cluster.merge("n/n3", record._replace(incarnation=9, zone="b"))
    assert not goals.fits(left.cluster, left.changes._config)
    assert not left.changes.replan()
    verbs, _, decision = left.changes._decision()
    assert verbs == []
    assert decision.goals, "an operator can rebalance with nothing staged"


def test_replanning_is_skipped_when_all_members_are_leaving() -> None:
    config = Config(n=3, partitions=16)
    members = random_members(random.Random(1), 2, 1)
    left, right = (Side(name, members, config) for name in ("n1", "n2"))
    left.commit([("leave", {"node": "n1"})])
    right.commit([("leave", {"node": "n2"})])
    merge([left, right], random.Random(1))
    assert left.cluster.target_members() == {}
    assert not left.changes.replan()
    left.commit([("join", {"node": "n1"})])  # cancels its leave
    assert left.cluster.status("n1") == IN
    check_wanted(left.cluster, config)


@pytest.mark.invariant("K2")
@pytest.mark.quick
def test_changes_on_both_sides_of_a_network_partition_are_replanned_once() -> None:
    manual_ring = ManualRing(6, partitions=16, gossip_ms=20)
    manual_ring.isolate("n1", "n2", "n3")
    manual_ring.run(600)
    stage(manual_ring, "n1", "leave", "n2")
    stage(manual_ring, "n5", "remove", "n3")
    tasks = [commit(manual_ring, "n1")["task"], commit(manual_ring, "n5")["task"]]
    manual_ring.run(20 * ROUNDS + 200)
    assert [len(node.cluster.tasks) for node in manual_ring.nodes.values()] == [1] * 6
    manual_ring.heal()
    manual_ring.run(1_500)
    rosters = [manual_ring.nodes[name].cluster for name in manual_ring.names if name != "n3"]
    known = [goals.task_id(number) for number in sorted(rosters[0].tasks)]
    assert len(known) == 3
    assert {*tasks} < {*known}
    assert len({cluster.hash for cluster in rosters}) == 1
    check_wanted(rosters[0], manual_ring.config)
    manual_ring.run(1_500)
    assert len(rosters[0].tasks) == 3, "no further replanning"
    assert sum(node.stats["ring_replans"] for node in manual_ring.nodes.values()) == 1


# --- long histories of changes with the real planner ----------------------------------------------


@pytest.mark.parametrize("seed", slow_after(10, range(30)))
def test_random_commit_histories_are_valid_and_move_minimal_data(seed: int) -> None:
    rng = random.Random(1_000 + seed)
    zones = rng.randint(1, 5)
    config = Config(n=rng.choice([1, 2, 3, 3, 3, 5]), partitions=64)
    side = Side("n1", random_members(rng, rng.randint(1, 12), zones), config)
    flat = zones == 1
    for step in range(12):
        cluster = side.cluster
        inside = sorted(cluster.target_members())
        before = goals.target_owners(cluster)
        verb = rng.choice(["join", "join", "leave", "remove", "replace", "reweight"])
        node = rng.choice(inside)
        side.changes._detector.dead = [node] if verb == "remove" else []
        body: dict[str, Any] = {"node": node, "weight": 1 if flat else rng.choice([1, 2, 5])}
        newcomer = f"j{step}"
        if verb in ("join", "replace"):
            zone = cluster.records[node].zone if verb == "replace" else f"z{rng.randrange(zones)}"
            cluster.merge(f"n/{newcomer}", JOINER._replace(zone="" if flat else zone))
            body |= {"node": newcomer} if verb == "join" else {"by": newcomer}
        if verb == "replace":
            del body["weight"]
        if (verb == "join" and len(inside) >= 24) or not side.commit([(verb, body)]):
            continue
        check_wanted(cluster, config)
        after = goals.target_owners(cluster)
        moved = sum(len({*new} - {*old}) for old, new in zip(before, after, strict=True))
        load = Counter(name for names in before for name in names)
        if verb == "replace":
            assert moved == load[node], "only the replaced node's replicas move"
            assert all(newcomer in b for a, b in zip(before, after, strict=True) if node in a)
        if flat and verb == "join" and len(inside) >= config.n:
            assert moved <= -(-config.n * 64 // (len(inside) + 1)), "only the joiner's share moves"
        arrive(cluster)
        assert not side.changes.replan()


def test_removal_can_be_forced_afterwards() -> None:
    side = Side("n1", random_members(random.Random(1), 5, 1), Config(n=3, partitions=16))
    side.changes._detector.dead = ["n4"]
    assert side.commit([("remove", {"node": "n4"})])
    assert not side.cluster.is_force_removed("n4")
    with pytest.raises(Refusal, match="already"):
        side.changes._stage({"verb": "remove", "node": "n4"})
    assert side.commit([("remove", {"node": "n4", "force": True})])
    assert side.cluster.desired_statuses["n4"].flags == FORCED


# --- real nodes -----------------------------------------------------------------------------------


@pytest.mark.net
def test_admin_client_stages_changes_on_a_real_node() -> None:
    with local(nodes=4, durability="memory") as nodes:
        admin, (address, *_) = nodes._transport, nodes._addresses(["n1"]).values()
        reply = admin.change(address, "stage", {"verb": "leave", "node": "n3"}, 5.0)
        assert reply == (True, {"staged": [{"verb": "leave", "node": "n3"}]})
        assert admin.change(address, "clear", {}, 5.0) == (True, {"staged": []})
        reply = admin.change(address, "stage", {"verb": "remove", "node": "n3"}, 5.0)
        assert reply is not None
        assert reply[0] is False
        assert reply[1]["try"] == "dynamo cluster leave n3"
        (port,) = free_ports(1)
        assert admin.change(Address("127.0.0.1", port), "plan", {}, 0.2) is None
