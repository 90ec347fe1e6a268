"""Orphaned rows: a node hands rows that it no longer owns to all replicas before dropping them."""

from __future__ import annotations

import random

import pytest

from dynamo.core.antientropy.exchange import Exchange
from dynamo.core.base import messages as m
from dynamo.core.base.background_requests import RESEND_MS
from dynamo.core.base.spaces import CORRUPT, DUE, HINTS, OBJECTS
from dynamo.core.cluster import ring
from dynamo.core.cluster.items import DISCARD, FORCED, IN, LEAVING, LEFT, REMOVED, DesiredStatus
from dynamo.core.hints.hint_delivery import REROUTE_ROWS
from dynamo.core.rebalancing.row_handover import FRESH_MS, SCAN_MS, RowHandover
from dynamo.core.rows.replica import Replica
from dynamo.core.values import dvv
from dynamo.core.values.records import CHECKSUM_BYTES
from tests.support.rings.manual.base import ManualRing

pytestmark = pytest.mark.thorough

TELLING = (m.Gossip, m.Buckets, m.Items)
OLD, NEW = ("n1", "n2", "n3"), ("n4", "n5", "n6")


class HandoverManualRing(ManualRing):
    """Six nodes and one partition, owned by n1, n2 and n3. Only `RowHandover` transfers rows.

    Whenever a node drops rows, every replica is checked for them (O1).
    """

    twice = False  # deliver every message twice

    def __init__(self, monkeypatch, nodes: int = 6, owners: tuple[str, ...] = OLD, **config):
        super().__init__(nodes, **{"partitions": 1, "exchange_ms": 1_000_000} | config)
        monkeypatch.setattr(Exchange, "run", lambda self, now_ms: None)
        self.ownership = self.nodes["n1"].table.ownerships[0]
        self.give(*owners)
        self.sync(*owners)
        real, real_delete_rows = Replica.drop, Replica.delete_rows

        def drop(replica: Replica, partition: int) -> None:
            self._check_dropped(replica, partition)
            real(replica, partition)

        def delete_rows(replica: Replica, budget, *key_range: bytes) -> None:
            if key_range:
                self._check_dropped(replica, int.from_bytes(key_range[0][:2]))
            real_delete_rows(replica, budget, *key_range)

        monkeypatch.setattr(Replica, "drop", drop)
        monkeypatch.setattr(Replica, "delete_rows", delete_rows)

    def sync(self, *names: str) -> None:
        for name in names:
            for partition in range(self.config.partitions):
                self.mark_synced(name, partition)

    def give(
        self, *owners: str, only: tuple[str, ...] = (), partition_ids: tuple[int, ...] = ()
    ) -> None:
        """Tell the nodes that `owners` own the given partitions (default: all)."""
        self.ownership = ring.proposal(self.ownership.round + 1, ring.DONE, owners, ())
        self.teach(*(only or self.nodes), partition_ids=partition_ids)

    def teach(self, *names: str, partition_ids: tuple[int, ...] = ()) -> None:
        for name in names:
            for partition in partition_ids or range(self.config.partitions):
                self.nodes[name].cluster.adopt(partition, self.ownership)

    def desired_status(
        self, name: str, status: int, flags: int = 0, only: tuple[str, ...] = ()
    ) -> None:
        for node in [self.nodes[only_name] for only_name in only] or self.nodes.values():
            ver = node.cluster.desired_statuses[name].ver + 1
            node.cluster.change("w/" + name, DesiredStatus(ver, status, 1, flags))

    def step_nodes(self, skip_idle: bool) -> None:
        super().step_nodes(skip_idle)
        if self.twice:
            self.flying += self.flying

    def _check_dropped(self, replica: Replica, partition: int) -> None:
        name = next(name for name, node in self.nodes.items() if node.replica is replica)
        mine = replica.rows(*ring.partition_range(partition), 10_000)
        for owner in self.nodes[name].table.writers(partition):
            assert owner in self.nodes, f"O1: {name} drops what {owner} has not confirmed"
            for storage_key, record in mine:
                held = dvv.decode(
                    (self.stores[owner].get(OBJECTS, storage_key) or b"")[CHECKSUM_BYTES:]
                )
                merged = dvv.merge(held, dvv.decode(record[CHECKSUM_BYTES:]))
                assert merged == held, f"O1: {owner} lacks what {name} drops"

    def rows(self, name: str) -> dict[bytes, bytes]:
        rows = self.stores[name].scan(OBJECTS)
        return {storage_key: record[CHECKSUM_BYTES:] for storage_key, record in rows}

    def fill(self, keys: int = 10, via: str = "n1", value: str = "v") -> list[str]:
        names = [f"{value}{i}" for i in range(keys)]
        for name in names:
            answer = self.put(via, value, key=name, put_id=name, ms=4)
            assert answer is not None
            assert isinstance(answer, m.PutOk)
        self.run(4)
        return names

    def holders(self, keys: list[str]) -> list[str]:
        """Return the nodes that hold all of these keys."""
        storage_keys = [self.storage_key(key) for key in keys]
        return [
            name
            for name in self.names
            if name in self.nodes
            and all(storage_key in self.rows(name) for storage_key in storage_keys)
        ]

    def why(self, name: str) -> str:
        return self.nodes[name].components.row_handover.view()[0]["why"]

    def count(self, kind: type[m.Message], src: str = "", dst: str = "") -> int:
        return sum(
            type(message) is kind and src in ("", s) and dst in ("", d)
            for s, d, message in self.sent
        )


@pytest.fixture
def manual_ring(monkeypatch) -> HandoverManualRing:
    return HandoverManualRing(monkeypatch)


def small(monkeypatch, **config) -> HandoverManualRing:
    """Return a ring with pages of four rows."""
    return HandoverManualRing(monkeypatch, **{"exchange_rows": 4} | config)


# --- Handover -------------------------------------------------------------------------------------


def test_rows_are_handed_to_all_replicas_and_then_dropped(manual_ring):
    keys = manual_ring.fill()
    assert manual_ring.holders(keys) == list(OLD)
    manual_ring.give(*NEW)
    manual_ring.run(60)
    assert manual_ring.holders(keys) == list(NEW)
    assert [manual_ring.nodes[name].replica.keys for name in manual_ring.names] == [
        0,
        0,
        0,
        10,
        10,
        10,
    ]
    for node in manual_ring.nodes.values():
        node.check_rows()
        assert node.components.row_handover.view() == []
    assert [manual_ring.nodes[name].trust.synced(0) for name in OLD] == [False] * 3
    manual_ring.sync(*NEW)
    assert manual_ring.read("n4", "v3") == ["v"]


def test_remaining_replicas_keep_their_rows(manual_ring):
    keys = manual_ring.fill()
    manual_ring.give("n2", "n3", "n4")
    manual_ring.run(60)
    assert manual_ring.holders(keys) == ["n2", "n3", "n4"]
    assert manual_ring.nodes["n4"].stats["orphans_taken"] == 10
    assert manual_ring.nodes["n2"].stats["orphans_taken"] == 0, "digests were sufficient"


def test_no_rows_are_offered_while_the_partition_is_moving(manual_ring):
    keys = manual_ring.fill()
    manual_ring.ownership = ring.proposal(9, ring.COPYING, NEW, ("n4", "n5", "n2"))
    manual_ring.teach(*manual_ring.names)
    manual_ring.run(60)
    assert manual_ring.holders(keys) == list(OLD)
    assert manual_ring.count(m.Offer) == 0
    assert manual_ring.why("n1") == "the partition is being moved"
    assert manual_ring.nodes["n2"].components.row_handover.view() == [], (
        "a write replica's rows are not orphans"
    )


def test_handover_tolerates_lost_and_duplicated_messages(monkeypatch):
    """A third of the messages are lost, and the rest arrive twice."""
    manual_ring = small(monkeypatch)
    rng = random.Random(3)
    keys = manual_ring.fill(30)
    manual_ring.twice = True
    manual_ring.lose = lambda src, dst, message: rng.random() < 0.33
    manual_ring.give(*NEW)
    for _ in range(60):
        manual_ring.run(RESEND_MS // 4)
        if manual_ring.holders(keys) == list(NEW):
            break
    manual_ring.heal()
    manual_ring.run(2 * RESEND_MS)
    assert manual_ring.holders(keys) == list(NEW)
    assert [manual_ring.nodes[name].replica.keys for name in OLD] == [0, 0, 0]
    assert sum(manual_ring.nodes[name].stats["offers_unanswered"] for name in OLD) > 3


@pytest.mark.invariant("O1")
@pytest.mark.quick
def test_rows_are_kept_while_a_replica_is_down(manual_ring):
    """O1: every replica must confirm, not just the reachable ones."""
    keys = manual_ring.fill()
    manual_ring.kill("n6")
    manual_ring.run(400)
    manual_ring.give(*NEW)
    manual_ring.run(60)
    assert manual_ring.holders(keys) == [*OLD, "n4", "n5"], (
        "reachable replicas get the rows at once"
    )
    assert manual_ring.why("n1") == "n6 is down"
    assert manual_ring.nodes["n1"].components.row_handover.view()[0]["to"] == "", (
        "nothing was sent to n6"
    )
    manual_ring.run(FRESH_MS)
    manual_ring.start("n6")
    manual_ring.teach("n6")
    manual_ring.run(150)
    assert manual_ring.holders(keys) == list(NEW)


def test_checker_detects_a_drop_before_confirmation(manual_ring, monkeypatch):
    """With an injected bug, this file's check of O1 must fail."""

    def believe(self, handover, name, walk, now_ms, may_send):
        walk.done_ms = now_ms

    monkeypatch.setattr(RowHandover, "_step", believe)
    manual_ring.fill()
    manual_ring.give(*NEW)
    with pytest.raises(AssertionError, match="O1"):
        manual_ring.run(60)


@pytest.mark.parametrize("interruption", ["crash", "new row", "partition returns"])
def test_a_drop_in_several_steps_can_be_interrupted(manual_ring, monkeypatch, interruption):
    monkeypatch.setattr("dynamo.core.rebalancing.row_handover.DROP_ROWS", 2)
    keys, replica = manual_ring.fill(), manual_ring.nodes["n1"].replica
    prefix = replica.identity.prefix(0)
    manual_ring.give(*NEW)
    while replica.keys == len(keys):
        manual_ring.run(1)
    assert replica.keys == len(keys) - 2
    assert replica.identity.prefix(0) != prefix
    assert not replica.trust.synced(0)
    if interruption == "crash":
        manual_ring.kill("n1")
        manual_ring.start("n1")
    elif interruption == "new row":
        obj = dvv.encode([(b"a" * 12, 1, [(b"p" * 16, 0, 1, 0, b"late")])])
        replica.merge(0, manual_ring.storage_key("late"), obj)
        keys.append("late")
    else:
        manual_ring.give(*OLD)
    manual_ring.run(400)
    assert manual_ring.holders(keys) == list(OLD if interruption == "partition returns" else NEW)
    manual_ring.nodes["n1"].check_rows()


def test_handover_restarts_after_the_holder_crashes(monkeypatch):
    manual_ring = small(monkeypatch)
    keys = manual_ring.fill(30)
    for name in ("n2", "n3"):
        manual_ring.kill(name)
    manual_ring.run(400)
    manual_ring.give(*NEW)
    manual_ring.run(8)
    view = manual_ring.nodes["n1"].components.row_handover.view()[0]
    assert 0 < view["rows"] < 30
    manual_ring.kill("n1")
    manual_ring.run(50)
    manual_ring.start("n1")
    manual_ring.run(200)
    assert manual_ring.holders(keys) == list(NEW)
    assert manual_ring.nodes["n1"].replica.keys == 0


def test_crash_before_the_drop_is_committed_keeps_all_rows(manual_ring):
    """Rows, root hashes and the key count change in one atomic batch."""
    keys = manual_ring.fill()
    manual_ring.kill("n2")
    manual_ring.kill("n3")
    manual_ring.run(400)
    manual_ring.give(*NEW)
    store = manual_ring.stores["n1"]
    while manual_ring.nodes["n1"].replica.keys:
        store.disk_fails = False
        manual_ring.now += 1
        inbox = [(src, msg, manual_ring.now) for src, dst, msg in manual_ring.flying if dst == "n1"]
        manual_ring.flying = [entry for entry in manual_ring.flying if entry[1] != "n1"]
        manual_ring.nodes["n1"].turn.now_ms = manual_ring.now
        manual_ring.nodes["n1"].router.handle(inbox, manual_ring.now)
        manual_ring.nodes["n1"]._background.run(manual_ring.now)
        if not manual_ring.nodes["n1"].replica.keys:
            break
        store.commit()
        for dst, message in manual_ring.nodes["n1"]._outbox:
            manual_ring._send("n1", dst, message)
        manual_ring.nodes["n1"]._outbox.clear()
        manual_ring.nodes["n1"]._now_ms = manual_ring.now
        n1 = manual_ring.nodes.pop("n1")
        manual_ring.run(1)
        manual_ring.nodes = {"n1": n1, **manual_ring.nodes}
    manual_ring.kill("n1")  # before the step is committed
    assert len(manual_ring.rows("n1")) == 10
    manual_ring.start("n1").check_rows()
    manual_ring.run(200)
    assert manual_ring.holders(keys) == list(NEW)


# --- Events during a handover ---------------------------------------------------------------------


def alone(manual_ring: HandoverManualRing, keys: int = 30) -> list[str]:
    """Write keys and leave n1 as the only node that holds them."""
    names = manual_ring.fill(keys)
    for name in ("n2", "n3"):
        manual_ring.kill(name)
        manual_ring.wipe(name)
    manual_ring.run(400)
    return names


@pytest.mark.invariant("O4")
@pytest.mark.quick
def test_replica_wiped_between_pages_receives_all_pages_again(monkeypatch):
    """O4: it takes the first pages, restarts with an empty disk, and takes the last ones."""
    manual_ring = small(monkeypatch)
    keys = alone(manual_ring)
    manual_ring.give(*NEW)
    manual_ring.run(8)
    assert 0 < len(manual_ring.rows("n5")) < 30
    manual_ring.kill("n5")
    manual_ring.wipe("n5")
    manual_ring.start("n5")
    manual_ring.teach("n5")
    manual_ring.run(RESEND_MS + 100)
    assert manual_ring.nodes["n1"].stats["offers_forgotten"] == 1
    assert manual_ring.holders(keys) == list(NEW)


def test_replica_wiped_after_the_last_page_is_detected(monkeypatch):
    """O4: a confirmation that grew old while waiting for another replica is requested again."""
    manual_ring = small(monkeypatch)
    keys = alone(manual_ring)
    manual_ring.kill("n6")
    manual_ring.run(400)
    manual_ring.give(*NEW)
    manual_ring.run(100)
    assert len(manual_ring.rows("n5")) == 30
    manual_ring.kill("n5")
    manual_ring.wipe("n5")
    manual_ring.start("n5")
    manual_ring.run(FRESH_MS)
    manual_ring.start("n6")
    manual_ring.teach("n5", "n6")
    manual_ring.run(RESEND_MS + 200)
    assert manual_ring.nodes["n1"].stats["offers_forgotten"] == 1
    assert manual_ring.holders(keys) == list(NEW)


def test_ownership_change_restarts_the_handover_with_the_new_replicas(monkeypatch):
    """O1: confirmations from (n4, n5, n6) are void once (n4, n5, n2) own the partition."""
    manual_ring = small(monkeypatch)
    keys = alone(manual_ring)
    manual_ring.start("n2")
    manual_ring.teach("n2")
    manual_ring.run(100)
    manual_ring.give(*NEW)
    manual_ring.run(8)
    assert manual_ring.count(m.Offer, "n1", "n6") > 2
    manual_ring.give("n4", "n5", "n2")
    manual_ring.run(100)
    assert manual_ring.holders(keys) == ["n2", "n4", "n5"]
    assert manual_ring.nodes["n1"].replica.keys == 0
    assert manual_ring.nodes["n6"].replica.keys == 0, "n6 handed over the rows that it had received"


def test_holder_learns_a_newer_register_from_a_refusal(manual_ring):
    keys = alone(manual_ring, 10)
    manual_ring.give(*NEW)
    manual_ring.give("n4", "n5", "n6", only=NEW)
    later = ring.proposal(9, ring.DONE, ("n6", "n5", "n4"), ())
    for name in NEW:
        manual_ring.nodes[name].cluster.adopt(0, later)
    manual_ring.run(60)
    assert manual_ring.count(m.Refused) >= 3
    assert manual_ring.nodes["n1"].table.ownerships[0] == later
    assert manual_ring.holders(keys) == list(NEW)


def test_replica_with_an_older_register_does_not_confirm(manual_ring):
    keys = alone(manual_ring, 10)
    manual_ring.lose = lambda src, dst, message: type(message) in TELLING
    manual_ring.give(*NEW, only=("n1", "n4", "n5"))
    manual_ring.run(60)
    assert manual_ring.holders(keys) == ["n1", "n4", "n5"]
    manual_ring.teach("n6")
    manual_ring.run(RESEND_MS + 100)
    assert manual_ring.holders(keys) == list(NEW)


@pytest.mark.invariant("O2")
@pytest.mark.quick
def test_row_changed_during_handover_is_offered_again(monkeypatch):
    """O2: a row changes after its page was confirmed."""
    manual_ring = small(monkeypatch)
    keys = alone(manual_ring)
    manual_ring.give(*NEW)
    manual_ring.run(6)
    first = min(manual_ring.rows("n1"))
    value = (b"another put.....", 0, 0, 0, b"late")
    obj = dvv.encode(dvv.put([], {}, b"A" * 12, value)[0])
    manual_ring.nodes["n1"].replica.merge(0, first, obj)
    manual_ring.run(100)
    assert manual_ring.nodes["n1"].stats["orphans_changed"] == 1
    assert manual_ring.holders(keys) == list(NEW)
    assert {b"late"} <= {v[4] for v in dvv.values_of(dvv.decode(manual_ring.rows("n6")[first]))}


def test_corrupt_row_is_skipped_and_the_rest_are_handed_over(monkeypatch):
    manual_ring = small(monkeypatch)
    alone(manual_ring)
    store, rotten = manual_ring.stores["n1"], sorted(manual_ring.rows("n1"))[17]
    record = store.get(OBJECTS, rotten)
    manual_ring.give(*NEW)
    store.put(OBJECTS, rotten, record[:-1] + b"?")
    store.commit()
    manual_ring.run(200)
    assert [len(manual_ring.rows(name)) for name in NEW] == [29] * 3
    assert manual_ring.nodes["n1"].replica.keys == 0
    assert list(store.scan(CORRUPT)) == []
    manual_ring.nodes["n1"].check_rows()


def test_handover_restores_a_row_that_is_corrupt_on_the_replicas(manual_ring):
    """The last intact version is on a node that no longer owns the partition."""
    keys = manual_ring.fill(5)
    for name in ("n2", "n3"):
        store = manual_ring.stores[name]
        store.put(
            OBJECTS, manual_ring.storage_key(keys[2]), manual_ring.record(name, keys[2])[:-1] + b"?"
        )
        store.commit()
    manual_ring.give("n2", "n3")
    manual_ring.run(60)
    assert manual_ring.holders(keys) == ["n2", "n3"]
    assert manual_ring.nodes["n2"].stats["records_corrupt"] == 1


@pytest.mark.invariant("O3")
@pytest.mark.quick
def test_rows_are_kept_while_a_put_is_in_flight(manual_ring):
    """O3: the coordinator may need its local row to issue the put again."""
    manual_ring.fill(3)
    manual_ring.hold = lambda src, dst, message: isinstance(message, m.ReplicateOk) and dst == "n1"
    manual_ring.lose = lambda src, dst, message: isinstance(message, m.Replicate) and src == "n1"
    manual_ring.put("n1", "late", key="v1", mode=m.BLIND, timeout_ms=1000, ms=3, again=False)
    manual_ring.give("n4", "n5", "n6")
    manual_ring.run(60)
    assert manual_ring.nodes["n1"].operations.pending
    assert manual_ring.nodes["n1"].replica.keys == 3
    assert manual_ring.why("n1") == "an operation on the partition is in flight"
    manual_ring.release()
    manual_ring.heal()
    manual_ring.run(1500)
    assert not manual_ring.nodes["n1"].operations.pending
    manual_ring.run(300)
    assert manual_ring.nodes["n1"].replica.keys == 0
    assert "late" in manual_ring.values("n6", "v1")


def test_rows_are_kept_until_the_partitions_hints_are_delivered(manual_ring):
    """Hints carry superseded put ids, and may refer to these rows (`add_own`)."""
    manual_ring.fill(3)
    manual_ring.kill("n6")
    manual_ring.run(400)
    manual_ring.give(*NEW)
    manual_ring.nodes["n1"].hints.add_own(manual_ring.storage_key("v1"), "n6", 0)
    manual_ring.lose = lambda src, dst, message: isinstance(message, m.Replicate)
    manual_ring.run(20)
    manual_ring.start("n6")
    manual_ring.teach("n6")
    manual_ring.run(100)
    assert manual_ring.nodes["n1"].replica.keys == 3
    assert manual_ring.why("n1") == "the partition's hints must be delivered first"
    manual_ring.heal()
    manual_ring.run(2 * RESEND_MS)
    assert manual_ring.nodes["n1"].replica.keys == 0
    assert manual_ring.hints("n1") == 0


# --- Senders and recipients -----------------------------------------------------------------------


def test_losing_side_of_a_split_brain_keeps_its_acknowledged_writes(manual_ring):
    """O1: each side reassigned the partition and accepted writes under its own register."""
    manual_ring.fill(3, value="before")
    manual_ring.isolate("n1", "n2", "n3")
    manual_ring.run(400)
    manual_ring.give("n1", "n2", only=("n1", "n2", "n3"))
    mine = manual_ring.fill(3, via="n1", value="mine")
    manual_ring.give("n4", "n5", "n6", only=("n4", "n5", "n6"))
    manual_ring.sync(*NEW)
    theirs = manual_ring.fill(3, via="n4", value="theirs")
    manual_ring.heal()
    manual_ring.teach(*manual_ring.names)  # as gossip would; the later register wins
    manual_ring.run(600)
    assert set(manual_ring.holders([*mine, *theirs])) == set(NEW)
    assert manual_ring.holders([f"before{i}" for i in range(3)]) == list(NEW)
    assert [manual_ring.nodes[name].replica.keys for name in OLD] == [0, 0, 0]


@pytest.mark.invariant("Y6")
@pytest.mark.quick
def test_removed_node_offers_nothing_and_keeps_its_rows_and_hints(manual_ring):
    """Invariant Y6."""
    manual_ring.fill(3)
    obj = dvv.encode(dvv.put([], {}, b"A" * 12, (b"another put.....", 0, 0, 0, b"hinted"))[0])
    manual_ring.nodes["n1"].hints.add(manual_ring.storage_key("h"), "n2", obj, True, 0)
    manual_ring.desired_status("n1", REMOVED, FORCED)
    manual_ring.give("n4", "n5", "n6")
    manual_ring.run(SCAN_MS + 200)
    assert manual_ring.count(m.Offer, "n1") == 0
    assert manual_ring.holders(["h"]) == ["n1"]
    assert len(manual_ring.rows("n1")) == 4
    manual_ring.nodes["n1"].check_rows()


def test_removed_replica_blocks_the_drop_until_replaced(manual_ring):
    keys = manual_ring.fill(3)
    manual_ring.give("n4", "n5", "n6")
    manual_ring.desired_status("n6", REMOVED)
    manual_ring.run(100)
    assert manual_ring.holders(keys) == [*OLD, "n4", "n5"]
    assert manual_ring.why("n2") == "n6 is out of the ring, and not replaced yet"
    manual_ring.give("n4", "n5")
    manual_ring.run(200)
    assert manual_ring.holders(keys) == ["n4", "n5"]


def test_rows_of_a_node_removed_with_discard_are_refused_and_purged(manual_ring):
    """O5: replicas refuse the rows, and the node purges them once it learns of the removal."""
    manual_ring.fill(3)
    manual_ring.nodes["n1"].hints.add(
        manual_ring.storage_key("h"),
        "n6",
        manual_ring.nodes["n1"].replica.obj(manual_ring.storage_key("v1")),
        True,
        0,
    )
    manual_ring.give("n4", "n5", "n6")
    manual_ring.desired_status("n1", REMOVED, DISCARD, only=("n2", "n3", *NEW))
    lost = (m.Replicate, *TELLING)
    manual_ring.lose = lambda src, dst, message: src in ("n2", "n3") or type(message) in lost
    manual_ring.run(60)
    assert manual_ring.count(m.Offer, "n1") >= 3
    assert [len(manual_ring.rows(name)) for name in NEW] == [0, 0, 0]
    assert manual_ring.nodes["n4"].stats["offers_refused"] >= 1
    manual_ring.desired_status("n1", REMOVED, DISCARD, only=("n1",))
    manual_ring.run(2)
    assert manual_ring.rows("n1") == {}
    assert manual_ring.hints("n1") == 0
    assert manual_ring.nodes["n1"].stats["rows_discarded"] == 4, "the count includes the hint"
    manual_ring.nodes["n1"].check_rows()


def test_a_node_removed_with_discard_keeps_no_hint_index_entry_or_sync_state(manual_ring):
    manual_ring.put("n1", "v", ttl_ms=60_000)
    manual_ring.isolate("n1")
    node, store = manual_ring.nodes["n1"], manual_ring.stores["n1"]
    obj = node.replica.obj(manual_ring.storage_key())
    for number in range(3 * REROUTE_ROWS):  # more than the node converts to rows in two steps
        node.hints.add(manual_ring.storage_key(f"h{number}"), "n2", obj, True, 0)
    manual_ring.run(2)
    assert all(list(store.scan(space)) for space in (OBJECTS, HINTS, DUE))
    manual_ring.desired_status("n1", REMOVED, DISCARD, only=("n1",))
    manual_ring.run(2)
    assert [list(store.scan(space)) for space in (OBJECTS, HINTS, DUE)] == [[], [], []]
    assert node.replica.keys == 0
    manual_ring.kill("n1")
    assert not manual_ring.start("n1").replica.trust.synced(0)


@pytest.mark.invariant("O5")
@pytest.mark.quick
def test_offer_from_an_unknown_node_is_ignored(manual_ring):
    """Invariant O5."""
    manual_ring.flying.append(
        (
            "somebody",
            "n1",
            m.Offer(
                7,
                1000,
                0,
                *manual_ring.ownership[:2],
                [],
                [[manual_ring.storage_key(), b"x"]],
                0,
                0,
                [],
            ),
        )
    )
    manual_ring.run(3)
    assert manual_ring.count(m.Offered) == 0
    assert manual_ring.rows("n1") == {}
    assert manual_ring.nodes["n1"].stats["offers_refused"] == 1


def test_removed_node_converts_its_hints_without_scanning_the_deleted_ones_again(
    manual_ring, monkeypatch
):
    monkeypatch.setattr("dynamo.core.hints.hint_delivery.REROUTE_ROWS", 2)
    manual_ring.run(100)
    hints, starts = manual_ring.nodes["n6"].hints, []
    obj = dvv.encode(dvv.put([], {}, b"A" * 12, (b"another put.....", 0, 0, 0, b"hinted"))[0])
    for key in "abcdef":
        hints.add(manual_ring.storage_key(key), "n1", obj, True, 0)
    page = hints.page
    monkeypatch.setattr(hints, "page", lambda at, *rest: starts.append(at) or page(at, *rest))
    manual_ring.desired_status("n6", REMOVED, FORCED)
    manual_ring.lose = lambda src, dst, message: src == "n6" and isinstance(message, m.Replicate)
    manual_ring.run(100)
    assert hints.empty
    assert starts.count(b"") == 1


def test_leave_completes_once_the_node_has_no_partitions_rows_or_hints(manual_ring):
    keys = manual_ring.fill(3)
    manual_ring.kill("n3")
    manual_ring.run(400)
    manual_ring.nodes["n1"].hints.add_own(manual_ring.storage_key("v1"), "n3", 0)
    manual_ring.desired_status("n1", LEAVING)
    manual_ring.run(300)
    assert manual_ring.nodes["n1"].cluster.status("n1") == LEAVING
    manual_ring.give("n2", "n3", "n4")
    manual_ring.run(300)
    assert manual_ring.nodes["n1"].cluster.status("n1") == LEAVING
    assert manual_ring.why("n1") == "n3 is down"
    manual_ring.start("n3")
    manual_ring.teach("n3")
    manual_ring.run(FRESH_MS + 700)
    assert manual_ring.holders(keys) == ["n2", "n3", "n4"]
    manual_ring.run(1_500)
    assert manual_ring.nodes["n1"].cluster.status("n1") == LEFT
    assert manual_ring.nodes["n1"].cluster.closed is not None
    assert manual_ring.nodes["n1"].cluster.desired_statuses["n1"] == DesiredStatus(3, LEFT, 1, 0)


def test_member_without_partitions_stays_in_the_ring(manual_ring):
    manual_ring.run(500)
    assert manual_ring.nodes["n6"].cluster.status("n6") == IN


def test_dropped_partitions_are_logged_in_one_event(monkeypatch):
    manual_ring = HandoverManualRing(monkeypatch, partitions=16)
    manual_ring.fill(100)
    manual_ring.give(*NEW, partition_ids=tuple(range(9)))
    manual_ring.run(SCAN_MS // 2)
    manual_ring.give(*NEW)
    manual_ring.run(SCAN_MS + 200)
    events = [event for event in manual_ring.nodes["n1"].events if event[0] == "dropped"]
    assert events == [("dropped", "16 partitions with 100 rows")]


def test_transfer_view_names_the_receiving_node(monkeypatch):
    manual_ring = HandoverManualRing(monkeypatch)
    alone(manual_ring, 5)
    manual_ring.hold = lambda src, dst, message: isinstance(message, m.Offered) and src != "n5"
    manual_ring.give("n4")
    manual_ring.run(3)
    manual_ring.release()
    manual_ring.hold = lambda src, dst, message: isinstance(message, m.Offered)
    manual_ring.run(3)
    assert manual_ring.nodes["n1"].components.row_handover.view()[0]["to"] == "n4"


# --- Superseded put ids ---------------------------------------------------------------------------


def test_superseded_put_ids_are_handed_over_with_the_rows(manual_ring):
    """O6: the put is retried on a replica that never saw it."""
    manual_ring.put("n1", "old", mode=m.BLIND)
    context = manual_ring.get("n1").context
    manual_ring.put("n1", "new", mode=m.CAUSAL, context=context)
    manual_ring.give(*NEW)
    manual_ring.run(60)
    manual_ring.sync(*NEW)
    assert manual_ring.holders(["k"]) == list(NEW)
    manual_ring.put("n4", "old", mode=m.BLIND, attempt=1)
    assert manual_ring.read("n4") == ["new"]


@pytest.mark.invariant("O6")
@pytest.mark.quick
def test_superseded_put_ids_are_ignored_by_a_replica_that_lost_the_rows(manual_ring):
    """O6: it would hide the superseded value without having its successor."""
    manual_ring.put("n1", "old", mode=m.BLIND)
    manual_ring.put("n1", "new", mode=m.CAUSAL, context=manual_ring.get("n1").context)
    manual_ring.hold = lambda src, dst, message: isinstance(message, m.Offer) and bool(message.dead)
    manual_ring.give(*NEW)
    manual_ring.run(20)
    assert {dst for _, dst, _ in manual_ring.held} == {*NEW}
    manual_ring.kill("n5")
    manual_ring.wipe("n5")
    manual_ring.start("n5")
    manual_ring.teach("n5")
    manual_ring.release()
    manual_ring.run(1)
    assert not manual_ring.nodes["n5"].replica.superseded_ids
    assert manual_ring.nodes["n4"].replica.superseded_ids
    manual_ring.run(RESEND_MS + 200)
    assert manual_ring.holders(["k"]) == list(NEW)
    assert manual_ring.nodes["n5"].replica.superseded_ids


# --- Bounds ---------------------------------------------------------------------------------------


def test_offers_of_large_objects_are_bounded_in_bytes(monkeypatch):
    manual_ring = HandoverManualRing(monkeypatch)
    big = "x" * (300 << 10)
    for i in range(8):
        manual_ring.put("n1", big, key=f"big{i}", put_id=f"id{i}", ms=4)
    manual_ring.give(*NEW)
    manual_ring.run(400)
    sizes = [
        sum(len(obj) for _, obj in msg.objs)
        for _, _, msg in manual_ring.sent
        if isinstance(msg, m.Offer)
    ]
    assert sum(sizes) > 3 * 8 * len(big), "each of the three replicas needed every object"
    assert max(sizes) <= 1 << 20
    pages = [len(msg.rows) for _, _, msg in manual_ring.sent if isinstance(msg, m.Offer)]
    assert max(pages) <= 4, "the bytes read per page are also bounded"
    assert [manual_ring.nodes[name].replica.keys for name in manual_ring.names] == [
        0,
        0,
        0,
        8,
        8,
        8,
    ]


def test_handover_obeys_the_transfer_rate_limit(monkeypatch):
    manual_ring = HandoverManualRing(monkeypatch, transfer_bytes_per_s=1 << 20)
    big = "x" * (300 << 10)
    for i in range(8):
        manual_ring.put("n1", big, key=f"big{i}", put_id=f"id{i}", ms=4)
    for name in ("n2", "n3"):
        manual_ring.kill(name)
    manual_ring.run(400)
    manual_ring.give(*NEW)
    manual_ring.run(3000)
    sent = manual_ring.nodes["n1"].components.row_handover.view()[0]["bytes"]
    assert 3 << 20 < sent <= 4 << 20
    assert "transfer_bytes_per_s" in manual_ring.why("n1")
    manual_ring.run(5000)
    assert manual_ring.nodes["n1"].replica.keys == 0


def test_handover_limits_concurrent_partitions_and_pages(monkeypatch):
    manual_ring = HandoverManualRing(monkeypatch, partitions=16, transfer_arcs=2)
    manual_ring.fill(100)
    manual_ring.give(*NEW)
    manual_ring.hold = lambda src, dst, message: isinstance(message, m.Offered)
    manual_ring.run(50)
    offers = [msg for src, _, msg in manual_ring.sent if src == "n1" and isinstance(msg, m.Offer)]
    assert len(offers) == 2 * 3
    assert len({msg.arc for msg in offers}) == 2
    view = manual_ring.nodes["n1"].components.row_handover.view()
    assert len(view) == 16
    assert view[-1]["why"] == "queued behind other partitions"
    manual_ring.release()
    manual_ring.run(300)
    assert [manual_ring.nodes[name].replica.keys for name in manual_ring.names] == [
        0,
        0,
        0,
        100,
        100,
        100,
    ]


def test_down_replica_does_not_block_handover_of_other_partitions(monkeypatch):
    """Otherwise a few waiting partitions would hold every slot for as long as it is down."""
    manual_ring = HandoverManualRing(monkeypatch, partitions=16, transfer_arcs=2)
    manual_ring.fill(100)
    manual_ring.kill("n6")
    manual_ring.run(400)
    manual_ring.give(*NEW, partition_ids=tuple(range(12)))
    manual_ring.give("n4", "n5", partition_ids=tuple(range(12, 16)))
    manual_ring.run(400)
    assert {
        entry["arc"] for entry in manual_ring.nodes["n1"].components.row_handover.view()
    } <= set(range(12))
    left = {storage_key[1] for storage_key in manual_ring.rows("n1")}
    assert left
    assert left <= set(range(12))


def test_handover_to_a_full_disk_is_retried(manual_ring):
    keys = alone(manual_ring, 5)
    manual_ring.stores["n5"].disk_full = True
    manual_ring.give(*NEW)
    manual_ring.run(50)
    assert manual_ring.holders(keys) == ["n1", "n4", "n6"]
    assert manual_ring.why("n1") == "n5 is low on disk space"
    manual_ring.stores["n5"].disk_full = False
    manual_ring.run(RESEND_MS + 100)
    assert manual_ring.holders(keys) == list(NEW)


@pytest.mark.invariant("O1")
@pytest.mark.quick
def test_offer_is_acknowledged_only_after_a_disk_sync(manual_ring, monkeypatch):
    """O1: with durability "interval", the replica could lose power before its next sync."""
    synced = []
    commit = manual_ring.stores["n5"].commit
    monkeypatch.setattr(
        manual_ring.stores["n5"], "commit", lambda sync=False: (synced.append(sync), commit(sync))
    )
    manual_ring.fill(3)
    manual_ring.run(2)
    synced.clear()
    manual_ring.give(*NEW)
    for _ in range(40):
        before = manual_ring.count(m.Offered, "n5")
        manual_ring.run(1)
        assert synced == [manual_ring.count(m.Offered, "n5") > before]
        synced.clear()
    assert manual_ring.count(m.Offered, "n5") >= 6


@pytest.mark.parametrize(
    "fields",
    [
        (99, 1, 3, [], []),
        (0, 1, 3, [[b"", b"12345678"]], []),
        (0, 1, 3, [[b"\0\0\0\0\x07defaultk", b"12345678"]], []),
        (0, 1, 3, [b"x"], []),
        (0, 1, 3, [], [[b"\0\0\0\0k", b"", b""]]),
        (0, 1, 3, [["text", b"12345678"]], []),
        (0, 1, 3, [], [], 0, 0, [b"an id of any length"]),
    ],
)
def test_malformed_offer_is_dropped(manual_ring, fields):
    rest = () if len(fields) > 5 else (0, 0, [])
    manual_ring.flying.append(("n4", "n1", m.Offer(7, 1000, *fields, *rest)))
    manual_ring.run(3)
    assert manual_ring.nodes["n1"].stats["malformed"] == 1
    assert manual_ring.count(m.Offered) == 0


def test_response_requesting_unoffered_keys_is_dropped(manual_ring):
    manual_ring.fill(3)
    manual_ring.lose = lambda src, dst, message: isinstance(message, m.Offered)
    manual_ring.give(*NEW)
    manual_ring.run(5)
    req = next(
        msg.req for src, dst, msg in manual_ring.sent if isinstance(msg, m.Offer) and dst == "n4"
    )
    manual_ring.flying.append(("n5", "n1", m.Offered(req, 1, [])))
    manual_ring.flying.append(("n4", "n1", m.Offered(req, 1, [b"another"])))
    manual_ring.run(3)
    assert manual_ring.nodes["n1"].stats["malformed"] == 1
    manual_ring.heal()
    manual_ring.run(RESEND_MS)
    assert manual_ring.nodes["n1"].replica.keys == 0


@pytest.mark.invariant("O6")
@pytest.mark.quick
def test_superseded_put_ids_apply_only_to_the_store_that_received_the_rows() -> None:
    """O6: another store would hide the superseded value without having its successor."""
    manual_ring = ManualRing(4, partitions=1)
    replica, put_id = manual_ring.owners()[0], b"superseded put.."
    (former,) = set(manual_ring.names) - set(manual_ring.owners())
    node = manual_ring.nodes[replica]

    def offer(store: int) -> int:
        message = m.Offer(7, 1_000, 0, *node.table.ownerships[0].epoch, [], [], 0, store, [put_id])
        manual_ring.flying.append((former, replica, message))
        manual_ring.run(2)
        return [x.store for _, _, x in manual_ring.sent if isinstance(x, m.Offered)][-1]

    store = offer(2)
    assert put_id not in node.replica.superseded_ids
    offer(store)
    assert put_id in node.replica.superseded_ids
