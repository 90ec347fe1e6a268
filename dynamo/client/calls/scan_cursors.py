"""Encodes the position of a scan as text, with its ring and a checksum of its prefix."""

from __future__ import annotations

import binascii
from base64 import urlsafe_b64decode, urlsafe_b64encode
from typing import NamedTuple
from zlib import crc32

import msgspec

from dynamo.client.errors import ConfigurationError
from dynamo.core.base.scan_positions import gap_start
from dynamo.core.cluster import ring as rings

Position = tuple[int, bytes]  # a partition, and the storage key to continue after (b"": its start)

_VERSION = 1
_HEAD = 5  # version u8 | crc32 of the rest
FOUNDER_MASK = 0xFFFF


class RingFingerprint(NamedTuple):
    """Identifies the ring of a cursor. An empty part is unknown, and matches every ring."""

    tag: bytes = b""  # the cluster tag, which covers the ring's name and secret
    founders: tuple[int, ...] = ()  # the low bits of their disk ids (see `core.cluster.lineage`)

    def differs_from(self, other: RingFingerprint) -> bool:
        """Whether these are known to be two rings."""
        if self.tag and other.tag and self.tag != other.tag:
            return True
        if self.founders and other.founders:
            return not rings.same_ring(self.founders, other.founders)
        return False


class _CursorBody(NamedTuple):
    partitions: int
    match_checksum: int
    partition: int
    start: bytes
    ring: RingFingerprint = RingFingerprint()  # absent up to 0.10.0


_pack = msgspec.msgpack.Encoder().encode
_unpack = msgspec.msgpack.Decoder(_CursorBody).decode


def to_cursor(
    partitions: int, position: Position, match: bytes, ring: RingFingerprint | None = None
) -> str:
    """Encode a position as URL-safe text."""
    # A node or a cursor of 0.10.0 may have named a key outside the scan.
    partition, start = position[0], gap_start(position[1], match)
    body = _pack(_CursorBody(partitions, crc32(match), partition, start, ring or RingFingerprint()))
    raw = bytes([_VERSION]) + crc32(body).to_bytes(4, "big") + body
    return urlsafe_b64encode(raw).decode("ascii").rstrip("=")


def from_cursor(cursor: str, match: bytes) -> tuple[int, Position, RingFingerprint]:
    """Decode a cursor's partition count, position and ring, or raise ConfigurationError."""
    try:
        raw = urlsafe_b64decode(cursor + "=" * (-len(cursor) % 4))
        if raw[0] != _VERSION or crc32(raw[_HEAD:]) != int.from_bytes(raw[1:_HEAD], "big"):
            raise ValueError
        partitions, matched, partition, start, ring = _unpack(raw[_HEAD:])
    except binascii.Error, ValueError, IndexError, msgspec.MsgspecError:
        raise ConfigurationError(
            f"after={cursor[:20]!r} is not a cursor: pass the .cursor of a scan, or of the error "
            "that stopped it"
        ) from None
    if matched != crc32(match):
        raise ConfigurationError(
            "after= is a cursor for another bucket or another prefix: resume with the "
            "bucket and prefix of the original scan"
        )
    return partitions, (partition, start), ring
