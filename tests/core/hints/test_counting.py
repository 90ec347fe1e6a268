"""A node counts a slice of its hints at startup, and the others in the background (H4)."""

from __future__ import annotations

import random

import pytest

from dynamo.core.base.spaces import CORRUPT, HINTS
from dynamo.core.hints import hints as hints_module
from dynamo.core.hints.hints import Hints
from dynamo.core.values import dvv
from tests.support.rings.manual.base import ManualRing
from tests.support.rings.manual.hints import away, balanced

KEYS = 40
OBJECT = dvv.encode([(bytes(dvv.ACTOR_BYTES), 1, [(b"%16d" % 1, 0, 0, 0, b"v")])])


@pytest.fixture
def restarted(monkeypatch) -> tuple[ManualRing, str, str, list[bytes]]:
    """Return a ring, a replica that is down, its restarted fallback node and the hinted keys."""
    monkeypatch.setattr(hints_module, "COUNT_ROWS", 4)
    manual_ring, hint_target, spare = away()
    keys = [key for key in map(str, range(400)) if spare not in manual_ring.owners(key)][:KEYS]
    for key in keys:
        manual_ring.put(
            next(x for x in manual_ring.owners(key) if x != hint_target), key, key=key, ms=4
        )
    assert manual_ring.hints(spare) == KEYS
    manual_ring.kill(spare)
    manual_ring.start(spare)
    return manual_ring, hint_target, spare, sorted(map(manual_ring.storage_key, keys))


def finish_count(hints: Hints) -> None:
    while hints.uncounted:
        hints.count_slice()


@pytest.mark.invariant("H4")
def test_startup_counts_one_slice_and_the_rest_is_delivered_later(restarted):
    manual_ring, hint_target, spare, _ = restarted
    hints = manual_ring.nodes[spare].hints
    assert hints.counts() == {hint_target: 4}
    manual_ring.start(hint_target)
    manual_ring.run(200)
    assert hints.empty
    assert manual_ring.nodes[spare].stats["hints_delivered"] == KEYS
    assert balanced(manual_ring, spare)


def test_a_slice_of_the_count_is_limited_in_bytes(restarted, monkeypatch):
    manual_ring, hint_target, spare, _ = restarted
    monkeypatch.setattr(hints_module, "COUNT_BYTES", 1)
    manual_ring.kill(spare)
    assert manual_ring.start(spare).hints.counts() == {hint_target: 1}


@pytest.mark.invariant("H4")
def test_a_node_with_uncounted_hints_never_reports_that_it_has_none(restarted):
    manual_ring, hint_target, spare, keys = restarted
    node = manual_ring.nodes[spare]
    for key in keys[:4]:
        node.hints.mark_delivered(hint_target, key, node.hints.row(key))
    assert not node.hints.pending
    assert not node.hints.empty
    assert node.hints.has_pending(int.from_bytes(keys[-1][:2], "big"))
    assert node.components.inspection.roots()["owed"][hint_target]
    assert node.components.inspection.status()["hints_uncounted"]


def test_a_corrupt_hint_that_was_never_counted_schedules_anti_entropy(restarted):
    manual_ring, hint_target, spare, keys = restarted
    hints, store = manual_ring.nodes[spare].hints, manual_ring.stores[spare]
    store.put(HINTS, keys[-1], bytes(20))
    finish_count(hints)
    assert hints.counts() == {hint_target: KEYS - 1}
    assert hint_target in hints.needs_repair
    assert store.get(CORRUPT, keys[-1]) == bytes(20)


@pytest.mark.parametrize("seed", range(3))
def test_changes_during_the_count_keep_it_exact(restarted, seed):
    manual_ring, hint_target, spare, keys = restarted
    node, store, rng = manual_ring.nodes[spare], manual_ring.stores[spare], random.Random(seed)
    hints = node.hints
    for key in rng.choices(keys, k=300):
        action, row = rng.randrange(12), hints.row(key)
        if action == 0 and hints.uncounted:
            hints.count_slice()
        elif action < 6 or row is None:
            hints.add(key, rng.choice((hint_target, "other")), OBJECT, True, 0)
        elif action < 10:
            hints.mark_delivered(rng.choice(row.hint_targets), key, row)
        elif action == 10:
            store.put(HINTS, key, bytes(20))
            assert hints.row(key) is None
        else:
            store.delete(HINTS, key)
            hints.handle_lost_range(key, key + b"\0")
        hints.check()
    finish_count(hints)
    hints.check()
    ended = node.stats["hints_delivered"] + node.stats["hints_lost"]
    assert node.stats["hints_created"] == ended + sum(hints.counts().values())
