"""Rebuilds the index of a RocksDB table that is truncated or has a corrupt index.

A table starts with its data blocks in key order, so they can be read sequentially. The end of a
compressed block follows from its uncompressed length, and that of any other block from its entries.

    block       entries | restart offsets, 4 bytes each | restart count, 4 bytes
    entry       shared key length | unshared key length | value length | unshared key | value
    trailer     compression (0: none, 4: LZ4) | checksum, 4 bytes

Each CRC-32C is combined with the block's offset and a per-table number. That number is lost with
the footer, but can be derived from any two blocks. Single flipped bits are then corrected, and
worse corruption is skipped up to the next intact block. The new table has no block checksums until
a compaction rewrites it, but rows have their own (`records`).
"""

from __future__ import annotations

import struct
from collections.abc import Iterator
from pathlib import Path
from typing import BinaryIO, NamedTuple

from dynamo.storage.repair.bit_flips import crc32c, flipped_bit, masked, unmasked

_TRAILER = 5
_WORD = 0xFFFF_FFFF
_GAP_MAX = 4 << 20  # how far to search for the next block
_MISSES_MAX = 3
_KINDS = (0, 1)  # entry types: deletion, value
_PLAIN, _LZ4 = 0, 4
_SEQUENCE = 8  # bytes after each key: its sequence number and entry type
_INTERVAL = 16  # entries per restart point
_MAGIC = 0x88E2_41B7_85F4_CFF7
_VERSION = 2  # a footer version that needs no checksum information
_FOOTER = 53
_NUMBERED = b"\x3e\0\x7a\0"  # marks a footer that contains the per-table number


Buffer = bytes | bytearray


class _NoBlock(Exception):
    """The bytes at this offset are not a data block."""


class _Block(NamedTuple):
    last: bytes  # its last key
    entries: int
    at: int
    size: int


def reindex(source: Path, target: Path) -> bytes | None:
    """Write the readable rows of a corrupt table, if any, to a new table.

    Returns the key after which rows may be missing. Returns None if there are no gaps and the
    remaining bytes are too long to be a partial block.
    """
    data = bytearray(source.read_bytes())
    handles: list[tuple[bytes, bytes]] = []
    end = entries = longest = 0
    last = b""
    gap: bytes | None = None
    for key, count, at, size in list(_blocks(data)):
        if at != end and gap is None:
            gap = last[:-_SEQUENCE]
        last = key
        handles.append((last, varint(at) + varint(size)))
        end = at + size + _TRAILER
        data[end - 4 : end] = bytes(4)  # the new table declares that it has no checksums
        entries += count
        longest = max(longest, size)
    if not handles:
        return last
    with target.open("wb") as file:
        file.write(memoryview(data)[:end])
        properties = [
            (b"rocksdb.column.family.id", varint(0)),
            (b"rocksdb.column.family.name", b"default"),
            (b"rocksdb.comparator", b"leveldb.BytewiseComparator"),
            (b"rocksdb.data.size", varint(end)),
            (b"rocksdb.num.data.blocks", varint(len(handles))),
            (b"rocksdb.num.entries", varint(entries)),
            (b"rocksdb.raw.key.size", varint(end)),  # these two feed averages, so not 0
            (b"rocksdb.raw.value.size", varint(end)),
        ]
        named = [(b"rocksdb.properties", _append(file, properties))]
        where = _append(file, named) + _append(file, handles)
        file.write(b"\0" + where.ljust(_FOOTER - 13, b"\0"))
        file.write(struct.pack("<IQ", _VERSION, _MAGIC))
    if gap is not None or len(data) - end > 2 * longest:
        return gap
    return last[:-_SEQUENCE]


def _append(file: BinaryIO, rows: list[tuple[bytes, bytes]]) -> bytes:
    """Write a block of entries with unshared keys, and return its encoded offset and size."""
    at = file.tell()
    restarts = []
    for key, value in rows:
        restarts.append(file.tell() - at)
        file.write(b"\0" + varint(len(key)) + varint(len(value)) + key + value)
    file.write(struct.pack(f"<{len(restarts) + 1}I", *restarts, len(restarts)))
    size = file.tell() - at
    file.write(bytes(_TRAILER))
    return varint(at) + varint(size)


def _blocks(data: bytearray) -> Iterator[_Block]:
    """Yield the data blocks in order."""
    at, before = 0, b""
    number = _number_of_table(data)
    while at < len(data):
        block = _block_at(data, at, before)
        if block is None or (
            number is not None and _stored_addend(data, block) != _addend_at(number, at)
        ):
            if number is None:
                return
            if block is not None:
                end = block.at + block.size + _TRAILER
                block = _fix_bit_flip(data, at, end, before, number)
        if block is None:
            assert number is not None
            following = _next_block(data, at, before, number)
            if following is None:
                return
            block = _fix_bit_flip(data, at, following.at, before, number) or following
        yield block
        at, before = block.at + block.size + _TRAILER, block.last[:-_SEQUENCE]


def _block_at(data: Buffer, at: int, before: bytes) -> _Block | None:
    for measure, kind in ((_compressed, _LZ4), (_plain, _PLAIN)):
        try:
            last, count, end = measure(data, at)
        except _NoBlock, IndexError, struct.error:
            continue
        if end + _TRAILER <= len(data) and data[end] == kind and last[:-_SEQUENCE] >= before:
            return _Block(last, count, at, end - at)
    return None


def _stored_addend(data: bytearray, block: _Block) -> int:
    """Return the value that was added to a block's checksum."""
    end = block.at + block.size
    (stored,) = struct.unpack_from("<I", data, end + 1)
    return int(stored) - masked(crc32c(data[block.at : end + 1])) & _WORD


def _addend_at(number: int, at: int) -> int:
    """Return the checksum addend at an offset, for a table with this number (0 for none)."""
    return number ^ (at & _WORD) + (at >> 32) if number else 0


def _number_of_table(data: bytearray) -> int | None:
    """Return the per-table number in all checksums, or None for another checksum type."""
    end = data[-_FOOTER:]
    if end[-8:] == struct.pack("<Q", _MAGIC) and end[1:5] == _NUMBERED and end[0] == 1:
        return int.from_bytes(end[9:13], "little")  # it cannot be derived from a single block
    at = misses = 0
    while at < min(len(data), _GAP_MAX) and misses < _MISSES_MAX:
        first = _block_at(data, at, b"")
        second = first and _block_at(data, at + first.size + _TRAILER, first.last[:-_SEQUENCE])
        if first and second:
            added = [_stored_addend(data, block) for block in (first, second)]
            numbers = [
                _addend_at(x, block.at) for x, block in zip(added, (first, second), strict=True)
            ]
            if not any(added):
                return 0
            if numbers[0] == numbers[1]:
                return numbers[0]
            misses += 1  # one of them may be corrupt
            at = second.at
        else:
            at += 1
    return None


def _next_block(data: bytearray, at: int, before: bytes, number: int) -> _Block | None:
    """Return the first intact block after an offset."""
    for start in range(at + 1, min(len(data), at + _GAP_MAX)):
        block = _block_at(data, start, before)
        if block is not None and _stored_addend(data, block) == _addend_at(number, start):
            return block
    return None


def _fix_bit_flip(
    data: bytearray, at: int, behind: int, before: bytes, number: int
) -> _Block | None:
    """Correct and return the block between two offsets, if it has a single flipped bit."""
    end = behind - _TRAILER
    if end <= at:
        return None
    (stored,) = struct.unpack_from("<I", data, end + 1)
    wanted = unmasked((stored - _addend_at(number, at)) & _WORD)
    flipped = flipped_bit(wanted, crc32c(data[at : end + 1]), end + 1 - at)
    if flipped is None:
        return None
    offset, mask = flipped
    data[at + offset] ^= mask
    block = _block_at(data, at, before)
    return block if block is not None and block.size == end - at else None


def _read_varint(data: Buffer, at: int) -> tuple[int, int]:
    """Decode a `varint`, and return it with its end offset."""
    number = shift = 0
    while True:
        byte = data[at]
        at += 1
        number |= (byte & 0x7F) << shift
        if byte < 0x80:
            return number, at
        shift += 7
        if shift > 28:
            raise _NoBlock


def varint(number: int) -> bytes:
    """Encode a little-endian base-128 integer."""
    out = bytearray()
    while number > 0x7F:
        out.append(number & 0x7F | 0x80)
        number >>= 7
    return bytes([*out, number])


def _plain(data: Buffer, at: int) -> tuple[bytes, int, int]:
    """Return an uncompressed block's last key, entry count and end offset."""
    key, count = b"", 0
    while data[at : at + 2] != b"\0\0":  # keys are never empty, so two zeros start the restarts
        shared, at = _read_varint(data, at)
        own, at = _read_varint(data, at)
        value, at = _read_varint(data, at)
        if shared > len(key) or shared + own <= _SEQUENCE:
            raise _NoBlock
        key = key[:shared] + bytes(data[at : at + own])
        if key[-_SEQUENCE] not in _KINDS:
            raise _NoBlock
        at += own + value
        count += 1
    restarts = -(-count // _INTERVAL)
    at += 4 * restarts
    if not count or at > len(data) or struct.unpack_from("<I", data, at) != (restarts,):
        raise _NoBlock
    return key, count, at + 4


def _compressed(data: Buffer, at: int) -> tuple[bytes, int, int]:
    """Like `_plain`, for an LZ4 block, which starts with its uncompressed size."""
    size, at = _read_varint(data, at)
    if not 0 < size < 1 << 30:
        raise _NoBlock
    out = bytearray()
    while True:
        token = data[at]
        length, at = _length(data, at + 1, token >> 4)
        out += data[at : at + length]
        at += length
        if len(out) >= size:
            break
        back = data[at] | data[at + 1] << 8
        length, at = _length(data, at + 2, token & 15)
        if not 0 < back <= len(out):
            raise _NoBlock
        length += 4
        start = len(out) - back
        while length > 0:  # the source may overlap the output
            piece = out[start : start + length]
            out += piece
            start += len(piece)
            length -= len(piece)
    if len(out) != size:
        raise _NoBlock
    last, count, end = _plain(out, 0)
    if end != size:
        raise _NoBlock
    return last, count, at


def _length(data: Buffer, at: int, length: int) -> tuple[int, int]:
    if length == 15:
        while True:
            length += data[at]
            at += 1
            if data[at - 1] != 255:
                break
    return length, at
