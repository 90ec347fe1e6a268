"""Checks the release of expired values, which frees their space before their purge.

I33  A released value differs from the written one only in its flags and payload. The clocks of two
     hosts have reached its expiry, so one wrong clock frees nothing early.
I34  While a member stays down, no row or hint of the others keeps an expired payload.
"""

from __future__ import annotations

from collections.abc import Sequence

from dynamo.core.base.spaces import HINTS, OBJECTS
from dynamo.core.base.storage_keys import full_key_of
from dynamo.core.values import crdt, dvv
from dynamo.core.values.records import CHECKSUM_BYTES, decode_hint, intact
from dynamo.core.values.touches import is_extension
from dynamo.sim.checkers.checker import Changes, Checker, Drafts
from dynamo.sim.checkers.exemptions import Exemption
from dynamo.sim.checkers.world_view import WorldState, WorldView
from dynamo.sim.hardware.machine import Host


def clock_of_record(space: int, record: bytes) -> dvv.Clock:
    """Return the clock in a stored row or hint."""
    body = record[CHECKSUM_BYTES:]
    return dvv.decode(body if space == OBJECTS else decode_hint(body).obj)


def _values_of(space: int, record: bytes) -> list[dvv.Value]:
    return _without_tags(dvv.values_of(clock_of_record(space, record)))


def _without_tags(values: list[dvv.Value]) -> list[dvv.Value]:
    """Omit the payloads that only record a resent update, and the extensions of touches."""
    return [
        (*value[: dvv.PAYLOAD], b"") if _is_empty_state(value) else value
        for value in values
        if not is_extension(value)
    ]


def _is_empty_state(value: dvv.Value) -> bool:
    is_state = value[dvv.FLAGS] & dvv.TOMBSTONE and value[dvv.PAYLOAD][:1] == crdt.CRDT_TAG
    return bool(is_state) and not crdt.decode(value[dvv.PAYLOAD]).store


class ReleaseChecker(Checker):
    """Checks each released value when a disk first commits it."""

    numbers = ("I33",)
    spaces = (OBJECTS, HINTS)
    judges_clones = True

    def __init__(self, world: WorldView) -> None:
        super().__init__(world)
        # The released form of each expiring value -> whether a disk has committed that form.
        self._forms: dict[dvv.Value, bool] = {}

    def drafted(self, drafts: Drafts) -> None:
        for space, record in drafts:
            for value in _values_of(space, record) if space in self.spaces else ():
                self._note(value)

    def committed(self, host: Host, first: Changes) -> None:
        for space, storage_key in first:
            record = host.disk.peek(space, storage_key) if space in self.spaces else None
            if record is None or not intact(storage_key, record):
                continue
            for value in _values_of(space, record):
                self._note(value)
                if value[dvv.FLAGS] & dvv.RELEASED and not self._forms.get(value):
                    self._check(host, full_key_of(storage_key), value)

    def _note(self, value: dvv.Value) -> None:
        put_id, flags, stamp_ms, expires_ms, _ = value
        if expires_ms and not flags & dvv.TOMBSTONE:
            form = put_id, flags | dvv.TOMBSTONE | dvv.RELEASED, stamp_ms, expires_ms, b""
            self._forms.setdefault(form, False)

    def _check(self, host: Host, key: bytes, value: dvv.Value) -> None:
        world = self.world
        what = f"{host.name} releases {world.uids.get(value[dvv.PUT_ID], 'an unknown value')}"
        if value not in self._forms:
            self.oracle.accuse("I33", key, f"{what} as {value[dvv.FLAGS :]}, which differs from it")
        self._forms[value] = True
        # A node may still use a reading from before a clock was set back.
        clocks = sorted(max(x.wall_ms, x.highest_wall_ms) for x in world.hosts.values())
        early_ms = value[dvv.EXPIRES_MS] - world.now_ms - clocks[-2:][0]
        if early_ms > 0:
            self.oracle.accuse("I33", key, f"{what} {early_ms} ms before a second clock expires it")
        self.oracle.discarded(world.uids.get(value[dvv.PUT_ID], ""), f"{host.name} releases")
        if any(x.node is None and world.census.inside(name) for name, x in world.hosts.items()):
            world.marks["released during an outage"] = 1


def unreleased_value(world: WorldState, names: Sequence[str]) -> tuple[str, str]:
    """Report an expired value that one of these running nodes has not released."""
    for name in names:
        host = world.hosts[name]
        wall_ms = host.node.turn.wall_ms if host.node is not None else 0
        for storage_key in host.disk.skeys():
            for obj in host.disk.held(storage_key):
                values = _without_tags(dvv.values_of(dvv.decode(obj)))
                for put_id, _, _, expires_ms, payload in values:
                    if not payload or not 0 < expires_ms <= wall_ms:
                        continue
                    if len(names) == 1:
                        world.oracle.excuse(Exemption.SINGLE_CLOCK)
                        return "", ""
                    uid, ago_ms = world.uids[put_id], wall_ms - expires_ms
                    return "I34", f"{name} keeps {uid}, which expired {ago_ms} ms ago"
    return "", ""
