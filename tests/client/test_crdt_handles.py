"""CRDTs through the public client: counters, sets, registers, flags and maps.

The same tests run on `FakeClient` and on a simulated ring.
"""

from __future__ import annotations

import asyncio
import operator
from collections.abc import Iterator
from typing import Any

import pytest

import dynamo
from dynamo.client.api.raw import Raw
from dynamo.core.base import messages as m
from dynamo.testing import FakeAsyncClient, FakeClient, Ring


@pytest.fixture(params=["fake", "ring"])
def kv(request: pytest.FixtureRequest) -> Iterator[dynamo.Client]:
    if request.param == "fake":
        yield FakeClient()
        return
    with Ring(nodes=3) as ring:
        yield ring.client()


def test_a_counter(kv: dynamo.Client) -> None:
    hits = kv.counter("hits:home")
    assert hits.value == 0
    hits.increment()
    hits.increment(5)
    hits.decrement(2)
    assert hits.value == 4
    assert kv["hits:home"] == 4
    assert repr(hits) == "<counter 'hits:home' of bucket 'default'; read it with .value>"


def test_a_set(kv: dynamo.Client) -> None:
    tags = kv.set("tags:42")
    tags.add("new", "old", 1, (2, "x"))
    tags.discard("old", "never there", 1.0)
    assert tags.value == {"new", (2, "x")}
    assert "new" in tags
    assert "old" not in tags
    assert kv.get("tags:42") == {"new", (2, "x")}
    tags.discard("new", (2, "x"))
    assert tags.value == set()


def test_a_register_and_a_flag(kv: dynamo.Client) -> None:
    name, beta = kv.register("name"), kv.flag("beta")
    assert (name.value, beta.value) == (None, False)
    name.set("Ada")
    name.set({"first": "Ada"})
    beta.enable()
    assert (name.value, beta.value) == ({"first": "Ada"}, True)
    beta.disable()
    assert (kv["name"], kv["beta"]) == ({"first": "Ada"}, False)


def test_field_method_called_on_a_map_raises_with_a_usage_hint(kv: dynamo.Client) -> None:
    fields: Any = kv.map("profile")
    with pytest.raises(AttributeError, match=r"no 'increment'.*`with kv.map"):
        fields.increment("visits")


def test_a_map_is_one_write_at_the_end_of_its_block(kv: dynamo.Client) -> None:
    profile = kv.map("profile:42")
    with profile as p:
        p.register("name").set("Ada")
        p.counter("logins").increment()
        p.set("langs").add("py", "c")
        p.set("langs").discard("c")
        p.map("more").flag("x").enable()
        p.map("more").map("deeper").counter("n").decrement(3)
        assert profile.value == {}
    fields_read = {
        "name": "Ada",
        "logins": 1,
        "langs": {"py"},
        "more": {"x": True, "deeper": {"n": -3}},
    }
    assert profile.value == kv["profile:42"] == fields_read
    with profile as p:
        p.set("langs").discard("py")
        p.map("more").flag("x").disable()
    assert profile.value == {"name": "Ada", "logins": 1, "more": {"deeper": {"n": -3}}}
    with pytest.raises(dynamo.ConfigurationError, match="has ended"):
        p.counter("logins").increment()


def test_a_block_that_fails_writes_nothing(kv: dynamo.Client) -> None:
    with pytest.raises(ZeroDivisionError), kv.map("m") as p:  # noqa: PT012 - it is the block
        p.counter("n").increment()
        raise ZeroDivisionError
    assert "m" not in kv


def test_types_do_not_mix(kv: dynamo.Client) -> None:
    kv["plain"] = 5
    kv.counter("hits").increment()
    with kv.map("m") as p:
        p.counter("n").increment()
    calls: list[Any] = [
        kv.counter("plain").increment,
        lambda: kv.counter("plain").value,
        lambda: kv.set("hits").add("x"),
        lambda: kv.set("hits").discard("x"),
        lambda: kv.put("hits", 7),
        lambda: kv.put("hits", 7, context=None),
        lambda: kv.modify("hits", lambda n: n + 1),
    ]
    for call in calls:
        with pytest.raises(dynamo.WrongType) as failure:
            call()
        assert not failure.value.maybe_applied
    with pytest.raises(dynamo.WrongType, match="'n' is a counter, not a set"), kv.map("m") as p:
        p.set("n").add("x")
    with pytest.raises(dynamo.WrongType, match="delete it first"):
        kv["hits"] = 7
    assert (kv["plain"], kv["hits"], kv["m"]) == (5, 1, {"n": 1})


def test_delete_also_removes_increments_made_since_the_last_read(kv: dynamo.Client) -> None:
    hits = kv.counter("hits")
    hits.increment()
    assert kv["hits"] == 1
    hits.increment()
    del kv["hits"]
    assert "hits" not in kv
    kv["hits"] = "plain"
    assert kv["hits"] == "plain"


def test_invalid_crdt_arguments_are_rejected(kv: dynamo.Client) -> None:
    for wrong in (1.5, "1", True):
        with pytest.raises(dynamo.WrongType):
            kv.counter("n").increment(wrong)  # type: ignore[arg-type]
    with pytest.raises(dynamo.ValueTooLarge, match="cannot go beyond"):
        kv.counter("n").increment(1 << 70)
    kv.counter("n").increment((1 << 62) - 1)
    with pytest.raises(dynamo.ValueTooLarge, match="cannot go beyond"):
        kv.counter("n").increment()
    with pytest.raises(dynamo.WrongType, match="cannot be in a set"):
        kv.set("s").add(["a", "list"])  # type: ignore[arg-type]
    with pytest.raises(dynamo.CodecError):
        kv.register("r").set(object())
    with pytest.raises(dynamo.KeyInvalid):
        kv.counter("")
    with pytest.raises(dynamo.WrongType, match="of type str"), kv.map("m") as p:
        p.counter(3)  # type: ignore[arg-type]


def test_crdts_work_in_named_buckets_with_the_auto_codec() -> None:
    kv = FakeClient()
    counts = kv.bucket("counts", type=int)
    counts.counter("a").increment(2)
    assert counts["a"] == 2
    assert "a" not in kv

    class Rot:
        name, tag = "rot", 200
        encode = decode = staticmethod(lambda data: data)

    with pytest.raises(dynamo.ConfigurationError, match="codec 'auto'"):
        kv.bucket("secret", codec=Rot()).counter("a")


def test_crdts_merge_without_siblings_after_a_network_partition() -> None:
    with Ring(nodes=5) as ring:
        here, there = ring.client(via="n1"), ring.client(via="n4")
        here.counter("hits").increment(10)
        here.set("tags").add("a", "b")
        ring.wait_converged()
        ring.partition({"n1", "n2"}, {"n3", "n4", "n5"})
        ring.advance(2)  # until it is detected; before that, an update may be "maybe applied"
        here.counter("hits").increment(1)
        there.counter("hits").increment(2)
        here.set("tags").add("a")  # concurrent with the discard
        there.set("tags").discard("a", "b")
        assert (here["hits"], there["hits"]) == (11, 12)
        ring.heal()
        ring.wait_converged()
        for kv in (here, there):
            assert not kv.read("hits").conflict
            assert kv.get_many(["hits", "tags"]).found == {"hits": 13, "tags": {"a"}}
        scanned = {entry.key: entry.value for entry in ring.client().scan()}
        assert scanned == {"hits": 13, "tags": {"a"}}


def test_key_created_concurrently_with_two_types_conflicts_until_deleted() -> None:
    with Ring(nodes=5) as ring:
        here, there = ring.client(via="n1"), ring.client(via="n4")
        ring.partition({"n1", "n2"}, {"n3", "n4", "n5"})
        ring.advance(2)
        here["x"] = "plain"
        there.counter("x").increment()
        ring.heal()
        ring.wait_converged()
        with pytest.raises(dynamo.WrongType):
            here.counter("x").increment()
        with pytest.raises(dynamo.ConflictError) as conflict:
            here.get("x")
        assert set(conflict.value.siblings) == {"plain", 1}
        del here["x"]
        assert there.get("x") is None


def test_crdt_state_can_be_imported_repeatedly_into_any_ring() -> None:
    """Like export and import: repeatedly into another ring, and back into one that has changed."""
    full = b"\x07defaulthits"
    with Ring(nodes=3) as old, Ring(nodes=3, seed=1) as new:
        kv, other = old.client(), new.client()
        kv.counter("hits").increment(5)
        _, [payload] = kv._driver.run(Raw(kv).get(full))
        kv.counter("hits").increment(1)
        for _ in range(2):
            other._driver.run(Raw(other).put(full, payload, None))
        other.counter("hits").increment(10)
        other._driver.run(Raw(other).put(full, payload, None))
        assert other["hits"] == 15
        kv._driver.run(Raw(kv).put(full, payload, None))
        assert kv["hits"] == 6
        with pytest.raises(dynamo.ConfigurationError, match="not a convergent value"):
            kv._driver.run(Raw(kv).put(full, b"\x05broken", None))


def test_session_reads_its_own_crdt_updates() -> None:
    with Ring(nodes=3) as ring:
        kv = ring.client(r=1).with_session(dynamo.Session())
        for n in range(1, 6):
            kv.counter("hits").increment()
            assert kv.counter("hits").value == n


def test_fake_client_can_time_out_an_applied_update() -> None:
    kv = FakeClient()
    kv.time_out("hits", applied=True)
    with pytest.raises(dynamo.QuorumTimeout) as failure:
        kv.counter("hits").increment()
    assert failure.value.maybe_applied
    assert kv["hits"] == 1
    assert [(call.op, call.value) for call in kv.calls] == [("put", ["increment 1"]), ("get", None)]


def test_asyncio_client_supports_all_crdts() -> None:
    async def use() -> None:
        kv = FakeAsyncClient()
        hits = kv.counter("hits")
        await asyncio.gather(*(hits.increment() for _ in range(10)))
        await hits.decrement()
        assert await hits.value == 9
        await kv.set("tags").add("a", "b")
        await kv.set("tags").discard("a")
        await kv.register("name").set("Ada")
        await kv.flag("beta").enable()
        async with kv.map("m") as p:
            p.counter("n").increment()
            p.flag("on").enable()
        assert await kv.set("tags").value == {"b"}
        assert (await kv.register("name").value, await kv.flag("beta").value) == ("Ada", True)
        assert await kv.map("m").value == {"n": 1, "on": True}

    asyncio.run(use())


def test_update_flag_has_a_stable_wire_value() -> None:
    """The value must never change, because nodes of other versions read it."""
    assert m.UPDATE == 16


@pytest.mark.thorough
def test_crdt_expiry_is_reset_only_by_updates_with_a_ttl() -> None:
    with Ring(nodes=3) as ring:
        fake = FakeClient()
        for kv, pause in ((ring.client(), ring.advance), (fake, fake.advance)):
            calls, tags = kv.counter("calls", ttl=60), kv.set("tags", ttl=60)
            calls.increment(2)
            tags.add("a")
            pause(50)
            kv.counter("calls").increment()  # keeps the expiry
            tags.add("b")  # resets the expiry
            pause(20)
            assert (calls.value, tags.value) == (0, {"a", "b"})
            calls.increment()
            assert calls.value == 1


def test_a_flag_is_true_only_while_it_is_enabled(kv: dynamo.Client) -> None:
    beta = kv.flag("beta")
    assert not beta
    beta.enable()
    assert beta
    beta.disable()
    assert not beta


KINDS = ("counter", "set", "register", "map", "flag")
COMPARISONS = [
    operator.eq,
    operator.ne,
    operator.lt,
    operator.ge,
    lambda handle, value: value == handle,
    lambda handle, value: handle in [value],
    lambda handle, value: handle in {value},
]


def handles_of_every_kind() -> list[Any]:
    kv = FakeClient()
    handles = [getattr(each, kind)("k") for each in (kv, FakeAsyncClient()) for kind in KINDS]
    with kv.map("k") as fields:
        for parent in fields, fields.map("inner"):
            handles += [parent, *(getattr(parent, kind)("f") for kind in KINDS)]
    return handles


def test_other_handles_have_no_truth_value() -> None:
    for handle in handles_of_every_kind():
        if type(handle) is not type(FakeClient().flag("k")):
            with pytest.raises(dynamo.WrongType, match=r"\.value"):
                bool(handle)


@pytest.mark.parametrize("compare", COMPARISONS)
@pytest.mark.parametrize("value", [0, False, None, "admin", frozenset()])
def test_a_handle_cannot_be_compared_with_a_value(compare: Any, value: Any) -> None:
    for handle in handles_of_every_kind():
        with pytest.raises(TypeError):
            compare(handle, value)


def test_two_handles_cannot_be_compared() -> None:
    kv = FakeClient()
    with pytest.raises(dynamo.WrongType):
        operator.eq(kv.counter("a"), kv.counter("b"))


@pytest.mark.parametrize("kind", KINDS)
def test_a_value_that_was_not_awaited_cannot_be_tested(kind: str) -> None:
    value = getattr(FakeAsyncClient(), kind)("k").value
    for test in bool, lambda value: value == 0, lambda value: value != 0:
        with pytest.raises(dynamo.WrongType, match="await"):
            test(value)
    assert not asyncio.run(value)


def test_a_value_can_be_awaited_like_any_coroutine() -> None:
    async def main(kv: dynamo.AsyncClient) -> None:
        hits = kv.counter("hits")
        await hits.increment(3)
        assert await asyncio.gather(hits.value, hits.value) == [3, 3]
        assert await asyncio.wait_for(hits.value, 5) == await asyncio.create_task(hits.value) == 3
        cancelled = asyncio.create_task(hits.value)
        await asyncio.sleep(0)
        cancelled.cancel()
        with pytest.raises(asyncio.CancelledError):
            await cancelled

    with Ring(nodes=3) as ring:
        ring.run_async(main)
