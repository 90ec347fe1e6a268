"""Methods and arguments familiar from other stores raise an error that names the equivalent."""

from __future__ import annotations

import asyncio
import copy
import inspect
import re
from collections.abc import Callable
from typing import Any

import pytest

import dynamo
from dynamo.client.api.unsupported import INSTEAD
from dynamo.testing import FakeAsyncClient, FakeClient

pytestmark = pytest.mark.thorough

CODE = re.compile(r"\b([a-z_]+)\(")


@pytest.mark.parametrize("view", [FakeClient().bucket("b"), FakeAsyncClient().bucket("b")])
def test_calls_of_other_stores_are_absent_and_have_a_hint(view: Any) -> None:
    for name in INSTEAD:
        assert not hasattr(view, name), f"{name} exists by now: it needs no hint"
        assert getattr(view, name, None) is None
        with pytest.raises(AttributeError, match=rf"has no {name}\(\): ") as caught:
            getattr(view, name)
        assert isinstance(caught.value, dynamo.DynamoError)
    with pytest.raises(AttributeError, match=r"^'Fake\w*Bucket' object has no attribute 'gett'$"):
        view.gett  # noqa: B018
    assert copy.copy(view).name == "b"


@pytest.mark.parametrize("kind", [dynamo.Client, dynamo.AsyncClient])
def test_hints_name_calls_that_exist(kind: type) -> None:
    elsewhere = {"connect", "connect_async", "close", "aclose"}
    handles = {"increment", "decrement", "add", "discard"}
    for hint in INSTEAD.values():
        for name in {*CODE.findall(hint)} - elsewhere - handles:
            assert hasattr(kind, name), hint


@pytest.mark.parametrize(
    ("call", "hint"),
    [
        (lambda kv: kv.set("a", 1), r"put\(key, value"),
        (lambda kv: kv.set("a", 1, ex=60), r"ttl=seconds"),
        (lambda kv: kv.counter("c", 1), r"\.increment\(by\)"),
        (lambda kv: kv.register("r", 1), r"\.set\(value\)"),
        (lambda kv: kv.flag("f", True), "enable"),
        (lambda kv: kv.map("m", {"a": 1}), "as fields"),
        (lambda kv: kv.delete("a", "b"), "delete_many"),
    ],
)
def test_arguments_of_other_stores_have_a_hint(call: Callable[[Any], Any], hint: str) -> None:
    with pytest.raises(dynamo.WrongType, match=hint):
        call(FakeClient())

    async def story() -> None:
        async with FakeAsyncClient() as kv:
            returned = call(kv)
            if inspect.isawaitable(returned):
                await returned

    with pytest.raises(dynamo.WrongType, match=hint):
        asyncio.run(story())


def test_hint_wrappers_preserve_behavior_and_signatures() -> None:
    kv = FakeClient()
    kv["a"] = 1
    kv.delete(key="a", w="all")
    assert "a" not in kv
    kv.set(key="s").add("x")
    assert kv.set("s").value == {"x"}
    assert list(inspect.signature(dynamo.Bucket.set).parameters) == ["self", "key", "ttl"]
    assert inspect.iscoroutinefunction(dynamo.AsyncBucket.delete)
