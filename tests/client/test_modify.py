"""Edge cases of `modify`, `setdefault` and merge functions."""

from __future__ import annotations

from dataclasses import dataclass

import pytest

import dynamo
from dynamo.testing import FakeClient
from tests.support.fakes.scripted_client import ScriptedClient, get_ok, put_ok


@dataclass
class User:
    name: str


def test_merged_values_expire_with_the_last_of_them() -> None:
    client = ScriptedClient(dynamo.merge.union, write_back=True)
    answer = get_ok(b"c", ["a"], ["b"])
    for value in answer.values:
        value.append(value[0] + 60_000)  # by the coordinator's clock
    client.get(answer, put_ok(b"d"))
    assert client.ops[-1].params.ttl_ms == 60_000


def test_modify_succeeds_if_only_the_merge_write_back_fails() -> None:
    refusal = dynamo.QuorumUnavailable("too few")
    assert (
        ScriptedClient(max).modify(lambda x: x + 1, get_ok(b"c", 1), put_ok(b"d", 2, 5), refusal)
        == 5
    )


def test_setdefault_returns_a_concurrently_stored_value() -> None:
    kv = FakeClient()
    kv.overtake("k", [1])
    assert kv.setdefault("k", [2]) == [1]
    assert kv.read("k").siblings == [[1]]


def test_modify_refuses_a_function_that_changes_its_argument_and_returns_nothing() -> None:
    kv, nothing = FakeClient(), []
    kv["cart"] = ["tea"]
    kv["user"] = {"langs": ["py"]}
    for key, change in (
        ("cart", lambda cart: cart.append("milk")),
        ("user", lambda user: user["langs"].append("c")),
        ("new", lambda cart: cart.append("milk")),
    ):
        with pytest.raises(dynamo.WrongType, match="Return the new value"):
            kv.modify(key, change, nothing)
    assert (kv["cart"], kv["user"]) == (["tea"], {"langs": ["py"]})
    assert (kv.get("new"), nothing) == (None, [])
    assert kv.modify("cart", lambda cart: None) is None  # returning None on purpose


def test_modify_does_not_change_the_default_of_its_caller() -> None:
    def put_in(cart: list[str]) -> list[str]:
        cart.append("ring")
        return cart

    kv, empty = FakeClient(), []
    assert kv.modify("ann", put_in, empty) == kv.modify("bob", put_in, empty) == ["ring"]
    assert empty == []


def test_modify_accepts_a_default_that_does_not_match_the_bucket_type() -> None:
    users = FakeClient().bucket("users", type=User)
    assert users.modify("eve", lambda user: user or User("Eve"), {}) == User("Eve")
    with pytest.raises(dynamo.WrongType, match="Return the new value"):
        users.modify("bob", lambda user: user.update(name="Bob"), {})
    assert users.get("bob") is None
