"""Which messages are large, meaning that one of their values or rows exceeds `LARGE_BYTES`.

Between nodes, they are sent in chunks (see `streams`). To a client, they follow an IN_PROGRESS in a
frame of its own, so that the client does not ask another node for the same value meanwhile.

A frame of many smaller values is announced too. On a slow link, a bulk call could otherwise not
tell its transfer from a node that has stopped responding.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import Any

from dynamo.core.base import messages as m
from dynamo.core.base.messages import Message

LARGE_BYTES = 200_000
ANNOUNCED_BYTES = 32_000  # of several responses; a quarter of a second at 1 Mbit/s
PREVIEW_BYTES = 100  # what a CONFLICT contains of a value that the client does not use
SLOW_LINK_BYTES_PER_MS = 1_000  # assumed for a client's link, whose progress is not known
# A transfer or put that has made progress has stalled after this many replica timeouts without any.
STALL_TIMEOUTS = 3


def _obj_bytes(message: Any) -> int:
    return len(message.obj)


def _largest_row_bytes(message: Any) -> int:
    return max([len(obj) for _, obj in message.objs], default=0)


# The kinds of peer messages that can be large, each with a function that returns its size.
PEER_SIZES: dict[type[Message], Callable[[Any], int]] = {
    m.Replicate: _obj_bytes,
    m.ReplicateOk: _obj_bytes,
    m.Fetched: _obj_bytes,
    m.IdIs: _obj_bytes,
    m.KeysAre: _largest_row_bytes,
    m.Offer: _largest_row_bytes,
    m.Forward: lambda message: len(message.request),
    m.Forwarded: lambda message: len(message.answer),
}


def value_bytes(message: Message) -> int:
    """The size of the values in a client's request, or in the response to one."""
    if isinstance(message, m.WithValues):
        return sum([len(value[m.VALUE_PAYLOAD]) for value in message.values])
    return len(message.value) if isinstance(message, m.Put) else 0


def announcements(responses: Iterable[Message]) -> list[Message]:
    """Return the messages to send to a client before these, if they take long to arrive."""
    batch = [(x.req, value_bytes(x)) for x in responses if isinstance(x, m.WithValues)]
    total = sum([size for _, size in batch])
    announced = [req for req, size in batch if size > LARGE_BYTES]
    if not announced and len(batch) > 1 and total > ANNOUNCED_BYTES:
        announced = [max(batch, key=lambda response: response[1])[0]]
    return [m.InProgress(req, total // SLOW_LINK_BYTES_PER_MS) for req in announced]
