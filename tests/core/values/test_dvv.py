"""Dotted version vector sets, compared with the sets of events that they represent (DAIS 2014)."""

from __future__ import annotations

import random
from itertools import permutations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dynamo.core.base.messages import Malformed
from dynamo.core.values import dvv

A, B, C = (letter * 12 for letter in (b"A", b"B", b"C"))


def value(name: str, flags: int = 0, stamp: int = 0, expires: int = 0) -> dvv.Value:
    return (name.encode().ljust(16, b"."), flags, stamp, expires, name.encode())


def names(clock: dvv.Clock) -> list[str]:
    return sorted(v[4].decode() for v in dvv.values_of(clock))


def test_the_worked_example_of_the_module():
    one, _ = dvv.put([], {}, A, value("v1"))
    two, _ = dvv.put(one, dvv.context_of(one), B, value("v2"))
    three, n = dvv.put(one, {}, A, value("v3"))
    assert (names(two), names(three), n) == (["v2"], ["v1", "v3"], 2)
    merged = dvv.merge(two, three)
    assert [(a, n, len(values)) for a, n, values in merged] == [(A, 2, 1), (B, 1, 1)]
    assert names(merged) == ["v2", "v3"]


def test_clock_encoding_is_canonical_and_round_trips():
    one, _ = dvv.put([], {}, B, value("v1"))
    two, _ = dvv.put(one, {}, A, value("v2"))
    assert dvv.decode(dvv.encode(two)) == two
    assert dvv.encode(dvv.merge(one, two)) == dvv.encode(dvv.merge(two, one))
    assert dvv.decode(b"") == []


@pytest.mark.parametrize(
    "clock",
    [
        [(B, 1, []), (A, 1, [])],
        [(A, 1, []), (A, 2, [])],
        [(A, 0, [])],
        [(A, 1, [value("x"), value("y")])],
        [(b"short", 1, [])],
        [(A, 1 << 63, [])],
    ],
)
def test_a_clock_that_is_not_canonical_is_refused(clock):
    """riak_core#828: two encodings of one clock repair each other forever."""
    with pytest.raises(Malformed):
        dvv.decode(dvv.encode(clock))


@given(st.binary(max_size=60))
def test_arbitrary_bytes_decode_or_raise_malformed(raw):
    try:
        clock = dvv.decode(raw)
    except Malformed:
        return
    dvv.check(clock)


def test_live_values_exclude_tombstones_expired_values_and_duplicates():
    clock = [
        (A, 2, [value("old", stamp=1), value("twice", stamp=5)]),
        (B, 3, [value("twice", stamp=6), value("gone", expires=100), value("", dvv.TOMBSTONE)]),
    ]
    assert [v[4] for v in dvv.live(clock, 99)] == [b"twice", b"old", b"gone"]
    assert [v[4] for v in dvv.live(clock, 100)] == [b"twice", b"old"]
    assert [v[4] for v in dvv.live(clock, 100, {value("old")[0]: 1})] == [b"twice"]


def test_only_the_tail_of_a_list_can_be_shed():
    dead = {value("x")[0]: 1}
    assert dvv.drop_superseded([(A, 2, [value("y"), value("x")])], dead) == [(A, 2, [value("y")])]
    kept = [(A, 2, [value("x"), value("y")])]
    assert dvv.drop_superseded(kept, dead) is kept


class Model:
    """A replica as two sets: known events and live values."""

    def __init__(self) -> None:
        self.known: set[tuple[bytes, int]] = set()
        self.alive: dict[tuple[bytes, int], str] = {}

    def copy(self) -> Model:
        other = Model()
        other.known, other.alive = set(self.known), dict(self.alive)
        return other

    def merge(self, other: Model) -> None:
        both = {
            dot: name
            for dot, name in {**self.alive, **other.alive}.items()
            if (dot in self.alive or dot not in self.known)
            and (dot in other.alive or dot not in other.known)
        }
        self.known |= other.known
        self.alive = both

    def put(self, seen: set[tuple[bytes, int]], dot: tuple[bytes, int], name: str) -> None:
        self.known |= seen
        self.alive = {d: v for d, v in self.alive.items() if d not in seen}
        self.known.add(dot)
        self.alive[dot] = name


@pytest.mark.invariant("I4")
@pytest.mark.parametrize("seed", range(60))
def test_random_histories_agree_with_sets_of_events(seed):
    """D2: after every step, on every replica, the visible values are those of the model."""
    rng = random.Random(seed)
    actors = [A, B, C]
    clocks: list[dvv.Clock] = [[] for _ in actors]
    models = [Model() for _ in actors]
    flying: list[tuple[dvv.Clock, Model]] = []
    contexts: list[tuple[dvv.Context, set]] = [({}, set())]
    for step in range(80):
        at = rng.randrange(3)
        what = rng.random()
        if what < 0.45:
            context, seen = rng.choice(contexts[-4:]) if rng.random() < 0.7 else ({}, set())
            name = f"{step}"
            clocks[at], n = dvv.put(clocks[at], context, actors[at], value(name))
            models[at].put(seen, (actors[at], n), name)
            flying.append((clocks[at], models[at].copy()))
        elif what < 0.85 and flying:
            clock, model = rng.choice(flying)  # late, repeated and out of order
            clocks[at] = dvv.merge(clocks[at], clock)
            models[at].merge(model)
        else:
            contexts.append((dvv.context_of(clocks[at]), set(models[at].known)))
        dvv.check(clocks[at])
        assert names(clocks[at]) == sorted(models[at].alive.values())
        assert {(a, i) for a, n, _ in clocks[at] for i in range(1, n + 1)} == models[at].known


@pytest.mark.invariant("D2")
@pytest.mark.parametrize("seed", range(20))
def test_merge_is_commutative_associative_and_idempotent(seed):
    """D2, on clocks that can occur for one key."""
    rng = random.Random(seed)
    clocks: list[dvv.Clock] = [[], [], []]
    for step in range(12):
        at = rng.randrange(3)
        context = dvv.context_of(clocks[rng.randrange(3)]) if rng.random() < 0.5 else {}
        clocks[at], _ = dvv.put(clocks[at], context, [A, B, C][at], value(str(step)))
        if rng.random() < 0.4:
            clocks[at] = dvv.merge(clocks[at], clocks[rng.randrange(3)])
    results = {dvv.encode(dvv.merge(dvv.merge(x, y), z)) for x, y, z in permutations(clocks)} | {
        dvv.encode(dvv.merge(x, dvv.merge(y, z))) for x, y, z in permutations(clocks)
    }
    assert len(results) == 1
    for clock in clocks:
        assert dvv.merge(clock, clock) == clock


@pytest.mark.parametrize("seed", range(20))
def test_merge_remains_a_join_with_released_values(seed):
    rng = random.Random(seed)
    actors, clocks = [bytes([n]) * dvv.ACTOR_BYTES for n in range(3)], [[], [], []]
    history = []
    for step in range(30):
        at, other = rng.randrange(3), rng.choice(clocks)
        context = dvv.context_of(other) if rng.random() < 0.3 else {}
        written = value(f"v{step}", expires=rng.randrange(10))
        clocks[at] = dvv.put(dvv.merge(clocks[at], other), context, actors[at], written)[0]
        history += [clocks[at], dvv.release(clocks[at], rng.randrange(10))]
    for _ in range(50):
        a, b, c = rng.sample(history, 3)
        assert dvv.merge(a, b) == dvv.merge(b, a)
        assert dvv.merge(dvv.merge(a, b), c) == dvv.merge(a, dvv.merge(b, c))
        assert dvv.merge(a, dvv.release(a, 5)) == dvv.release(a, 5)
        assert dvv.live(dvv.merge(dvv.release(a, 5), b), 5) == dvv.live(dvv.merge(a, b), 5)
