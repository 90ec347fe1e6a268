"""`modify` and merges keep the stored fields that a bucket's class does not declare."""

from __future__ import annotations

import json
import sys
from dataclasses import asdict, dataclass, make_dataclass, replace
from datetime import timedelta
from functools import cached_property
from typing import Any, TypedDict
from unittest import mock

import msgspec
import pydantic
import pytest

import dynamo
from dynamo.client.calls import conditional
from dynamo.merge import by_field, newest, union
from dynamo.testing import FakeClient


def define(family, name, fields):
    """Return a class of one of the supported families."""
    if family == "attrs":
        attrs = pytest.importorskip("attrs")
        return attrs.make_class(name, {n: attrs.field(type=kind) for n, kind in fields.items()})
    return {
        "dataclass": lambda: make_dataclass(name, fields.items()),
        "struct": lambda: msgspec.defstruct(name, list(fields.items())),
        "typeddict": lambda: TypedDict(name, fields),
        "pydantic": lambda: pydantic.create_model(name, **fields),
        "extra": lambda: pydantic.create_model(name, __config__={"extra": "allow"}, **fields),
    }[family]()


FAMILIES = ["dataclass", "attrs", "struct", "typeddict", "pydantic"]


class MessagePack:
    decode = staticmethod(msgspec.msgpack.decode)

    def encode(self, value):
        return msgspec.msgpack.encode(value, enc_hook=lambda model: model.model_dump())


@pytest.mark.parametrize("must_exist", [False, True])
@pytest.mark.parametrize("codec", ["auto", "json", MessagePack()])
@pytest.mark.parametrize("family", [*FAMILIES, "extra"])
def test_modify_keeps_fields_by_name_and_dict_key(family, codec, must_exist):
    part = define(family, "Part", {"n": int})
    whole = define(family, "Whole", {"one": part, "by_key": dict[str, part], "gone": part | None})
    kv = FakeClient(codec=codec)
    by_key = {"a": {"n": 1, "x": "a"}, "b": {"n": 1, "x": "b"}}
    kv["k"] = {"one": {"n": 1, "x": [1]}, "by_key": by_key, "gone": {"n": 1, "x": 1}, "y": None}
    changed = whole(one=part(n=2), by_key={"c": part(n=3), "b": part(n=4)}, gone=None)
    old = kv.bucket("default", whole, codec)
    old.modify("k", lambda _: changed, must_exist=must_exist)
    by_key = {"c": {"n": 3}, "b": {"n": 4, "x": "b"}}
    assert kv["k"] == {"one": {"n": 2, "x": [1]}, "by_key": by_key, "gone": None, "y": None}
    old["k"] = changed
    assert "y" not in kv["k"]


@pytest.mark.parametrize("family", FAMILIES)
def test_a_list_with_undeclared_fields_must_not_change(family):
    part = define(family, "Part", {"n": int})
    whole = define(family, "Whole", {"parts": list[part], "n": int})
    kv, parts = FakeClient(), [{"n": 1}, {"n": 2, "x": 1}]
    kv["k"] = {"parts": parts, "n": 0}
    old = kv.bucket("default", whole)
    old.modify("k", lambda _: whole(parts=[part(n=1), part(n=2)], n=1))
    with pytest.raises(dynamo.CodecError, match=r"`parts\.1\.x`"):
        old.modify("k", lambda _: whole(parts=[part(n=2), part(n=1)], n=2))
    assert kv["k"] == {"parts": parts, "n": 1}
    old.modify("k", lambda _: whole(parts=[], n=3))
    assert kv["k"] == {"parts": [], "n": 3}


@dataclass(frozen=True)
class Tag:
    name: str


@dataclass
class User:
    tags: list[str]

    @cached_property
    def count(self):
        return len(self.tags)


class Cat(msgspec.Struct, tag=True, omit_defaults=True, rename="upper"):
    lives: int = 9


class Dog(msgspec.Struct, tag=True):
    pass


class Row(msgspec.Struct, array_like=True, tag="row"):
    n: int


class Renamed(pydantic.BaseModel):
    name: str = pydantic.Field(validation_alias=pydantic.AliasChoices("login", "name"))

    @pydantic.model_validator(mode="before")
    @classmethod
    def migrate(cls, data):
        return {"name": data["user"]} if "user" in data else data


class Labelled(pydantic.BaseModel):
    n: int

    @pydantic.model_serializer
    def with_label(self):
        return {"n": self.n, "label": "item"}


class Open(pydantic.BaseModel, extra="allow"):
    pass


def without_x(model):
    del model.x
    return model


ITEM, NO_TAGS = {"n": 1, "label": "item"}, {"tags": []}


@pytest.mark.parametrize(
    ("kind", "before", "change", "after"),
    [
        (Cat, {"LIVES": 3, "x": 1}, lambda _: Cat(), {"type": "Cat", "x": 1}),
        (Cat | Dog, {"type": "Cat", "x": 1}, lambda _: Dog(), {"type": "Dog"}),
        (list[Cat | Dog], [{"type": "Cat"}], lambda _: [Dog()], [{"type": "Dog"}]),
        (User | list[int], {"tags": [], "x": 1}, lambda _: [1], [1]),
        (Row, ["row", 1, "x", "y"], lambda _: Row(2), ["row", 2, "x", "y"]),
        (
            User,
            {"tags": ["a"], "x": timedelta(1)},
            lambda _: NO_TAGS,
            NO_TAGS | {"x": timedelta(1)},
        ),
        (Renamed, {"login": "a", "x": 1}, lambda _: Renamed(name="b"), {"name": "b", "x": 1}),
        (Renamed, {"user": "a", "x": 1}, lambda _: Renamed(name="b"), {"name": "b", "x": 1}),
        (list[Labelled], [ITEM], lambda items: items * 2, [ITEM, ITEM]),
        (Open, {"x": 1, "y": 2}, without_x, {"y": 2}),
        (list[Open], [{"x": 1}, {"y": 2}], lambda items: items[1:], [{"y": 2}]),
        (dict[str, Any], {"x": {"y": 1}, "z": 1}, lambda _: {"x": {}}, {"x": {}}),
        (
            pydantic.RootModel[dict[str, Renamed]],
            {"a": {"name": "a", "x": 1}, "b": {"name": "b"}},
            lambda _: {"a": {"name": "c"}},
            {"a": {"name": "c", "x": 1}},
        ),
    ],
)
def test_modify_restores_only_fields_that_the_class_lacks(kind, before, change, after):
    kv = FakeClient()
    kv["k"] = before
    kv.bucket("default", kind).modify("k", change)
    assert kv["k"] == after


def test_fields_are_kept_when_the_codec_changes_and_converts_the_keys():
    kv = FakeClient()
    kv["k"] = {1: {"name": "a", "x": 1}}
    old = kv.bucket("default", dict[str | int, Tag], "json")
    with pytest.raises(dynamo.CodecError):  # JSON would turn the key into text
        old.modify("k", lambda tags: tags)
    kv["k"] = {"1": {"name": "a", "x": 1}}
    old.modify("k", lambda _: {"1": Tag("b")})
    assert kv["k"] == {"1": {"name": "b", "x": 1}}


def test_a_set_with_undeclared_fields_must_not_change():
    kv = FakeClient(codec="json")
    kv["k"] = stored = [{"name": "a"}, {"name": "b", "x": 1}]
    tags = kv.bucket("default", set[Tag], "json")
    tags.modify("k", set)
    with pytest.raises(dynamo.CodecError, match="x`"):
        tags.modify("k", lambda old: {*old, Tag("c")})
    assert kv["k"] == stored


def test_a_pickled_instance_keeps_the_attributes_of_a_newer_class(monkeypatch):
    kv, old = FakeClient(codec="pickle"), User
    new = make_dataclass("User", ["tags", "email", "count"], module=__name__)
    with monkeypatch.context() as patch:
        patch.setattr(sys.modules[__name__], "User", new)
        kv["k"] = new([], "a@b", 0)
    kv.bucket("default", old).modify("k", lambda user: replace(user, tags=["a"]))
    assert (kv["k"].tags, kv["k"].email, kv["k"].count) == (["a"], "a@b", 1)


def test_a_codec_that_cannot_store_the_fields_raises():
    class OnlyDataclasses:
        decode = staticmethod(json.loads)

        def encode(self, value):
            return json.dumps(asdict(value)).encode()

    kv = FakeClient()
    kv["k"] = stored = {"tags": [], "x": 1}
    with pytest.raises(dynamo.CodecError):
        kv.bucket("default", User, OnlyDataclasses()).modify("k", lambda user: user)
    assert kv["k"] == stored


def touch_during_an_upgrade(bucket):
    """A ring that is being upgraded stores the merged value that a touch sends."""
    with mock.patch.object(conditional, "as_touch", conditional.as_rewrite):
        bucket.touch("k", 60)


CALLS = {
    "get": lambda bucket: bucket.get("k"),
    "modify": lambda bucket: bucket.modify("k", lambda user: user),
    "must_exist": lambda bucket: bucket.modify("k", lambda user: user, must_exist=True),
    "touch": touch_during_an_upgrade,
}


def merged_by(merge, *siblings):
    kv = FakeClient(write_back=True)
    kv.conflict("k", *siblings)
    return kv, kv.bucket("default", User, merge=merge)


@pytest.mark.parametrize("call", CALLS)
def test_a_merged_value_has_the_fields_of_all_siblings(call):
    siblings = {"tags": ["b"], "x": 1}, {"tags": ["a"], "x": 1, "y": 2}
    kv, old = merged_by(by_field({"tags": union}), *siblings)
    CALLS[call](old)
    assert kv.read("k").siblings == [{"tags": ["a", "b"], "x": 1, "y": 2}]


@pytest.mark.parametrize("call", CALLS)
@pytest.mark.parametrize(
    ("merge", "other"), [(newest, ["b"]), (lambda users: max(users, key=repr), ["a"])]
)
def test_a_chosen_sibling_keeps_exactly_its_own_fields(call, merge, other):
    kv, old = merged_by(merge, chosen := {"tags": ["b"], "x": 1}, {"tags": other, "x": 2, "y": 2})
    CALLS[call](old)
    assert kv.read("k").siblings == [chosen]


@pytest.mark.parametrize("call", CALLS)
@pytest.mark.parametrize("merge", [by_field({"tags": union}), lambda users: users[0]])
def test_siblings_that_disagree_only_on_an_undeclared_field_remain(call, merge):
    siblings = [{"tags": [], "x": 1}, {"tags": [], "x": 2}]
    kv, old = merged_by(merge, *siblings)
    if call == "get":
        assert old["k"] == User([])
    else:
        with pytest.raises(dynamo.ConflictError):
            CALLS[call](old)
    assert kv.read("k").siblings == siblings


def test_a_plain_put_that_merges_siblings_keeps_their_fields():
    siblings = {"tags": ["b"], "x": 1}, {"tags": ["a"], "y": 2}
    kv, old = merged_by(by_field({"tags": union}), *siblings)
    old["k"] = User(["c"])
    assert kv.read("k").siblings == [{"tags": ["a", "b", "c"], "x": 1, "y": 2}]
