"""Large sets and maps: the work per operation is counted, and the size limit is not a dead end."""

from __future__ import annotations

from decimal import Decimal
from unittest.mock import patch

import pytest

import dynamo.sim
from dynamo.client.calls import changes
from dynamo.client.calls.responses import merge_crdt_siblings
from dynamo.core.base import messages as m
from dynamo.core.base.messages import VALUE_EXPIRES_MS
from dynamo.core.values import crdt as cv
from tests.support.rings.manual.base import ManualRing

pytestmark = pytest.mark.thorough


@pytest.fixture
def kv():
    with dynamo.sim.Ring(nodes=3) as ring:
        yield ring.client()


def test_single_changes_expand_only_their_own_entries(kv):
    names = [f"user:{i}" for i in range(5_000)]
    with kv.map("m") as fields:
        fields.set("s").add(*names)
    with patch.object(cv, "unpack_leaf", wraps=cv.unpack_leaf) as expand, kv.map("m") as fields:
        fields.set("s").add("new")
        fields.set("s").discard(names.pop())
        fields.counter("c").increment()
    assert 0 < expand.call_count < 10
    assert kv["m"] == {"s": {*names, "new"}, "c": 1}


@pytest.mark.parametrize("size", [3, 2_000])
def test_membership_test_decodes_no_other_element(kv, size):
    members = kv.set("s")
    members.add(*range(size), *map(str, range(size)), b"raw", -(2**40))
    with patch.object(cv, "unpack_leaf", wraps=cv.unpack_leaf) as expand:
        assert all(x in members for x in (0, size - 1, "1", b"raw", -(2**40)))
        assert not any(x in members for x in (size, -1, "raw", b"1", ""))
    assert not expand.called
    assert "1" not in kv.set("missing")


@pytest.mark.parametrize("stored", [1, 1.0, True, Decimal("1.00")])
@pytest.mark.parametrize("size", [0, 2_000])
def test_membership_test_uses_python_equality(kv, stored, size):
    members = kv.set("s")
    members.add(stored, *range(2, size))
    assert all(x in members for x in (1, 1.0, True, Decimal(1)))
    assert not any(x in members for x in (0, "1", "\ud800", object(), 2**70))


def test_discarding_many_elements_is_linear_and_uses_python_equality(kv):
    kv.set("s").add(*range(600), (1, 2))
    with patch.object(changes, "PLAIN", wraps=changes.PLAIN) as codec:
        kv.set("s").discard(*map(float, range(300)), (True, 2.0), "absent")
    assert 0 < codec.decode.call_count < 3 * 600
    assert kv["s"] == set(range(300, 600))


def test_a_set_merged_beyond_the_limit_replicates_and_can_shrink():
    manual_ring = ManualRing(3, value_bytes_max=1000)
    a, b, c = manual_ring.owners()
    manual_ring.isolate(a)
    for node in (a, b):
        adds = [[[], cv.ADD, node.encode() * size] for size in (1, 400)]
        manual_ring.update(node, cv.SET, *adds, put_id=node, w=1, ms=300)
    manual_ring.settle()
    assert len(manual_ring.merged(c)) == 4
    assert manual_ring.update(c, cv.SET, [[], cv.ADD, b"x"], put_id="add").code == m.TOO_LARGE
    remove = [[], cv.REMOVE, a.encode(), []]
    manual_ring.update(c, cv.SET, remove, put_id="remove", context=manual_ring.get(c).context)
    assert len(manual_ring.merged(a)) == 3


def test_merged_siblings_keep_their_expiry():
    state = cv.encode(cv.CrdtState(cv.SET))
    assert merge_crdt_siblings([[2, state, 50], [1, state, 70]])[0][VALUE_EXPIRES_MS] == 70
    assert merge_crdt_siblings([[2, state, 50], [1, state]]) == [[2, state]]


@pytest.mark.quick
def test_discarding_many_integers_searches_for_other_numbers_once(kv):
    kv.set("s").add(*range(2_000))
    with patch.object(changes, "_has_one_encoding", wraps=changes._has_one_encoding) as search:
        kv.set("s").discard(*range(0, 2_000, 2))
    assert search.call_count == 1
    assert kv["s"] == set(range(1, 2_000, 2))


@pytest.mark.parametrize("size", [0, 3, 2_000])
def test_reading_a_field_decodes_no_other(kv, size):
    profile = kv.map("m")
    assert profile.field("visits") is None
    with profile as fields:
        for number in range(size):
            fields.register(f"field{number}").set(number)
        fields.counter("visits").increment(2)
        fields.set("tags").add("tea", 1)
        fields.flag("beta").enable()
        fields.register("zero").set(0)
        fields.map("settings").register("theme").set("dark")
    whole = profile.value
    with patch.object(changes, "PLAIN", wraps=changes.PLAIN) as codec:
        for name in "visits", "tags", "beta", "zero", "settings", "field1", "absent", "":
            assert profile.field(name) == whole.get(name)
    assert codec.decode.call_count <= 5


def test_reading_a_field_checks_the_name_and_the_type(kv):
    kv.counter("c").increment()
    for call in lambda: kv.map("m").field(1), lambda: kv.map("c").field("x"):
        with pytest.raises(dynamo.WrongType):
            call()


def test_a_field_of_an_asyncio_map_must_be_awaited():
    async def read(kv):
        async with kv.map("m") as fields:
            fields.counter("visits").increment(2)
        pending = kv.map("m").field("visits")
        with pytest.raises(dynamo.WrongType):
            bool(pending)
        return await pending

    with dynamo.sim.Ring(nodes=3) as ring:
        assert ring.run_async(read) == [2]


def test_a_field_with_concurrent_types_reads_as_in_the_whole_map():
    with dynamo.sim.Ring(nodes=3) as ring:
        one, other = ring.client(via="n1", w=1), ring.client(via="n2", w=1)
        one.ping()
        other.ping()
        ring.partition(["n1"])
        with one.map("m") as fields:
            fields.counter("x").increment(5)
        with other.map("m") as fields:
            fields.set("x").add("tea")
        ring.heal()
        ring.wait_converged()
        assert one.map("m").field("x") == one.map("m").value["x"] == {"tea"}
