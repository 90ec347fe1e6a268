"""A disk that may have lost writes, or missed a purge, neither hides nor revives a value."""

import pytest

from dynamo.core.base import messages as m
from dynamo.core.base.spaces import OBJECTS
from dynamo.core.base.trust import Disk
from dynamo.core.coordinator.failback import FAILBACK_MS
from dynamo.core.values.records import CHECKSUM_BYTES
from tests.shortcuts.paths import (
    IN_CLIENT,
    KEYS,
    on_each_read_path,
    on_each_read_path_of_a_node,
    on_each_write_path,
)
from tests.shortcuts.rings import (
    QUICK_PURGES,
    connect,
    first_reader,
    replicas,
    row_count,
    steady_ring,
)
from tests.support.rings.manual.base import ManualRing
from tests.support.rings.manual.old_disks import ring_with_outdated_rows_on_a_paused_node

AFTER_EACH_LOSS = pytest.mark.parametrize("loss", ["empty disk", "power failure"])


def restart_without_anti_entropy(ring, name, loss, backup):
    """Restart a node that has lost its writes since the backup, and keep it from syncing."""
    world = ring.world
    if loss == "empty disk":
        world.wipe(name)
    else:
        world.take_back(name, backup, told=True)
    world.start(name)
    for host in world.hosts.values():
        del host.node.router._peer_handlers[m.RootsAre]
    ring.advance(1 + FAILBACK_MS / 1000)
    assert not world.hosts[name].node.trust.synced(0)
    assert not row_count(ring, name)


@on_each_read_path
@AFTER_EACH_LOSS
def test_unsynced_replica_does_not_report_a_key_as_missing(path, loss):
    with steady_ring() as ring:
        kv = connect(ring)
        reader = first_reader(kv)
        backup = ring.world.hosts[reader].disk.snapshot()
        assert not path.put(connect(ring), "v", w="all")
        with path.taken(reader):
            assert path.get(kv) == {"v"}
        restart_without_anti_entropy(ring, reader, loss, backup)
        kv = connect(ring)
        with path.declined(reader):
            assert path.get(kv) == {"v"}


@on_each_write_path
@AFTER_EACH_LOSS
def test_unsynced_primary_does_not_reuse_the_dot_of_a_lost_value(path, loss):
    with steady_ring() as ring:
        kv, primary = connect(ring), replicas(ring)[0]
        backup = ring.world.hosts[primary].disk.snapshot()
        with path.taken(primary):
            assert not path.put(kv, "old", w="all")
        restart_without_anti_entropy(ring, primary, loss, backup)
        kv = connect(ring)
        with path.declined_only_by(primary):
            assert not path.put(kv, "new", context=None)
        assert all(kv.get(key, merge=sorted) == ["new", "old"] for key in KEYS)


@on_each_write_path
@pytest.mark.parametrize("role", [0, 1], ids=["primary", "replica"])
def test_silent_rollback_to_before_a_write_is_detected(path, role):
    with steady_ring(gossip_ms=100) as ring:
        kv, name = connect(ring), replicas(ring)[role]
        host = ring.world.hosts[name]
        assert not path.put(kv, "old", w="all")
        while host.node.trust.has_new_data:  # until its boot number has increased
            ring.advance(1)
        backup, kv = host.disk.snapshot(), connect(ring)
        with path.taken(name):
            assert not path.put(kv.bucket("later"), "v", w="all")
        while host.node.trust.has_new_data:
            ring.advance(1)
        ring.advance(0.5)
        ring.world.take_back(name, backup, told=False)
        ring.start(name)
        assert host.node.trust.disk is Disk.ROLLED_BACK


@on_each_read_path
def test_unreadable_rows_are_not_reported_as_missing(path):
    with steady_ring() as ring:
        kv = connect(ring)
        assert not path.put(connect(ring), "v", w="all")
        ring.world.block(first_reader(kv), OBJECTS, b"", None, "")
        with path.declined(first_reader(kv)):
            assert path.get(kv) == {"v"}


@on_each_read_path
def test_purged_values_are_not_served_by_restored_disks_without_space_for_a_quarantine(path):
    """Two such replicas have equal rows, so a direct read would accept their responses."""
    with steady_ring(**QUICK_PURGES) as ring:
        world, writer = ring.world, connect(ring)
        restored = [node.name for node in writer._driver.engine.ring.readers[0][:2]]
        assert not path.put(writer, "deleted", w="all")
        backups = {name: world.hosts[name].disk.snapshot() for name in restored}
        writer.delete_many(KEYS).check()
        ring.advance(5)
        for name, backup in backups.items():
            assert not row_count(ring, name)
            world.take_back(name, backup, told=False)
            world.hosts[name].disk.disk_exhausted = True
            world.start(name)
            ring.advance(1)
            assert row_count(ring, name) == len(KEYS)
        kv = connect(ring, timeout=0.2)
        with path.declined(restored[0]):
            assert "deleted" not in path.get(kv)


@on_each_read_path_of_a_node
def test_outdated_rows_are_not_served_while_their_partition_still_counts_as_synced(path):
    manual_ring = ring_with_outdated_rows_on_a_paused_node()
    restored = manual_ring.owners()[-1]
    assert manual_ring.nodes[restored].trust.synced(manual_ring.partition())
    with path.declined(restored):
        responses = path.get_from_node(manual_ring, restored)
    assert [response.code for response in responses] == [m.NOT_READY] * 2


@on_each_read_path
def test_replica_that_has_silently_missed_a_write_does_not_decide_a_read(path):
    with steady_ring(exchange_ms=600_000) as ring:
        kv, writer = connect(ring), connect(ring)
        reader = first_reader(kv)
        disk = ring.world.hosts[reader].disk
        assert not path.put(writer, "old", w="all")
        old_rows = dict(disk.scan(OBJECTS))
        assert not path.put(writer, "new", w="all")
        replica = ring.world.hosts[reader].node.replica
        for key, record in old_rows.items():
            replica.write_many([(key, replica.record(key), record[CHECKSUM_BYTES:])])
        disk.commit()
        with (path.declined if path.name in IN_CLIENT else path.taken)(reader):
            assert path.get(kv) == {"new"}


@on_each_read_path_of_a_node
def test_duplicate_node_serves_no_reads(path):
    manual_ring = ManualRing()
    manual_ring.put("n1", "v")
    manual_ring.run(200)
    with path.taken("n1"):
        assert [len(x.values) for x in path.get_from_node(manual_ring, "n1")] == [1, 1]
    manual_ring.nodes["n1"].cluster.block_requests("duplicate", "n1 runs twice")
    with path.declined("n1"):
        assert [type(x) for x in path.get_from_node(manual_ring, "n1")] == [m.Failed] * 2
