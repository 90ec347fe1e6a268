"""Stage and commit membership changes on a manually stepped ring."""

from __future__ import annotations

from typing import Any

import msgspec

from dynamo.core.base import messages as m
from tests.support.rings.manual.base import ManualRing


def change(hand: ManualRing, via: str, what: str, /, **body: Any) -> tuple[int, dict[str, Any]]:
    message = m.Change(7, 1_000, what, msgspec.json.encode(body))
    outbox = hand.nodes[via].step(hand.now, [(b"operator", message, hand.now)], 5_000)
    replies = [answer for to, answer in outbox if to == b"operator"]
    assert [(type(answer), answer.req) for answer in replies] == [(m.Changed, 7)]
    return replies[0].done, msgspec.json.decode(replies[0].body)


def done(hand: ManualRing, via: str, what: str, /, **body: Any) -> dict[str, Any]:
    ok, answer = change(hand, via, what, **body)
    assert ok == 1, answer
    return answer


def stage(hand: ManualRing, via: str, verb: str, node: str, **more: Any) -> dict[str, Any]:
    return done(hand, via, "stage", verb=verb, node=node, **more)


def commit(hand: ManualRing, via: str) -> dict[str, Any]:
    return done(hand, via, "commit", plan=done(hand, via, "plan")["plan"])
