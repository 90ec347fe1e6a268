"""Decodes the storage keys that `ring.storage_key` builds.

    partition, 2 bytes | Merkle leaf, 2 bytes | full key

The numbers are big-endian, so each partition and each leaf is one contiguous range of the store.
"""

from __future__ import annotations

POSITION_BYTES = 4  # the partition and the leaf


def partition_of_storage_key(storage_key: bytes) -> int:
    """Return the partition of a storage key. A truncated key from a peer does not raise."""
    return (
        storage_key[0] << 8 | storage_key[1]
        if len(storage_key) > 1
        else int.from_bytes(storage_key, "big")
    )


def leaf_of(storage_key: bytes) -> int:
    """Return the Merkle leaf of a storage key, from 0 to 4095."""
    return storage_key[2] << 8 | storage_key[3]


def full_key_of(storage_key: bytes) -> bytes:
    """Return the full key (bucket and key) of a storage key."""
    return storage_key[4:]


def partition_prefix_of(storage_key: bytes) -> bytes:
    """Return the leading bytes that all storage keys of this key's partition share."""
    return storage_key[:2]


def partitions_between(start: bytes, end: bytes | None, partitions: int) -> range:
    """Return the partitions that overlap start <= key < end. The bounds may be partial keys."""
    last = partitions - 1
    if end is not None:
        on_boundary = end[2:].strip(b"\0") == b""
        last = min(last, partition_of_storage_key(end.ljust(2, b"\0")) - on_boundary)
    return range(partition_of_storage_key(start.ljust(2, b"\0")), last + 1)


def key_after(prefix: bytes) -> bytes:
    """Return the first key after all keys that start with `prefix`."""
    head = prefix.rstrip(b"\xff")
    return b"%b%c" % (head[:-1], head[-1] + 1)
