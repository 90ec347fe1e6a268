"""The gaps around the keys that a scan can match (X3)."""

import random

import pytest

from dynamo.core.base import groups
from dynamo.core.base.scan_positions import gap_end, gap_start

LEAF = b"\0\1\0\2"
WORDS = [b"a", b"ab", b"abc", b"b", b"secret", b"\0", b"a\xff", b"\xff", b"\xff\xff", b"a" * 255]
KEYS = sorted(
    LEAF + full
    for bucket in (b"b", b"c", b"bb", b"\xff")
    for word in WORDS
    for full in (groups.full_key(bucket, word), groups.prefix(bucket, word) + b"\x30key")
)
MATCHES = [
    *(groups.full_key(bucket, word) for bucket in (b"b", b"\xff") for word in [b"", *WORDS]),
    groups.prefix(b"b", b"ab"),
    groups.prefix(b"b", b"ab") + b"\x30z",
    b"\2b",
    b"",
]


@pytest.mark.parametrize("match", MATCHES, ids=lambda match: match[:8].hex())
def test_a_gap_has_its_key_and_no_match(match):
    matching = [key for key in KEYS if groups.matches(key[4:], match)]
    for key in KEYS:
        start, end = gap_start(key, match), gap_end(key, match)
        if key in matching:
            assert start == key == end
        else:
            assert start <= key < end
            assert not [other for other in matching if start <= other < end]
            assert gap_end(start + b"\0", match) == end, "the next page passes the whole gap"


def test_the_start_of_a_gap_does_not_depend_on_the_key_in_it():
    rng, match = random.Random(1), groups.full_key(b"shop", b"cart:")
    keys = [LEAF + groups.full_key(b"shop", b"private:" + rng.randbytes(8)) for _ in range(50)]
    assert {gap_start(key, match) for key in keys} == {LEAF + groups.full_key(b"shop", b"cart;")}
