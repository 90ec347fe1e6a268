"""What a reader sees under last write wins, if the row still holds a superseded put (D5)."""

from __future__ import annotations

import pytest

from dynamo.core.values import dvv
from dynamo.core.values.last_write_wins import visible_values
from tests.support.rings.manual.base import value_id

RESENT = (value_id("resent"), 0, 30, 0, b"resent")
SUCCESSOR = (value_id("successor"), 0, 20, 0, b"successor")
TOMBSTONE = (value_id("delete"), dvv.TOMBSTONE, 20, 0, b"")
OLDER = (value_id("older"), 0, 10, 0, b"older")


@pytest.mark.parametrize(
    ("others", "visible"),
    [
        ([SUCCESSOR], [SUCCESSOR]),
        ([SUCCESSOR, OLDER], [SUCCESSOR]),
        ([TOMBSTONE], []),
        ([TOMBSTONE, OLDER], []),
    ],
)
def test_a_superseded_put_stays_hidden_despite_the_highest_timestamp(others, visible):
    clock = [(b"A" * dvv.ACTOR_BYTES, 1, [RESENT]), (b"B" * dvv.ACTOR_BYTES, 3, others)]
    assert visible_values(clock, 100) == [RESENT]
    assert visible_values(clock, 100, {value_id("resent")}) == visible
