"""A rewrite is stored beside newer values, unless it could bring back a deleted one."""

from __future__ import annotations

import pytest

from dynamo.core.values import dvv
from dynamo.core.values.intents import Action, Intent
from dynamo.core.values.rewrites import may_add_sibling

A, B = b"a" * 12, b"b" * 12
READ_MS = 1_000


@pytest.mark.parametrize(("flags", "is_allowed"), [(0, True), (dvv.TOMBSTONE, False)])
def test_a_rewrite_is_not_stored_beside_an_unseen_delete(flags: int, is_allowed: bool) -> None:
    """The delete has replaced an older sibling, whose contents the rewrite has merged."""
    newest_read = (b"1" * 16, 0, READ_MS, 0, b"\0read")
    unseen = (b"2" * 16, flags, READ_MS + 1, 0, b"" if flags else b"\0newer")
    clock = [(A, 1, [newest_read]), (B, 2, [unseen])]
    intent = Intent(Action.REWRITE, read_ms=READ_MS)
    assert may_add_sibling(intent, clock, {A: 1, B: 1}) == is_allowed
