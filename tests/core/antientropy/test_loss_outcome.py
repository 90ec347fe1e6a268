"""A loss ends only if the rows came back, whatever else happens to the ring meanwhile."""

from __future__ import annotations

import msgspec
import pytest

from dynamo.core.antientropy.loss_outcome import KEY
from dynamo.core.base import messages as m
from dynamo.core.base.spaces import META, OBJECTS
from dynamo.core.rows.coverage import RANGES_MAX, intersection, parse_coverage, union
from dynamo.sim import Ring
from tests.support.rings.manual.base import ManualRing
from tests.support.rings.manual.moving import MovingManualRing
from tests.support.rings.manual.sites import SiteManualRing

pytestmark = pytest.mark.thorough

KEYS = [f"key{number}" for number in range(30)]


def filled(nodes: int = 3, **config) -> ManualRing:
    hand = ManualRing(nodes, partitions=1, exchange_ms=400, **config)
    write(hand, KEYS)
    return hand


def write(hand: ManualRing, keys: list[str], value: str = "v", via: str = "n1", **options) -> None:
    for key in keys:
        hand.put(via, value, key=key, put_id=f"{value}{key}", ms=4, **options)
    hand.run(10)


def damage(hand: ManualRing, name: str, first: int = 5, end: int = 15) -> list[str]:
    """Make a run of KEYS unreadable, in storage order, and return them."""
    ordered = sorted(KEYS, key=hand.storage_key)
    bounds = hand.storage_key(ordered[first]), hand.storage_key(ordered[end])
    hand.stores[name].corrupt_range(OBJECTS, *bounds)
    return ordered[first:end]


def discover(hand: ManualRing, *names: str) -> None:
    for name in names:
        hand.stores[name].compact()
    hand.run(2)


def replace_disks(hand: ManualRing, *names: str) -> None:
    for name in names:
        hand.kill(name)
        hand.wipe(name)
    for name in names:
        hand.start(name)


def restart(hand: ManualRing, name: str) -> None:
    hand.kill(name)
    hand.start(name)


def gone(hand: ManualRing) -> dict[str, int | None]:
    """Let the repair end, and return each reporting node's count, or None if it is not exact."""
    hand.settle(2_500)
    views = {name: node.components.loss_outcomes.view() for name, node in hand.nodes.items()}
    assert not any(view["healing"]["arcs"] for view in views.values())
    losses = {name: view["gone"] for name, view in views.items() if view["gone"]["arcs"]}
    assert all(hand.nodes[name].latest_loss_ms for name in losses)
    return {name: loss["keys"] if loss["counted"] else None for name, loss in losses.items()}


def assert_repaired(hand: ManualRing) -> None:
    assert gone(hand) == {}
    assert not any(
        node.latest_loss_ms or node.replica.ledger.losses for node in hand.nodes.values()
    )


def command(hand: ManualRing, **body) -> None:
    for number, name in enumerate(hand.nodes):
        message = m.Change(9_000 + hand.now + number, 1000, "repair", msgspec.json.encode(body))
        assert hand._ask(name, message, 4).done


def with_permanent_loss(counted: bool = True) -> tuple[ManualRing, list[str]]:
    hand = filled()
    lost = damage(hand, "n1")
    if not counted:
        restart(hand, "n1")
    replace_disks(hand, "n2", "n3")
    assert gone(hand) == {"n1": len(lost) if counted else None}
    return hand, lost


# --- losses that are reported ---------------------------------------------------------------------


@pytest.mark.parametrize("counted", [True, False])
def test_replicas_refilled_from_a_damaged_disk_do_not_repair_it(counted):
    hand, _ = with_permanent_loss(counted)
    kinds = {event[0] for event in hand.nodes["n1"].events}
    assert "rows gone" in kinds
    assert not kinds & {"rows back", "rows synced"}


def test_a_loss_without_a_count_is_estimated():
    hand, lost = with_permanent_loss(counted=False)
    assert (
        len(lost) / 2
        <= hand.nodes["n1"].components.loss_outcomes.view()["gone"]["estimate"]
        <= 2 * len(lost)
    )


@pytest.mark.parametrize(("n", "pause_s"), [(1, 0), (3, 0), (3, 0.7)])
def test_partitions_whose_replicas_all_restart_empty_are_lost(n, pause_s):
    with Ring(nodes=5, n=n, partitions=16, seed=1) as ring:
        ring.client().put_many(dict.fromkeys(KEYS, 1), w="all").check()
        wiped, owners = {"n1", "n2", "n3"}, ring.world.table.owners
        expected = {x for x in range(16) if set(owners(x)) <= wiped}
        for name in sorted(wiped):
            ring.kill(name)
            ring.world.wipe(name)
        for name in sorted(wiped):
            ring.start(name)
            ring.advance(pause_s)
        ring.advance(30)
        views = [host.node.components.loss_outcomes.view() for host in ring.world.hosts.values()]
        assert {x for view in views for x in view["gone"]["arcs"]} == expected != set()


def test_disks_lost_before_a_known_loss_is_repaired():
    hand = filled()
    hand.isolate("n1")
    damage(hand, "n1")
    discover(hand, "n1")
    hand.run(100)
    restart(hand, "n1")
    replace_disks(hand, "n2", "n3")
    assert gone(hand) == {"n1": 10}


def test_rows_damaged_on_every_replica_are_counted():
    hand = filled()
    for name, first in ("n1", 5), ("n2", 8), ("n3", 11):
        damage(hand, name, first, first + 10)
    discover(hand, "n1")
    assert gone(hand) == dict.fromkeys(hand.names, 4)


def test_rows_that_no_other_replica_received_are_not_hidden_by_new_keys():
    hand = ManualRing(partitions=1, exchange_ms=400)
    hand.isolate("n1")
    hand.run(400)
    write(hand, KEYS, w=1)
    damage(hand, "n1")
    discover(hand, "n1")
    write(hand, [f"new{number}" for number in range(60)], w=1)
    assert gone(hand) == {"n1": 10}


def test_writes_and_deletes_do_not_change_the_count():
    hand = filled()
    lost = damage(hand, "n1")
    intact = [key for key in KEYS if key not in lost]
    replace_disks(hand, "n2", "n3")
    hand.nodes["n1"].components.scrub.read_all()
    new = [f"new{number}" for number in range(60)]
    write(hand, new)
    write(hand, new, "again")
    write(hand, intact[:5], "delete", flags=m.DELETE)
    assert gone(hand) == {"n1": 10}


def test_a_second_loss_in_a_partition_is_added_to_the_first():
    hand = filled(nodes=1)
    lost = damage(hand, "n1", 2, 6)
    discover(hand, "n1")
    assert gone(hand) == {"n1": 4}
    first_found_ms = hand.nodes["n1"].latest_loss_ms

    lost += damage(hand, "n1", 20, 27)
    discover(hand, "n1")
    assert gone(hand) == {"n1": 11}
    restart(hand, "n1")
    (loss,) = hand.nodes["n1"].replica.ledger.losses[0]
    assert (loss.missing, loss.counted) == (11, True)
    assert loss.found_ms > first_found_ms
    for ranges in loss.ranges, loss.uncovered:
        inside = [x for x in KEYS if any(a <= hand.storage_key(x) < b for a, b in ranges)]
        assert sorted(inside) == sorted(lost)


def test_deleted_keys_are_not_counted_as_lost():
    hand = filled(nodes=1)
    write(hand, sorted(KEYS, key=hand.storage_key)[5:8], "delete", flags=m.DELETE)
    damage(hand, "n1")
    discover(hand, "n1")
    assert gone(hand) == {"n1": 7}


def test_report_and_its_time_survive_restarts_and_the_replacement_of_every_disk():
    hand, lost = with_permanent_loss()
    found_ms = hand.nodes["n1"].latest_loss_ms
    restart(hand, "n1")
    for name in hand.names:
        replace_disks(hand, name)
        assert gone(hand) == {"n1": len(lost)}
    assert hand.nodes["n1"].latest_loss_ms == found_ms
    command(hand, do="accept", arcs=[0])
    replace_disks(hand, "n1")
    restart(hand, "n2")
    assert gone(hand) == {}
    assert max(node.latest_loss_ms for node in hand.nodes.values()) == found_ms


@pytest.mark.parametrize("n", [1, 3])
@pytest.mark.parametrize("is_decided", [True, False])
def test_report_moves_with_its_partition(n, is_decided):
    hand = MovingManualRing(nodes=2 * n, n=n, partitions=1)
    origin, *others = hand.owners()
    hand.stores[origin].corrupt_range(OBJECTS, b"", None)
    replace_disks(hand, *others)
    discover(hand, origin)
    if is_decided:
        assert gone(hand) == {origin: 13}
    hand.go(*hand.spare, via=origin)
    hand.until_done(*hand.spare, ms=60_000)
    assert gone(hand) == {hand.spare[0]: 13}


def test_corrupt_row_without_an_intact_replica_is_dated_once_and_outlives_its_disk():
    hand = filled()
    store, storage_key = hand.stores["n1"], hand.storage_key(KEYS[0])
    store.put(OBJECTS, storage_key, store.get(OBJECTS, storage_key) + b"rot")
    replace_disks(hand, "n2", "n3")
    assert gone(hand) == {}
    found_ms = hand.nodes["n1"].latest_loss_ms
    restart(hand, "n1")
    hand.settle()
    assert hand.nodes["n1"].latest_loss_ms == found_ms > 0
    replace_disks(hand, "n1")
    assert gone(hand) == {"n1": 1}


def test_loss_recorded_by_an_earlier_release_is_kept_until_either_accepts_it():
    hand = filled()
    hand.kill("n1")
    hand.stores["n1"].put(META, KEY, msgspec.msgpack.encode({0: [-1, True]}))
    hand.start("n1")
    assert gone(hand) == {"n1": None}
    hand.kill("n1")
    hand.stores["n1"].put(META, KEY, msgspec.msgpack.encode({}))
    hand.start("n1")
    assert gone(hand) == {}


# --- losses that are repaired ---------------------------------------------------------------------


@pytest.mark.parametrize("counted", [True, False])
def test_one_intact_replica_repairs_a_loss(counted):
    hand = filled()
    hand.kill("n3")
    damage(hand, "n1")
    if not counted:
        restart(hand, "n1")
    replace_disks(hand, "n2")
    hand.run(1_500)
    assert hand.nodes["n1"].components.loss_outcomes.view()["healing"]["arcs"] == [0]
    hand.start("n3")
    assert_repaired(hand)


@pytest.mark.parametrize("counted", [True, False])
def test_different_rows_damaged_on_every_replica_are_repaired(counted):
    hand = filled()
    for name, first in ("n1", 0), ("n2", 8), ("n3", 16):
        damage(hand, name, first, first + 12)
        if not counted:
            restart(hand, name)
    discover(hand, *hand.names)
    assert_repaired(hand)


@pytest.mark.parametrize("via", ["n1", "n2"])
def test_lost_keys_that_are_overwritten_or_deleted_during_the_repair_are_no_loss(via):
    hand = filled()
    hand.hold = lambda src, dst, message: isinstance(message, m.Roots)
    lost = damage(hand, "n1")
    discover(hand, "n1")
    write(hand, lost[:3], "new", via)
    write(hand, lost[3:6], "delete", via, flags=m.DELETE)
    write(hand, lost[6:8], "blind", via, mode=m.BLIND)
    restart(hand, "n1")
    assert_repaired(hand)


def test_key_whose_blind_write_finds_the_damage_is_no_loss():
    hand = filled()
    write(hand, damage(hand, "n1")[:1], "blind", mode=m.BLIND)
    assert_repaired(hand)


def test_rows_from_a_clock_that_was_ahead_are_no_loss():
    hand = ManualRing(partitions=1, exchange_ms=400)
    hand.ahead_ms["n2"] = 3_600_000
    write(hand, KEYS, via="n2")
    damage(hand, "n1")
    discover(hand, "n1")
    assert_repaired(hand)


@pytest.mark.parametrize("how", [{"flags": m.DELETE}, {"ttl_ms": 50}])
def test_rows_that_the_other_replicas_have_purged_are_no_loss(how):
    hand = filled(timeout_ms_max=200, background_timeout_ms=100)
    write(hand, KEYS, "last", timeout_ms=100, **how)
    hand.run(60)
    for name in "n2", "n3":
        for storage_key, record in list(hand.stores[name].scan(OBJECTS)):
            hand.nodes[name].replica.purge(storage_key, record)
    damage(hand, "n1")
    discover(hand, "n1")
    assert_repaired(hand)


@pytest.mark.parametrize("wiped", [("n2",), ("n2", "u1", "u2")])
def test_other_site_repairs_a_loss_unless_its_disks_are_lost_too(wiped):
    hand = SiteManualRing(2, n=2, partitions=1, exchange_ms=400)
    hand.add_site("us", nodes=2, replicas=2)
    write(hand, KEYS)
    hand.settle()
    damage(hand, "n1")
    replace_disks(hand, *wiped)
    assert gone(hand) == ({"n1": 10} if "u1" in wiped else {})


@pytest.mark.parametrize("wiped", [("n2",), ("n2", "n3")])
def test_replica_of_an_earlier_release_is_believed_only_if_rows_return(wiped):
    hand = filled()
    damage(hand, "n1")
    restart(hand, "n1")
    replace_disks(hand, *wiped)
    for name in "n2", "n3":
        hand.nodes[name].replica.coverage = lambda partitions: None
    hand.hold = lambda src, dst, message: src == "n1" and isinstance(message, m.Roots)
    hand.run(1_500)
    assert gone(hand) == ({"n1": None} if "n3" in wiped else {})


# --- remedies -------------------------------------------------------------------------------------


@pytest.mark.parametrize("counted", [True, False])
@pytest.mark.parametrize("restored", ["n1", "n2"])
def test_restoring_any_replica_ends_the_report(restored, counted):
    hand = filled()
    hand.kill(restored)
    backup = list(hand.stores[restored].scan(OBJECTS))
    hand.start(restored)
    damage(hand, "n1")
    if not counted:
        restart(hand, "n1")
    replace_disks(hand, "n2", "n3")
    assert list(gone(hand)) == ["n1"]
    hand.kill(restored)
    hand.wipe(restored)
    hand.stores[restored].put(META, b"boot", bytes([1]))
    for row in backup:
        hand.stores[restored].put(OBJECTS, *row)
    hand.start(restored)
    assert gone(hand) == {}
    assert not any(node.replica.ledger.losses for node in hand.nodes.values())


@pytest.mark.parametrize("counted", [True, False])
def test_only_keys_from_a_backup_end_the_report(counted):
    hand, lost = with_permanent_loss(counted)
    command(hand, do="restoring")
    write(hand, [f"new{number}" for number in range(60)])
    command(hand, do="restored", from_backup=False, whole=True)
    command(hand, do="restoring")
    write(hand, lost[:4], "back")
    command(hand, do="restored", from_backup=True, whole=False)
    assert gone(hand) == {"n1": 6 if counted else None}
    for part in lost[4:8], lost[8:]:  # the first attempt is interrupted
        command(hand, do="restoring")
        write(hand, part, "back")
    command(hand, do="restored", from_backup=True, whole=True)
    assert gone(hand) == {}
    assert not any(node.replica.ledger.losses for node in hand.nodes.values())


# --- ranges ---------------------------------------------------------------------------------------


def test_ranges_are_merged_intersected_and_bounded():
    assert union([(b"c", b"e"), (b"x", b"x")], [(b"a", b"c")]) == ((b"a", b"e"),)
    assert intersection([(b"a", b"c"), (b"e", b"g")], [(b"c", b"f")]) == ((b"e", b"f"),)
    many = [(bytes([2 * x]), bytes([2 * x + 1])) for x in range(RANGES_MAX + 1)]
    assert union(many) == ((many[0][0], many[-1][1]),)


@pytest.mark.parametrize("rows", [[7], [[0, [9]]], [[0, [1, [[b"a"]]]]], [[0, [1, [], "n1", -1]]]])
def test_invalid_coverage_is_malformed(rows):
    with pytest.raises(m.Malformed):
        parse_coverage(rows)
