"""A process with an older version of a class keeps the fields that a newer version has added."""

from __future__ import annotations

import asyncio
import json
import pickle
from collections import Counter, OrderedDict
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from typing import Annotated, Any, Generic, NamedTuple, NotRequired, TypedDict, TypeVar
from zoneinfo import ZoneInfo

import msgspec
import pytest

import dynamo
from dynamo import UnknownFields
from dynamo.merge import by_field, newest, union
from dynamo.testing import FakeAsyncClient, FakeClient, Ring

pytestmark = pytest.mark.thorough


@dataclass
class User:
    name: str
    tags: list[str] = field(default_factory=list)
    unknown: UnknownFields = field(default_factory=UnknownFields)


@dataclass(frozen=True, slots=True)
class FrozenUser:
    name: str
    unknown: Annotated[UnknownFields, msgspec.Meta(title="rest")] = UnknownFields()  # noqa: RUF009


class StructUser(msgspec.Struct, frozen=True, rename="upper", omit_defaults=True, tag="user"):
    name: str = msgspec.field(name="name")
    rest: UnknownFields = UnknownFields()


class DictUser(TypedDict):
    name: str
    unknown: NotRequired[UnknownFields]


class Robot(msgspec.Struct, tag="robot"):
    serial: int
    unknown: UnknownFields = UnknownFields()


class Pair(NamedTuple):
    number: int
    user: FrozenUser


@dataclass
class Team:
    lead: FrozenUser | None
    members: list[FrozenUser]
    by_role: dict[str, tuple[FrozenUser, ...]]
    pair: Pair
    mixed: list[StructUser | Robot | int]
    parent: Team | None = None


T = TypeVar("T")


class Box(msgspec.Struct, Generic[T]):  # noqa: UP046 - as applications may write it
    item: T
    extra: Any = None
    unknown: UnknownFields | None = None


class JsonCodec:
    def encode(self, value):
        return json.dumps(value).encode()

    def decode(self, data):
        return json.loads(data)


@pytest.fixture(params=["fake", "ring"])
def kv(request: pytest.FixtureRequest) -> Iterator[dynamo.Client]:
    if request.param == "fake":
        yield FakeClient()
        return
    with Ring(nodes=3) as ring:
        yield ring.client()


def test_modify_and_get_then_put_keep_the_fields_of_a_newer_class(kv):
    stored, old = kv.bucket("users"), kv.bucket("users", User)
    added = {"email": "a@b", "at": datetime(2030, 1, 1, tzinfo=UTC), "unknown": Decimal("1.50")}
    added |= {"roles": {"admin"}, "idle": timedelta(seconds=3), "by_pair": {(1, 2): b"x"}}
    stored["ada"] = {"name": "Ada", **added}
    assert old["ada"].unknown == added
    old.modify("ada", lambda user: replace(user, tags=["a"]))
    user = old["ada"]
    user.tags.append("b")
    old["ada"] = user
    old.put_many({"copy": pickle.loads(pickle.dumps(next(old.scan()).value))}).check()
    assert stored["ada"] == stored["copy"] == {"name": "Ada", "tags": ["a", "b"], **added}


@pytest.mark.parametrize("codec", ["auto", "json", "pickle", JsonCodec()])
@pytest.mark.parametrize("kind", [User, FrozenUser, StructUser, DictUser])
def test_a_new_instance_that_modify_returns_inherits_the_unknown_fields(kind, codec):
    kv = FakeClient()
    stored, old = kv.bucket("users", codec=codec), kv.bucket("users", kind, codec=codec)
    old["ada"] = kind(name="Ada")
    assert stored["ada"].keys() <= {"name", "tags", "type"}
    before = stored.modify("ada", lambda user: user | {"email": "a@b"})
    old.modify("ada", lambda _: kind(name="Grace"))
    assert stored["ada"] == before | {"name": "Grace"}


def test_nested_objects_keep_their_own_unknown_fields_when_they_move():
    kv = FakeClient()
    a, b = {"name": "a", "age": 1}, {"name": "b", "age": 2}
    mixed = [a | {"type": "user"}, {"type": "robot", "serial": 1, "arms": 4}, 7]
    team: dict[str, Any] = {"lead": a, "members": [a, b], "by_role": {"x": (b,)}, "pair": (1, b)}
    team |= {"mixed": mixed, "parent": None}
    kv["team"] = team | {"parent": team}
    old = kv.bucket("default", Team)
    old.modify("team", lambda team: replace(team, members=team.members[::-1]))
    assert kv["team"] == team | {"members": [b, a], "parent": team}
    kv["list"] = [a, b]
    kv.bucket("default", list[FrozenUser]).modify("list", lambda users: users[1:])
    assert kv["list"] == [b]


def test_a_generic_class_keeps_unknown_fields_at_each_level():
    kv = FakeClient()
    kv["box"] = box = {"item": {"name": "a", "age": 1}, "extra": (1, [{"a": 2}]), "colour": "red"}
    kv.bucket("default", Box[FrozenUser]).modify("box", lambda old: Box(old.item, old.extra))
    assert kv["box"] == box


def test_the_asyncio_client_keeps_unknown_fields():
    async def main():
        kv = FakeAsyncClient()
        await kv.put("ada", {"name": "Ada", "email": "a@b"})
        await kv.bucket("default", FrozenUser).modify("ada", lambda _: FrozenUser("Grace"))
        return await kv.get("ada")

    assert asyncio.run(main()) == {"name": "Grace", "email": "a@b"}


def new_instance(users):
    return User(users[0].name, union([user.tags for user in users]))


def in_place(users):
    users[0].tags = union([user.tags for user in users])
    return users[0]


@pytest.mark.parametrize("merge", [new_instance, in_place, by_field({"tags": union})])
@pytest.mark.parametrize("call", ["get", "modify", "put"])
def test_a_merged_value_has_the_unknown_fields_of_all_siblings(merge, call):
    kv = FakeClient()
    first, second = {"name": "Ada", "tags": ["b"], "age": 1}, {"name": "Ada", "tags": ["a"]}
    kv.conflict("ada", first, second | {"age": 1, "email": "a@b"})
    old = kv.bucket("default", User, merge=merge).with_options(write_back=True)
    arguments = {"get": (), "modify": (lambda user: user,), "put": (User("Ada"),)}[call]
    getattr(old, call)("ada", *arguments)
    assert kv["ada"] == {"name": "Ada", "tags": ["a", "b"], "age": 1, "email": "a@b"}


@pytest.mark.parametrize("merge", [new_instance, in_place, by_field({"tags": union})])
def test_siblings_that_disagree_on_an_unknown_field_remain_for_a_newer_class(merge):
    kv = FakeClient()
    siblings = [{"name": "Ada", "tags": [tag], "email": tag} for tag in "ab"]
    kv.conflict("ada", *siblings)
    old = kv.bucket("default", User, merge=merge)
    with pytest.raises(dynamo.ConflictError):
        old.modify("ada", lambda user: user)
    assert kv.read("ada").siblings == siblings


@pytest.mark.parametrize("merge", [newest, lambda users: max(users, key=lambda user: user.name)])
def test_a_merge_function_that_chooses_a_sibling_keeps_exactly_that_one(merge):
    kv = FakeClient()
    chosen = {"name": "Zoe", "tags": [], "email": "z"}
    kv.conflict("k", chosen, {"name": "Ada", "email": "a", "age": 1})
    kv.bucket("default", User, merge=merge).with_options(write_back=True).get("k")
    assert kv["k"] == chosen


def test_a_pydantic_model_that_allows_extra_fields_keeps_them():
    pydantic = pytest.importorskip("pydantic")

    class Model(pydantic.BaseModel, extra="allow"):
        name: str

    kv = FakeClient()
    added = {"email": "a@b", "at": datetime(2030, 1, 1, tzinfo=UTC), "photo": b"\xff"}
    kv["ada"] = {"name": "Ada", **added}
    kv.bucket("default", Model).modify("ada", lambda user: user.model_copy(update={"name": "G"}))
    assert kv["ada"] == {"name": "G", **added}


def test_uses_that_could_not_keep_the_fields_are_rejected():
    class Row(NamedTuple):
        unknown: UnknownFields

    class Array(msgspec.Struct, array_like=True):
        unknown: UnknownFields

    kv = FakeClient()
    for kind in (Row, list[Array]):
        with pytest.raises(dynamo.ConfigurationError, match="stored by field name"):
            kv.bucket("users", kind)
    with pytest.raises(dynamo.CodecError, match="typed bucket"):
        kv["ada"] = User("Ada")
    with pytest.raises(dynamo.CodecError, match="does not fit"):
        kv.bucket("users", User)["ada"] = User(7)


class Loose(TypedDict):
    item: Any
    unknown: NotRequired[UnknownFields]


@pytest.mark.parametrize(
    "item",
    [{1, 2}, timedelta(days=1), time(9, tzinfo=ZoneInfo("UTC")), bytearray(b"a"), Counter("aab")],
    ids=lambda item: type(item).__name__,
)
def test_adding_the_field_to_a_typed_dict_does_not_change_what_is_stored(item):
    kv = FakeClient()
    kv["k"] = {"item": item, "new": 1}
    kv.bucket("default", Loose).modify("k", lambda value: value)
    assert repr(kv["k"]) == repr({"item": item, "new": 1})


def test_a_typed_dict_with_unknown_fields_can_hold_enums_and_objects():
    class Colour(Enum):
        RED = "red"

    fields = {"colour": Colour, "users": dict[str, User], "unknown": NotRequired[UnknownFields]}
    kv, ada = FakeClient(), User("Ada", unknown=UnknownFields({"age": 1}))
    bucket = kv.bucket("default", TypedDict("Painted", fields))
    bucket["k"] = {"colour": Colour.RED, "users": OrderedDict(ada=ada)}
    assert kv["k"] == {"colour": "red", "users": {"ada": {"name": "Ada", "tags": [], "age": 1}}}


def test_a_bucket_that_is_opened_before_a_nested_class_exists_keeps_unknown_fields(monkeypatch):
    class Early(TypedDict):
        user: DefinedLater  # noqa: F821
        unknown: NotRequired[UnknownFields]

    kv = FakeClient()
    early = kv.bucket("default", Early)
    monkeypatch.setitem(globals(), "DefinedLater", FrozenUser)
    kv["k"] = stored = {"user": {"name": "Ada"}, "new": 1}
    early.modify("k", lambda value: value)
    assert kv["k"] == stored


def test_max_chooses_the_same_sibling_in_any_order_if_only_unknown_fields_differ():
    @dataclass(order=True)
    class Score:
        points: int
        unknown: UnknownFields = field(default_factory=UnknownFields)

    kv = FakeClient(write_back=True)
    a, b = {"points": 1, "by": "a"}, {"points": 1, "by": "b"}
    kv.conflict("ab", a, b)
    kv.conflict("ba", b, a)
    scores = kv.bucket("default", Score, merge=max)
    assert scores["ab"] == scores["ba"] == Score(1, UnknownFields({"by": "b"}))


@dataclass
class Pickled:
    name: str
    unknown: UnknownFields = UnknownFields()  # noqa: RUF009


def test_an_instance_that_was_pickled_without_the_field_uses_the_default_of_its_class():
    kv, earlier = FakeClient(), Pickled("Ada")
    del earlier.unknown
    kv.bucket("users", codec="pickle")["ada"] = earlier
    users = kv.bucket("users", Pickled, codec="pickle")
    assert users.modify("ada", lambda user: replace(user, name="Grace")) == Pickled("Grace")
