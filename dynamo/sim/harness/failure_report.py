"""The history of one key in a simulated ring, shown when a test fails.

It lists client calls with their values and results, interleaved with faults. It then shows the
messages between nodes and each replica's final state, from `timeline`.
"""

from __future__ import annotations

from typing import Any

from dynamo.client.calls.changes import describe_update
from dynamo.client.calls.responses import merge_crdt_siblings
from dynamo.client.encoding.codec import Coder
from dynamo.client.errors import CodecError
from dynamo.client.protocol import outcomes
from dynamo.client.protocol.op import Op
from dynamo.core.base import groups
from dynamo.core.base import messages as m
from dynamo.core.cluster.ring import full_key
from dynamo.sim.runs.application_ring import SimulatedCluster
from dynamo.sim.runs.timeline import tell
from dynamo.sim.runs.timeline_text import KNOWN, NAMES, describe_fault

HEAD = "dynamo: "
SHOWN_EVENTS = {
    "fault": "",
    "killed": "killed",
    "start": "started",
    "wiped": "lost its disk",
    "taken back": "was restored from an old disk image",
}
WIDTH_MAX = 110
MESSAGE_LINES = 25

_coder = Coder("auto")


def full(bucket: str, key: str | bytes) -> bytes:
    """Return the full key, which includes the bucket name."""
    return full_key(bucket.encode(), key.encode() if isinstance(key, str) else key)


def subject(ring: SimulatedCluster, error: BaseException) -> bytes:
    """Return the exception's key, or else the most recently requested key."""
    named = getattr(error, "key", None)
    keys = [op.key for _, _, op, _ in reversed(ring.calls) if op.kind in (m.Get, m.Put)]
    for key in keys:
        if named is not None and outcomes.shown_key(key) == named:
            return key
    return keys[0] if keys else b""


def of_key(ring: SimulatedCluster, key: bytes, last: int) -> str:
    """Return the history of a full key, oldest event first."""
    bucket = groups.split(key).bucket
    lines = [
        (at_ms, _ended(name, op) if ended else _begun(name, op))
        for at_ms, name, op, ended in ring.calls
        if op.key == key and op.kind in (m.Get, m.Put)
    ]
    lines += [
        (at_ms, _event(rest))
        for at_ms, *rest in ring.world.log
        if at_ms and rest[0] in SHOWN_EVENTS
    ]
    lines.sort(key=lambda line: line[0])
    return "\n".join(
        [
            f"the history of {outcomes.shown_key(key)!r} in bucket {bucket.decode()!r}, "
            "in ms of virtual time:",
            *[f"{at_ms:7} {_short(text)}" for at_ms, text in lines[-last:]],
            "messages between nodes:",
            *map(_short, _node_messages(ring, key)),
        ]
    )


def _node_messages(ring: SimulatedCluster, key: bytes) -> list[str]:
    """Return the latest messages about a key, and the state of its replicas."""
    _, *lines = tell(ring.world, key, MESSAGE_LINES).splitlines()
    # The calls above already show this.
    known = lines.index(KNOWN) if KNOWN in lines else len(lines)
    names = [line for line in lines[known:] if line.startswith(NAMES)]
    return [*lines[:known], *names]


def value_of(payload: bytes) -> Any:
    """Decode a payload. Pickled values and those of custom codecs stay bytes."""
    try:
        return _coder.decode("", payload)
    except CodecError:
        return payload


def _begun(name: str, op: Op) -> str:
    if op.kind == m.Get:
        return f"{name}: get"
    if op.flags & m.DELETE:
        return f"{name}: delete ..."
    if op.flags & m.UPDATE:
        return f"{name}: {'; '.join(describe_update(op.params.payload))} ..."
    how = {m.BLIND: " with context=None", m.AUTO: "", m.CAUSAL: " after a read"}[op.mode]
    if op.flags & m.IF_SAME:
        how = " after a read"
    elif op.flags & m.UNREAD:
        how = " keeping unread siblings"
    return f"{name}: put {value_of(op.params.payload)!r}{how} ..."


def _ended(name: str, op: Op) -> str:
    what = "get" if op.kind == m.Get else "delete" if op.flags & m.DELETE else "put"
    if op.response is None:
        error = op.error
        maybe = ", maybe applied" if op.maybe_applied else ""
        return f"{name}: {what} -> {type(error).__name__}{maybe}"
    values = [value_of(value[m.VALUE_PAYLOAD]) for value in merge_crdt_siblings(op.response.values)]
    if isinstance(op.response, m.GetOk):
        shown = " and ".join(map(repr, values)) if values else "nothing"
        return f"{name}: get -> {shown}"
    if isinstance(op.response, m.Conflict):
        return f"{name}: {what} -> conflicts with {' and '.join(map(repr, values))}"
    suffix = f", with the siblings {' and '.join(map(repr, values))}" if values else ""
    return f"{name}: {what} -> ok{suffix}"


def _event(rest: list[Any]) -> str:
    what, *more = rest
    if what != "fault":
        return f"     {more[0]} {SHOWN_EVENTS[what]}"
    if len(more) >= 6:  # a fault that the seed has drawn
        return f"     {describe_fault(what, more)[1]}"
    kind, host, _, groups = (*more, 0, 0, 0)[:4]
    return f"     {kind} {_sides(groups) if groups else host or ''}".rstrip()


def _sides(groups: Any) -> str:
    return " | ".join(" ".join(group) for group in groups)


def _short(text: str) -> str:
    return text if len(text) <= WIDTH_MAX else text[: WIDTH_MAX - 3] + "..."
