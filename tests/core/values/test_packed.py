"""Updates and merges on the stored form produce the same bytes as the specification."""

from __future__ import annotations

import contextlib
import random
from typing import Any

import pytest

from dynamo.core.base.messages import Malformed
from dynamo.core.values import crdt as cv
from dynamo.core.values import packed
from tests.support.repetitions import slow_after


@pytest.fixture(autouse=True, params=[0, 100, 1 << 30], ids=["spliced", "mixed", "decoded"])
def splice_threshold(request, monkeypatch):
    monkeypatch.setattr(packed, "SPLICE_BYTES_MIN", request.param)


def operation(rng: random.Random, read: cv.CrdtState, names: int) -> list[Any]:
    """A random operation by a client that has read `read`."""
    kind, store, path = read.kind, read.store, []
    while kind == cv.MAP:
        kind = rng.choice(list(cv.NAMES))
        name = f"é{kind}-{rng.randrange(2 if kind in (cv.SET, cv.MAP) else names)}"
        path.append([kind, name])
        store = store.get((kind, name), {})
    verb, element = rng.choice(cv.VERBS[kind]), b"%d" % rng.randrange(names)
    if verb == cv.REMOVE:
        leaf = store.get(element, {}) if kind == cv.SET else store
        return [path, verb, element, [part for dot in leaf for part in dot]]
    return [path, verb, rng.randint(-9, 9) if verb == cv.INCREMENT else element]


def stored(state: cv.CrdtState) -> packed.PackedState:
    return packed.decode(cv.encode(state))


@pytest.mark.parametrize("kind", cv.NAMES)
@pytest.mark.parametrize("seed", slow_after(2, range(4)))
def test_random_histories_match_the_specification(kind, seed):
    rng = random.Random(seed)
    names = 400 if seed % 2 else 3
    actors = [rng.randbytes(12) for _ in range(4)]
    states = dict.fromkeys(actors, cv.CrdtState(kind))
    for _ in range(60):
        actor, other = rng.choice(actors), states[rng.choice(actors)]
        state = states[actor]
        before = stored(state)
        if rng.random() < 0.5:
            states[actor] = cv.merge([state, other])
            actual = packed.merge([before, stored(other)])
        else:
            ops = [operation(rng, other, names) for _ in range(rng.choice([1, 1, 2, 5, 150]))]
            change = (ops, actor, state.known.get(actor, 0) + 1, rng.randrange(99), other.known)
            states[actor] = cv.apply(state, *change)
            actual = packed.apply(before, *change)
        assert packed.encode(actual) == cv.encode(states[actor])
        cv.validate(packed.encode(actual))


def change(state: packed.PackedState, *ops: Any, actor: bytes = b"m" * 12) -> packed.PackedState:
    return packed.apply(state, ops, actor, state.known.get(actor, 0) + 1, 1, {})


@pytest.mark.parametrize(
    ("low", "high", "expected"),
    [(b"b", b"c", True), (b"a", b"c", True), (b"a", b"b", False), (b"c", b"d", False)],
)
def test_a_range_of_elements_includes_only_its_lower_bound(low, high, expected):
    state = change(packed.empty(cv.SET), [[], cv.ADD, b"b"], [[], cv.ADD, b"d"])
    elements = packed.Branch(cv.SET, packed.decode(packed.encode(state)).store)
    assert elements.has_between(low, high) == expected


def test_the_stored_format_is_unchanged():
    state = change(packed.empty(cv.MAP), [[[cv.SET, "s"]], cv.ADD, b"x"])
    assert packed.encode(state) == (
        b"\x05\x94\x05\x92\xc4\x0cmmmmmmmmmmmm\x01\x90\x93\x02\xa1s\x92\xc4\x01x\x93\x00\x01\x00"
    )


@pytest.mark.parametrize("second", [b"x", b"y"])
def test_a_state_with_unsorted_or_repeated_entries_is_invalid(second):
    store = [b"y", [0, 1, 0], second, [0, 1, 1]]
    with pytest.raises(Malformed):
        cv.validate(cv.join_payload(cv.SET, {b"a" * 12: 1}, frozenset(), store))


@pytest.mark.parametrize("size", [7, 32_767])
def test_an_add_that_needs_a_longer_array_header(size):
    state = change(packed.empty(cv.SET), *([[], cv.ADD, b"%d" % i] for i in range(size)))
    op = [[], cv.ADD, b"5x"]
    spliced = change(packed.decode(packed.encode(state)), op)
    assert packed.encode(spliced) == packed.encode(change(state, op))


@pytest.mark.parametrize(
    "first",
    [
        [[[cv.SET, "f"]], cv.ADD, b"x"],
        [[[cv.FLAG, "f"]], cv.ENABLE],
        [[[cv.MAP, "f"], [cv.SET, "s"]], cv.ADD, b"x"],
    ],
)
def test_a_field_keeps_its_type_within_and_across_updates(first):
    second = [[[cv.COUNTER, "f"]], cv.INCREMENT, 1]
    with pytest.raises(cv.TypeMismatch):
        change(packed.empty(cv.MAP), first, second)
    with pytest.raises(cv.TypeMismatch):
        change(change(packed.empty(cv.MAP), first), second)


@pytest.mark.parametrize(
    "op", [7, [], [None, cv.ADD, b""], [[], cv.ADD, "x"], [[], 9], [[[cv.SET, "s"]], cv.ADD, b""]]
)
def test_invalid_operations_are_malformed(op):
    with pytest.raises(Malformed):
        change(packed.empty(cv.SET), op)


def test_corrupt_states_raise_only_the_documented_errors():
    ops = [[[cv.COUNTER, "c"]], cv.INCREMENT, 1], [[[cv.MAP, "m"], [cv.SET, "s"]], cv.ADD, b"x"]
    good = change(packed.empty(cv.MAP), *ops)
    payload, tried, accepted = packed.encode(good), 0, 0
    for at in range(len(payload)):
        for byte in (0, 2, 0x7F, 0x80, 0x90, 0xA0, 0xC0, 0xFF):
            tried += 1
            with contextlib.suppress(Malformed, cv.TypeMismatch):
                state = packed.decode(payload[:at] + bytes([byte]) + payload[at + 1 :])
                packed.encode(change(packed.merge([state, good]), *ops, actor=b"a" * 12))
                accepted += 1
    assert 0 < accepted < tried
