"""Background syncs: which messages wait for them, in a ring whose syncs the test ends."""

from __future__ import annotations

import pytest

from dynamo.core.base import messages as m
from dynamo.core.base.spaces import META
from dynamo.core.base.sync_queue import STALL_MS
from dynamo.sim.hardware.machine import Disk
from dynamo.storage import StoreFailed
from tests.support.rings.manual.base import ManualRing


class SlowSyncManualRing(ManualRing):
    """A ring with the key "old", whose syncs last until `end_syncs`."""

    def __init__(self) -> None:
        super().__init__()
        self.put("n1", "stored", key="old")
        self.settle()
        for name in self.names:
            disk = Disk(sync_ms=2)
            disk.restore(self.stores[name].snapshot())
            self.stores[name] = disk
            self.start(name)
        self.run(1_000)
        self.end_syncs()

    def end_syncs(self, *names: str) -> None:
        for name in names or self.names:
            for receiver, message in self.nodes[name].finish_sync(self.now):
                self._send(name, receiver, message)
        self.run(5)

    def begin_put(self, key: str, **options) -> int:
        assert self.put("n1", key, key=key, **options) is None
        return self._req


@pytest.fixture
def ring() -> SlowSyncManualRing:
    return SlowSyncManualRing()


@pytest.mark.invariant("N1", "I12")
@pytest.mark.parametrize("flags", [m.SLOPPY, m.SLOPPY | m.DURABLE])
@pytest.mark.parametrize("order", [("n1", "n2"), ("n2", "n1")])
def test_put_waits_for_the_syncs_of_its_coordinator_and_a_replica(ring, order, flags):
    request = ring.begin_put("a", flags=flags)
    ring.end_syncs(order[0])
    assert ring.answer(request) is None
    ring.end_syncs(order[1])
    assert isinstance(ring.answer(request), m.PutOk)


def test_sync_does_not_cover_writes_after_its_start(ring):
    first, second = ring.begin_put("a"), ring.begin_put("b")
    ring.end_syncs()
    assert isinstance(ring.answer(first), m.PutOk)
    assert ring.answer(second) is None
    ring.end_syncs()
    assert isinstance(ring.answer(second), m.PutOk)


@pytest.mark.invariant("N1")
def test_a_put_with_w_1_waits_for_a_sync_that_began_after_its_write(ring):
    first, second = ring.begin_put("a", w=1), ring.begin_put("b", w=1)
    ring.end_syncs("n1")
    assert isinstance(ring.answer(first), m.PutOk)
    assert ring.answer(second) is None
    ring.end_syncs("n1")
    assert isinstance(ring.answer(second), m.PutOk)


@pytest.mark.parametrize("flags", [m.SLOPPY, m.SLOPPY | m.DIRECT])
def test_get_waits_only_for_its_own_key(ring, flags):
    ring.begin_put("a")
    assert isinstance(ring.get("n2", "old", flags=flags), m.GetOk)
    assert ring.get("n2", "a", flags=flags) is None
    ring.end_syncs()
    assert [payload for _, payload in ring.answer().values] == [b"a"]


def test_read_between_steps_leaves_an_unsynced_key_to_a_step(ring):
    ring.begin_put("a")
    for key, is_served in (("old", True), ("a", False)):
        request = m.Get(1, 1_000, ring.full(key), 1, 0, 0, 0, m.SLOPPY | m.DIRECT)
        assert bool(ring.nodes["n2"].read_between_steps(ring.now, request, ring.now)) == is_served


def test_merkle_hashes_wait_but_probes_do_not(ring):
    ring.begin_put("a")
    ring.sent.clear()
    ring.nodes["n1"].components.exchange.hurry_all()
    ring.run(STALL_MS // 2)
    assert {type(message) for _, _, message in ring.sent} == {m.Ping, m.Pong}
    ring.end_syncs()
    assert m.Roots in {type(message) for _, _, message in ring.sent}


def test_step_that_writes_metadata_waits_for_all_syncs(ring):
    request = ring.begin_put("a", w=1)
    ring.stores["n1"].put(META, b"anything", b"")
    ring.run(1)
    assert not ring.stores["n1"].unsynced
    assert isinstance(ring.answer(request), m.PutOk)


def test_node_blocks_once_a_sync_has_stalled(ring):
    ring.begin_put("a", w=1)
    ring.run(STALL_MS - 20)
    assert ring.answer() is None
    ring.run(20)  # a blocking commit ends at once on this disk
    assert isinstance(ring.answer(), m.PutOk)


def test_stopping_node_sends_the_waiting_responses(ring):
    ring.begin_put("a", w=1)
    ((_, response),) = ring.nodes["n1"].finish_sync(ring.now, wait=True)
    assert isinstance(response, m.PutOk)
    assert not ring.stores["n1"].unsynced


def test_failed_sync_stops_the_node(ring):
    ring.begin_put("a", w=1)
    ring.stores["n1"].fsync_fails = "lost"
    with pytest.raises(StoreFailed):
        ring.end_syncs("n1")
