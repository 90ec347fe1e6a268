"""Checks the values of CRDT counters, sets and maps.

The allowed values follow from the client calls alone, without inspecting CRDT state (I7, I8):

    a strict read       includes all that W replicas acknowledged before it began, and at most what
                        was attempted before it ended
    after convergence   each acknowledged update counts once, and each with an unknown outcome at
                        most once

Increments vary widely in size, so a lost or repeated one gives a sum that no subset of the unknown
updates explains. Each set element is added only once. A client that sees it has thus observed that
add, and after a remove it must stay absent. The exception is an add that two nodes may have
applied, if the remover observed only its first attempt (`may_apply_twice`).

In a key with a TTL, an element is required until the key may have expired, and must be absent once
it has (I36, see `crdt_expiry`).

Each map update adds an element to one field and an amount to a nested field in a single write. Any
read that includes the element must include the amount, at every consistency level.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, NamedTuple

from dynamo.client.calls.changes import PLAIN
from dynamo.core.base import messages as m
from dynamo.core.base.spaces import HINTS, OBJECTS
from dynamo.core.base.storage_keys import full_key_of
from dynamo.core.cluster import ring
from dynamo.core.values import crdt as cv
from dynamo.core.values.causal_context import INDEX_BITS
from dynamo.core.values.records import intact
from dynamo.sim.checkers.checker import Changes, Checker
from dynamo.sim.checkers.crdt_expiry import FreedStates, has_expired, may_have_expired
from dynamo.sim.checkers.exemptions import Exemption
from dynamo.sim.checkers.history import FAIL, LOCAL, OK, Scope, Write
from dynamo.sim.checkers.released_values import clock_of_record
from dynamo.sim.checkers.world_view import WorldView
from dynamo.sim.hardware.machine import Host

if TYPE_CHECKING:
    from dynamo.client.protocol.op import Op

BUCKET = b"merged"
PREFIX = ring.full_key(BUCKET, b"")
SETS = ring.full_key(BUCKET, b"tags")
MAPS = ring.full_key(BUCKET, b"maps")  # all others are counters
# The fields that each map update changes.
ELEMENTS, INNER, TOTAL = "elements", "inner", "total"


class RecordedUpdate(NamedTuple):
    """One update of a key: a counter amount, or an element that is added (1) or removed (-1).

    A map update has both an element and an amount.
    """

    write: Write
    amount: int
    element: str = ""
    twice: Callable[[], bool] = lambda: False  # whether two nodes may have applied it
    # Whether a clone of its node, unaware of an earlier attempt, may have applied it.
    copied: Callable[[], bool] = lambda: False
    saw_retry: bool = False  # a remove has read an addition that was applied as a retry


def may_apply_twice(op: Op) -> bool:
    """Whether a client sent a write to another node when the previous one may have applied it.

    A rejection with nothing done does not count. Nor does a retry at the same node, unless that
    node finally acted as a fallback: it had forwarded the earlier attempts to a silent replica,
    which may still apply them. If one node rejected the write and only the next is in doubt, the
    result is a false positive.
    """
    used_fallback = (
        op.response is not None and isinstance(op.response, m.PutOk) and bool(op.response.stand_ins)
    )
    # Attempts beyond those in `asked` were made in another session.
    tried_other_nodes = len(set(op.asked)) > 1 or op.sent > len(op.asked)
    return op.maybe_applied and (tried_other_nodes or (used_fallback and op.sent > 1))


def merged_of(values: list[Any], kind: int) -> cv.CrdtState:
    """Merge the values of a response, as clients do."""
    return cv.merge([cv.CrdtState(kind), *(cv.decode(payload) for _, payload, *_ in values)])


def has_retry_of(state: cv.CrdtState, element: str) -> bool:
    """Whether a set has an element from an update that it has recorded as resent."""
    dots = state.store.get(PLAIN.encode("", element), ())
    return any(i >> INDEX_BITS in state.context().resent for _, _, i in dots)


def shown(state: cv.CrdtState) -> Any:
    """Return a state's number, elements or fields."""
    return cv.value(state, lambda element: PLAIN.decode("", element))


def kind_of(key: bytes) -> int:
    """Return the CRDT type of a key in this bucket."""
    return cv.SET if key.startswith(SETS) else cv.MAP if key.startswith(MAPS) else cv.COUNTER


class CrdtChecker(Checker):
    """Records each key's updates, and checks that reads are consistent with them."""

    numbers = ("I7", "I8", "I36")
    spaces = (OBJECTS, HINTS)

    def __init__(self, world: WorldView) -> None:
        super().__init__(world)
        self._changes: dict[bytes, list[RecordedUpdate]] = {}
        self._freed: dict[bytes, FreedStates] = {}  # for the keys that have had a TTL

    def note(self, key: bytes, change: RecordedUpdate) -> None:
        """Record an update that is about to be sent."""
        self._changes.setdefault(key, []).append(change)

    def note_ttl(self, key: bytes) -> None:
        """Record that an update with a TTL is about to be sent."""
        self._freed.setdefault(key, FreedStates())

    def committed(self, host: Host, first: Changes) -> None:
        if not self._freed or host.node is None:
            return
        for (space, storage_key), before in first.items():
            freed = self._freed.get(full_key_of(storage_key)) if space in self.spaces else None
            after = host.disk.peek(space, storage_key) if freed else None
            if freed and before and after and intact(storage_key, before):
                old, new = clock_of_record(space, before), clock_of_record(space, after)
                freed.note_commit(old, new, host.node.turn.wall_ms, self.world.now_ms)

    def read(
        self, key: bytes, value: Any, begun_ms: int, strict: bool, scope: Scope = LOCAL
    ) -> None:
        """Check a read that began at `begun_ms`. `strict` means R replicas overlap with W."""

        def sure(write: Write) -> bool:
            return strict and self.oracle.must_see(write, scope, begun_ms)

        updates = [change for change in self._changes.get(key, ()) if change.write.status != FAIL]
        where = f"in a read from {begun_ms} to {self.world.now_ms}"
        if isinstance(value, int):
            low = sum(c.amount for c in updates if sure(c.write) or c.amount < 0)
            high = sum(c.amount for c in updates if sure(c.write) or c.amount > 0)
            if not low <= value <= high:
                self.oracle.accuse(
                    "I7", key, f"the counter is {value} {where}; expected {low} to {high}"
                )
        else:
            self._check_elements(key, value, updates, sure, where, begun_ms)

    def judge(self, key: bytes, answers: Iterable[tuple[str, list[Any]]]) -> None:
        """Check the values that each node returned at rest."""
        kind = kind_of(key)
        self.settled(key, [(node, shown(merged_of(values, kind))) for node, values in answers])

    def settled(self, key: bytes, answers: Iterable[tuple[str, Any]]) -> None:
        """Check the number, elements or fields that each node returned at rest."""
        updates = [change for change in self._changes.get(key, ()) if change.write.status != FAIL]
        ended_ms = max((change.write.stored_ms for change in updates), default=0)
        for node, value in answers:
            where = f"at rest, to {node}"
            if kind_of(key) == cv.COUNTER:
                self._check_sum(key, value, updates, where)
            else:
                exemption = self.oracle.loss_exemption
                self._check_elements(
                    key, value, updates, lambda x: x.status == OK, where, ended_ms, exemption
                )

    def _check_sum(self, key: bytes, value: int, updates: list[RecordedUpdate], where: str) -> None:
        acknowledged = [change for change in updates if change.write.status == OK]
        known = sum(change.amount for change in acknowledged)
        open_ = [change.amount for change in updates if change.write.status != OK]
        if _is_subset_sum(value - known, open_):
            return
        exempted: list[tuple[int, Exemption]] = []  # by how much the sum may differ, and why
        for change in acknowledged:
            if exemption := self.oracle.loss_exemption(change.write):
                exempted.append((-change.amount, exemption))
            elif change.copied():
                exempted.append((change.amount, Exemption.CLONE))
        is_exempt = _is_subset_sum(value - known, open_ + [amount for amount, _ in exempted])
        self.oracle.accuse(
            "I7",
            key,
            f"the counter is {value} {where}, which is not the acknowledged {known} plus "
            f"any subset of {open_}",
            unless=exempted[0][1] if is_exempt else None,
        )

    def _check_total(
        self, key: bytes, fields: dict[str, Any], updates: list[RecordedUpdate], where: str
    ) -> None:
        """A map's counter must be the sum of the updates whose elements the map has."""
        total = fields.get(INNER, {}).get(TOTAL, 0)
        held = [change for change in updates if change.element in fields.get(ELEMENTS, ())]
        implied = sum(change.amount for change in held)
        if total != implied:
            copied = [change.amount for change in held if change.copied()]
            text = f"the map's counter is {total} {where}, but its elements imply {implied}"
            exemption = Exemption.CLONE.when(_is_subset_sum(total - implied, copied))
            self.oracle.accuse("I7", key, text, unless=exemption)

    def _check_elements(
        self,
        key: bytes,
        value: Any,
        updates: list[RecordedUpdate],
        sure: Callable[[Write], bool],
        where: str,
        begun_ms: int,
        loss_exemption: Callable[[Write], Exemption | None] = lambda _: None,
    ) -> None:
        if isinstance(value, dict):
            self._check_total(key, value, updates, where)
            value = value.get(ELEMENTS, ())
        held = dict.fromkeys(value)
        added = {change.element: change for change in updates if change.amount > 0}
        removals: dict[str, list[Write]] = {}
        for change in updates:
            if change.amount < 0:
                removals.setdefault(change.element, []).append(change.write)
        saw_retry = {x.element for x in updates if x.saw_retry and sure(x.write)}
        freed = self._freed.get(key)
        writes = [change.write for change in updates] if freed else []

        def unrenewed(add: RecordedUpdate) -> Exemption | None:
            return Exemption.UNRENEWED_STATE.when(freed and freed.any_since(add.write.begun_ms))

        def is_renewal(write: Write) -> bool:
            return sure(write) and not loss_exemption(write)

        for element, add in added.items():
            if element in held or not sure(add.write) or element in removals:
                continue
            if not may_have_expired(self.oracle, add.write, writes, is_renewal):
                text = f"{element[:40]} is missing {where}: {add.write}"
                self.oracle.accuse("I8", key, text, loss_exemption(add.write) or unrenewed(add))
        for element in held:
            if element not in added:
                self.oracle.accuse("I8", key, f"{element} is present {where}, but was never added")
            elif has_expired(self.oracle, added[element].write, writes, begun_ms):
                text = f"{element[:40]} is present {where}, although the key has expired since"
                self.oracle.accuse("I36", key, text)
            elif lost := [loss_exemption(x) for x in removals.get(element, ()) if sure(x)]:
                is_late = added[element].twice() and element not in saw_retry
                late = Exemption.LATE_SET_ADDITION.when(is_late) or unrenewed(added[element])
                text = f"{element} was removed, but is present {where}"
                self.oracle.accuse("I8", key, text, unless=lost[0] if all(lost) else late)


def _is_subset_sum(total: int, amounts: list[int]) -> bool:
    """Whether some of the amounts add up to `total`."""
    low = sum(amount for amount in amounts if amount < 0)
    sums = 1  # bit i is set if some subset sums to `low` + i
    for amount in amounts:
        sums |= sums << abs(amount)
    return total >= low and bool(sums >> (total - low) & 1)


def crdt_checker(world: WorldView) -> CrdtChecker:
    """Return a world's CRDT checker."""
    return next(checker for checker in world.judges if isinstance(checker, CrdtChecker))
