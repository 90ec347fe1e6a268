"""Positions that reveal no key outside a scan's prefix (X3).

Within a Merkle leaf, the keys that a prefix can match are a few ranges: one of plain keys, and one
for each length of a group's name. A *gap* is the space around these ranges. A page may end at any
row that it has examined, but a row in a gap may be one that the caller cannot read. Pages and
cursors therefore name the start of that gap, and a node resumes at its end.
"""

from __future__ import annotations

from bisect import bisect_right

from dynamo.core.base import groups
from dynamo.core.base.storage_keys import POSITION_BYTES, key_after

_END = b"\xff"  # follows every full key


def gap_start(storage_key: bytes, match: bytes) -> bytes:
    """Return the start of the gap that has this position, or the position if it is in none."""
    return _gap(storage_key, match)[0]


def gap_end(storage_key: bytes, match: bytes) -> bytes:
    """Return the end of the gap that has this position, or the position if it is in none."""
    return _gap(storage_key, match)[1]


def _gap(storage_key: bytes, match: bytes) -> tuple[bytes, bytes]:
    leaf, full = storage_key[:POSITION_BYTES], storage_key[POSITION_BYTES:]
    if not full or groups.covers_all_buckets(match) or groups.matches(full, match):
        return storage_key, storage_key
    prefixes = _matching_prefixes(match)
    at = bisect_right(prefixes, full)
    if at and full.startswith(prefixes[at - 1]):
        return storage_key, storage_key
    start = key_after(prefixes[at - 1]) if at else b""
    return leaf + start, leaf + (prefixes[at] if at < len(prefixes) else _END)


def _matching_prefixes(match: bytes) -> list[bytes]:
    """Return, in order, the prefixes of exactly those full keys that `groups.matches`."""
    if groups.is_grouped(match):
        return [match]
    bucket = groups.bucket_prefix(match)
    if not (name := match[len(bucket) :]):
        return [b"\0" + bucket, match]
    lengths = range(len(name), groups.GROUP_BYTES_MAX + 1)
    return [*(b"\0%b%c%b" % (bucket, length, name) for length in lengths), match]
