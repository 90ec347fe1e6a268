"""A delete after a remembered read raises if it leaves a value."""

import pytest

import dynamo
import dynamo.sim
from dynamo.merge import newest
from dynamo.testing import FakeClient


@pytest.fixture(scope="module")
def ring():
    with dynamo.sim.Ring(nodes=3, partitions=4, seed=1) as ring:
        yield ring


@pytest.fixture(params=["ring", "fake"])
def kv(request, ring):
    client = ring.client() if request.param == "ring" else FakeClient()
    return client.bucket(f"b{next(NUMBERS)}")


NUMBERS = iter(range(1_000))


def read_before_a_renewal(kv):
    kv["token"] = "first"
    entry = kv.read("token")
    with dynamo.request():
        kv["token"] = "renewed"
    return entry


@pytest.mark.parametrize("merge", [None, newest])
def test_a_delete_raises_until_it_covers_the_newer_value(kv, merge):
    kv = kv.bucket(kv.name, merge=merge)
    read_before_a_renewal(kv)
    for _ in range(2):
        with pytest.raises(dynamo.ConflictError) as caught:
            del kv["token"]
        assert (caught.value.siblings, caught.value.maybe_applied) == (["renewed"], True)
    kv.delete("token", context=caught.value.context)
    assert "token" not in kv


def test_a_delete_succeeds_after_another_read(kv):
    read_before_a_renewal(kv)
    assert kv["token"] == "renewed"
    del kv["token"]
    assert "token" not in kv


def delete_in_a_batch(kv):
    with kv.batch() as changes:
        changes.delete("token")


@pytest.mark.parametrize("delete", [lambda kv: kv.delete_many(["token"]), delete_in_a_batch])
def test_bulk_deletes_raise(kv, delete):
    read_before_a_renewal(kv)
    with pytest.raises(dynamo.BatchError) as caught:
        delete(kv)
    assert isinstance(caught.value.results.failed["token"], dynamo.ConflictError)


def test_an_explicit_context_keeps_the_newer_value_without_an_error(kv):
    entry = read_before_a_renewal(kv)
    assert kv.delete("token", context=entry.context).siblings == ["renewed"]


def test_plain_writes_and_last_write_wins_delete_the_newer_value(kv):
    read_before_a_renewal(kv)
    kv.with_options(plain_writes=True).delete("token")
    assert "token" not in kv
    kv.set_properties(conflicts="newest")
    read_before_a_renewal(kv)
    del kv["token"]
    assert "token" not in kv
