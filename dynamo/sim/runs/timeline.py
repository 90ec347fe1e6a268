"""Renders the events that affected one key as a readable timeline.

    The replicas of k1 are n1, n2 and n3. The violation was detected at 700 ms.
      495  c3 to n1      puts c3.3, replacing c2.5
      496  n1 to n2, n3  stores c3.3 as version A2, and replicates: c3.3 (A2), c2.5 (B1)
      497  n2 to n1      acknowledges c3.3
      545  n1            *** is killed

A and B are vector clock actors, and A2 is A's second write to this key. A timeline needs
`run(seed, logging=True)`, which is off by default because it is by far the slowest part of a run.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

from dynamo.core.base import groups
from dynamo.core.base import messages as m
from dynamo.core.base.batch_messages import expand
from dynamo.core.base.frames import unpack
from dynamo.core.base.messages import Malformed, Message
from dynamo.core.cluster import ring
from dynamo.core.rows.conflict_counts import CRDT_TYPE_BYTES
from dynamo.core.values import dvv
from dynamo.core.values.crdt import CRDT_TAG
from dynamo.core.values.crdt import NAMES as TYPES
from dynamo.sim.checkers.history import Write
from dynamo.sim.checkers.stored_rows import hints_of, rows_of
from dynamo.sim.cluster.world import World
from dynamo.sim.runs.timeline_text import ActorNames, describe_fault, describe_writes, listed

_HIDDEN = ("node", "step", "client")

Line = tuple[int, str, list[str], str]  # time, sender, receivers, text


def tell(world: World, key: bytes, last: int = 80) -> str:
    """Describe the `last` events for a full key before the first violation, oldest first."""
    timeline = _Timeline(world, key)
    lines = timeline.lines()
    shown = lines[-last:]
    replicas = world.table.owners(ring.partition_of(key, world.config.partitions))
    name = groups.label(key)
    when = f"at {timeline.until_ms} ms" if timeline.until_ms >= 0 else "at the end, at rest"
    head = [f"The replicas of {name} are {listed(replicas)}. The violation was detected {when}."]
    if len(lines) > len(shown):
        head.append(f"  ... {len(lines) - len(shown)} earlier events are left out ...")
    return "\n".join([*head, *map(_format_line, shown), *timeline.broken(), *timeline.end()])


def _format_line(line: Line) -> str:
    now_ms, who, to, what = line
    parties = f"{who} to {', '.join(to)}" if to else who
    return f"{now_ms:7}  {parties:16} {what}"


class _Timeline:
    """Reads a world's log once, and keeps the events that concern one key."""

    def __init__(self, world: World, key: bytes) -> None:
        self.world = world
        self.key = key
        self.names = ActorNames(world)
        self.until_ms = world.broken.at_ms if world.broken is not None else world.broke_ms
        self._client_requests: dict[tuple[str, int], None] = {}
        self._peer_requests: dict[int, str] = {}  # request -> the write it is about, "" for none
        self._lines: list[Line] = []
        self._mentioned: dict[str, None] = {}  # writes that the timeline mentions

    # --- events ---------------------------------------------------------------------------------

    def lines(self) -> list[Line]:
        """Describe the key's events up to the first violation."""
        for now_ms, what, *rest in self.world.log:
            if 0 <= self.until_ms < now_ms:
                break
            if what == "step":
                host, _, outbox = rest
                for target, message in outbox:
                    to = target.decode() if isinstance(target, bytes) else target
                    parts = expand(message)
                    suffix = "" if parts == [message] else f" (in a batch of {len(parts)})"
                    for part in parts:
                        text = self._message(host, to, part)
                        self._add_line(now_ms, host, to, text and text + suffix)
            elif what == "client":
                name, node, messages = rest
                for message in messages:
                    self._add_line(now_ms, name, node, self._message(name, node, message))
            else:
                who, text = describe_fault(what, rest)
                self._lines.append((now_ms, who, [], f"*** {text}"))
        return self._lines

    def _add_line(self, now_ms: int, who: str, to: str, description: str) -> None:
        if not description:
            return
        for at_ms, other, others, text in reversed(self._lines[-4:]):
            if (at_ms, other, text) == (now_ms, who, description) and others and to not in others:
                others.append(to)
                return
        self._lines.append((now_ms, who, [to], description))

    def broken(self) -> list[str]:
        """Describe the first violations."""
        for number, key, text in self.world.oracle.violations:
            if key == self.key:
                return [f"{number} is violated: {self.names.with_letters(text)}."]
        return []

    def end(self) -> list[str]:
        """Describe what each node held at that time, and the outcomes of the writes mentioned."""
        storage_key = ring.storage_key(self.key, self.world.config.partitions) if self.key else b""
        lines = ["The replicas then had:"] if storage_key else []
        rows, hints = (
            (rows_of(self.world, storage_key), hints_of(self.world, storage_key))
            if storage_key
            else ({}, {})
        )
        if self.world.broken is not None:
            _, rows, hints = self.world.broken
        for name, obj in rows.items() if storage_key else ():
            lines.append(f"         {name:16} {self._clock(obj)}")
        for name, (hint_targets, obj) in hints.items() if storage_key else ():
            kept = self._clock(obj) if obj else "its own row"
            lines.append(f"         {name:16} hint for {listed(hint_targets)}: {kept}")
        writes = [self.world.oracle.writes[uid] for uid in self._mentioned]
        lines += describe_writes(self.world, sorted(writes, key=lambda write: write.begun_ms))
        return [*lines, *self.names.legend()]

    # --- describing messages --------------------------------------------------------------------

    def _message(self, source: str, target: str, message: Message) -> str:
        """Describe a message's effect on the key, or return "" if it has none."""
        if isinstance(message, m.Forward):
            text = self._request(unpack(message.request, m.FROM_CLIENT))
            if text:
                self._peer_requests[message.req] = ""
            return f"forwards: {text}" if text else ""
        if isinstance(message, m.Forwarded):
            if message.req not in self._peer_requests:
                return ""
            return f"relays: {self._response(unpack(message.answer, m.TO_CLIENT))}"
        if isinstance(message, (m.Put, m.Get)):
            text = self._request(message)
            if text:
                self._client_requests[source, message.req] = None
            return text
        if isinstance(message, (m.WithValues, m.Failed)):
            return self._response(message) if (target, message.req) in self._client_requests else ""
        if isinstance(message, (m.Keys, m.KeysAre)):
            return self._page(message)
        return self._among_nodes(source, message)

    def _request(self, request: Any) -> str:
        if not isinstance(request, (m.Put, m.Get)) or request.key != self.key:
            return ""
        if isinstance(request, m.Get):
            return f"reads the key{_levels(r=request.r, pr=request.pr)}"
        write = self.world.oracle.writes.get(self._uid(request.put_id))
        again = f", attempt {request.attempt + 1}" if request.attempt else ""
        levels = _levels(w=request.w, pw=request.pw)
        if request.flags & m.UPDATE:
            return f"updates the value{again}{levels}"
        if write is None:
            return f"puts a value{again}{levels}"
        if write.delete:
            return f"deletes the key ({write.uid}){self._replacing(write, request)}{again}{levels}"
        return f"puts {write.uid}{self._replacing(write, request)}{again}{levels}"

    def _replacing(self, write: Write, put: m.Put) -> str:
        if put.mode == m.AUTO and not put.context:
            return ", expecting no value"
        if put.flags & m.UNREAD:
            return ", keeping unread siblings"
        if put.mode == m.BLIND:
            return " without a context"
        if write.opaque:
            return " with the context of its last read"
        covered = self.world.oracle.of(self.key).newest(write.past)
        only = ", and nothing else" if put.mode == m.AUTO else ""
        return f", replacing {listed(other.uid for other in covered) or 'nothing'}{only}"

    def _response(self, response: Any) -> str:
        if isinstance(response, m.InProgress):
            return "reports progress"
        if isinstance(response, m.Failed):
            certain = "outcome unknown" if response.maybe_applied else "not applied"
            return f"reports failure, {certain}: {response.text}"
        values = [self._payload(value[m.VALUE_PAYLOAD]) for value in response.values]
        if isinstance(response, m.Conflict):
            return f"reports a conflict with {listed(values)}"
        if isinstance(response, m.GetOk):
            return f"returns {listed(values) or 'nothing'}, from {listed(response.acked)}"
        suffix = f"; the siblings are {listed(values)}" if values else ""
        kept = [f"{name} for {hint_target}" for name, hint_target in response.stand_ins]
        fallbacks = f", with fallback nodes {listed(kept)}" if kept else ""
        return f"acknowledges the write, stored on {listed(response.acked)}{fallbacks}{suffix}"

    def _among_nodes(self, source: str, message: Any) -> str:
        if isinstance(message, (m.Replicate, m.Fetch, m.AskId)):
            return self._describe_request(source, message) if message.key == self.key else ""
        about = self._peer_requests.get(getattr(message, "req", 0))
        if about is None:
            return ""
        if isinstance(message, m.ReplicateOk):
            return self._stored(about, message)
        if isinstance(message, m.Fetched):
            counts = "" if message.counts else ", but does not count toward R"
            if message.status == m.SAME:
                return f"has the same version{counts}"
            return f"has {self._clock(message.obj)}{counts}"
        if isinstance(message, m.IdIs):
            knows = "has applied" if message.known else "has not applied"
            return f"{knows} {about}, and has {self._clock(message.obj)}"
        return (
            ("rejects it, because the partition's replicas have changed")
            if isinstance(message, m.Refused)
            else ""
        )

    def _describe_request(self, source: str, message: m.Replicate | m.Fetch | m.AskId) -> str:
        if isinstance(message, m.Fetch):
            self._peer_requests[message.req] = ""
            return "requests its version"
        if isinstance(message, m.AskId):
            uid = self._peer_requests[message.req] = self._uid(message.put_id)
            self._mention(uid)
            return f"asks whether it has applied {uid}"
        actor, obj = message.actor, message.obj
        keep = f", as a hint for {message.home}" if message.home else ""
        if actor:
            self.names.note(actor, source)
            uid, dot = self._newest(actor, obj)
            self._peer_requests[message.req] = uid
            return f"stores {uid} as version {dot}, and replicates{keep}: {self._clock(obj)}"
        self._peer_requests[message.req] = "it"
        return f"sends its version{keep}: {self._clock(obj)}"

    def _stored(self, about: str, message: m.ReplicateOk) -> str:
        if message.status != m.STORED:
            why = {m.HINT_REFUSED: "no room for a hint", m.NO_SPACE: "its disk is full"}
            return f"does not store {about}: {why.get(message.status, 'it has no disk')}"
        more = f", and also has: {self._clock(message.obj)}" if message.obj else ""
        if message.seen:
            return f"already has that version, up to {message.seen}, for another write{more}"
        return f"acknowledges {about or 'it'}{more}"

    def _page(self, message: m.Keys | m.KeysAre) -> str:
        storage_key = ring.storage_key(self.key, self.world.config.partitions)
        if isinstance(message, m.Keys):
            inside = message.arc == ring.partition_of(self.key, self.world.config.partitions)
            inside = inside and message.start <= storage_key < message.end
            if inside:
                self._peer_requests[message.req] = "it"
            return "starts anti-entropy" if inside else ""
        if message.req not in self._peer_requests:
            return ""
        objects = [obj for other, obj in message.objs if other == storage_key]
        if objects:
            return f"has a different version: {self._clock(objects[0])}"
        return "requests the key" if storage_key in message.want else ""

    # --- describing values ----------------------------------------------------------------------

    def _uid(self, put_id: bytes) -> str:
        uid = self.world.uids.get(put_id, put_id.hex())
        self._mention(uid)
        return uid

    def _mention(self, uid: str) -> None:
        write = self.world.oracle.writes.get(uid)
        if write is not None and write.key == self.key:
            self._mentioned[uid] = None

    def _payload(self, payload: bytes) -> str:
        if payload[:1] == CRDT_TAG:  # it may be truncated
            return f"a {TYPES[payload[CRDT_TYPE_BYTES - 1]]}"
        label = payload[1:].split(b"\n", 1)[0].decode(errors="replace")
        uid = self.world.payloads.get(payload, label)
        self._mention(uid)
        return uid

    def _newest(self, actor: bytes, obj: bytes) -> tuple[str, str]:
        for other, n, values in _decoded(obj):
            if other == actor and values:
                return self._uid(values[0][dvv.PUT_ID]), f"{self.names.of(actor)}{n}"
        return "a value", self.names.of(actor)

    def _clock(self, obj: bytes) -> str:
        """Describe a clock: its values with their dots, and the dots that it has superseded."""
        if not obj:
            return "nothing"
        held, past = [], []
        for actor, n, values in _decoded(obj):
            name = self.names.of(actor)
            for i, value in enumerate(values):
                what = "delete " if value[dvv.FLAGS] & dvv.TOMBSTONE else ""
                held.append(f"{what}{self._uid(value[dvv.PUT_ID])} ({name}{n - i})")
            if n > len(values):
                past.append(f"{name}{n - len(values)}")
        if not held and not past:
            return "an unreadable record"
        gone = f"superseded: {' '.join(past)}" if past else ""
        return "; ".join(filter(None, [", ".join(held), gone]))


def _decoded(obj: bytes) -> dvv.Clock:
    try:
        return dvv.decode(obj)
    except Malformed:
        return []


def _levels(**levels: int) -> str:
    names = {m.QUORUM: "quorum", m.ALL: "all"}
    parts: Iterable[str] = [f"{k}={names.get(v, v)}" for k, v in levels.items() if v]
    return f" with {', '.join(parts)}" if parts else ""
