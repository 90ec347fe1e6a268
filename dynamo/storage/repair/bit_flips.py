"""Corrects single flipped bits using RocksDB's checksums.

CRC-32C is linear: the difference between two checksums depends only on which bits differ. The
search starts with the difference caused by the last bit, and moves it forward until it matches. In
a 4 KB block, other corruption is mistaken for a flipped bit once in 100,000 times, which row
checksums then detect (`records`).

The write-ahead log and the manifest share one format. Records never cross a 32 KiB block:

    checksum, 4 bytes | content length, 2 | type, 1 | content          checked: type and content
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from pathlib import Path

_POLYNOMIAL = 0x82F6_3B78  # of CRC-32C, lowest bit first
_WORD = 0xFFFF_FFFF
_BLOCK = 32_768
_IGNORED = 0x81  # a record type that readers may skip if they do not know it
_STARTS = (1, 2)  # the types of a whole record and of a first fragment
_HEAD = struct.Struct("<IHB")


def masked(checksum: int) -> int:
    """A CRC-32C as RocksDB stores it: rotated, plus a constant."""
    return (checksum >> 15 | checksum << 17) + 0xA282_EAD8 & _WORD


def flipped_bit(stored: int, computed: int, size: int) -> tuple[int, int] | None:
    """The byte offset and mask of the flipped bit, or None if no single bit explains the error."""
    wanted = stored ^ computed
    difference = 1
    for at in range(size - 1, -1, -1):
        for bit in (128, 64, 32, 16, 8, 4, 2, 1):
            difference = difference >> 1 ^ _POLYNOMIAL if difference & 1 else difference >> 1
            if difference == wanted:
                return at, bit
    return None


def repair_log(file: Path, last_only: bool = False, skip_corrupt: bool = False) -> int:
    """Correct up to one flipped bit per log record, and return the number corrected.

    `last_only` checks only the last block, where RocksDB mistakes corruption for a torn write.
    `skip_corrupt` makes RocksDB skip just a corrupt record rather than the rest of its block.
    """
    data = bytearray(file.read_bytes())
    corrected = 0
    at = (len(data) - 1) // _BLOCK * _BLOCK if last_only and data else 0
    while at + _HEAD.size <= len(data):
        end = min(at // _BLOCK * _BLOCK + _BLOCK, len(data))
        if at + _HEAD.size > end or not any(data[at : at + _HEAD.size]):
            at = at // _BLOCK * _BLOCK + _BLOCK  # the rest of the block is not used
            continue
        if not _is_intact(data, at, end):
            if not _fix_bit_flip(data, at, end) and not (
                skip_corrupt and _mark_skipped(data, at, end)
            ):
                at = at // _BLOCK * _BLOCK + _BLOCK
                continue
            corrected += 1
        at += _HEAD.size + _HEAD.unpack_from(data, at)[1]
    if corrected:
        with file.open("r+b") as old:
            old.write(data)
    return corrected


def is_truncated(file: Path) -> bool:
    """Whether a log is empty or ends in the middle of a record."""
    data = bytearray(file.read_bytes())
    at = 0
    while at < len(data):
        end = min(at // _BLOCK * _BLOCK + _BLOCK, len(data))
        if end - at < _HEAD.size and end % _BLOCK == 0:
            at = end  # too little room for a header
        elif end - at < _HEAD.size or not any(data[at:end]):
            return True
        else:
            at += _HEAD.size + _HEAD.unpack_from(data, at)[1]
    return at > len(data) or not data


def record_starts(file: Path) -> Iterator[bytes]:
    """Yield the first fragment of each record of a log, without verifying it."""
    with file.open("rb") as log:
        while block := log.read(_BLOCK):
            at = 0
            while at + _HEAD.size <= len(block):
                _, size, kind = _HEAD.unpack_from(block, at)
                at += _HEAD.size + size
                if kind in _STARTS and at <= len(block):
                    yield block[at - size : at]


def _is_intact(data: bytearray, at: int, end: int) -> bool:
    stored, size, _ = _HEAD.unpack_from(data, at)
    content = at + _HEAD.size
    return content + size <= end and masked(crc32c(data[content - 1 : content + size])) == int(
        stored
    )


def _fix_bit_flip(data: bytearray, at: int, end: int) -> bool:
    """Correct one flipped bit anywhere in a record, and return whether that succeeded."""
    stored, size, _ = _HEAD.unpack_from(data, at)
    content = at + _HEAD.size
    if content + size <= end:
        computed = crc32c(data[content - 1 : content + size])
        if (masked(computed) ^ stored).bit_count() == 1:
            struct.pack_into("<I", data, at, masked(computed))
            return True
        flipped = flipped_bit(unmasked(stored), computed, size + 1)
        if flipped is not None:
            offset, mask = flipped
            data[content - 1 + offset] ^= mask
            return True
    for bit in range(16):
        struct.pack_into("<H", data, at + 4, size ^ 1 << bit)
        if _is_intact(data, at, end):
            return True
    struct.pack_into("<H", data, at + 4, size)
    return False


def _mark_skipped(data: bytearray, at: int, end: int) -> bool:
    """Mark a record so that readers skip it, provided that its size is intact."""
    size = _HEAD.unpack_from(data, at)[1]
    record_end = at + _HEAD.size + size
    if record_end > end or (
        record_end + _HEAD.size <= end and not _is_intact(data, record_end, end)
    ):
        return False
    data[at + 6] = _IGNORED
    struct.pack_into("<I", data, at, masked(crc32c(data[at + 6 : record_end])))
    return True


def unmasked(checksum: int) -> int:
    rotated = checksum - 0xA282_EAD8 & _WORD
    return (rotated >> 17 | rotated << 15) & _WORD


def _table() -> list[int]:
    table = []
    for number in range(256):
        for _ in range(8):
            number = number >> 1 ^ _POLYNOMIAL if number & 1 else number >> 1
        table.append(number)
    return table


_TABLE = _table()


def crc32c(data: bytearray) -> int:
    """CRC-32C in pure Python. At 5 MB/s, it is fast enough for recovery."""
    table, crc = _TABLE, _WORD
    for byte in data:
        crc = table[(crc ^ byte) & 0xFF] ^ crc >> 8
    return crc ^ _WORD
