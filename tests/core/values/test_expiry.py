"""The expiry that a rewrite inherits."""

from __future__ import annotations

import pytest

from dynamo.core.base.messages import KEEP_TTL
from dynamo.core.values import dvv
from dynamo.core.values.expiry import with_expiry

ACTOR, NOW_MS, TTL_MS = b"a" * 12, 1_000, 500


@pytest.mark.parametrize("stored_expiry_ms", [NOW_MS + 1, NOW_MS + 60_000])
def test_a_lagging_coordinator_does_not_pass_on_a_superseded_expiry(stored_expiry_ms: int) -> None:
    stored = b"1" * 16, dvv.KNOWN_TTL, 1, stored_expiry_ms, b"\0old"
    clock = [(ACTOR, 1, [stored])]

    def expiry(read_up_to: int, sent_expiry_ms: int) -> int:
        value = b"2" * 16, 0, NOW_MS, sent_expiry_ms, b"\0new"
        return with_expiry(value, KEEP_TTL, clock, {ACTOR: read_up_to}, [stored], 0)[dvv.EXPIRES_MS]

    assert expiry(1, NOW_MS + TTL_MS) == stored_expiry_ms
    assert expiry(2, NOW_MS + TTL_MS) == NOW_MS + TTL_MS
    assert expiry(2, 0) == stored_expiry_ms  # the client has sent nothing better
