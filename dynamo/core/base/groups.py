"""The keys of ordered groups.

    plain full key   bucket length u8 | bucket | key
    group prefix     0x00 | bucket length u8 | bucket | group length u8 | group
    group full key   group prefix | sort key (see `sort_keys`)

A bucket name is never empty, so no plain key starts with 0. Only the group prefix is hashed, which
makes a group one sorted range of one Merkle leaf. The key itself selects this placement: a bucket
property would spread by gossip, and nodes would disagree in the meantime.
"""

from __future__ import annotations

from typing import Final, NamedTuple

from dynamo.core.base import sort_keys

BUCKET_BYTES_MAX: Final = 128
GROUP_BYTES_MAX: Final = 255
GROUP_ROWS_SUPPORTED: Final = 10_000  # not enforced; `dynamo doctor` reports larger groups
ANY_BUCKET: Final = b"\xff"  # in a match, in place of a bucket: no name is that long


class Parts(NamedTuple):
    """A parsed full key. `group` is b"" for a plain key; otherwise `key` is an encoded sort key."""

    bucket: bytes
    group: bytes
    key: bytes


def full_key(bucket: bytes, key: bytes) -> bytes:
    """Bucket and key as one byte string; bucket 1..128 bytes."""
    return b"%c%b%b" % (len(bucket), bucket, key)


def prefix(bucket: bytes, group: bytes) -> bytes:
    """Return the bytes with which every full key of a group starts."""
    return b"\0%c%b%c%b" % (len(bucket), bucket, len(group), group)


def is_grouped(full: bytes) -> bool:
    """Return whether a full key, or the start of one, belongs to a group."""
    return full[:1] == b"\0"


def prefix_of(full: bytes) -> bytes:
    """Return the group prefix of a grouped key. A truncated key is returned as it is."""
    if len(full) < 2 or len(full) <= 2 + full[1]:
        return full
    at = 2 + full[1]
    return full[: at + 1 + full[at]]


def split(full: bytes) -> Parts:
    """Split a full key or a group prefix, without validating it."""
    if not is_grouped(full) or len(full) < 2:
        end = 1 + full[0] if full else 0
        return Parts(full[1:end], b"", full[end:])
    at, end = 2 + full[1], len(prefix_of(full))
    return Parts(full[2:at], full[at + 1 : end], full[end:])


def is_prefix(head: bytes) -> bool:
    """Return whether `head` is exactly the prefix of a group."""
    bucket, group, _ = split(head)
    return 0 < len(bucket) <= BUCKET_BYTES_MAX and bool(group) and head == prefix(bucket, group)


def is_key(full: bytes) -> bool:
    """Return whether `full` is a group prefix followed by a valid sort key."""
    head = prefix_of(full)
    return is_prefix(head) and sort_keys.is_valid(full[len(head) :])


def key_bytes(full: bytes) -> int:
    """Return the size to which `key_bytes_max` applies: that of the key or the sort key."""
    return len(full) - 1 - (len(prefix_of(full)) if is_grouped(full) else full[0])


def as_plain(full: bytes) -> bytes:
    """Replace a grouped key by the plain key with its group's name. Other keys are unchanged.

    The key prefixes of scans and access rights are compared with this form.
    """
    if not is_grouped(full):
        return full
    bucket, group, _ = split(full)
    # Without a group name, the bucket name may be truncated, and so stand for other buckets.
    return full_key(bucket, group) if group else full


def matches(full: bytes, match: bytes) -> bool:
    """Return whether a scan for `match`, which is a full-key prefix, includes this key.

    ANY_BUCKET followed by a key prefix matches in every bucket.
    """
    if match[:1] == ANY_BUCKET:
        return split(as_plain(full)).key.startswith(match[1:])
    return full.startswith(match) or (is_grouped(full) and as_plain(full).startswith(match))


def in_all_buckets(key_prefix: bytes) -> bytes:
    """Return the match for a key prefix in every bucket."""
    return key_prefix and ANY_BUCKET + key_prefix


def covers_all_buckets(match: bytes) -> bool:
    """Return whether a match names no bucket."""
    return match[:1] in (b"", ANY_BUCKET)


def prefixes_of_matches(match: bytes) -> tuple[bytes, ...]:
    """Return prefixes, one of which begins every full key that `matches`."""
    if covers_all_buckets(match):
        return (b"",)
    return (match,) if is_grouped(match) else (match, b"\0" + bucket_prefix(match))


def label(full: bytes) -> str:
    """Name a key without its bucket, for reports: KEY, or GROUP/KEY."""
    _, group, key = split(full)
    if group and sort_keys.is_valid(key):
        return f"{group.decode(errors='replace')}/{sort_keys.decode(key)!s}"
    return (group or key).decode(errors="replace")


def bucket_prefix(full: bytes) -> bytes:
    """Return what a valid full key shares with its bucket's other plain, or grouped, keys."""
    return full[: 1 + (full[0] or 1 + full[1])]
