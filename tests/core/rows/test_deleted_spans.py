"""The set of spans, compared with a set of keys."""

from __future__ import annotations

import random
from itertools import product

import pytest

from dynamo.core.base.spaces import HINTS, OBJECTS
from dynamo.core.rows import deleted_spans
from dynamo.core.rows.deleted_spans import DeletedSpans
from dynamo.core.values import dvv
from dynamo.storage.memory import MemoryStore
from tests.support.rings.manual.base import ManualRing, value_id

# They include each short key's immediate successor.
KEYS = sorted(bytes(key) for size in (1, 2, 3) for key in product(range(3), repeat=size))


def skipped(spans: DeletedSpans, start: bytes, end: bytes) -> set[bytes]:
    gaps = spans.gaps(start, end)
    assert all(start <= low and high <= end for low, high in gaps if low < high)
    read = {key for low, high in gaps for key in KEYS if low <= key < high}
    return {key for key in KEYS if start <= key < end} - read


@pytest.mark.parametrize("spans_max", [1, 3, 1_024])
def test_spans_cover_only_keys_that_were_added_and_not_written_since(spans_max, monkeypatch):
    monkeypatch.setattr(deleted_spans, "SPANS_MAX", spans_max)
    rng, spans, deleted = random.Random(1), DeletedSpans(), set()
    for _ in range(2_000):
        at = rng.randrange(len(KEYS) - 1)
        if rng.random() < 0.3:
            run = KEYS[at : at + rng.randrange(2, 8)]
            spans.add(run[0], run[-1])
            deleted.update(run[:-1])
        else:
            spans.on_write(KEYS[at])
            deleted.discard(KEYS[at])
        spans.check(MemoryStore())
        start, end = rng.choice(KEYS), rng.choice(KEYS)
        expected = {key for key in deleted if start <= key < end}
        assert skipped(spans, start, end) <= expected
        assert skipped(spans, start, end) == expected or spans_max < len(KEYS)


def test_repeated_writes_of_a_key_split_its_span_once():
    spans = DeletedSpans()
    spans.add(b"a", b"c")
    for key in (b"a", b"b", b"b", b"a"):
        spans.on_write(key)
    assert spans.gaps(b"", b"z") == [(b"", b"a\0"), (b"b", b"b\0"), (b"c", b"z")]


@pytest.mark.parametrize(("key", "kept"), [(b"a", b"cd"), (b"b", b"abcd"), (b"c", b"ab")])
def test_only_the_span_that_covers_a_key_is_forgotten(key, kept):
    spans = DeletedSpans()
    spans.add(b"a", b"b")
    spans.add(b"c", b"d")
    spans.forget(key)
    assert b"".join(spans._edges) == kept


@pytest.mark.parametrize("space", [OBJECTS, HINTS])
def test_the_row_check_fails_if_a_span_has_a_value(space):
    manual_ring = ManualRing()
    node, storage_key = manual_ring.nodes["n1"], manual_ring.storage_key()
    obj = dvv.encode([(b"a" * dvv.ACTOR_BYTES, 1, [(value_id("v"), 0, 1, 0, b"v")])])
    if space == OBJECTS:
        node.replica.merge(manual_ring.partition(), storage_key, obj)
    else:
        node.hints.add(storage_key, "n2", obj, True, 0)
    node.check_rows()
    node.replica.deleted_spans.add(storage_key, storage_key + b"\0")
    with pytest.raises(AssertionError, match="Y11"):
        node.check_rows()
