"""Groups the gets and puts of a step, so that they form few batches.

A get ends a batch of puts, and so does a second put of one key. Requests that are in flight
together are concurrent, so a node may handle them in any order. It still keeps the order of the
requests for each key. They are handled in rounds of gets and then puts, and each request joins the
round after the previous put of its key:

    arrived   put a, get b, put c, get a, put c, put d
    handled   get b, put a, put c, put d | get a, put c

The puts of a round have different keys, and are sorted by their options and then by deadline.

Any other message keeps its position, and no request moves past it. That covers the messages of
peers, and the requests that may concern many keys, such as scans, range reads and watches.
"""

from __future__ import annotations

from typing import Any

from dynamo.core.base import messages as m
from dynamo.core.base.messages import Inbox


def gets_before_puts(inbox: Inbox) -> Inbox:
    """Return the messages in the order in which to handle them."""
    kinds = {type(message) for _, message, _ in inbox}
    if m.Put not in kinds or m.Get not in kinds:
        return inbox
    ordered: Inbox = []
    rounds: list[tuple[Inbox, Inbox]] = []  # the gets, and the puts that follow them
    earliest: dict[bytes, int] = {}  # key -> the round after its latest put
    for incoming in inbox:
        message = incoming[1]
        if type(message) is m.Get or type(message) is m.Put:
            at = earliest.get(message.key, 0)
            if at == len(rounds):
                rounds.append(([], []))
            if type(message) is m.Get:
                rounds[at][0].append(incoming)
            else:
                rounds[at][1].append(incoming)
                earliest[message.key] = at + 1
        else:
            if rounds:
                ordered += _joined(rounds)
                rounds, earliest = [], {}
            ordered.append(incoming)
    return ordered + _joined(rounds)


def _joined(rounds: list[tuple[Inbox, Inbox]]) -> Inbox:
    messages: Inbox = []
    for gets, puts in rounds:
        messages += gets + sorted(puts, key=_batch_order)
    return messages


def _batch_order(incoming: tuple[Any, Any, int]) -> tuple[int, int, int]:
    _, put, sent_at_ms = incoming
    return put.mode, put.flags, sent_at_ms + put.timeout_ms
