"""The messages that stand for several individual ones (see `batches` and `id_lookup`)."""

from __future__ import annotations

from collections.abc import Iterable

from dynamo.core.base import messages as m


def replicate_of(row: m.BatchRow, timeout_ms: int) -> m.Replicate:
    """Return the message that a row of a batch stands for."""
    req, key, ver, phase, actor, superseded, obj = row
    return m.Replicate(
        req=req,
        timeout_ms=timeout_ms,
        key=key,
        ver=ver,
        phase=phase,
        home="",
        needed=1,
        durable=0,
        actor=actor,
        dead=superseded,
        obj=obj,
    )


def plain_ack(req: int) -> m.ReplicateOk:
    """Return the response of a replica whose row is now exactly the object that it received."""
    return m.ReplicateOk(req=req, status=m.STORED, seen=0, obj=b"")


def lookup_of(row: m.LookupRow, timeout_ms: int) -> m.AskIdUnlessSame:
    """Return the message that a row of a batch of lookups stands for."""
    req, key, ver, phase, put_id, check = row
    return m.AskIdUnlessSame(
        req=req, timeout_ms=timeout_ms, key=key, ver=ver, phase=phase, put_id=put_id, check=check
    )


def same_row(req: int) -> m.IdIs:
    """Return the response of a synced replica that has nothing to add to a lookup."""
    return m.IdIs(req=req, known=0, obj=b"")


def expand(message: m.Message) -> list[m.Message]:
    """Return the individual messages that any message stands for."""
    if type(message) is m.ReplicateBatch:
        return [replicate_of(row, message.timeout_ms) for row in message.rows]
    if type(message) is m.BatchOk:
        return [plain_ack(req) for req in message.reqs]
    if type(message) is m.LookupBatch:
        return [lookup_of(row, message.timeout_ms) for row in message.rows]
    if type(message) is m.SameRows:
        return [same_row(req) for req in message.reqs]
    return [message]


def count_messages(messages: Iterable[m.Message]) -> int:
    """Return the number of individual messages, which is the measure of a node's work."""
    count = 0
    for message in messages:
        if type(message) is m.ReplicateBatch:
            count += len(message.rows)
        else:
            count += len(message.reqs) if type(message) is m.BatchOk else 1
    return count
