"""Which parts of an outdated or corrupt row or hint are quarantined, and which stay in service."""

from __future__ import annotations

import pytest

from dynamo.core.base.spaces import ASIDE, CORRUPT, HINTS, OBJECTS
from dynamo.core.rows.quarantine import clock_of, split_outdated
from dynamo.core.values import dvv
from tests.support.rings.manual.base import ManualRing, value_id

A, B = b"a" * dvv.ACTOR_BYTES, b"b" * dvv.ACTOR_BYTES


def value(name: str) -> dvv.Value:
    return value_id(name), 0, 1, 0, name.encode()


OLD, RECENT = (A, 1, [value("old")]), (B, 1, [value("recent")])


def is_of_b(entry: dvv.Entry) -> bool:
    return entry[dvv.ACTOR] == B


def test_the_part_in_service_supersedes_only_what_the_whole_row_superseded():
    quarantined = (A, 3, [value("third"), value("second")])
    kept, outdated = split_outdated([quarantined, RECENT], is_of_b)
    assert outdated == [quarantined]

    other_replica = [(A, 3, [value("third"), value("second"), value("first")])]
    assert dvv.merge(other_replica, kept) == [quarantined, RECENT]


@pytest.mark.parametrize(("kept", "outdated"), [([RECENT], []), ([RECENT], [OLD]), ([], [OLD])])
def test_a_hint_keeps_its_recent_values_and_is_counted_if_others_are_quarantined(kept, outdated):
    """Without the count, the node would not report the quarantined keys."""
    manual_ring = ManualRing()
    hints, storage_key = manual_ring.nodes["n1"].hints, manual_ring.storage_key()
    hints.add(storage_key, "n2", dvv.encode(outdated + kept), True, 0)
    assert hints.quarantine(storage_key, is_of_b) == len(outdated)
    assert dvv.decode(hints.peek(storage_key)) == kept
    assert (
        clock_of(storage_key, manual_ring.stores["n1"].get(ASIDE, storage_key) or b"") == outdated
    )


def test_a_row_is_not_quarantined_for_an_entry_without_values():
    clock = [(A, 1, []), RECENT]
    assert split_outdated(clock, is_of_b) == (clock, [])


def test_every_outdated_hint_of_a_partition_is_quarantined_and_no_other():
    manual_ring = ManualRing(partitions=2)
    node = manual_ring.nodes["n1"]
    keys = sorted(
        manual_ring.storage_key(f"k{n}") for n in range(30) if manual_ring.partition(f"k{n}") == 0
    )
    marker, recent, with_row, marker_without_row, old = keys[:5]
    elsewhere = next(
        manual_ring.storage_key(f"k{n}") for n in range(30) if manual_ring.partition(f"k{n}")
    )
    for key in marker, with_row:
        node.replica.merge(0, key, dvv.encode([RECENT]))
    for key in marker, marker_without_row:
        node.hints.add_own(key, "n2", 0)
    for key, entry in (recent, RECENT), (with_row, OLD), (old, OLD), (elsewhere, OLD):
        node.hints.add(key, "n2", dvv.encode([entry]), True, 0)

    node.components.marks._outdated.add(0, is_of_b)
    assert node.components.marks._outdated.advance() == [0]
    assert node.events[-1] == ("set aside", 0, 0, 3)
    assert [key for key, _ in manual_ring.stores["n1"].scan(HINTS)] == [marker, recent, elsewhere]
    assert [key for key, _ in manual_ring.stores["n1"].scan(ASIDE)] == [with_row, old]


def test_a_corrupt_row_is_quarantined_and_has_no_record():
    manual_ring = ManualRing(1)
    manual_ring.put("n1")
    store, storage_key = manual_ring.stores["n1"], manual_ring.storage_key()
    corrupt = manual_ring.record("n1")[:-1] + b"?"
    store.put(OBJECTS, storage_key, corrupt)
    assert manual_ring.nodes["n1"].replica.record(storage_key) == b""
    assert store.get(CORRUPT, storage_key) == corrupt
