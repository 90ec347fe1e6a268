"""A full disk stores no new value and acknowledges none, but still serves reads."""

import pytest

import dynamo
from dynamo.core.base.spaces import HINTS
from tests.shortcuts.paths import KEYS, on_each_read_path, on_each_write_path
from tests.shortcuts.rings import connect, first_reader, replicas, row_count, steady_ring

# Only the reserve is left, or not even that.
AT_EACH_LEVEL = pytest.mark.parametrize("shortage", ["disk_full", "disk_exhausted"])


def set_shortage(ring, names, shortage, is_short=True):
    for name in names:
        setattr(ring.world.hosts[name].disk, shortage, is_short)


@on_each_write_path
@AT_EACH_LEVEL
def test_full_ring_rejects_puts_until_it_has_space(path, shortage):
    with steady_ring() as ring:
        kv, primary = connect(ring), replicas(ring)[0]
        with path.taken(primary):
            assert not path.put(kv, "old", w="all")
        set_shortage(ring, ring.nodes, shortage)
        with path.declined(primary):
            assert path.put(kv, "rejected") == {dynamo.DiskFull}
        assert path.get(kv, r="all") == {"old"}
        set_shortage(ring, ring.nodes, shortage, False)
        assert not path.put(kv, "new")


@on_each_write_path
@AT_EACH_LEVEL
def test_fallback_node_takes_the_rows_of_a_full_replica(path, shortage):
    with steady_ring(nodes=4) as ring:
        kv, full = connect(ring), replicas(ring)[-1]
        (fallback,) = set(ring.nodes) - set(replicas(ring))
        with path.taken(full):
            assert not path.put(kv.bucket("earlier"), "v", w="all")
        set_shortage(ring, [full], shortage)
        with path.declined_only_by(full):
            assert not path.put(kv, "v", w="all")
        assert row_count(ring, full) == row_count(ring, fallback, HINTS) == len(KEYS)


@on_each_read_path
@AT_EACH_LEVEL
def test_full_ring_serves_reads(path, shortage):
    with steady_ring() as ring:
        kv = connect(ring)
        assert not path.put(connect(ring), "v", w="all")
        set_shortage(ring, ring.nodes, shortage)
        ring.advance(0.5)
        with path.taken(first_reader(kv)):
            assert path.get(kv) == {"v"}
