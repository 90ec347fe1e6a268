"""Repeats a read until it includes a version that a session or a watch has already seen.

Tombstones are eventually purged (see `core.tombstones`), after which a replica responds as if the
key never existed. If all replicas look stale, the client therefore asks every node for its row and
hint. If none has the required version, one final read is accepted whatever it returns: a hint that
was in flight during the check has arrived by then.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import NamedTuple

import msgspec

from dynamo.client.calls.batch import Flow
from dynamo.client.errors import StaleRead
from dynamo.client.protocol.op import PAUSE, Op
from dynamo.client.protocol.outcomes import shown_key
from dynamo.core.base import messages as m
from dynamo.core.values.context import peek
from dynamo.core.values.dvv import Context as Versions

PAUSE_MS_MIN, PAUSE_MS_MAX = 4, 128

Lacks = Callable[[Versions], bool]  # whether a version vector is too old


class Fresh(NamedTuple):
    """An acceptable read. With `purged`, no node holds the required version any longer."""

    op: Op
    purged: bool = False


def at_least(lacks: Lacks, op: Op, reader: str, check_until_ms: int = 0) -> Flow[Fresh]:
    """Return the successful get `op` if it is recent enough, or retry it until its deadline.

    While nodes keep responding, a purge check may continue past that deadline until
    `check_until_ms`. Raises StaleRead, whose message names the kind of `reader`.
    """
    if not lacks(peek(op.answer.context)):
        return Fresh(op)
    full, tries = op.key, op.tries
    began_ms, now_ms, until_ms = op.started_ms, op.ended_ms, op.deadline_ms
    check_until_ms = max(check_until_ms, until_ms)
    as_asked, all_owners = op.tail, (m.ALL, m.ALL, 0)
    tail, pause_ms = all_owners, PAUSE_MS_MIN
    while now_ms + pause_ms < until_ms:
        # A replica that is down may never respond.
        patience_ms = max(pause_ms, (until_ms - now_ms) // 4)
        op = Op(m.Get, full, now_ms + patience_ms, tail, tries=tries)
        yield op
        if op.answer is not None:
            if not lacks(peek(op.answer.context)):
                return Fresh(op)
            if tail is all_owners:
                op, purged = yield from _check_purge(lacks, op, patience_ms, check_until_ms)
                if purged:
                    return Fresh(op, purged=True)
        tail = as_asked if tail is all_owners else all_owners
        pause = Op(PAUSE, b"", op.ended_ms + pause_ms, ())
        yield pause
        now_ms = pause.ended_ms
        pause_ms = min(2 * pause_ms, PAUSE_MS_MAX)
    raise StaleRead(
        f"{shown_key(full)!r} is older than this {reader}'s version after "
        f"{until_ms - began_ms:,} ms: the nodes with the newer version are unreachable",
        op="get",
        key=shown_key(full),
        elapsed=(now_ms - began_ms) / 1000,
        hint=f"Try again later, or read without the {reader} to accept stale data",
    )


def _check_purge(lacks: Lacks, read: Op, patience_ms: int, until_ms: int) -> Flow[Fresh]:
    """Repeat `read` if no node holds what the reader has seen, as a row or as a hint.

    Otherwise, or if a node is silent for `patience_ms`, return the last request without `purged`.
    """

    def next_deadline(previous: Op) -> int:
        return min(previous.ended_ms + patience_ms, until_ms)

    op = ring = Op(m.Ring, b"", next_deadline(read), (0,))
    yield ring
    if ring.answer is None:
        return Fresh(op)
    known: Versions = {}
    for name, *_ in ring.answer.members:
        op = Op(m.Status, b"", next_deadline(op), (f"key {read.key.hex()}",), pin=name, tries=1)
        yield op
        if op.answer is None:
            return Fresh(op)
        held = msgspec.json.decode(op.answer.body)
        if held.get("corrupt", True):
            return Fresh(op)
        for rows in (held["row"], (held["hint"] or {}).get("obj")):
            for entry in rows["entries"] if rows else ():
                actor = bytes.fromhex(entry["actor"])
                known[actor] = max(known.get(actor, 0), entry["n"])
    if not lacks(known):
        return Fresh(op)
    op = Op(m.Get, read.key, next_deadline(op), read.tail, tries=read.tries)
    yield op
    return Fresh(op, purged=op.answer is not None)
