"""The on-disk record format of objects and hints.

    checksum 8 bytes | body       checksum = hash of body seeded by its storage key

The checksum detects corrupt or misplaced records on read, and lets two nodes compare an object
using 8 bytes. `tree_hash` defines its contribution to the Merkle tree (see `trees`).
"""

from __future__ import annotations

import struct
from typing import NamedTuple

import mmh3
import msgspec

CHECKSUM_BYTES = 8

digest = mmh3.mmh3_x64_128_digest
seed = mmh3.mmh3_32_uintdigest
_from_bytes = int.from_bytes  # big-endian; looking it up costs half as much as the call


def encode_record(storage_key: bytes, body: bytes) -> bytes:
    """The record that stores `body` under `storage_key`."""
    return digest(body, seed(storage_key))[:CHECKSUM_BYTES] + body


def intact(storage_key: bytes, record: bytes) -> bool:
    """Return whether a record's checksum matches its body and key."""
    return (
        digest(record[CHECKSUM_BYTES:], seed(storage_key))[:CHECKSUM_BYTES]
        == record[:CHECKSUM_BYTES]
    )


def tree_hash(record: bytes) -> int:
    """A record's contribution to its Merkle tree, or 0 if it is excluded."""
    return _from_bytes(record[:CHECKSUM_BYTES])


def tree_hashes(checksums: list[bytes]) -> tuple[int, ...]:
    """The `tree_hash` of each of these checksums."""
    return struct.unpack(f">{len(checksums)}Q", b"".join(checksums))


def tree_delta(old: bytes, new: bytes) -> int:
    """The Merkle tree delta for replacing one record with another."""
    return _from_bytes(old[:CHECKSUM_BYTES]) ^ _from_bytes(new[:CHECKSUM_BYTES])


class HintRow(NamedTuple):
    """A hint's targets, creation time, object and superseded put ids."""

    hint_targets: list[str]
    since_ms: int  # wall-clock time
    obj: bytes
    superseded: tuple[bytes, ...] = ()


decode_hint = msgspec.msgpack.Decoder(HintRow).decode
