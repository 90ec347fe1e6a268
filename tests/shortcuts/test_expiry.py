"""A value is visible until its TTL ends, and its row is purged afterwards."""

import pytest

from tests.shortcuts.paths import on_each_read_path, on_each_write_path
from tests.shortcuts.rings import (
    QUICK_PURGES,
    connect,
    first_reader,
    replicas,
    row_count,
    steady_ring,
)

IN_EACH_BUCKET_TYPE = pytest.mark.parametrize("conflicts", ["siblings", "newest"])


def configure(ring, **properties):
    connect(ring).bucket("default").set_properties(**properties)
    ring.advance(1)


@on_each_read_path
@IN_EACH_BUCKET_TYPE
def test_expired_value_is_hidden_while_its_row_exists(path, conflicts):
    with steady_ring() as ring:
        configure(ring, conflicts=conflicts)
        kv = connect(ring)
        reader = first_reader(kv)
        assert not path.put(connect(ring), "v", ttl=1)
        ring.advance(0.9)
        with path.taken(reader):
            assert path.get(kv) == {"v"}
        ring.advance(0.1)
        with path.taken(reader):
            assert path.get(kv) == {None}
        assert row_count(ring, reader)


@on_each_write_path
@IN_EACH_BUCKET_TYPE
@pytest.mark.parametrize(
    ("properties", "options", "after_1_s", "after_2_s"),
    [
        pytest.param({}, {}, "new", "new", id="no ttl"),
        pytest.param({}, {"ttl": 2}, "new", None, id="own ttl"),
        pytest.param({"ttl": 2}, {}, "new", None, id="default ttl"),
        pytest.param({"ttl": 60}, {"ttl": 1}, None, None, id="both"),
    ],
)
def test_overwrite_replaces_the_expiry(path, conflicts, properties, options, after_1_s, after_2_s):
    with steady_ring() as ring:
        configure(ring, conflicts=conflicts, **properties)
        kv = connect(ring)
        assert not path.put(kv, "old", ttl=0.5)
        with path.taken(replicas(ring)[0]):
            assert not path.put(kv, "new", **options)
        for expected in (after_1_s, after_2_s):
            ring.advance(1)
            assert path.get(kv, r="all") == {expected}


@on_each_write_path
@pytest.mark.parametrize("layout", [{"nodes": 3}, {"sites": {"eu": 2, "us": 2}}], ids=str)
def test_expired_rows_are_purged_from_every_replica(path, layout):
    with steady_ring(**layout, **QUICK_PURGES) as ring:
        kv = connect(ring)
        assert not path.put(kv, "lasting")
        with path.taken(replicas(ring)[-1]):
            assert not path.put(kv, "expiring", ttl=0.5)
            ring.advance(0.1)
        for host in ring.world.hosts.values():
            host.node.replica.expiry_index.check()
        ring.advance(5)
        assert {row_count(ring, name) for name in ring.nodes} == {0}
