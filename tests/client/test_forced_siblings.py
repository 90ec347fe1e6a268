"""A `modify` that loses a race stores a sibling only if the merge would keep both changes."""

from __future__ import annotations

from dataclasses import dataclass

import pytest

import dynamo
from dynamo.client.calls import modifying
from dynamo.client.protocol.op import PAUSE
from dynamo.core.base import messages as m
from dynamo.merge import by_field, newest, union
from dynamo.testing import Ring
from tests.support.fakes.scripted_client import ScriptedClient, get_ok, stored


def append(items):
    return [*items, "mine"]


def count(fields):
    return fields | {"n": fields["n"] + 1}


def highest(siblings):
    return max(siblings)


def sorted_union(siblings):
    return sorted(set().union(*siblings))


def in_place(siblings):
    siblings[0].extend({item for items in siblings for item in items} - {*siblings[0]})
    return siblings[0]


def forces(reason, bucket_merge, call_merge, change, read, winner):
    """Return whether the call writes again after a conflict that it cannot simply retry."""
    flow = modifying.modify(ScriptedClient(bucket_merge)._calls, "k", change, 0, merge=call_merge)
    get = next(flow)
    get.started_ms, get.deadline_ms, get.response = 0, 1_000, get_ok(b"c1", read)
    put = flow.send(get)
    put.deadline_ms, put.asked_ms, put.ended_ms = 1_000, 799, 800
    put.uncertain, put.response = reason == "resent", m.Conflict(1, b"c2", stored(winner))
    following = flow.send(put)
    if following.kind != PAUSE:
        return following.mode == m.CAUSAL
    with pytest.raises(dynamo.Overtaken) as caught:
        flow.send(following)
    assert caught.value.maybe_applied == (reason == "resent")
    return False


@pytest.mark.parametrize("reason", ["late", "resent"])
@pytest.mark.parametrize(
    ("bucket_merge", "call_merge", "change", "read", "winner"),
    [
        (newest, None, append, [], ["a"]),
        (max, None, lambda n: n + 1, 1, 2),
        (highest, None, lambda n: n + 1, 1, 2),
        (highest, None, lambda n: n + 1, 1, 1),
        (lambda lists: list(lists[0]), None, append, [], []),
        (newest, union, append, [], ["a"]),
        (highest, union, append, [], ["a"]),
        (union, highest, append, [], ["a"]),
        (by_field({"n": max}), None, count, {"n": 1}, {"n": 2}),
        (by_field({"n": highest}), None, count, {"n": 1}, {"n": 2}),
        (by_field({}), None, count, {"n": 1}, {"n": 2}),
        (union, None, count, {"n": 1}, {"n": 2}),
        (by_field({"n": highest, "m": highest}), None, count, {"n": 1, "m": 1}, {"n": 1, "m": 2}),
        (union, None, lambda items: items[1:], ["a"], ["a", "b"]),
        (union, None, append, ["a"], []),
    ],
)
def test_no_sibling_is_forced_if_a_merge_would_lose_a_change(
    reason, bucket_merge, call_merge, change, read, winner
):
    assert not forces(reason, bucket_merge, call_merge, change, read, winner)


@pytest.mark.parametrize("reason", ["late", "resent"])
@pytest.mark.parametrize("merge", [union, sorted_union, in_place])
def test_a_sibling_is_forced_if_the_merge_keeps_both_changes(reason, merge):
    assert forces(reason, merge, None, append, ["z"], ["z", "a"])
    assert forces(reason, None, merge, append, ["z"], ["z", "a"])


def test_an_equal_item_counts_as_the_own_change_only_if_that_may_have_been_stored():
    assert forces("resent", union, None, append, [], ["mine", "a"])
    assert not forces("late", union, None, append, [], ["mine", "a"])


@dataclass
class Log:
    entries: list[str]


@pytest.mark.parametrize("field_merge", [union, newest, lambda lists: max(lists, key=len)])
def test_a_slow_modify_erases_no_acknowledged_change(field_merge):
    with Ring(nodes=3) as ring:
        slow = ring.client(timeout=10).bucket("b", Log, merge=by_field({"entries": field_merge}))
        quick, acknowledged = ring.client().bucket("b", Log), []
        quick["k"] = Log([])

        def change(log):
            if len(acknowledged) < 2:
                acknowledged.append(entry := f"quick {len(acknowledged)}")
                quick.modify("k", lambda log: Log([*log.entries, entry]))
                ring.advance(8 if len(acknowledged) == 1 else 0)
            return Log([*log.entries, "slow"])

        try:
            slow.modify("k", change)
            acknowledged.append("slow")
        except dynamo.Overtaken:
            assert field_merge is not union
        assert sorted(slow["k"].entries) == acknowledged
