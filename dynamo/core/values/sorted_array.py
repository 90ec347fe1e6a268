"""Binary search and replacement in an encoded msgpack array, without decoding it.

The array is a sequence of entries in ascending key order. An entry is a key of one or two items,
followed by one value. msgpack has no index, so finding an entry means skipping those before it.
msgspec skips several times faster than it decodes, because skipping allocates nothing.
"""

from __future__ import annotations

from typing import Any

from msgspec import Raw, Struct, msgpack


class _Split(Struct, array_like=True):
    """The first four items of an array, which must have at least three."""

    before: Raw
    first: Raw
    second: Raw
    third: Raw = Raw()


_split = msgpack.Decoder(_Split).decode


def _header(items: int) -> bytes:
    """The shortest array header, as the encoder would write it."""
    if items < 16:
        return bytes([0x90 | items])
    return b"\xdc" + items.to_bytes(2) if items < 1 << 16 else b"\xdd" + items.to_bytes(4)


class SortedArray:
    """An encoded array of entries with `width` items each. A key of two items is a tuple."""

    __slots__ = ("_body", "_count", "_entries", "_offsets", "_width")

    def __init__(self, encoded: Raw, width: int) -> None:
        data = memoryview(encoded)
        if data[0] >> 4 == 0x9:
            start, items = 1, data[0] & 0xF
        else:
            start = {0xDC: 3, 0xDD: 5}[data[0]]
            items = int.from_bytes(data[1:start])
        if items % width:
            raise ValueError("a truncated entry")
        self._body, self._width, self._count = data[start:], width, items // width
        # By entry index, as far as searches have visited them.
        self._offsets = {0: 0, self._count: len(self._body)}
        self._entries: dict[int, tuple[Any, Raw]] = {}

    def get(self, key: Any) -> Raw | None:
        """The encoded value under a key."""
        start, end = self._search(key)
        return self._entries[start][1] if start < end else None

    def has_between(self, low: Any, high: Any) -> bool:
        """Whether any key is in the range low <= key < high."""
        return self._search(low)[0] < self._search(high)[0]

    def replaced(self, changes: dict[Any, Any]) -> Raw | None:
        """The array with new values, where an empty value deletes. None if no entry is left."""
        parts: list[bytes | memoryview] = []
        count, copied = self._count, 0
        for key in sorted(changes):
            start, end = self._search(key)
            parts.append(self._body[copied : self._offsets[start]])
            copied = self._offsets[end]
            count -= end - start
            if value := changes[key]:
                parts += map(msgpack.encode, (key, value) if self._width == 2 else (*key, value))
                count += 1
        parts.append(self._body[copied:])
        return Raw(b"".join([_header(count * self._width), *parts])) if count else None

    def _search(self, key: Any) -> tuple[int, int]:
        """The index range of the entry with this key, or the empty range where it belongs."""
        low, high = 0, self._count
        while low < high:
            middle = (low + high) // 2
            if middle not in self._entries:
                self._visit(low, middle, high)
            middle_key, _ = self._entries[middle]
            if middle_key == key:
                return middle, middle + 1
            low, high = (middle + 1, high) if middle_key < key else (low, middle)
        return low, low

    def _visit(self, low: int, middle: int, high: int) -> None:
        # Two headers turn the entries before the middle into one nested array. The decoder returns
        # that undecoded, and its length gives the offset of the middle entry.
        width, offsets = self._width, self._offsets
        outer, inner = _header(1 + (high - middle) * width), _header((middle - low) * width)
        split = _split(b"".join([outer, inner, self._body[offsets[low] : offsets[high]]]))
        *key, value = items = (split.first, split.second, split.third)[:width]
        offsets[middle] = offsets[low] + len(split.before) - len(inner)
        end = offsets[middle + 1] = offsets[middle] + sum(map(len, items))
        decoded = tuple(map(msgpack.decode, key))
        view = Raw(self._body[end - len(value) : end])  # `value` would keep the copy alive
        self._entries[middle] = (decoded[0] if width == 2 else decoded, view)
