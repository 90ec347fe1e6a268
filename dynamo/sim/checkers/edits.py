"""Checks the values that coordinators edit: web sessions and cache integers (I24).

No disk loses a session's revocation marker or shortens its lifetime (T5). Without faults, each
increment of an integer counts exactly once. An acknowledged value exists until its expiry, and
so does every saved field of a web session that was not revoked (I1).
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Container, Iterable
from typing import Any

from dynamo.core.base.spaces import OBJECTS
from dynamo.core.base.storage_keys import full_key_of
from dynamo.core.cluster import ring
from dynamo.core.values import dvv, web_session
from dynamo.core.values.edits import unpack_integer
from dynamo.core.values.records import CHECKSUM_BYTES, intact
from dynamo.sim.checkers.checker import Changes, Checker
from dynamo.sim.checkers.history import Write
from dynamo.sim.checkers.world_view import WorldView
from dynamo.sim.hardware.machine import Host

PREFIX = ring.full_key(b"edited", b"")
INTEGER_PREFIX, INTEGER_SUFFIX = b"\x00<", b">"
CLOCKS_OFF_MS = 60_000  # a marker may be written again by a node with a slower clock


def _markers(storage_key: bytes, record: bytes | None, known: Container[bytes]) -> dict[bytes, int]:
    """Return the expiry of each revocation marker in a row, by put id.

    Those in `known` count even if they have been released, which I33 allows only after that time.
    """
    if record is None or not intact(storage_key, record):
        return {}
    return {
        put_id: expires_ms
        for put_id, _, _, expires_ms, payload in dvv.values_of(dvv.decode(record[CHECKSUM_BYTES:]))
        if put_id in known or any(session.ended for session in web_session.decode(payload))
    }


class EditChecker(Checker):
    """Checks each commit of an edited key, and its value at rest."""

    numbers = ("I24",)
    spaces = (OBJECTS,)

    def __init__(self, world: WorldView) -> None:
        super().__init__(world)
        self.totals: Counter[bytes] = Counter()  # key -> the sum of its increments
        self.unknown: list[int] = []  # increments in flight, or cancelled by their clients
        self.saves: dict[bytes, dict[Write, str]] = {}  # session -> the field that each write saved
        self.revoked: set[bytes] = set()  # sessions that a client has tried to revoke

    def committed(self, host: Host, first: Changes) -> None:
        for (space, storage_key), before in first.items():
            if space != OBJECTS or not (key := full_key_of(storage_key)).startswith(PREFIX):
                continue
            after = host.disk.peek(OBJECTS, storage_key)
            markers = _markers(storage_key, before, ())
            required_ms = max(markers.values(), default=0) - CLOCKS_OFF_MS
            kept_ms = max(_markers(storage_key, after, markers).values(), default=0)
            if after is not None and kept_ms < required_ms:
                self.oracle.accuse("I24", key, f"{host.name} drops or shortens a revocation marker")

    def judge(self, key: bytes, answers: Iterable[tuple[str, list[Any]]]) -> None:
        """Check the values that each node returned at rest."""
        answers = list(answers)
        if not all(values for _, values in answers):
            self.oracle.empty_at_rest(key)
        elif key in self.saves and key not in self.revoked and not self.oracle.removals(key):
            for node, values in answers:
                self._check_fields(key, node, values)
        totals = {self.totals[key]} if key in self.totals else set()
        for delta in self.unknown if self.world.faultless else ():
            totals |= {total + delta for total in totals}
        for node, values in answers if self.world.faultless and key in self.totals else ():
            numbers = [unpack_integer(INTEGER_PREFIX, INTEGER_SUFFIX, x) for _, x, *_ in values]
            if len(numbers) != 1 or numbers[0] not in totals:
                self.oracle.accuse("I24", key, f"{node} reads {numbers}, not {self.totals[key]}")

    def _check_fields(self, key: bytes, node: str, values: list[Any]) -> None:
        session = web_session.merge(x for _, data, *_ in values for x in web_session.decode(data))
        for write, name in self.saves[key].items():
            if name not in session.fields:
                text = f"{node} reads the session without the field {name} of {write}"
                self.oracle.accuse("I1", key, text, unless=self.oracle.loss_exemption(write))


def edit_checker(world: WorldView) -> EditChecker:
    """Return a world's edit checker."""
    return next(checker for checker in world.judges if isinstance(checker, EditChecker))
