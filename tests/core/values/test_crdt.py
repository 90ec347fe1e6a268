"""CRDTs in isolation: the merge laws, and their semantics compared with a model.

The model has no dots. It derives the expected value from the events of a history and from what each
event's client had seen.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dynamo.core.base.messages import Malformed
from dynamo.core.values import crdt as cv
from dynamo.core.values.crdt import (
    ADD,
    COUNTER,
    ENABLE,
    FLAG,
    INCREMENT,
    MAP,
    REGISTER,
    REMOVE,
    SET,
    WRITE,
    CrdtState,
)

SITES = 3
SET_PATHS = ([[SET, "s"]], [[MAP, "m"], [SET, "s"]])
FLAG_PATH = [[MAP, "m"], [FLAG, "f"]]
COUNTER_PATH = [[COUNTER, "c"]]


def actor(site: int) -> bytes:
    return b"actor-no-%03d" % site


@dataclass
class Event:
    verb: int
    path: Any
    what: Any
    saw: set[int] = field(default_factory=set)  # the adds that a remove has seen


class History:
    """Several sites, each with its state of one map and the events that it knows."""

    def __init__(self) -> None:
        self.states = [CrdtState(MAP) for _ in range(SITES)]
        self.known: list[set[int]] = [set() for _ in range(SITES)]
        self.events: list[Event] = []
        self.all = list(self.states)

    def change(self, site: int, ops: list[Any], events: list[Event], seen: Any) -> None:
        state = self.states[site]
        n = state.known.get(actor(site), 0) + 1
        self.states[site] = cv.apply(state, ops, actor(site), n, len(self.events), seen)
        for event in events:
            self.known[site].add(len(self.events))
            self.events.append(event)
        self.all.append(self.states[site])

    def merge(self, site: int, other: int) -> None:
        self.states[site] = cv.merge([self.states[site], self.states[other]])
        self.known[site] |= self.known[other]
        self.all.append(self.states[site])

    def remove(self, site: int, client: int, path: Any, element: bytes) -> None:
        """Remove at `site` what a client has read at the site `client`."""
        store = self.states[client].store
        for kind, name in path:
            store = store.get((kind, name), {})
        leaf = store.get(element, {}) if path[-1][0] == SET else store
        dots = [part for dot in sorted(leaf) for part in dot]
        same = [i for i in self.known[client] if self._about(i, path, element)]
        event = Event(REMOVE, path, element, set(same))
        op = [path, REMOVE, element, dots]
        self.change(site, [op], [event], self.states[client].known)

    def _about(self, i: int, path: Any, element: Any) -> bool:
        event = self.events[i]
        return event.verb != REMOVE and (event.path, event.what) == (path, element)

    def has(self, site: int, path: Any, element: Any) -> bool:
        known = self.known[site]
        gone = {add for i in known for add in self.events[i].saw}
        return any(self._about(i, path, element) for i in known - gone)

    def expected(self, site: int) -> dict[str, Any]:
        value: dict[str, Any] = {}
        inner: dict[str, Any] = {}
        total = [self.events[i] for i in self.known[site] if self.events[i].verb == INCREMENT]
        if total:
            value["c"] = sum(event.what for event in total)
        for path, holder in zip(SET_PATHS, (value, inner), strict=True):
            elements = {e for e in (b"x", b"y") if self.has(site, path, e)}
            if elements:
                holder["s"] = elements
        if self.has(site, FLAG_PATH, b""):
            inner["f"] = True
        return value | ({"m": inner} if inner else {})


SITE = st.integers(0, SITES - 1)
ELEMENT = st.sampled_from([b"x", b"y"])
STEPS = st.lists(
    st.one_of(
        st.tuples(st.just("merge"), SITE, SITE),
        st.tuples(st.just("increment"), SITE, st.integers(-3, 5)),
        st.tuples(st.just("add"), SITE, st.sampled_from(SET_PATHS), ELEMENT),
        st.tuples(st.just("enable"), SITE),
        st.tuples(st.just("remove"), SITE, SITE, st.sampled_from(SET_PATHS), ELEMENT),
        st.tuples(st.just("disable"), SITE, SITE),
        st.tuples(st.just("both"), SITE, st.sampled_from(SET_PATHS)),
    ),
    max_size=25,
)


def play(steps: list[Any]) -> History:
    history = History()
    for verb, site, *rest in steps:
        if verb == "merge":
            history.merge(site, rest[0])
        elif verb == "increment":
            event = Event(INCREMENT, COUNTER_PATH, rest[0])
            history.change(site, [[COUNTER_PATH, INCREMENT, rest[0]]], [event], {})
        elif verb == "add":
            event = Event(ADD, *rest)
            history.change(site, [[rest[0], ADD, rest[1]]], [event], {})
        elif verb == "enable":
            history.change(site, [[FLAG_PATH, ENABLE]], [Event(ENABLE, FLAG_PATH, b"")], {})
        elif verb == "remove":
            history.remove(site, *rest)
        elif verb == "disable":
            history.remove(site, rest[0], FLAG_PATH, b"")
        else:  # two adds under one row dot, which removes must distinguish
            ops = [[rest[0], ADD, element] for element in (b"x", b"y")]
            events = [Event(ADD, rest[0], element) for element in (b"x", b"y")]
            history.change(site, ops, events, {})
    return history


@pytest.mark.invariant("T2", "T3", "I8")
@settings(max_examples=150, deadline=None)
@given(STEPS)
def test_state_matches_the_event_model(steps):
    """T2, T3: an add wins over a concurrent remove, and a counter is the sum of its increments."""
    history = play(steps)
    for site, state in enumerate(history.states):
        assert cv.value(state, bytes) == history.expected(site)
        assert cv.encode(cv.decode(cv.encode(state))) == cv.encode(state)


@pytest.mark.invariant("T1")
@settings(max_examples=100, deadline=None)
@given(STEPS, st.data())
def test_merging_is_commutative_associative_and_idempotent(steps, data):
    """T1, comparing the encoded bytes."""
    states = play(steps).all
    a, b, c = (data.draw(st.sampled_from(states)) for _ in range(3))
    assert cv.encode(cv.merge([a, b])) == cv.encode(cv.merge([b, a]))
    left = cv.merge([cv.merge([a, b]), c])
    assert cv.encode(left) == cv.encode(cv.merge([a, cv.merge([b, c])]))
    assert cv.encode(cv.merge([a, a])) == cv.encode(a)
    assert cv.encode(cv.merge([left, a])) == cv.encode(left)


def change(state: CrdtState, site: int, *ops: Any, wall_ms: int = 1) -> CrdtState:
    n = state.known.get(actor(site), 0) + 1
    return cv.apply(state, list(ops), actor(site), n, wall_ms, {})


def test_causally_later_register_write_wins_despite_clock_skew():
    first = change(CrdtState(REGISTER), 0, [[], WRITE, b"first"], wall_ms=100)
    second = change(first, 1, [[], WRITE, b"second"], wall_ms=50)  # its clock is behind
    beside = change(CrdtState(REGISTER), 2, [[], WRITE, b"beside"], wall_ms=70)
    assert cv.value(cv.merge([first, second]), bytes) == b"second"
    assert cv.value(cv.merge([first, beside]), bytes) == b"first"
    assert cv.value(cv.merge([second, beside]), bytes) == b"second"


def test_a_field_has_one_type():
    state = change(CrdtState(MAP), 0, [COUNTER_PATH, INCREMENT, 1])
    with pytest.raises(cv.TypeMismatch, match="the field 'c' is a counter, not a set"):
        change(state, 0, [[[SET, "c"]], ADD, b"x"])
    with pytest.raises(cv.TypeMismatch):
        cv.merge([state, CrdtState(SET)])


def test_counter_and_nesting_limits_are_enforced():
    with pytest.raises(cv.OutOfBounds, match="cannot go beyond"):
        change(CrdtState(COUNTER), 0, [[], INCREMENT, 1 << 62])
    deep = [[[MAP, "m"]] * cv.DEPTH_MAX + [[FLAG, "f"]], ENABLE]
    with pytest.raises(cv.OutOfBounds, match="deep"):
        change(CrdtState(MAP), 0, deep)
    state = change(CrdtState(MAP), 0, [deep[0][1:], ENABLE])
    assert cv.encode(cv.decode(cv.encode(state))) == cv.encode(state)


@pytest.mark.parametrize(
    "op",
    [
        [[], INCREMENT, "1"], [[], INCREMENT], [[], ADD, b"x"], [[], 9], [], 7, [[[SET, "s"]], ADD],
        [[], INCREMENT, 1, 2], [[], INCREMENT, True],
    ],
)  # fmt: skip
def test_invalid_operation_raises_malformed(op):
    with pytest.raises(Malformed):
        change(CrdtState(COUNTER), 0, op)


def test_set_element_must_be_a_byte_string():
    """An integer must not reach `bytes(n)`, which would allocate n zeros."""
    payload = cv.encode(change(CrdtState(SET), 0, [[], ADD, b"x"]))
    for wrong in (b"\x05", b"\xce\xff\xff\xff\xff", b"\xa1x", b"\x91\x01"):
        broken = payload.replace(b"\xc4\x01x", wrong)
        assert broken != payload
        with pytest.raises(Malformed, match="not a byte string"):
            cv.decode(broken)


def test_corrupt_payload_decodes_or_raises_malformed():
    state = change(CrdtState(MAP), 0, [COUNTER_PATH, INCREMENT, 1], [SET_PATHS[1], ADD, b"x"])
    payload = cv.encode(state)
    for at in range(len(payload)):
        for byte in (0, 0x7F, 0x90, 0xC0, 0xFF):
            broken = payload[:at] + bytes([byte]) + payload[at + 1 :]
            try:
                decoded = cv.decode(broken)
            except Malformed:
                continue
            cv.encode(cv.merge([decoded, decoded]))
            cv.value(decoded, bytes)
