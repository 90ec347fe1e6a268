"""Consistent hashing: keys map to partitions, and partitions to replicas."""

from __future__ import annotations

import random
from collections import Counter

import pytest

from dynamo.core.cluster import ring
from dynamo.core.cluster.ring import Member, Ownership, OwnershipTable


def members(count: int) -> list[Member]:
    return [Member(f"n{i}", "127.0.0.1", 7000 + i, 7100 + i) for i in range(count)]


def test_full_key_round_trip_and_validation():
    assert ring.split_key(ring.full_key(b"shop", b"cart:7")) == (b"shop", b"cart:7")
    for bad in (b"", b"\0", b"\0k", b"\x05shop", b"\x04shop", b"\xff" + b"x" * 300):
        with pytest.raises(ValueError, match="full key"):
            ring.split_key(bad)


@pytest.mark.parametrize("partitions", [1, 2, 64, 1024, 65536])
def test_partition_is_a_contiguous_range_of_storage_keys(partitions):
    for i in range(300):
        full = ring.full_key(b"b", str(i).encode())
        storage_key = ring.storage_key(full, partitions)
        partition = ring.partition_of(full, partitions)
        start, end = ring.partition_range(partition)
        assert start <= storage_key < end
        assert int.from_bytes(storage_key[:2], "big") == partition < partitions
        assert int.from_bytes(storage_key[2:4], "big") < ring.LEAVES
        assert storage_key[4:] == full


def test_keys_spread_evenly_over_partitions():
    counts = Counter(ring.partition_of(ring.full_key(b"b", b"%d" % i), 64) for i in range(64_000))
    assert len(counts) == 64
    assert max(counts.values()) < 1_150


@pytest.mark.invariant("R1", "R2")
@pytest.mark.parametrize("count", [1, 2, 3, 5, 9])
def test_every_node_computes_the_same_table_from_members_in_any_order(count):
    """Invariants R1 and R2."""
    some = members(count)
    table = OwnershipTable(some, 3, 64)
    table.check()
    random.Random(1).shuffle(some)
    assert OwnershipTable(some, 3, 64).ownerships == table.ownerships
    assert len(table.owners(0)) == min(3, count)


def test_fallbacks_are_the_usable_non_replica_nodes():
    """Dynamo §4.6: continue clockwise around the ring, skipping repeated nodes."""
    table = OwnershipTable(members(7), 3, 64)
    for partition in range(64):
        owners = table.owners(partition)
        fallbacks = table.fallbacks(partition, lambda name: True)
        assert sorted([*fallbacks, *owners]) == [f"n{i}" for i in range(7)]
        usable = table.fallbacks(partition, fallbacks[0].__ne__)
        assert usable == fallbacks[1:]
    assert OwnershipTable(members(3), 3, 64).fallbacks(0, lambda name: True) == []
    assert (
        len({tuple(table.fallbacks(partition, lambda name: True)) for partition in range(64)}) > 8
    )


@pytest.mark.invariant("R3")
def test_ownership_register_never_goes_backwards():
    """R3: merge is the maximum of (ver, phase, tie), in any order."""
    table = OwnershipTable(members(4), 3, 8)
    old = table.ownerships[5]
    new = Ownership(2, 1, 9, old.current, ("n0", "n1", "n3"))
    assert table.adopt(5, new)
    assert table.version == 2
    for lower in (old, new, new._replace(tie=8), new._replace(phase=0, tie=99)):
        assert not table.adopt(5, lower)
    assert table.ownerships[5] == new


def test_clients_can_read_the_packed_owners():
    table = OwnershipTable(members(5), 3, 16)
    names, packed = ring.pack_owners(table.names, [x.readers for x in table.ownerships])
    at = 0
    for partition in range(16):
        count = packed[at]
        indices = [int.from_bytes(packed[i : i + 2], "big") for i in range(at + 1, at + 7, 2)]
        assert tuple(names[i] for i in indices) == table.owners(partition)
        at += 1 + 2 * count
    assert at == len(packed)
