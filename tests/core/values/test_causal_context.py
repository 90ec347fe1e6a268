"""Gaps and tags in the causal context of a CRDT state."""

import random
from itertools import permutations

import pytest

from dynamo.core.base.messages import Malformed
from dynamo.core.values import causal_context as cc
from dynamo.core.values import crdt, packed
from dynamo.core.values.causal_context import CausalContext
from dynamo.core.values.crdt import ADD, COUNTER, INCREMENT, REMOVE, SET, CrdtState
from dynamo.operations.bulk.crdt_states import reissued

A, B, C = (bytes([x]) * 12 for x in b"abc")
EXPIRING = frozenset({(cc.SINCE, 1, 0)})
TAG = cc.tag_of_put(b"put id")


def apply(state, actor, n, *ops, tag=0):
    """Apply operations, and check that `packed` gives the same bytes."""
    result = crdt.apply(state, ops, actor, n, 1, {}, tag)
    stored = packed.apply(packed.decode(crdt.encode(state)), ops, actor, n, 1, {}, tag)
    assert packed.encode(stored) == crdt.encode(result)
    return result


def merged(*states):
    """Merge states, and check that no order and no implementation gives another result."""
    results = set()
    for order in permutations(states):
        results.add(crdt.encode(crdt.merge(order)))
        results.add(packed.encode(packed.merge(packed.decode(crdt.encode(x)) for x in order)))
    (payload,) = results
    return crdt.decode(payload)


@pytest.mark.parametrize("seed", range(20))
def test_a_counter_that_restarts_counts_each_increment_that_any_input_has_once(seed):
    rng = random.Random(seed)
    counters = dict.fromkeys((A, B, C), 0)
    # Each increment is another power of two, so a sum identifies its increments.
    current = dict.fromkeys(counters, (CrdtState(COUNTER, removed=EXPIRING), 0))
    history = list(current.values())
    for step in range(40):
        actor = rng.choice(list(counters))
        state, total = current[actor]
        if rng.random() < 0.2:  # it has expired on this replica
            state, total = history[0]
        elif rng.random() < 0.5:
            other, other_total = rng.choice(history)
            state, total = merged(state, other), total | other_total
        counters[actor] += 1
        state = apply(state, actor, counters[actor], [[], INCREMENT, 1 << step])
        current[actor] = state, total | 1 << step
        history.append(current[actor])
        sample = rng.choices(history, k=3)
        expected = sample[0][1] | sample[1][1] | sample[2][1]
        assert crdt.value(merged(*(state for state, _ in sample)), bytes) == expected


def test_a_state_without_an_expiry_has_no_gaps():
    assert apply(CrdtState(SET), A, 5, [[], ADD, b"x"]).removed == frozenset()


def test_a_removal_of_a_dot_in_a_gap_takes_effect_when_the_dot_arrives():
    old = apply(CrdtState(SET, removed=EXPIRING), A, 1, [[], ADD, b"x"], [[], ADD, b"y"])
    new = apply(CrdtState(SET, removed=EXPIRING), A, 2, [[], REMOVE, b"x", []])
    new = crdt.apply(new, [[[], REMOVE, b"x", [A, 1, 0]]], A, 3, 1, {A: 1})
    assert crdt.value(merged(old, new), bytes) == {b"y"}
    assert merged(old, new).removed == EXPIRING


def test_only_the_latest_gaps_of_an_actor_are_kept():
    state = CrdtState(SET, removed=EXPIRING)
    for number in range(1, cc.GAPS_MAX + 2):
        state = apply(state, A, 2 * number, [[], ADD, b"x"])
    assert sorted(state.context().gaps[A]) == [
        (2 * x, 2 * x + 1) for x in range(1, cc.GAPS_MAX + 1)
    ]


def attempts():
    ops = [[], ADD, b"x"], [[], ADD, b"y"]
    retry = CrdtState(SET, removed=frozenset({(cc.RESENT, 1, TAG)}))
    return apply(CrdtState(SET), A, 1, *ops, tag=TAG), apply(retry, B, 1, *ops, tag=TAG)


@pytest.mark.invariant("T7")
def test_removing_one_attempt_of_an_addition_removes_the_other():
    first, retry = attempts()
    assert crdt.value(merged(first, retry), bytes) == {b"x", b"y"}
    remove = [[], REMOVE, b"x", [B, 1, TAG << cc.INDEX_BITS]]
    assert crdt.value(merged(first, apply(retry, B, 2, remove)), bytes) == {b"y"}
    assert crdt.value(apply(merged(first, retry), B, 2, remove), bytes) == {b"y"}


def test_a_rollback_restores_a_resent_addition_that_was_removed():
    first, retry = attempts()
    later = apply(retry, B, 2, [[], REMOVE, b"x", [B, 1, TAG << cc.INDEX_BITS]])
    restored = crdt.decode(reissued(crdt.encode(retry), [crdt.encode(later)], b""))
    assert crdt.value(merged(restored, later), bytes) == {b"x", b"y"}


def test_only_the_latest_tags_are_kept():
    context = CausalContext({}, [(cc.RESENT, n, n) for n in range(1, cc.RESENT_MAX + 2)])
    context.forget_old_tags(1_000)
    assert sorted(context.resent) == list(range(2, cc.RESENT_MAX + 2))
    context.forget_old_tags(cc.RESENT_DAYS * 86_400_000 + cc.RESENT_MAX)
    assert list(context.resent) == [cc.RESENT_MAX + 1]


@pytest.mark.parametrize("dot", [(A, 1, cc.GAP), (cc.RESENT, 1, TAG), (cc.SINCE, 1, 0)])
def test_a_removal_cannot_name_a_reserved_entry(dot):
    with pytest.raises(Malformed):
        crdt.apply(CrdtState(SET), [[[], REMOVE, b"x", list(dot)]], B, 1, 1, {dot[0]: 1})
