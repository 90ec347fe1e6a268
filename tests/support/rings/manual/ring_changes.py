"""Stage and commit membership changes on a manually stepped ring."""

from __future__ import annotations

from typing import Any

import msgspec

from dynamo.core.base import messages as m
from tests.support.rings.manual.base import ManualRing


def change(
    manual_ring: ManualRing, via: str, what: str, /, **body: Any
) -> tuple[int, dict[str, Any]]:
    message = m.Change(7, 1_000, what, msgspec.json.encode(body))
    outbox = manual_ring.nodes[via].step(
        manual_ring.now, [(b"operator", message, manual_ring.now)], 5_000
    )
    replies = [answer for to, answer in outbox if to == b"operator"]
    assert [(type(answer), answer.req) for answer in replies] == [(m.Changed, 7)]
    return replies[0].done, msgspec.json.decode(replies[0].body)


def done(manual_ring: ManualRing, via: str, what: str, /, **body: Any) -> dict[str, Any]:
    ok, answer = change(manual_ring, via, what, **body)
    assert ok == 1, answer
    return answer


def stage(manual_ring: ManualRing, via: str, verb: str, node: str, **more: Any) -> dict[str, Any]:
    return done(manual_ring, via, "stage", verb=verb, node=node, **more)


def commit(manual_ring: ManualRing, via: str) -> dict[str, Any]:
    return done(manual_ring, via, "commit", plan=done(manual_ring, via, "plan")["plan"])
