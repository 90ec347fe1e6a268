"""The in-memory store behind `FakeClient`.

It uses the core's vector clocks, contexts, tombstones, expiry and default limits. There is no
replication: a single dict holds the data, and responses name the replicas of a three-node ring.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from functools import partial
from itertools import count, islice
from typing import Any

import msgspec
from msgspec.structs import replace

from dynamo.client.protocol.op import Op
from dynamo.core.base import groups
from dynamo.core.base import messages as m
from dynamo.core.base.config import Config
from dynamo.core.base.messages import Malformed, Message
from dynamo.core.base.storage_keys import full_key_of
from dynamo.core.cluster import buckets
from dynamo.core.cluster.items import Properties
from dynamo.core.cluster.membership_ops import Refusal
from dynamo.core.cluster.ring import storage_key
from dynamo.core.coordinator.put_decision import Row, Store, decide, value_to_store
from dynamo.core.coordinator.put_values import new_value, value_builder
from dynamo.core.coordinator.requests import Rejected, response_values
from dynamo.core.values import dvv
from dynamo.core.values.causal_context import merge_contexts
from dynamo.core.values.context import seal, unseal
from dynamo.core.values.expiry import expiry_origin
from dynamo.core.values.intents import Action, intent_of
from dynamo.core.values.touches import touch
from dynamo.core.values.visible import visible_values

NAMES = ("n1", "n2", "n3")
ADDRESSES = tuple(f"127.0.0.1:{7001 + i}" for i in range(len(NAMES)))
CONFIG = Config()
PARTITIONS = 1
WALL_ORIGIN_MS = 1_600_000_000_000
_SECRET = b"a secret of clients that fake."
_ACTOR = b"fake00000000"


class FakeStore:
    """Full key -> clock, and the properties of buckets."""

    def __init__(self) -> None:
        self._rows: dict[bytes, dvv.Clock] = {}
        self._order: list[bytes] = []  # see `_storage_keys`
        self._properties: dict[str, Properties] = {}
        self._put_ids = 0
        self.written: list[bytes] = []  # keys whose watchers have not been notified yet
        self._applied: dict[bytes, None] = {}  # put ids, since a put may take several rounds

    def perform(self, op: Op, wall_ms: int) -> Message:
        """Return the response to an operation, or raise `Rejected`."""
        if op.kind is m.Status:
            return self._status()
        if op.kind is m.Change:
            return self._change(op)
        if op.kind is m.Scan:
            return self._scan(op, wall_ms)
        if op.kind is m.Range:
            return self._range(op.key, op.params.span, wall_ms)
        properties = buckets.properties_of(self._properties, op.key)
        if op.kind is m.Put and not op.put_id:
            op.put_id = self._next_id()
        request = op.request(req=0, now_ms=0, version=0, timeout_ms_max=1, attempt=0, flags=0)
        assert isinstance(request, (m.Put, m.Get)), "the other kinds are handled above"
        if why := buckets.mismatch(properties, request):
            raise Rejected(m.WRONG_TYPE, why)
        request = buckets.with_defaults(properties, request, len(NAMES))
        if isinstance(request, m.Get):
            return self._get(request, wall_ms)
        return self._put(request, properties, wall_ms)

    def _status(self) -> Message:
        """Report convergence: one dictionary represents all replicas."""
        report: dict[str, Any] = {"hints": 0, "owed": {}, "roots": {}, "unknown": []}
        report["buckets"] = buckets.list_buckets(self._properties)
        return m.StatusIs(0, msgspec.json.encode(report))

    def _change(self, op: Op) -> Message:
        """Set bucket properties, the only admin change that a client makes."""
        try:
            name, made = buckets.apply_change(
                self._properties, len(NAMES), msgspec.json.decode(op.params.body)
            )
        except Refusal as refusal:
            return m.Changed(req=0, done=0, body=msgspec.json.encode(refusal.report()))
        self._properties[name] = made
        return m.Changed(req=0, done=1, body=msgspec.json.encode(buckets.bucket_report(name, made)))

    def _get(self, request: m.Get, wall_ms: int) -> Message:
        key = request.key
        clock = self._rows.get(key, [])
        count = self.level(request.r, CONFIG.r)
        context = seal(_SECRET, key, clock)
        shown = self._live(key, clock, wall_ms)
        identical = int(dvv.are_identical(shown))
        return m.GetOk(
            req=0,
            context=context,
            values=response_values(shown),
            acked=list(NAMES[:count]),
            identical=identical,
            dots=dvv.dots_of(clock, shown) if request.flags & m.WITH_DOTS else None,
            written_ms=dvv.written_ms(shown[0]) if shown else 0,
            last_write_wins=self._keeps_newest(key),
            expiry_origin=self._expiry_origin(key, shown, wall_ms),
        )

    def _storage_keys(self) -> list[bytes]:
        """Return the storage keys of all rows, in order. No row is ever removed."""
        if len(self._order) < len(self._rows):
            added = islice(self._rows, len(self._order), None)
            self._order += [storage_key(key, PARTITIONS) for key in added]
            self._order.sort()
        return self._order

    def _scan(self, op: Op, wall_ms: int) -> Message:
        """One page of keys with a value, in the ring's order, after `start`."""
        match, limit, order = op.params.match, op.params.limit, self._storage_keys()
        first = bisect_right(order, op.params.start)
        page = order[first : first + limit]
        upto = page[-1] if first + limit < len(order) else b""
        keys = [
            key
            for key in map(full_key_of, page)
            if groups.matches(key, match) and self._live(key, self._rows[key], wall_ms)
        ]
        return m.ScanIs(req=0, keys=keys, upto=upto, stamp=1, stamps=[1], cost=len(page))

    def _range(self, head: bytes, span: m.Span, wall_ms: int) -> Message:
        """One page of a group's keys with a value, in order."""
        group, order = storage_key(head, PARTITIONS), self._storage_keys()
        inside = order[bisect_left(order, group + span.low) : bisect_left(order, group + span.high)]
        rows = map(full_key_of, reversed(inside) if span.reverse else inside)
        live = (key[len(head) :] for key in rows if self._live(key, self._rows[key], wall_ms))
        keys = list(islice(live, span.limit))
        return m.RangeIs(req=0, keys=keys, upto=keys[-1] if len(keys) == span.limit else b"")

    def _put(self, request: m.Put, bucket: Properties, wall_ms: int) -> Message:
        key, put_id, flags, intent = request.key, request.put_id, request.flags, intent_of(request)
        assert intent is not None, "the client builds only valid puts"
        row = Row(self._rows.get(key, []), wall_ms, CONFIG.siblings_max)
        try:
            given = unseal(_SECRET, key, request.context)
        except Malformed as error:
            raise Rejected(m.BAD_CONTEXT, str(error)) from None
        if put_id in self._applied:
            return self._stored(key, row.clock, request.w, given, put_id, wall_ms)
        visible = partial(self._live, key, wall_ms=wall_ms)
        builder = value_builder(request, given, bucket, CONFIG.value_bytes_max, visible, wall_ms)
        value = new_value(request, wall_ms, wall_ms)
        decision = decide(row, intent, given, bucket)
        if isinstance(decision, Rejected):
            raise decision
        if not isinstance(decision, Store):
            return self._conflict(request, row.clock, wall_ms)
        value = value_to_store(value, row, intent, decision, bucket, wall_ms)
        context = decision.context
        if intent.action is Action.TOUCH:
            self._rows[key] = touch(row.clock, row.visible(bucket), value)
            self.written.append(key)
            response = self._stored(key, self._rows[key], request.w, context, put_id, wall_ms)
            return replace(response, values=[], own=b"", put_ids=None)
        if builder is not None:
            context = builder.prepare(row.clock)
            if intent.action is Action.UPDATE:  # no other replica can renew an expired state
                context = merge_contexts(context, dvv.context_of(row.clock))
            value = builder.build(value, _ACTOR, context.get(_ACTOR, 0) + 1)
        clock = _put(row.clock, context, value)
        clock = self._rows[key] = dvv.drop_superseded(clock, request.replaces)
        self._applied |= dict.fromkeys([put_id, *request.replaces])
        self.written.append(key)
        response = self._stored(key, clock, request.w, context, put_id, wall_ms)
        return replace(response, values=response_values([value])) if flags & m.EDIT else response

    def _conflict(self, request: m.Put, clock: dvv.Clock, wall_ms: int) -> m.Conflict:
        key = request.key
        visible = dvv.not_superseded(self._live(key, clock, wall_ms), request.replaces)
        return m.Conflict(
            req=0,
            context=seal(_SECRET, key, clock),
            values=response_values(visible),
            identical=int(dvv.are_identical(visible)),
            expiry_origin=self._expiry_origin(key, visible, wall_ms),
        )

    def _expiry_origin(self, key: bytes, visible: list[dvv.Value], wall_ms: int) -> int:
        return expiry_origin(visible, buckets.properties_of(self._properties, key).ttl_ms, wall_ms)

    def _stored(
        self,
        key: bytes,
        clock: dvv.Clock,
        w: int,
        context: dvv.Context,
        put_id: bytes,
        wall_ms: int,
    ) -> m.PutOk:
        live = self._live(key, clock, wall_ms)
        alone = not live or (len(live) == 1 and live[0][0] == put_id)
        acked = list(NAMES[: self.level(w, CONFIG.w)])
        own = sorted({**context, **dvv.dot_of(clock, put_id)}.items())
        return m.PutOk(
            req=0,
            context=seal(_SECRET, key, clock),
            values=[] if alone else response_values(live),
            acked=acked,
            stand_ins=[],
            own=b"" if alone else seal(_SECRET, key, [(actor, n, []) for actor, n in own]),
            stamp_ms=live[0][dvv.STAMP_MS] if live and alone else 0,
            put_ids=None if alone else [value[dvv.PUT_ID] for value in live],
            expiry_origin=0 if alone else self._expiry_origin(key, live, wall_ms),
        )

    def _next_id(self) -> bytes:
        self._put_ids += 1
        return self._put_ids.to_bytes(16, "big")

    def _keeps_newest(self, key: bytes) -> bool:
        return buckets.is_last_write_wins(self._properties, key)

    def _live(self, key: bytes, clock: dvv.Clock, wall_ms: int) -> list[dvv.Value]:
        """Return the values that are visible to a reader."""
        return visible_values(clock, self._keeps_newest(key), wall_ms)

    def level(self, request: int, default: int) -> int:
        """Convert a consistency level to a count, for three replicas."""
        copies = len(NAMES)
        if request > 0:
            return request
        return copies if request == m.ALL else (default if request == m.DEFAULT else 0) or 2

    def replace(self, key: bytes, payloads: list[bytes], wall_ms: int) -> None:
        """Replace a key's values with concurrent siblings, given newest first."""
        clock = self._rows.get(key, [])
        clock = dvv.discard(clock, dvv.context_of(clock))
        for age_ms, payload in enumerate(payloads):
            value = (self._next_id(), 0, wall_ms - age_ms, 0, payload)
            clock = _put(clock, {}, value)
        self._rows[key] = clock
        self.written.append(key)


def _put(clock: dvv.Clock, context: dvv.Context, value: dvv.Value) -> dvv.Clock:
    """Store a value under an actor that has no other surviving value."""
    taken = {actor for actor, n, values in clock if values and context.get(actor, 0) < n}
    actors = (b"fake%08d" % number for number in count())
    return dvv.put(clock, context, next(actor for actor in actors if actor not in taken), value)[0]
