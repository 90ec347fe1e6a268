"""Read-only inspection of a node: its status, its hints, single keys and the ring."""

from __future__ import annotations

from base64 import b64decode
from typing import Any

import msgspec
import pytest

from dynamo.core.base import messages as m
from dynamo.core.base.spaces import ALL, CORRUPT, OBJECTS
from dynamo.core.cluster import ring
from dynamo.core.cluster.items import LEFT, REMOVED, DesiredStatus, NodeRecord
from tests.support.rings.manual.base import ManualRing


def ask(manual_ring: ManualRing, name: str, what: str) -> dict[str, Any]:
    inbox = [(b"asker", m.Status(1, 1_000, what), manual_ring.now)]
    outbox = manual_ring.nodes[name].step(manual_ring.now, inbox)
    replies = [message for to, message in outbox if to == b"asker"]
    assert [(type(message), message.req) for message in replies] == [(m.StatusIs, 1)]
    reply: dict[str, Any] = msgspec.json.decode(replies[0].body)
    return reply


def ask_key(manual_ring: ManualRing, name: str, key: str = "k") -> dict[str, Any]:
    return ask(manual_ring, name, f"key {manual_ring.full(key).hex()}")


def shown(obj: dict[str, Any]) -> list[tuple[str, bool]]:
    """Return (payload, minted here) for every value in a response."""
    return [
        (b64decode(value["payload"]).decode(), entry["minted_here"])
        for entry in obj["entries"]
        for value in entry["values"]
    ]


def test_key_inspection_shows_each_replicas_row_and_which_node_minted_the_dot() -> None:
    manual_ring = ManualRing(4)
    a, b, c = manual_ring.owners()
    outsider = next(name for name in manual_ring.names if name not in manual_ring.owners())
    manual_ring.put(a, "tea")
    answers = {name: ask_key(manual_ring, name) for name in manual_ring.names}
    assert {x["arc"] for x in answers.values()} == {manual_ring.partition()}
    assert all(x["owners"] == [a, b, c] and x["fallbacks"] == [outsider] for x in answers.values())
    assert [answers[name]["owner"] for name in (a, b, c, outsider)] == [True, True, True, False]
    assert len({answers[name]["row"]["digest"] for name in (a, b, c)}) == 1
    assert shown(answers[a]["row"]) == [("tea", True)]
    assert shown(answers[b]["row"]) == [("tea", False)]
    assert answers[outsider]["row"] is None
    assert answers[outsider]["synced"] is False


def test_hint_inspection_shows_target_replica_and_object() -> None:
    manual_ring = ManualRing(4)
    a, b, c = manual_ring.owners()
    outsider = next(name for name in manual_ring.names if name not in manual_ring.owners())
    manual_ring.isolate(c)
    manual_ring.run(600)
    manual_ring.put(a, "tea")
    assert list(ask(manual_ring, a, "status")["silent_ms"]) == [c]
    assert ask(manual_ring, a, "status")["silent_ms"][c] >= 600
    hint = ask_key(manual_ring, outsider)["hint"]
    assert hint["homes"] == [c]
    assert shown(hint["obj"]) == [("tea", False)]
    owed = ask(manual_ring, outsider, "hints")
    assert [(x["home"], x["count"]) for x in owed["hints"]] == [(c, 1)]
    assert owed["hints"][0]["bytes"] > 0
    assert owed["hints"][0]["oldest_wall_ms"] == hint["since_wall_ms"]
    assert ask(manual_ring, outsider, "status")["hint_bytes"][c] == owed["hints"][0]["bytes"]
    manual_ring.settle()
    assert ask(manual_ring, outsider, "hints")["hints"] == []
    assert ask(manual_ring, outsider, "hints")["delivered"] == 1
    assert ask_key(manual_ring, outsider)["hint"] is None
    assert b in ask_key(manual_ring, c)["owners"]


def test_restarted_node_reports_partitions_behind_until_synced() -> None:
    manual_ring = ManualRing(3, hint_bytes_max=1)
    a, b, c = manual_ring.owners()
    assert ask(manual_ring, a, "status")["behind"] == {"arcs": 0, "of": 8}
    manual_ring.kill(c)
    manual_ring.run(600)
    for number in range(40):
        manual_ring.put(a, "tea", f"key {number}")
    manual_ring.start(c)
    assert ask(manual_ring, c, "status")["behind"]["of"] == 8
    manual_ring.run(20)
    assert ask(manual_ring, c, "status")["behind"]["arcs"] > 0
    manual_ring.settle(4_000)
    assert ask(manual_ring, c, "status")["behind"] == {"arcs": 0, "of": 8}
    assert manual_ring.nodes[c].replica.keys == manual_ring.nodes[a].replica.keys == 40


def test_status_reports_settings_with_numeric_quorums() -> None:
    report = ask(ManualRing(3, w=3, value_bytes_max=4096), "n1", "status")["settings"]
    assert [report[name] for name in ("n", "r", "w", "value_bytes_max")] == [3, 2, 3, 4096]


def test_status_reports_partitions_still_being_counted() -> None:
    manual_ring = ManualRing(3)
    manual_ring.put(manual_ring.owners()[0], "tea")
    name = manual_ring.owners()[1]
    assert ask(manual_ring, name, "status")["counting"] == 0
    manual_ring.nodes[name].replica.trees.begin(manual_ring.partition())
    assert manual_ring.nodes[name].components.inspection.status()["counting"] == 1


def test_key_inspection_shows_siblings_and_tombstones_per_dot() -> None:
    manual_ring = ManualRing(3)
    a, b, _ = manual_ring.owners()
    manual_ring.put(a, "tea", mode=m.BLIND)
    manual_ring.put(b, "jam", mode=m.BLIND)
    assert sorted(shown(ask_key(manual_ring, a)["row"])) == [("jam", False), ("tea", True)]
    manual_ring.delete(a, "gone", mode=m.CAUSAL, context=manual_ring.context(a))
    row = ask_key(manual_ring, a)["row"]
    values = [value for entry in row["entries"] for value in entry["values"]]
    assert [(value["tombstone"], value["bytes"]) for value in values] == [(True, 0)]
    assert sum(not entry["values"] for entry in row["entries"]) == 1  # jam: known, superseded


def test_dot_of_a_retired_actor_is_shown_as_minted_here() -> None:
    manual_ring = ManualRing(3)
    a, _, _ = manual_ring.owners()
    manual_ring.put(a, "tea")
    manual_ring.nodes[a].replica.identity.retire(manual_ring.partition(), "test")
    assert shown(ask_key(manual_ring, a)["row"]) == [("tea", True)]


def test_inspection_reports_a_corrupt_record_without_quarantining_it() -> None:
    manual_ring = ManualRing(3)
    a, b, _ = manual_ring.owners()
    manual_ring.put(a, "tea")
    record = bytearray(manual_ring.record(b))
    record[-1] ^= 1
    manual_ring.stores[b].put(OBJECTS, manual_ring.storage_key(), bytes(record))
    manual_ring.stores[b].commit()
    reply = ask_key(manual_ring, b)
    assert (reply["corrupt"], reply["row"]) == (True, None)
    assert manual_ring.stores[b].get(CORRUPT, manual_ring.storage_key()) is None
    assert manual_ring.stores[b].get(OBJECTS, manual_ring.storage_key()) == bytes(record)


def test_inspection_does_not_modify_the_store() -> None:
    manual_ring = ManualRing(4)
    a, _, c = manual_ring.owners()
    manual_ring.isolate(c)
    manual_ring.run(600)
    manual_ring.put(a, "tea")
    store = manual_ring.stores[a]
    before = {space: list(store.scan(space)) for space in ALL}
    whats = ("status", "roots", "hints", "members", "tasks", "table", "transfers", "gossip")
    for what in (*whats, f"key {manual_ring.full().hex()}"):
        ask(manual_ring, a, what)
    assert {space: list(store.scan(space)) for space in ALL} == before


@pytest.mark.parametrize("text", ["", "zz", "00", "0162"])
def test_invalid_full_key_returns_an_error(text: str) -> None:
    manual_ring = ManualRing(3)
    assert "hex-encoded full key" in ask(manual_ring, "n1", f"key {text}")["error"]


def test_unknown_status_query_returns_an_empty_object() -> None:
    assert ask(ManualRing(3), "n1", "the weather") == {}


# --- the ring -------------------------------------------------------------------------------------


NOT_HEARD = ("unknown", "suspect", "down")  # states of a peer not heard from since startup


def send_change(manual_ring: ManualRing, name: str, what: str, /, **body: Any) -> dict[str, Any]:
    message = m.Change(2, 1_000, what, msgspec.json.encode(body))
    outbox = manual_ring.nodes[name].step(
        manual_ring.now, [(b"asker", message, manual_ring.now)], 9_000
    )
    ((_, reply),) = [sent for sent in outbox if sent[0] == b"asker"]
    assert (type(reply), reply.req, reply.done) == (m.Changed, 2, 1), reply
    report: dict[str, Any] = msgspec.json.decode(reply.body)
    return report


def commit(manual_ring: ManualRing, name: str) -> str:
    task: str = send_change(
        manual_ring, name, "commit", plan=send_change(manual_ring, name, "plan")["plan"]
    )["task"]
    return task


def test_members_lists_nodes_of_every_status() -> None:
    manual_ring = ManualRing(4)
    manual_ring.kill("n4")
    manual_ring.run(600)
    cluster = manual_ring.nodes["n1"].cluster
    cluster.merge("n/n5", NodeRecord(3, "far", 7, 8, "z2"))
    cluster.merge("w/n6", DesiredStatus(2, REMOVED, 4, 0))
    send_change(manual_ring, "n1", "stage", verb="leave", node="n2")
    report = ask(manual_ring, "n1", "members")
    assert (report["node"], report["hash"], report["closed"]) == ("n1", f"{cluster.hash:016x}", "")
    assert report["staged"] == [{"verb": "leave", "node": "n2"}]
    rows = {row.pop("node"): row for row in report["members"]}
    assert [(name, row["status"]) for name, row in rows.items()] == [
        ("n1", "in"),
        ("n2", "in"),
        ("n3", "in"),
        ("n4", "in"),
        ("n5", "out"),
        ("n6", "removed"),
    ]
    states = [row.pop("state") for row in rows.values()]
    assert states[:4] == ["up", "up", "up", "down"]
    assert states[4] in NOT_HEARD
    assert states[5] == "unknown"
    assert rows["n5"] == {
        "address": "far:7",
        "peer": "far:8",
        "site": "",
        "zone": "z2",
        "weight": 1,
        "status": "out",
        "incarnation": 3,
        "replicas": 0,
        "primary": 0,
        "can_rejoin": False,
    }
    assert sum(row["replicas"] for row in rows.values()) == 24
    assert sum(row["primary"] for row in rows.values()) == 8
    cluster.merge("w/n1", DesiredStatus(2, REMOVED, 1, 0))
    assert "was removed" in ask(manual_ring, "n1", "members")["closed"]


def test_the_table_shows_registers_and_goals() -> None:
    manual_ring = ManualRing(4)
    send_change(manual_ring, "n1", "stage", verb="leave", node="n2")
    commit(manual_ring, "n1")
    node = manual_ring.nodes["n1"]
    report = ask(manual_ring, "n1", "table")
    assert report["partitions"] == len(report["registers"]) == len(report["goals"]) == 8
    assert (report["n"], report["ring"]) == (3, node.table.version)
    for partition, ownership in enumerate(node.table.ownerships):
        assert report["registers"][partition] == [
            ownership.ver,
            ownership.phase,
            list(ownership.current),
            [],
        ]
        assert report["goals"][partition] == list(node.cluster.goals[partition].owners)


def test_task_shows_changes_progress_and_blockers() -> None:
    manual_ring = ManualRing(4)
    cluster = manual_ring.nodes["n1"].cluster
    cluster.merge("n/n5", NodeRecord(1, "far", 7, 8, ""))
    send_change(manual_ring, "n1", "stage", verb="join", node="n5")
    send_change(manual_ring, "n1", "stage", verb="leave", node="n2")
    task = commit(manual_ring, "n1")
    (report,) = ask(manual_ring, "n1", "tasks")["tasks"]
    assert report.pop("arcs") > 0
    (waits,) = report.pop("waiting")
    assert waits.endswith(f"{partitions_gained(cluster, 'n5')} partitions waiting for it")
    assert report == {
        "task": task,
        "state": "running",
        "started_wall_ms": 9_000,
        "arcs_done": 0,
        "nodes": {"n5": "join", "n2": "leave"},
        "changes": ["n2 leaves", "n5 joins with weight 1"],
        "waiting_here": [],
    }
    arrive(cluster)
    (report,) = ask(manual_ring, "n1", "tasks")["tasks"]
    assert report["arcs"] == report["arcs_done"]
    assert (report["state"], report["waiting"]) == (
        "running",
        ["n2 is handing off its remaining data"],
    )
    manual_ring.kill("n2")
    manual_ring.run(manual_ring.config.suspicion_ms + 200)
    (report,) = ask(manual_ring, "n1", "tasks")["tasks"]
    assert report["waiting"][0].endswith("if it will not come back: dynamo cluster remove n2")
    cluster.change("w/n2", DesiredStatus(3, LEFT, 1, 0))
    (report,) = ask(manual_ring, "n1", "tasks")["tasks"]
    assert (report["state"], report["waiting"]) == ("done", [])


def test_task_blocked_by_an_unsynced_replica_names_the_node_it_needs() -> None:
    manual_ring = ManualRing(5)
    send_change(manual_ring, "n4", "stage", verb="leave", node="n1")
    for name in ("n3", "n5"):
        manual_ring.kill(name)
    manual_ring.wipe("n5")
    manual_ring.start("n5")
    manual_ring.run(manual_ring.config.suspicion_ms + 1_500)
    commit(manual_ring, "n4")
    manual_ring.run(500)
    here, there = (ask(manual_ring, name, "tasks")["tasks"][0] for name in ("n5", "n4"))
    assert here["waiting_here"] == [
        "n5 must first sync 2 partitions with n3, which is down; "
        "to abandon that node's replicas: dynamo cluster remove n3 --force"
    ]
    assert here["waiting"][-1:] == here["waiting_here"]
    assert there["waiting_here"] == []


def test_tasks_report_aborted_and_superseded_states() -> None:
    manual_ring = ManualRing(4)
    cluster = manual_ring.nodes["n1"].cluster
    for name in ("n5", "n6"):
        cluster.merge(f"n/{name}", NodeRecord(1, "far", 7, 8, ""))
    send_change(manual_ring, "n1", "stage", verb="join", node="n5")
    first = commit(manual_ring, "n1")
    send_change(manual_ring, "n1", "abort", task=first)
    report = {task["task"]: task for task in ask(manual_ring, "n1", "tasks")["tasks"]}
    assert report[first]["state"] == "aborted"
    (undo,) = [task for name, task in report.items() if name != first]
    assert (undo["state"], undo["changes"]) == ("done", [f"roll back {first}"])
    send_change(manual_ring, "n1", "resume", task=first)
    send_change(manual_ring, "n1", "stage", verb="replace", node="n1", by="n6")
    last = commit(manual_ring, "n1")
    tasks = ask(manual_ring, "n1", "tasks")["tasks"]
    assert tasks[0]["task"] == last, "the newest task is listed first"
    assert tasks[0]["changes"] == ["n6 takes over from n1, which leaves"]
    for task in tasks[1:]:
        if task["state"] == "superseded":
            assert task["waiting"] == [f"its arcs go on under {last}"]


def partitions_gained(cluster: Any, newcomer: str) -> int:
    return sum(newcomer in goal.owners for goal in cluster.goals)


def arrive(cluster: Any) -> None:
    for partition, goal in enumerate(cluster.goals):
        ownership = cluster.table.ownerships[partition]
        if goal.ver and {*ownership.current} != {*goal.owners}:
            move = ring.proposal(ownership.round + 1, ring.COPYING, ownership.current, goal.owners)
            cluster.adopt(partition, ring.advanced(ring.advanced(move)))


def test_transfers_and_gossip_queries_return_component_reports() -> None:
    manual_ring = ManualRing(3)
    inspection = manual_ring.nodes["n1"].components.inspection
    movers = (lambda: [{"what": "copy", "arc": 3}], lambda: [{"what": "drop"}])
    inspection._callbacks = inspection._callbacks._replace(
        transfer_views=movers, rate=lambda: 12, gossip=lambda: {"rounds": 4}
    )
    report = ask(manual_ring, "n1", "transfers")
    assert [line["what"] for line in report["transfers"]] == ["copy", "drop"]
    assert report["rate_bytes_per_s"] == 12
    assert report["limit_bytes_per_s"] == manual_ring.config.transfer_bytes_per_s
    report = ask(manual_ring, "n2", "gossip")
    assert (report["node"], report["hash"]) == (
        "n2",
        f"{manual_ring.nodes['n2'].cluster.hash:016x}",
    )
    assert list(report["peers"]) == ["n1", "n3"]
    report = ask(manual_ring, "n1", "gossip")
    assert report == {
        "node": "n1",
        "hash": f"{manual_ring.nodes['n1'].cluster.hash:016x}",
        "rounds": 4,
    }


def test_status_reports_draining() -> None:
    manual_ring = ManualRing(3)
    assert ask(manual_ring, "n1", "status")["draining"] is False
    send_change(manual_ring, "n1", "drain")
    assert ask(manual_ring, "n1", "status")["draining"] is True
    assert "drained" in ask(manual_ring, "n1", "members")["closed"]


@pytest.mark.parametrize("has_refilled", [False, True])
def test_hint_after_a_restart_counts_as_behind_if_a_peer_has_refilled(has_refilled: bool) -> None:
    manual_ring = ManualRing(3, partitions=1, exchange_ms=1_000_000)
    manual_ring.put("n1", "v")
    if has_refilled:
        manual_ring.kill("n3")
        manual_ring.wipe("n3")
        manual_ring.start("n3")
    manual_ring.run(700)
    manual_ring.kill("n1")
    manual_ring.start("n1")
    manual_ring.run(700)
    node = manual_ring.nodes["n1"]
    assert node.components.inspection.behind()["arcs"] == 0
    node.replica.hinted_ms = node.turn.now_ms
    assert node.components.inspection.behind()["arcs"] == has_refilled
