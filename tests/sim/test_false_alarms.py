"""Valid histories that resemble violations. Each test also has the violation that it resembles."""

from __future__ import annotations

import random
from unittest.mock import Mock

import msgspec
import pytest

from dynamo.admin import drain
from dynamo.admin.errors import Refused
from dynamo.client.errors import QuorumUnavailable
from dynamo.client.protocol.op import Op
from dynamo.client.protocol.params import GetParams
from dynamo.core.base import messages as m
from dynamo.core.base.spaces import OBJECTS, RING
from dynamo.core.base.trust import WRITES_MISSED
from dynamo.core.cluster import ring
from dynamo.core.cluster.items import FORCED, IN, REMOVED, DesiredStatus
from dynamo.core.values import dvv
from dynamo.sim.admin.operators import Operator, Step
from dynamo.sim.checkers.degraded import DegradedChecker
from dynamo.sim.checkers.exemptions import Exemption
from dynamo.sim.checkers.history import Acknowledged
from dynamo.sim.checkers.lag import LagChecker
from dynamo.sim.clients import undegraded
from dynamo.sim.clients.caller import Caller
from dynamo.sim.runs import final_checks
from dynamo.sim.runs.drill import CALL_MS, Drill
from tests.sim.checker_bench import KEY, SKEY, A, Bench, put_id, value
from tests.support.rings.simulated.config import CONFIG

pytestmark = pytest.mark.thorough

PARTITION = ring.partition_of(KEY, CONFIG.partitions)


@pytest.fixture
def bench() -> Bench:
    return Bench()


def store_item(bench: Bench, name: str, key: str, item: tuple) -> None:
    """Commit an item of the cluster state on a node's disk."""
    disk = bench.world.hosts[name].disk
    disk.put(RING, key.encode(), msgspec.msgpack.encode(item))
    disk.commit()


# --- Rows -----------------------------------------------------------------------------------------


@pytest.mark.parametrize(("counter", "numbers"), [(2, []), (1, ["I1"])])
def test_former_replica_may_drop_a_row_that_a_replica_has_since_lost_silently(
    bench: Bench, counter: int, numbers: list[str]
) -> None:
    world, clock = bench.world, (A, 2, [value("a2")])
    bench.store((A, counter, [value(f"a{counter}")]))
    world.forget(bench.owners[0], OBJECTS, SKEY)
    world.start(bench.owners[0])
    world.run_until(500)
    bench.store(clock, at=1)
    bench.store(clock, at=2)
    former = world.hosts[bench.other].disk
    former.put(OBJECTS, SKEY, bench.disk(1).peek(OBJECTS, SKEY))
    former.commit()
    former.delete(OBJECTS, SKEY)
    former.commit()
    assert bench.numbers() == numbers


@pytest.mark.parametrize(("replaced", "numbers"), [("d", []), ("a1", ["I38"])])
def test_handover_to_a_full_disk_may_replace_the_last_tombstone_of_a_partition(
    bench: Bench, replaced: str, numbers: list[str]
) -> None:
    bench.store((A, 1, [value(replaced, tombstone=replaced == "d")]))
    bench.store(clock := (A, 2, [value("a2")]), at=1)
    former = bench.world.hosts[bench.other].disk
    former.put(OBJECTS, SKEY, bench.disk(1).peek(OBJECTS, SKEY))
    former.commit()
    bench.disk().disk_full = bench.disk().stepping = True
    bench.store(clock)
    assert [number for number in bench.numbers() if number == "I38"] == numbers


@pytest.mark.parametrize(("is_stopped", "numbers"), [(True, []), (False, ["I3"])])
def test_purge_need_not_wait_for_a_stopped_node_whose_clone_serves(
    bench: Bench, is_stopped: bool, numbers: list[str]
) -> None:
    world, original = bench.world, bench.owners[1]
    alias = world.clones.start(original, bench.disk(1).snapshot(), ())
    world.clones._taken[alias] = None
    bench.store((A, 1, [value("a1")]), at=1)
    if is_stopped:
        world.kill(original)
    bench.store((A, 2, [value("d", tombstone=True)]))
    bench.disk().delete(OBJECTS, SKEY)
    bench.disk().commit()
    assert bench.numbers() == numbers


# --- Responses and reports ------------------------------------------------------------------------


@pytest.mark.parametrize(("began_ms", "numbers"), [(305, []), (315, ["I22"])])
def test_replica_counts_as_synced_if_it_was_when_a_degraded_read_began(
    bench: Bench, began_ms: int, numbers: list[str]
) -> None:
    world, host = bench.world, bench.world.hosts[bench.owners[0]]
    checker, client = DegradedChecker(world), Caller("c0", world, random.Random(1))
    checker.stepped(host, host.node)
    world.now_ms = 310
    host.node.trust.report_partition(WRITES_MISSED, PARTITION)
    checker.stepped(host, host.node)
    op = Op(m.Get, KEY, 1_000, GetParams(flags=m.SLOPPY | m.ALWAYS_AVAILABLE))
    op.started_ms = began_ms
    op.response = m.GetOk(req=1, context=b"", values=[], acked=[host.name], degraded=1)
    checker.answered(client, op)
    assert bench.numbers() == numbers


@pytest.mark.parametrize(("status", "numbers"), [(REMOVED, []), (IN, ["I26"])])
def test_lag_need_not_cover_a_write_that_only_removed_nodes_stored(
    bench: Bench, status: int, numbers: list[str]
) -> None:
    """The coordinator is a member, but does not store the write itself."""
    world, holder = bench.world, bench.owners[0]
    world.network.sites |= dict.fromkeys(world.hosts, "us") | {holder: "eu", bench.other: "eu"}
    write = world.oracle.writes["a1"]
    request = m.Put(9, 0, KEY, 1, 0, m.BLIND, b"", put_id("a1"), 1, 1, 0, m.SLOPPY, 0, b"")
    world.watch_put("c0", write, request)
    bench.store((A, 1, [value("a1")]))
    world.acks.acknowledged.append(Acknowledged(300, "eu", write, bench.other, (holder,)))
    world.census.wishes[holder] = DesiredStatus(2, status, 1, 0)
    LagChecker(world)._check([bench.other], "eu", "us", since_ms=301)
    assert bench.numbers() == numbers


def test_drill_checks_the_current_replicas_after_a_move(bench: Bench) -> None:
    world = bench.world
    world.judges = []  # as in `Drill.run`
    drill = Drill(world, 5_000)
    world.add_host("n5")
    world.start("n5")
    Operator(world, Step(0, "join", ("n5",)), 0).begin()
    while "n5" not in world.census.owners or world.unsettled()[0]:
        assert world.now_ms < 20_000
        world.run_until(world.now_ms + 50)
    drill._check_calls()
    world.run_until(world.now_ms + CALL_MS + 1)
    drill._check_replicas(is_healthy=True, bounds={})
    assert bench.numbers() == []
    key = drill._written[0][2]
    replica = world.table.owners(ring.partition_of(key, CONFIG.partitions))[0]
    world.forget(replica, OBJECTS, ring.storage_key(key, CONFIG.partitions))
    drill._check_replicas(is_healthy=True, bounds={})
    assert bench.numbers() == ["I31"]


@pytest.mark.parametrize(("unsynced", "numbers"), [([0], []), ([], ["I30"])])
def test_stop_guard_may_refuse_for_a_sync_that_ends_after_the_stop(
    bench, monkeypatch, unsynced, numbers
):
    world = bench.world
    world.judges = []
    drill = Drill(world, 5_000)
    survey = drill._survey

    def with_unsynced_replica():
        result = survey()
        result.replies["n2"]["unsynced"] = unsynced if world.hosts["n1"].node else []
        return result

    monkeypatch.setattr(drill, "_survey", with_unsynced_replica)
    monkeypatch.setattr(drill, "_call", lambda calls: dict.fromkeys(calls, True))
    monkeypatch.setattr(drill, "_poll", Mock())
    monkeypatch.setattr(drain, "check_safe_to_stop", Mock(side_effect=Refused("still syncing")))
    drill._check_stop_guard("n1")
    assert bench.numbers() == numbers


# --- Membership and ownership ---------------------------------------------------------------------


@pytest.mark.parametrize(("has_departed", "numbers"), [(True, set()), (False, {"I11"})])
def test_only_a_departed_node_may_take_back_the_removal_of_another(
    bench: Bench, has_departed: bool, numbers: set[str]
) -> None:
    if has_departed:
        bench.world.hosts["n1"].node.cluster.change("w/n1", DesiredStatus(2, REMOVED, 1, 0))
    store_item(bench, "n1", "w/n2", DesiredStatus(2, REMOVED, 1, 0).fields)
    store_item(bench, "n1", "w/n2", DesiredStatus(1, IN, 1, 0).fields)
    assert {*bench.numbers()} == numbers


@pytest.mark.parametrize(("fate", "numbers"), [("wiped", []), ("forced", []), ("kept", ["I10"])])
def test_move_may_ignore_a_switch_that_no_member_can_learn_of(
    bench: Bench, fate: str, numbers: list[str]
) -> None:
    world, (a, b, c), key = bench.world, bench.owners, f"r/{PARTITION}"
    store_item(bench, a, key, ring.proposal(1, ring.SWITCHED, (a, b, c), (a, b, bench.other)))
    if fate == "wiped":
        world.wipe(a)
    elif fate == "forced":
        world.census.wishes[a] = DesiredStatus(2, REMOVED, 1, FORCED)
    store_item(bench, b, key, ring.proposal(2, ring.SWITCHED, (a, b, c), (b, c, bench.other)))
    assert bench.numbers() == numbers


@pytest.mark.parametrize(("number", "numbers"), [(1, []), (3, ["I10"])])
def test_move_that_ended_within_a_step_may_reach_another_node_later(
    bench: Bench, number: int, numbers: list[str]
) -> None:
    """Nodes a and b have each force-removed the other replicas, so they decide alone."""
    world, (a, b, c), key = bench.world, bench.owners, f"r/{PARTITION}"
    for name, others in ((a, (b, c)), (b, (a, c))):
        for other in others:
            world.hosts[name].node.cluster.change(
                f"w/{other}", DesiredStatus(2, REMOVED, 1, FORCED)
            )
    store_item(bench, a, key, ring.proposal(2, ring.COPYING, (a,), (a, bench.other)))
    assert bench.numbers() == []
    store_item(bench, b, key, ring.advanced(ring.proposal(number, ring.SWITCHED, (a, b, c), (a,))))
    assert bench.numbers() == numbers


# --- Clients without a site -----------------------------------------------------------------------


def test_client_does_not_return_to_a_destroyed_site_that_a_node_joins(bench: Bench) -> None:
    world = bench.world
    world.network.sites |= dict.fromkeys(world.hosts, "eu")
    world.add_host("u1", "us")
    client = Caller("c0", world, random.Random(1))
    world.add_host("n5", "eu")
    for name in ("n1", "n2", "n3"):
        world.destroy_host(name)
    assert client.home == "eu"
    world.destroy_host("n4")
    assert client.home == client.name


def test_client_of_a_destroyed_site_changes_scope_when_another_is_cut_off(bench: Bench) -> None:
    world = bench.world
    world.network.sites |= dict.fromkeys(world.hosts, "eu")
    world.add_host("u1", "us")
    client = Caller("c0", world, random.Random(1))
    for founder in world.census.founders:
        world.destroy_host(founder.name)
    scope = client.scope()
    assert not client.is_displaced
    world.oracle.isolated_sites.add("us")
    assert client.is_displaced
    assert client.scope() != scope


@pytest.mark.parametrize(
    ("level", "session", "earlier_reads", "is_violation"),
    [
        (m.ALL, Mock(), 1, False),
        (0, Mock(), 1, True),
        (m.ALL, None, 1, True),
        (m.ALL, Mock(), 0, True),
    ],
)
def test_a_call_may_continue_after_its_session_fails_to_read_all_replicas(
    level, session, earlier_reads, is_violation
) -> None:
    failed, other = Op(m.Get, b"k", 1, GetParams(level, level)), Op(m.Get, b"k", 1, GetParams())
    failed.error, client = QuorumUnavailable("too few replicas"), Mock()
    call = Mock(ops=[other] * earlier_reads + [failed, other], caller=Mock(session=session))
    undegraded._check(client, b"k", call, "modify")
    assert client.oracle.accuse.called == is_violation


@pytest.mark.parametrize(("status", "is_lost"), [(REMOVED, True), (IN, False)])
def test_a_corrupt_key_is_unreadable_if_only_a_removed_node_has_a_copy(bench, status, is_lost):
    world = bench.world
    world.hosts["n1"].node.replica.missing[SKEY] = None
    world.judges = []
    world.hosts["n2"].disk.put(OBJECTS, SKEY, b"a row")
    world.census = Mock(status=lambda name: status if name == "n2" else IN)
    exemption = final_checks._corruption_exemption(world, KEY)
    assert exemption is (Exemption.ONLY_ON_REMOVED_NODES if is_lost else None)


def test_an_inspection_notices_a_row_that_changes_without_being_purged(bench):
    disk = bench.world.hosts["n1"].disk
    disk.put(OBJECTS, SKEY, b"an expired value")
    before = final_checks._rows(bench.world)
    assert final_checks._rows(bench.world) == before
    disk.put(OBJECTS, SKEY, b"a released value")
    assert final_checks._rows(bench.world) != before


@pytest.mark.parametrize(
    ("before_ms", "after_ms", "is_excused"),
    [(1_000, 9_000, True), (9_000, 1_000, True), (9_000, 8_000, False), (1_000, 2_000, False)],
)
def test_a_listing_may_differ_from_a_get_if_the_ring_time_passes_an_expiry_in_either_direction(
    bench, monkeypatch, before_ms, after_ms, is_excused
):
    """When a third node leaves, the other two go back to the earlier of their clocks."""
    expiring = list(value("a1"))
    expiring[dvv.EXPIRES_MS] = 5_000
    bench.store((A, 1, [tuple(expiring)]))
    rows = {"n1": {SKEY: bench.disk(0).peek(OBJECTS, SKEY)}}
    ring_times = Mock(side_effect=[{"n1": before_ms}, {"n1": after_ms}])
    monkeypatch.setattr(final_checks, "_ring_times", ring_times)
    assert final_checks._expiry_test(bench.world, rows)(KEY) == is_excused
