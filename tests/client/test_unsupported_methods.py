"""Methods and arguments familiar from other stores raise an error that names the equivalent."""

from __future__ import annotations

import asyncio
import copy
import inspect
import operator
import re
from collections.abc import AsyncIterable, Callable, Iterable, Sized
from contextlib import closing
from typing import Any

import pytest

import dynamo
import dynamo.admin
from dynamo.client.api.unsupported import INSTEAD
from dynamo.client.options import resolve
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
    assert list(inspect.signature(dynamo.Bucket.set).parameters) == [
        "self",
        "key",
        "ttl",
        "explain",
    ]
    assert inspect.iscoroutinefunction(dynamo.AsyncBucket.delete)


@pytest.mark.parametrize("kind", [FakeClient, FakeAsyncClient])
def test_a_group_is_advised_to_use_its_range(kind: type) -> None:
    for name in ("keys", "items", "values", "size"):
        with pytest.raises(AttributeError, match=r"range\(\).*count\(\)") as caught:
            getattr(kind().group("g"), name)
        assert "scan" not in str(caught.value)
        with pytest.raises(AttributeError, match=r"scan\("):
            getattr(kind(), name)
        assert not hasattr(kind, name)
    assert kind()


@pytest.mark.parametrize("call", [len, list])
def test_a_bucket_used_as_a_collection_names_the_call(call: Any) -> None:
    with pytest.raises(dynamo.WrongType, match=r"range\(\).*count\(\)"):
        call(FakeClient().group("g"))
    with pytest.raises(dynamo.WrongType, match=r"scan\("):
        call(FakeClient())


def test_an_asyncio_bucket_is_not_a_collection() -> None:
    for kind in (dynamo.AsyncBucket, dynamo.AsyncClient, FakeAsyncClient):
        assert not issubclass(kind, (Iterable, AsyncIterable, Sized))


@pytest.mark.parametrize(
    ("kind", "factory"), [(dynamo.Client, "connect"), (dynamo.AsyncClient, "connect_async")]
)
def test_a_client_class_names_its_factory(kind: type, factory: str) -> None:
    url = "dynamo://127.0.0.1:1"
    for arguments, options in [((url,), {}), ((), {}), ((), {"url": url}), ((url,), {"r": 1})]:
        with pytest.raises(dynamo.WrongType, match=rf"dynamo\.{factory}\("):
            kind(*arguments, **options)
    client = kind(options=resolve(url, {}, {"bucket": "b"}))
    client._driver.close()
    assert client.name == "b"


def test_the_admin_client_class_names_its_factory() -> None:
    with pytest.raises(dynamo.WrongType, match=r"dynamo\.admin\.connect\("):
        dynamo.admin.AdminClient("dynamo://127.0.0.1:1")


@pytest.mark.parametrize("kind", [FakeClient, FakeAsyncClient])
@pytest.mark.parametrize(
    ("call", "hint"),
    [
        (lambda kv: len(kv.set("s")), r"handle\.value"),
        (lambda kv: list(kv.set("s")), r"handle\.value"),
        (lambda kv: aiter(kv.set("s")), r"await handle\.value"),
        (lambda kv: kv.set("s").remove(1), r"discard\("),
        (lambda kv: kv.set("s").clear(), r"delete\(key\)"),
        (lambda kv: kv.set("s").update([1]), r"add\(\*elements\)"),
        (lambda kv: kv.set("s") | {1}, r"add\("),
        (lambda kv: int(kv.counter("c")), r"handle\.value"),
        (lambda kv: kv.counter("c") > 5, r"handle\.value"),
        (lambda kv: operator.iadd(kv.counter("c"), 1), r"increment\("),
        (lambda kv: kv.counter("c").incr(), r"increment\("),
        (lambda kv: kv.register("r").get(), r"handle\.value"),
        (lambda kv: kv.flag("f").set(True), r"enable\("),
        (lambda kv: len(kv.map("m")), r"handle\.value"),
        (lambda kv: "a" in kv.map("m"), r"handle\.value"),
        (lambda kv: operator.setitem(kv.map("m"), "a", 1), "as fields"),
        (lambda kv: kv.map("m").items(), r"handle\.value"),
    ],
)
def test_a_handle_used_like_its_value_names_the_call(kind: type, call: Any, hint: str) -> None:
    with pytest.raises((AttributeError, TypeError), match=hint) as caught:
        call(kind())
    assert isinstance(caught.value, dynamo.DynamoError)


def test_the_fields_of_a_map_name_their_calls() -> None:
    with FakeClient().map("m") as fields:
        with pytest.raises(AttributeError, match=r"discard\("):
            fields.set("tags").remove("a")
        with pytest.raises(dynamo.WrongType, match=r"map's \.value"):
            len(fields.set("tags"))
        with pytest.raises(dynamo.WrongType, match=r"register\(name\)"):
            fields["name"] = "Ada"


@pytest.mark.filterwarnings("error")
def test_a_coroutine_is_refused_with_advice() -> None:
    async def same(value: Any) -> Any:
        return value

    async def story() -> None:
        kv = FakeAsyncClient()
        await kv.put("k", 1)
        for function, must_exist in [(same, False), (same, True), (lambda x: same([x]), False)]:
            with pytest.raises(dynamo.WrongType, match=r"(?s)async def.*if_match="):
                await kv.modify("k", function, must_exist=must_exist)
        with closing(kv.get("k")) as pending, pytest.raises(dynamo.CodecError, match="await"):
            await kv.put("k", pending)
        assert await kv.get("k") == 1
        kv.conflict("k", 1, 2)
        with pytest.raises(dynamo.WrongType, match=r"(?s)async def.*resolve\("):
            await kv.get("k", merge=same)

    asyncio.run(story())


def test_a_value_in_place_of_a_function_or_a_handle_in_place_of_a_value_has_a_hint() -> None:
    kv: Any = FakeClient()
    with pytest.raises(dynamo.WrongType, match=r"put\(key, value\)"):
        kv.modify("k", 5)
    with pytest.raises(dynamo.CodecError, match=r"handle's \.value"):
        kv.put("k", kv.set("s"))
