"""A removed node returns: the ring does not change until an operator restores its last writes.

In most tests, an isolated node keeps accepting writes. It is removed, the other nodes collect the
tombstones of deleted keys, and the network partition heals.
"""

from __future__ import annotations

import random

import pytest

import dynamo.sim
from dynamo.core.base import messages as m
from dynamo.core.base.spaces import ASIDE, COMPARED, META, OBJECTS
from dynamo.core.cluster.membership_ops import Refusal
from dynamo.core.recovery import last_contact, returning
from dynamo.core.recovery.marks import MARK_MAX
from dynamo.core.values import dvv
from tests.support.repetitions import slow_after
from tests.support.rings.manual.removed_node import (
    BRIEF,
    NEW,
    OLD,
    RemovalManualRing,
    numbered,
    ring_with_removed,
)

pytestmark = pytest.mark.thorough


def present(manual_ring: RemovalManualRing, keys: list[str]) -> list[str]:
    return [key for key in keys if manual_ring.read(manual_ring.rest[-1], key)]


def restart(manual_ring: RemovalManualRing, *names: str) -> None:
    for name in names:
        manual_ring.kill(name)
        manual_ring.start(name)


# --- what is offered ------------------------------------------------------------------------------


@pytest.mark.parametrize(("cut", "w"), [(("n5",), 1), (("n4", "n5"), 0)])
def test_last_writes_are_quarantined_until_they_are_restored(cut: tuple[str, ...], w: int):
    manual_ring = ring_with_removed(cut, w)
    manual_ring.reunite()
    assert present(manual_ring, OLD + NEW) == []
    assert {key for name in cut for key in manual_ring.listed(name)} == {*NEW}
    assert manual_ring.restore(cut[0]) >= len(NEW) // len(cut)
    for name in cut[1:]:
        manual_ring.restore(name)
    assert [manual_ring.read("n1", key) for key in NEW] == [["new"]] * len(NEW)
    assert present(manual_ring, OLD) == []
    assert [manual_ring.listed(name) for name in cut] == [[]] * len(cut)


def test_outdated_keys_are_kept_and_restored_only_on_request():
    manual_ring = ring_with_removed(("n5",), 1)
    held = manual_ring.stored("n5", OLD)
    manual_ring.reunite()
    assert manual_ring.listed("n5", outdated=True) == sorted(held + NEW)
    manual_ring.nodes["n5"].components.quarantined_keys.change({"do": "forget"})
    manual_ring.run(300)
    restart(manual_ring, "n5")
    manual_ring.run(1_500)
    assert (manual_ring.listed("n5"), manual_ring.listed("n5", outdated=True)) == ([], sorted(held))
    assert manual_ring.restore("n5") == 0
    assert manual_ring.restore("n5", all=True) == len(held) > 0
    assert present(manual_ring, OLD + NEW) == held


def test_purging_all_keys_deletes_every_row():
    manual_ring = ring_with_removed(("n5",), 1)
    manual_ring.reunite()
    keys = len(manual_ring.listed("n5", outdated=True))
    result = manual_ring.nodes["n5"].components.quarantined_keys.change(
        {"do": "forget", "all": True}
    )
    manual_ring.run(50)
    assert (result["keys"], result["more"]) == (keys, False)
    assert list(manual_ring.stores["n5"].scan(OBJECTS)) == []


def test_last_contact_survives_restarts_and_ignores_nodes_that_were_removed_too():
    manual_ring = RemovalManualRing("n4", "n5")
    old, new = [key for key in numbered("k", 99) if {"n4", "n5"} <= {*manual_ring.owners(key)}][:2]
    manual_ring.write(old, "old")
    manual_ring.run(1_500)
    manual_ring.part()
    manual_ring.write(new, "new", via="n5")
    manual_ring.nodes["n5"].hints.discard()  # only the time of the write shows that it is recent
    for _ in range(3):
        manual_ring.run(1_000)
        restart(manual_ring, "n5")
    manual_ring.remove(force=True)
    manual_ring.end(old)
    manual_ring.collect()
    manual_ring.reunite()
    assert manual_ring.listed("n5") == [new]


def test_contact_just_after_a_network_partition_does_not_count():
    manual_ring = RemovalManualRing("n5")
    manual_ring.run(1_500)
    manual_ring.part()
    manual_ring.write(key := manual_ring.key_of("n5"), "new", via="n5", w=1)
    manual_ring.nodes["n5"].hints.discard()
    manual_ring.run(1_500)
    manual_ring.heal()
    manual_ring.lose = lambda src, dst, message: type(message) in m.ROW_MESSAGES
    manual_ring.run(250)
    manual_ring.part()
    manual_ring.remove()
    manual_ring.reunite()
    assert manual_ring.listed("n5") == [key]


def test_contact_does_not_hide_writes_while_hints_are_undelivered():
    manual_ring = RemovalManualRing("n5")
    manual_ring.lose = lambda src, dst, message: (
        src == "n5" and isinstance(message, m.Replicate | m.Roots)
    )
    manual_ring.hold = lambda src, dst, message: dst == "n5" and isinstance(message, m.Roots)
    key = manual_ring.key_of("n5")
    manual_ring.write(key, "new", via="n5", w=1)
    node, target = manual_ring.nodes["n5"], min(manual_ring.owners(key))
    node.hints.add_own(manual_ring.storage_key(key), target, node.turn.wall_ms)
    manual_ring.run(2_500)
    manual_ring.part()
    manual_ring.remove()
    manual_ring.reunite()
    assert present(manual_ring, [key]) == []
    assert manual_ring.listed("n5") == [key]


@pytest.mark.parametrize("healthy_ms", [1_500, 0], ids=["after contacts", "before any contact"])
def test_contact_does_not_hide_a_write_whose_other_replicas_are_unreachable(healthy_ms):
    manual_ring = RemovalManualRing("n5")
    manual_ring.run(healthy_ms)
    key = manual_ring.key_of("n5")
    replicas = {*manual_ring.owners(key)} - {"n5"}
    manual_ring.lose = lambda src, dst, message: (
        "n5" in (src, dst) and (bool(replicas & {src, dst}) or type(message) in m.ROW_MESSAGES)
    )
    manual_ring.write(key, "new", via="n5", w=1)
    for _ in range(25):
        manual_ring.nodes["n5"].hints.discard()  # as if the put had timed out first
        manual_ring.run(100)
    manual_ring.part()
    manual_ring.remove()
    manual_ring.reunite()
    assert present(manual_ring, [key]) == []
    assert manual_ring.listed("n5") == [key]


def test_write_with_a_wall_clock_that_was_reset_is_offered():
    with dynamo.sim.Ring(nodes=4, partitions=1, gossip_ms=200, **BRIEF) as ring:
        name = ring.world.table.owners(0)[0]
        host = ring.world.hosts[name]
        ring.advance(3)
        ring.partition([name])
        ring.kill(name)
        host.wall_ms -= 3_600_000
        ring.start(name)
        ring.advance(2)
        ring.client(via=name).put("key", 1, w=1)
        ring.advance(2)
        ring.remove(name)
        ring.heal()
        ring.advance(5)
        assert (host.node.returning.count, host.node.returning.outdated) == (1, 0)


def test_node_without_a_record_of_its_contacts_offers_all_that_the_ring_lacks():
    """Its data is from an earlier release, which may have quarantined some rows already."""
    manual_ring = ring_with_removed(("n5",), 1)
    held = manual_ring.stored("n5", OLD)
    manual_ring.kill("n5")
    store, storage_key = manual_ring.stores["n5"], manual_ring.storage_key(held[0])
    store.delete_range(META, last_contact.PREFIX, last_contact.END)
    store.put(ASIDE, storage_key, store.get(OBJECTS, storage_key))
    store.delete(OBJECTS, storage_key)
    store.commit()
    manual_ring.start("n5")
    manual_ring.reunite()
    assert manual_ring.listed("n5") == sorted(held + NEW)


def test_idle_node_stops_storing_its_contacts():
    manual_ring = RemovalManualRing(nodes=3)
    manual_ring.write("k", "v")
    manual_ring.run(3_000)
    before = list(manual_ring.stores["n1"].scan(META, last_contact.PREFIX, last_contact.END))
    manual_ring.run(1_000)
    assert len(before) == 2
    assert (
        list(manual_ring.stores["n1"].scan(META, last_contact.PREFIX, last_contact.END)) == before
    )


def test_put_that_the_ring_has_from_a_retry_is_not_offered():
    manual_ring = RemovalManualRing("n5")
    manual_ring.part()
    for via, w in ("n5", 1), ("n1", 0):
        manual_ring.write("k", "v", via=via, w=w, put_id="one put")
    manual_ring.remove()
    manual_ring.reunite()
    assert manual_ring.listed("n5", outdated=True) == []


def test_key_is_no_longer_offered_once_the_ring_has_it():
    manual_ring = ring_with_removed(("n4", "n5"), 0, partitions=1)
    manual_ring.reunite()
    assert manual_ring.listed("n5") == sorted(NEW)
    manual_ring.restore("n4")
    manual_ring.run(returning.REPORT_MS + 500)
    assert manual_ring.listed("n5") == []
    assert manual_ring.nodes["n1"].components.returned_nodes.quarantine_holders() == {}


def test_comparison_resumes_after_restarts_and_lost_responses():
    manual_ring = ring_with_removed(("n5",), 1, exchange_rows=2)
    rng = random.Random(1)
    manual_ring.heal()
    manual_ring.lose = lambda src, dst, message: (
        isinstance(message, m.DeletedAre) and rng.random() < 0.3
    )
    for _ in range(5):
        manual_ring.run(300)
        restart(manual_ring, "n5")
    manual_ring.run(6_000)
    assert manual_ring.listed("n5") == sorted(NEW)
    assert manual_ring.nodes["n1"].components.returned_nodes.report()["n5"]["keys"] == len(NEW)


def test_rows_are_compared_again_if_the_result_is_corrupt():
    manual_ring = ring_with_removed(("n5",), 1)
    manual_ring.reunite()
    manual_ring.stores["n5"].corrupt_range(COMPARED, b"", None)
    manual_ring.stores["n5"].compact()
    manual_ring.run(2_500)
    assert manual_ring.listed("n5") == sorted(NEW)


# --- restoring ------------------------------------------------------------------------------------


def test_restore_applies_deletes_and_keeps_newer_values():
    manual_ring = RemovalManualRing("n5", partitions=1)
    manual_ring.cut, manual_ring.rest = (
        (cut := manual_ring.owners()[0],),
        [x for x in manual_ring.names if x != cut],
    )
    for key in ("deleted", "rewritten", "moot"):
        manual_ring.write(key, "old")
    manual_ring.part()
    for key in ("deleted", "rewritten", "moot"):
        context = manual_ring.get(cut, key, r=1).context
        manual_ring.delete(cut, f"end {key}", key=key, mode=m.CAUSAL, context=context, w=1)
    manual_ring.remove()
    manual_ring.write(
        "rewritten",
        "newer",
        mode=m.CAUSAL,
        context=manual_ring.context(manual_ring.rest[0], "rewritten"),
    )
    manual_ring.end("moot")
    manual_ring.collect()
    manual_ring.reunite()
    assert manual_ring.listed(cut) == ["deleted"]
    assert manual_ring.read(manual_ring.rest[0], "deleted") == ["old"]
    assert manual_ring.restore(cut) == 1
    assert [manual_ring.read(manual_ring.rest[0], key) for key in ("deleted", "rewritten")] == [
        [],
        ["newer"],
    ]


def test_delete_on_one_removed_node_applies_to_the_value_on_another():
    manual_ring = RemovalManualRing("n4", "n5")
    key = manual_ring.key_of("n4", "n5")
    manual_ring.part()
    manual_ring.write(key, "v", via="n4")
    context = manual_ring.context("n5", key)
    manual_ring.kill("n4")
    manual_ring.delete("n5", "end", key=key, mode=m.CAUSAL, context=context, w=1)
    manual_ring.remove(force=True)
    manual_ring.reunite()
    manual_ring.start("n4")
    manual_ring.run(2_500)
    assert (manual_ring.listed("n4"), manual_ring.listed("n5")) == ([key], [])
    manual_ring.restore("n5")
    manual_ring.restore("n4")
    assert present(manual_ring, [key]) == []


def test_restore_fails_and_keeps_the_keys_while_their_replicas_are_down():
    manual_ring = ring_with_removed(("n5",), 1, partitions=1)
    manual_ring.reunite()
    down = manual_ring.nodes["n1"].table.owners(0)[:2]
    for name in down:
        manual_ring.kill(name)
    with pytest.raises(Refusal, match="still has 24 of its quarantined keys"):
        manual_ring.restore("n5")
    assert manual_ring.listed("n5") == sorted(NEW)


def test_restore_stops_when_its_command_is_interrupted(monkeypatch):
    monkeypatch.setattr(returning, "RESTORE_MS", 400)
    manual_ring = ring_with_removed(("n5",), 1, exchange_rows=1)
    manual_ring.reunite(4_000)
    manual_ring.nodes["n5"].components.quarantined_keys.change({"do": "offer"})
    manual_ring.run(2_000)
    assert 0 < len(present(manual_ring, NEW)) < len(NEW)
    manual_ring.restore("n5")
    assert present(manual_ring, NEW) == NEW


def test_writes_on_a_replica_and_a_fallback_node_are_restored_after_their_removal():
    with dynamo.sim.Ring(nodes=8, seed=1, partitions=8) as ring:
        table = ring.world.table
        shared = {name for x in range(8) if "n1" in table.owners(x) for name in table.owners(x)}
        cut = ["n1", min({*ring.nodes} - shared)]
        ring.advance(2)
        ring.partition(cut)
        ring.advance(5)
        items = {key: key for key in NEW}
        ring.client(via="n1").put_many(items).check()
        ring.remove(*cut)
        ring.heal()
        ring.advance(5)
        kv, host = ring.client(), ring.world.hosts["n1"]
        assert list(kv.scan()) == []
        while host.node.components.quarantined_keys.change({"do": "offer"})["more"]:
            ring.world.wants_turn(host)
            ring.advance(0.1)
        assert {entry.key: entry.value for entry in kv.scan()} == items


def test_removed_site_returns_without_changing_the_ring():
    with dynamo.sim.Ring(
        sites={"eu": 2, "us": 2}, n=2, partitions=2, gossip_ms=200, **BRIEF
    ) as ring:
        eu, us = ring.client(site="eu"), ring.client(site="us")
        eu.group("group")["key"] = eu["deleted"] = 1
        ring.advance(5)
        removed = [ring.world.hosts[name] for name in ring.sites["eu"]]
        ring.cut_off("eu")
        eu["unsent"] = 1
        eu.counter("counter").increment(2)
        ring.advance(3)
        ring.remove_site("eu")
        del us["deleted"], us.group("group")["key"]
        us.counter("counter").increment(3)
        ring.advance(2)
        ring.heal()
        ring.advance(15)
        assert [entry.key for entry in us.scan()] == ["counter"]
        assert [host.node.components.quarantined_keys.count for host in removed] == [2, 2]
        while removed[0].node.components.quarantined_keys.change({"do": "offer"})["more"]:
            ring.world.wants_turn(removed[0])
            ring.advance(0.1)
        assert (us["unsent"], us.counter("counter").value) == (1, 5)
        assert "deleted" not in us
        assert "key" not in us.group("group")


@pytest.mark.invariant("O5")
@pytest.mark.quick
def test_a_handover_from_a_removed_node_is_refused():
    manual_ring = ring_with_removed(("n5",), 1, partitions=1)
    manual_ring.kill("n5")
    manual_ring.heal()
    replica, objs = manual_ring.nodes["n1"].table.owners(0)[0], [[manual_ring.storage_key(), b"x"]]
    epoch = manual_ring.nodes[replica].table.ownerships[0].epoch
    for mark in (10**6, MARK_MAX - 1):
        offer = m.Offer(7, 1_000, 0, *epoch, [], objs, mark, 0, [])
        manual_ring.flying.append(("n5", replica, offer))
    manual_ring.run(3)
    assert not [x for _, dst, x in manual_ring.sent if dst == "n5" and isinstance(x, m.Offered)]
    assert manual_ring.nodes[replica].stats["offers_refused"] == 2


# --- earlier releases -----------------------------------------------------------------------------


def test_purge_log_of_an_earlier_release_is_deleted():
    manual_ring = RemovalManualRing(nodes=1)
    manual_ring.kill("n1")
    for key in (b"removed/n5/", b"erased/\0\0"):
        manual_ring.stores["n1"].put(COMPARED, key, b"")
    manual_ring.stores["n1"].commit()
    manual_ring.start("n1")
    assert list(manual_ring.stores["n1"].scan(COMPARED)) == []


# --- random histories -----------------------------------------------------------------------------


class Model:
    """Tracks which values clients wrote, overwrote and deleted."""

    def __init__(self, manual_ring: RemovalManualRing, rng: random.Random) -> None:
        self.manual_ring = manual_ring
        self.rng = rng
        self.acked: dict[str, str] = {}  # value -> key
        self.deleted: set[str] = set()
        self.replaced: set[str] = set()
        self.doubtful: set[str] = set()  # the write replacing it was not acknowledged
        self.contexts: dict[str, list[tuple[bytes, list[str]]]] = {}
        self.count = 0

    def act(self, via: str) -> None:
        """Write or delete a key, with a fresh context or an older one from any node."""
        manual_ring, rng = self.manual_ring, self.rng
        key = f"k{rng.randrange(8)}"
        seen = self.contexts.setdefault(key, [(b"", [])])
        answer = manual_ring.get(via, key, r=1, ms=6)
        if answer and isinstance(answer, m.GetOk):
            seen.append((answer.context, [value[1].decode() for value in answer.values]))
        context, values = rng.choice(seen) if rng.random() < 0.3 else seen[-1]
        self.count += 1
        value = f"v{self.count}"
        how = {"key": key, "mode": m.CAUSAL, "context": context, "w": 1, "ms": 6}
        deletes = rng.random() < 0.5
        answer = (
            manual_ring.delete(via, value, **how) if deletes else manual_ring.put(via, value, **how)
        )
        if answer and isinstance(answer, m.PutOk):
            (self.deleted if deletes else self.replaced).update(values)
            if not deletes:
                self.acked[value] = key
        else:
            self.doubtful.update(values)

    def shown(self) -> set[str]:
        return {
            value
            for key in self.contexts
            for value in self.manual_ring.read(self.manual_ring.rest[0], key)
        }

    def check_restore(self) -> None:
        for name in self.manual_ring.cut:
            self.manual_ring.restore(name)
        over = self.shown() | self.deleted | self.replaced | self.doubtful
        assert not self.acked.keys() - over, "acknowledged values were not restored"


@pytest.mark.parametrize("seed", slow_after(3, range(12)))
def test_random_histories_neither_resurrect_nor_lose_values(seed: int):
    rng = random.Random(seed)
    cut = rng.choice((("n5",), ("n4", "n5")))
    manual_ring = RemovalManualRing(
        *cut, partitions=rng.choice((1, 8)), exchange_rows=rng.choice((1, 1_000))
    )
    model = Model(manual_ring, rng)
    for _ in range(10):
        model.act(rng.choice(manual_ring.names))
    manual_ring.run(rng.choice((0, 3_000)))
    manual_ring.part()
    for _ in range(20):
        model.act(rng.choice(manual_ring.names))
    manual_ring.remove(force=True)
    for _ in range(25):
        model.act(rng.choice(manual_ring.names))
        manual_ring.run(rng.choice((0, 0, 900)))
    manual_ring.run(rng.choice((0, 1_000, 3_500)))
    before = model.shown()
    manual_ring.reunite()
    assert model.shown() == before, "the return changed the ring"
    for _ in range(6):
        model.act(rng.choice(manual_ring.rest))
        manual_ring.run(rng.choice((1, 30, 900)))
    model.check_restore()


def test_a_delete_that_the_ring_has_is_restored_if_it_also_covers_the_copy_of_a_resent_put():
    """Another removed node has restored the tombstone, beside a copy that it could not identify."""
    manual_ring = RemovalManualRing("n5")
    key = manual_ring.key_of("n5")
    manual_ring.part()
    manual_ring.remove()
    wall_ms = manual_ring.epoch_ms + manual_ring.now
    tombstone = b"b" * 12, 2, [(b"d" * 16, dvv.TOMBSTONE, wall_ms, 0, b"")]
    for name in ("n5", *manual_ring.owners(key)):
        copies = [] if name == "n5" else [(b"p" * 16, 0, wall_ms, 0, b"resent")]
        obj = dvv.encode([(b"a" * 12, 1, copies), tombstone])
        manual_ring.nodes[name].replica.merge(
            manual_ring.partition(key), manual_ring.storage_key(key), obj
        )
    manual_ring.reunite()
    assert manual_ring.read("n1", key) == ["resent"]
    manual_ring.restore("n5")
    assert manual_ring.read("n1", key) == []


def test_a_value_that_the_ring_had_is_not_restored_after_the_ring_has_purged_it():
    """That holds even if the removed node's copy of a resent put replaces more than the ring's."""
    manual_ring = RemovalManualRing("n5")
    key = manual_ring.key_of("n5")
    partition, storage_key = manual_ring.partition(key), manual_ring.storage_key(key)
    manual_ring.part()
    manual_ring.remove()
    wall_ms = manual_ring.epoch_ms + manual_ring.now
    old, new = [(x[:1] * 16, 0, wall_ms, 0, x) for x in (b"old", b"new")]
    a, b, c = b"a" * 12, b"b" * 12, b"c" * 12
    rows = {name: [(a, 1, [old]), (c, 1, [new])] for name in manual_ring.owners(key)}
    for name, row in (rows | {"n5": [(a, 1, []), (b, 2, [new])]}).items():
        manual_ring.nodes[name].replica.merge(partition, storage_key, dvv.encode(row))
    manual_ring.reunite()
    assert (manual_ring.read("n1", key), manual_ring.listed("n5")) == (["new", "old"], [])
    manual_ring.part()
    manual_ring.end(key)
    manual_ring.collect()
    manual_ring.run(10_000)  # until the ring has forgotten the put ids too
    manual_ring.reunite(5_000)
    assert manual_ring.listed("n5", outdated=True) == []
    manual_ring.restore("n5")
    assert manual_ring.read("n1", key) == []


def ring_with_old_sibling(flags: int) -> tuple[RemovalManualRing, str]:
    """The removed node has a recent write with these flags, beside a value that the ring has."""
    manual_ring = RemovalManualRing("n5")
    key = manual_ring.key_of("n5")
    manual_ring.write(key, "old", w=m.ALL)
    manual_ring.run(1_500)
    manual_ring.part()
    recent = b"r" * 16, flags, manual_ring.epoch_ms + manual_ring.now, 0, b"" if flags else b"new"
    row = dvv.encode([(b"r" * 12, 1, [recent])])
    manual_ring.nodes["n5"].replica.merge(
        manual_ring.partition(key), manual_ring.storage_key(key), row
    )
    manual_ring.remove(force=True)
    return manual_ring, key


@pytest.mark.parametrize("is_compared_again", [False, True])
@pytest.mark.parametrize("flags", [dvv.TOMBSTONE, 0], ids=["dormant", "recent"])
def test_a_restore_revives_no_sibling_that_the_ring_has_purged(flags, is_compared_again):
    manual_ring, key = ring_with_old_sibling(flags)
    if flags:  # a delete is dormant if the ring has no value that is older
        manual_ring.put("n1", "later", key=key, mode=m.BLIND)
        manual_ring.end(key, context=manual_ring.context("n1", key))
    manual_ring.reunite()
    manual_ring.part()
    if not flags:
        manual_ring.end(key)
    manual_ring.collect()
    manual_ring.run(10_000)  # until the ring has forgotten the put ids too
    manual_ring.reunite(6_000 * is_compared_again)
    manual_ring.restore("n5")
    assert manual_ring.read("n1", key) == ([] if flags else ["new"])


def test_an_outdated_sibling_of_a_restored_write_is_kept_for_a_restore_of_all_keys():
    manual_ring, key = ring_with_old_sibling(0)
    manual_ring.end(key)
    manual_ring.collect()
    manual_ring.run(10_000)
    manual_ring.reunite()
    assert (manual_ring.restore("n5"), manual_ring.read("n1", key)) == (1, ["new"])
    assert (manual_ring.listed("n5"), manual_ring.listed("n5", outdated=True)) == ([], [key])
    manual_ring.restore("n5", all=True)
    assert manual_ring.read("n1", key) == ["new", "old"]


def test_a_touch_on_a_removed_node_does_not_make_a_deleted_value_recent():
    manual_ring = RemovalManualRing("n5")
    manual_ring.write(key := manual_ring.key_of("n5"), "old", w=m.ALL)
    context = manual_ring.context("n5", key)
    manual_ring.run(1_500)
    manual_ring.part()
    flags = m.IF_SAME | m.TOUCH
    manual_ring.write(key, "old", "n5", put_id="t", context=context, flags=flags, w=1, ttl_ms=10**8)
    manual_ring.remove(force=True)
    manual_ring.end(key)
    manual_ring.collect()
    manual_ring.run(10_000)
    manual_ring.reunite()
    assert (manual_ring.listed("n5"), manual_ring.listed("n5", outdated=True)) == ([], [key])
