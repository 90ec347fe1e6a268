"""A read or a conflict precedes its step's commit only if that leaves its key unchanged (N1)."""

import pytest

from dynamo.core.base import messages as m
from dynamo.core.base import spaces
from dynamo.storage import open_store
from tests.support.rings.manual.paired import one_partition


def direct_get(req, key):
    return m.Get(req, 1_000, key=key, ver=1, phase=0, r=0, pr=0, flags=m.SLOPPY | m.DIRECT)


def responses(manual_ring, requests):
    """Run one step. Return the request numbers of the responses before its commit, and after."""
    node = manual_ring.nodes["n1"].node
    before = node.prepare(
        manual_ring.now, [(b"client", x, manual_ring.now) for x in requests], manual_ring.epoch_ms
    )
    return [[x.req for to, x in sent if to == b"client"] for sent in (before, node.commit())]


def test_a_read_waits_for_the_commit_only_if_the_step_has_written_its_key():
    manual_ring = one_partition()
    written, other = manual_ring.keys_of("n1", 2)
    requests = [manual_ring.new_put(written), direct_get(101, written), direct_get(102, other)]
    assert responses(manual_ring, requests) == [[102], [101]]


def test_a_conflict_waits_for_the_commit_only_if_the_step_has_written_its_key():
    manual_ring = one_partition()
    old, new = manual_ring.keys_of("n1", 2)
    manual_ring.send("n1", [manual_ring.new_put(old)])
    requests = [manual_ring.new_put(key, mode=m.AUTO) for key in (new, new, old)]
    assert responses(manual_ring, requests) == [[requests[2].req], [requests[1].req]]


def test_all_reads_wait_for_a_commit_that_changes_more_than_rows():
    manual_ring = one_partition()
    written, other = manual_ring.keys_of("n1", 2)
    manual_ring.stores["n1"].put(spaces.META, b"anything", b"1")
    assert responses(manual_ring, [manual_ring.new_put(written), direct_get(101, other)]) == [
        [],
        [101],
    ]


@pytest.mark.parametrize("engine", [pytest.param("rocksdb", marks=pytest.mark.rocksdb), "sqlite"])
def test_a_store_lists_the_keys_of_a_batch_that_has_only_rows(engine, tmp_path):
    store = open_store(tmp_path / "n1", "fsync", cluster="ring", node="n1", engine=engine)
    assert store.unsynced_keys() is None
    store.put(spaces.OBJECTS, b"written", b"1")
    store.delete(spaces.HINTS, b"deleted")
    assert store.unsynced_keys() == [b"written", b"deleted"]
    store.delete_range(spaces.OBJECTS, b"a", b"b")
    assert store.unsynced_keys() is None
    store.commit()
    store.put(spaces.RING, b"key", b"1")
    assert store.unsynced_keys() is None
    store.close()
