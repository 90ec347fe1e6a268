"""The later forms of one value merge in any order (D2), and kept tags never hide a put."""

import random
from itertools import permutations

import pytest

from dynamo.core.values import crdt, dvv, resent_updates
from dynamo.core.values.causal_context import RESENT
from dynamo.core.values.touches import touch
from dynamo.core.values.visible import visible_values

A, B = b"a" * 12, b"b" * 12
TAGGED_STATE = crdt.encode(crdt.CrdtState(crdt.SET, {A: 1}, frozenset({(RESENT, 1, 7)})))


def changed(rng: random.Random, clock: dvv.Clock) -> dvv.Clock:
    """Apply some touches and releases, as on one side of a network partition."""
    for _ in range(rng.randrange(4)):
        wall_ms = rng.randrange(10, 14)
        if rng.random() < 0.3:
            clock = dvv.release(clock, wall_ms, *rng.choice([(), (resent_updates.tags_of,)]))
        elif visible := visible_values(clock, False, wall_ms):
            flags, expires_ms = rng.choice((0, dvv.KNOWN_TTL)), rng.choice((0, 12, 13, 99))
            clock = touch(clock, visible, (b"t" * 16, flags, wall_ms, expires_ms, b""))
    return clock


@pytest.mark.parametrize(("flags", "payload"), [(dvv.PLAIN, b"\0v"), (dvv.CRDT, TAGGED_STATE)])
def test_forms_merge_in_any_order_and_a_delete_removes_all(flags, payload):
    rng, row = random.Random(1), [(A, 1, [(b"p" * 16, flags, 10, 12, payload)])]
    deleted, _ = dvv.put(row, {A: 1}, B, (b"d" * 16, dvv.TOMBSTONE, 10, 0, b""))
    results = set()
    for _ in range(500):
        rows = [changed(rng, row) for _ in range(3)]
        (merged,) = {dvv.encode(dvv.merge(dvv.merge(a, b), c)) for a, b, c in permutations(rows)}
        results.add(merged)
        assert visible_values(dvv.merge(dvv.decode(merged), deleted), False, 0) == []
    assert len(results) > 20


def test_a_put_beside_a_kept_tombstone_wins_under_last_write_wins():
    row = [(A, 2, [(b"d" * 16, dvv.TOMBSTONE, 50, 0, TAGGED_STATE)])]
    kept = resent_updates.values_to_keep(row, 50, keeps_deletes=True)
    context, value = resent_updates.beside(kept, {A: 2}, (b"p" * 16, 0, 50, 0, b"\0v"))
    row, _ = dvv.put(row, context, B, value)
    assert (len(dvv.values_of(row)), visible_values(row, True, 50)) == (2, [value])
    assert resent_updates.values_to_keep(row, 31 * 86_400_000, keeps_deletes=True) == []
