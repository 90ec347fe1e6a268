"""Plans compare the data that nodes receive with their disks, and tasks report a lack of space."""

import json
import os
import shutil
import subprocess
from contextlib import ExitStack
from pathlib import Path
from uuid import uuid4

import pytest

import dynamo
from dynamo import admin
from dynamo.admin.changes import check_plan
from dynamo.admin.connection import AdminConnection
from dynamo.admin.progress import wait_until
from dynamo.admin.transfer_space import (
    RESERVE_BYTES,
    RESERVE_SHARE,
    check_space,
    space_needed,
    space_warnings,
    transfer_shortage,
    unchecked_notes,
)
from dynamo.cli.common import exits
from dynamo.storage import space_policy
from tests.support.fakes.status_replies import node_status
from tests.support.hosts.small_disks import small_disk
from tests.support.rings.processes.operator_ring import run, succeed
from tests.support.rings.processes.secure import SecureProcessRing
from tests.support.rings.processes.secure import ring as ring

pytestmark = pytest.mark.thorough

MIB = 1 << 20


def status(data_mib=30, room_mib=500, other_mib=0, **fields):
    """The status of a node on a disk of 1000 MiB, whose reserve is 50 MiB."""
    used = {"data_bytes": data_mib * MIB, "other_bytes": other_mib * MIB, "keys": data_mib}
    disk = {"size_bytes": 1000 * MIB, "free_bytes": (room_mib + 50) * MIB, "used": used}
    disk |= {"room_bytes": room_mib * MIB, "file_system": uuid4().hex} | fields
    return node_status(disk=disk)


def plan_of(**replicas):
    """A plan whose own estimate is 2 MiB per partition. Each node has (now, after, gained)."""
    fields = "replicas_now", "replicas_after", "replicas_gained"
    nodes = [{"node": x, **dict(zip(fields, y, strict=True))} for x, y in replicas.items()]
    moves = sum(node["replicas_gained"] for node in nodes)
    return {"nodes": nodes, "moves": moves, "bytes": 2 * MIB * moves}


def leave():
    return plan_of(n1=(30, 40, 10), n2=(30, 40, 10), n3=(30, 0, 0))


def needed(plan, **statuses):
    spaces = space_needed(plan, statuses)
    rooms = [x["room_bytes"] and x["room_bytes"] // MIB for x in spaces]
    return [(x["nodes"], x["bytes"] // MIB, room) for x, room in zip(spaces, rooms, strict=True)]


def test_each_node_is_compared_with_its_own_disk() -> None:
    result = needed(leave(), n1=status(room_mib=5), n2=status(), n3=status(room_mib=0))
    assert result == [(["n1"], 10, 5), (["n2"], 10, 500)]


def test_a_joining_node_gets_the_partition_size_of_the_members() -> None:
    plan = plan_of(n1=(30, 20, 0), n2=(30, 20, 0), n3=(0, 20, 20))
    assert needed(plan, n1=status(), n2=status(), n3=status(0, 8)) == [(["n3"], 20, 8)]


def test_partitions_that_a_node_releases_make_no_room() -> None:
    plan = plan_of(n1=(30, 30, 12), n2=(30, 30, 12))
    assert needed(plan, n1=status(), n2=status()) == [(["n1"], 12, 500), (["n2"], 12, 500)]


def test_nodes_with_one_file_system_are_counted_together() -> None:
    n1, n2, other = (status(other_mib=60, file_system=name) for name in "aab")
    assert needed(leave(), n1=n1, n2=n2) == [(["n1", "n2"], 20, 500)]
    assert len(needed(leave(), n1=n1, n2=other)) == 2


def test_the_reserve_is_not_room_even_if_the_disk_has_just_shrunk() -> None:
    assert needed(leave(), n1=status(free_bytes=54 * MIB))[0] == (["n1"], 10, 4)
    assert (space_policy.RESERVE_BYTES, space_policy.RESERVE_SHARE) == (
        RESERVE_BYTES,
        RESERVE_SHARE,
    )


def test_an_unknown_disk_is_a_note_but_no_risk(caplog) -> None:
    spaces = space_needed(leave(), {"n2": {"durability": "memory", "disk": None}})
    assert spaces == [{"nodes": ["n1"], "bytes": 20 * MIB, "room_bytes": None}]
    assert (space_warnings(spaces), len(unchecked_notes({"space": spaces}))) == ([], 1)
    check_space(AdminConnection(None, None), {"space": spaces}, True)
    assert not caplog.records


@pytest.mark.parametrize(("room", "count"), [(0, 1), (110, 1), (125, 0)])
@pytest.mark.parametrize("can_abort", [False, True])
def test_a_change_needs_a_margin(caplog, room, count, can_abort) -> None:
    spaces = [{"nodes": ["n1"], "bytes": 100, "room_bytes": room}]
    check_space(AdminConnection(None, None), {"space": spaces}, can_abort, is_allowed=True)
    assert len(space_warnings(spaces)) == len(caplog.records) == count
    assert ("--abort" in caplog.text) == bool(count and can_abort)


@pytest.mark.parametrize(
    ("verb", "node", "is_refused"),
    [
        ("join", "n1", True),
        ("replace", "n2", True),
        ("replace", "n3", False),
        ("remove", "n3", False),
    ],
)
def test_a_change_that_does_not_fit_is_refused_unless_it_is_a_recovery(
    monkeypatch, caplog, verb, node, is_refused
) -> None:
    connection = AdminConnection(None, None)
    monkeypatch.setattr(connection, "nodes", dict)
    monkeypatch.setattr(connection, "reported_down", lambda _: {"n3"})
    spaces = [{"nodes": ["n1"], "bytes": 100, "room_bytes": 0}]
    plan = {"space": spaces, "staged": [{"verb": verb, "node": node}], "nodes": [], "sites": []}
    if is_refused:
        with pytest.raises(admin.Refused, match="allow_full_disk=True"):
            check_plan(connection, plan)
    check_plan(connection, plan, allow_full_disk=is_refused)
    assert len(caplog.records) == 1


@pytest.mark.parametrize(
    ("change", "nodes", "can_abort"),
    [
        ("n3 leaves", {"n3": "leave"}, True),
        ("the site us gets replication factor 2", {}, True),
        ("n3 is removed", {"n3": "remove"}, False),
        ("roll back c1-0000", {}, False),
        ("rebalance partitions", {}, False),
    ],
)
def test_a_transfer_to_a_full_node_names_the_abort_if_possible(change, nodes, can_abort) -> None:
    task = {"task": "c2-0000", "state": "running", "changes": [change], "nodes": nodes}
    table = {"goals": [["n1", "n2"]], "registers": [(1, 1, ["n2", "n3"], ["n1", "n2"])]}
    full = status(room_mib=0)
    shortage = transfer_shortage({"n1": full, "n2": full}, table, [task])
    assert (shortage.nodes, "--abort" in shortage.fix) == (("n1",), can_abort)
    assert transfer_shortage({"n1": status(), "n2": full}, table, [task]) is None


def test_a_leave_waits_for_a_full_node_that_is_to_receive_its_hints() -> None:
    task = {"task": "c2-0000", "changes": ["n3 leaves"], "nodes": {"n3": "leave"}}
    table = {"goals": [["n1", "n2"]], "registers": [(2, 0, ["n1", "n2"], [])]}
    full, leaving = status(room_mib=0), status() | {"hints": {"n1": 0, "n2": 5}}
    statuses = {"n1": full, "n2": full, "n3": leaving}
    assert transfer_shortage(statuses, table, [task]).nodes == ("n2",)


def set_free_space(disk: Path, size: int) -> None:
    option = f"remount,size={shutil.disk_usage(disk).used + size}"
    subprocess.run(["mount", "-o", option, disk], check=True)


@pytest.mark.heavy
def test_a_join_that_does_not_fit_is_reported_at_every_step(
    ring: SecureProcessRing, caplog
) -> None:
    ring.start("n1", "n2", "n3")
    ring.await_health()
    with dynamo.connect(timeout=30) as kv:
        for number in range(200):
            kv.put(f"key{number}", os.urandom(100_000), w=3)
    succeed("config init --join ring/n1.toml", "keys admit ring/n4.key")
    with ExitStack() as stack:
        disk = stack.enter_context(small_disk(Path("n4").absolute(), 300))
        for file in ("n4.toml", "n4.key", "cluster.secret"):
            shutil.copy2(Path("ring", file), disk)
        ring.start("n4")
        stack.callback(ring.kill, "n4")
        client = stack.enter_context(admin.connect())
        succeed("cluster join n4 --timeout 60s")

        def warnings() -> list[str]:
            return [text for text in client.plan().warnings if "space" in text]

        assert wait_until(lambda: not warnings(), 60, 0.1)
        set_free_space(disk, 5 * MIB)
        assert wait_until(warnings, 60, 0.1)
        plan = json.loads(succeed("cluster plan --json").out)
        (space,) = plan["space"]
        assert space["nodes"] == ["n4"]
        assert space["room_bytes"] < 5 * MIB < space["bytes"]
        declined = run(f"cluster commit {plan['plan']}", typed="no")
        assert declined.has_asked
        assert declined.code == exits.REFUSED
        assert "--allow-full-disk" in run("cluster commit --yes").err
        with pytest.raises(admin.Refused, match="allow_full_disk"):
            client.commit(client.plan())

        task = client.commit(client.plan(), allow_full_disk=True)
        assert "disk space on n4" in caplog.text
        abort = f"tasks {task.id} --abort"

        def names_abort(command: str) -> bool:
            _, out, err = run(command)
            return abort in " ".join((out + err).split())

        for command in ("tasks", "tasks --wait --timeout 1s", "health", "doctor", "transfers"):
            assert wait_until(lambda: names_abort(command), 60, 0.1), command  # noqa: B023
        succeed(f"{abort} --wait --timeout 60s")
        assert run("tasks --resume", typed="no").has_asked
        assert run("tasks --resume --yes").code == exits.REFUSED
        set_free_space(disk, 300 * MIB)
        assert wait_until(lambda: "warn" not in run("tasks --resume --dry-run").err, 60, 0.1)
        succeed("tasks --resume --wait --timeout 60s")
