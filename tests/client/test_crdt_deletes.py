"""Deleting a CRDT that has changed since it was read, on a simulated ring and on the fake."""

import pytest

import dynamo
import dynamo.sim
from dynamo.testing import FakeClient


@pytest.fixture(scope="module")
def ring():
    with dynamo.sim.Ring(nodes=3, partitions=4, seed=1) as ring:
        yield ring


@pytest.fixture(params=["ring", "fake"])
def clients(request, ring):
    """Two callers of a bucket that no other test uses."""
    kv = ring.client() if request.param == "ring" else FakeClient()
    bucket = kv.bucket(f"b{next(NUMBERS)}")
    return bucket, bucket.with_session(dynamo.Session())


NUMBERS = iter(range(1_000))
READS = {
    "value": lambda kv: kv.set("cart").value,
    "in": lambda kv: "tea" in kv.set("cart"),
    "get": lambda kv: kv["cart"],
    "read": lambda kv: kv.read("cart"),
    "get_many": lambda kv: kv.get_many(["cart"]),
    "scan": lambda kv: list(kv.scan()),
}
DELETES = {
    "delete": lambda kv: kv.delete("cart"),
    "del": lambda kv: kv.__delitem__("cart"),
    "delete_many": lambda kv: kv.delete_many(["cart"]).check(),
}


@pytest.mark.parametrize(("read", "delete"), list(zip(READS, [*DELETES] * 2, strict=True)))
def test_elements_that_were_read_stay_deleted_and_others_survive(clients, read, delete):
    phone, laptop = clients
    laptop.set("cart").add("tea", "jam")
    READS[read](phone)
    laptop.set("cart").add("soap", "jam")
    DELETES[delete](phone)
    assert laptop["cart"] == {"soap", "jam"}
    phone.set("cart").add("milk")
    assert laptop["cart"] == {"soap", "jam", "milk"}


def test_an_explicit_context_removes_what_it_covers_from_a_nested_map(clients):
    phone, laptop = clients
    with laptop.map("user") as user:
        user.counter("visits").increment(3)
        user.register("name").set("Ada")
        user.map("settings").flag("dark").enable()
        user.map("settings").set("tags").add("old")
    entry = phone.read("user")
    with laptop.map("user") as user:
        user.map("settings").set("tags").add("new")
    written = laptop.delete("user", context=entry.context)
    assert written.siblings == [phone["user"]] == [{"settings": {"tags": {"new"}}}]


def test_a_register_or_flag_keeps_only_its_later_write(clients):
    phone, laptop = clients
    laptop.register("name").set("Ada")
    laptop.flag("beta").enable()
    phone.get_many(["name", "beta"])
    laptop.register("name").set("Grace")
    laptop.flag("beta").enable()
    phone.delete_many(["name", "beta"]).check()
    assert (laptop["name"], laptop["beta"]) == ("Grace", True)


@pytest.mark.parametrize("is_nested", [False, True])
def test_a_delete_raises_if_a_counter_has_changed_until_it_is_read_again(clients, is_nested):
    phone, laptop = clients

    def increment(by):
        if not is_nested:
            return laptop.counter("hits").increment(by)
        with laptop.map("hits") as hits:
            return hits.map("pages").counter("home").increment(by)

    increment(5)
    phone.get("hits")
    increment(1)
    expected = {"pages": {"home": 6}} if is_nested else 6
    for _ in range(2):
        with pytest.raises(dynamo.ConflictError) as caught:
            phone.delete("hits")
        assert (caught.value.siblings, caught.value.maybe_applied) == ([expected], False)
    assert phone["hits"] == expected
    phone.delete("hits")
    assert "hits" not in laptop


@pytest.mark.parametrize("ttl", [None, 60])
def test_the_remaining_elements_keep_their_expiry(clients, ttl):
    phone, laptop = clients
    phone.set_properties(ttl=5)
    laptop.set("cart").add("tea")
    phone.get("cart")
    laptop.set("cart", ttl=ttl).add("soap")
    expires_at = laptop.read("cart").expires_at
    phone.delete("cart")
    entry = laptop.read("cart")
    assert (entry.value, entry.expires_at) == ({"soap"}, expires_at)
    laptop.set("cart").add("milk")
    assert laptop.read("cart").expires_at == expires_at


def test_last_write_wins_deletes_the_whole_value(clients):
    phone, laptop = clients
    phone.set_properties(conflicts="newest")
    laptop.set("cart").add("tea")
    phone.get("cart")
    laptop.set("cart").add("soap")
    phone.delete("cart")
    phone.set("cart").add("milk")
    assert laptop["cart"] == {"milk"}


def test_a_change_that_only_other_replicas_have_does_not_bring_elements_back():
    with dynamo.sim.Ring(nodes=3, partitions=4, seed=1) as ring:
        phone, laptop = ring.client(via="n1"), ring.client(via="n2")
        laptop.set("cart").add("tea")
        ring.wait_converged()
        assert phone["cart"] == {"tea"}
        ring.partition({"n1"}, {"n2", "n3"})
        laptop.set("cart").add("soap")
        ring.heal()
        phone.delete("cart")
        ring.wait_converged()
        assert laptop["cart"] == {"soap"}


def test_the_asyncio_client_removes_what_it_has_read_in_a_group(ring):
    async def main(kv):
        carts = kv.group("carts")
        await carts.set("ada").add("tea")
        assert await carts.set("ada").value == {"tea"}
        await carts.with_session(dynamo.Session()).set("ada").add("soap")
        await carts.delete("ada")
        return await carts.get("ada")

    assert ring.run_async(main) == [{"soap"}]
