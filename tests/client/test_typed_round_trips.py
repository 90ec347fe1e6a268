"""A typed bucket returns what was put, or rejects the put and names the field."""

from __future__ import annotations

import builtins
import math
import random
import sys
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, date, datetime, time, timedelta
from decimal import Decimal
from enum import Enum
from typing import Any, NewType, TypedDict
from uuid import UUID
from zoneinfo import ZoneInfo

import msgspec
import pydantic
import pytest

import dynamo
from dynamo.merge import by_field, union
from dynamo.testing import FakeClient

BERLIN = ZoneInfo("Europe/Berlin")
needs_315 = pytest.mark.skipif(sys.version_info < (3, 15), reason="new in Python 3.15")


class Colour(Enum):
    RED = "red"


# Every codec must accept these in a field of their own type.
PORTABLE = {
    int: [0, -5, 2**63 - 1],
    str: ["", "null", "é"],
    bool: [True, False],
    float: [0.1, -1e300],
    Decimal: [Decimal("1.50")],
    UUID: [UUID(int=7)],
    date: [date(2030, 1, 2)],
    datetime: [datetime(2030, 1, 2, 3), datetime(2030, 1, 2, tzinfo=UTC)],
    time: [time(9, 30)],
    timedelta: [timedelta(days=-1, microseconds=5)],
    Colour: [Colour.RED],
}
AWKWARD = {
    int: [2**70],
    float: [math.inf, -math.inf, math.nan],
    bytes: [b"\xff"],
    time: [time(9, tzinfo=BERLIN)],
    Any: [{1}, (1, 2), {1: 2}, bytearray(b"a"), timedelta(1), time(9), math.inf, Colour.RED, None],
}


def random_typed_value(rng, leaves, depth):
    """Return a type and a value of it."""
    if not depth:
        kind = rng.choice(list(leaves))
        return kind, rng.choice(leaves[kind])
    kind, value = random_typed_value(rng, leaves, depth - 1)
    shape = rng.randrange(8)
    if shape < 4:
        return [
            (list[kind], [value, value]),
            (dict[str, kind], {"key": value}),
            (tuple[int, kind], (1, value)),
            (kind | None, value),
        ][shape]
    record = [
        lambda: make_dataclass("Record", [("item", kind)]),
        lambda: msgspec.defstruct("Record", [("item", kind)]),
        lambda: TypedDict("Record", {"item": kind}),
        lambda: pydantic.create_model("Record", item=(kind, ...)),
    ][shape - 4]()
    return record, record(item=value)


@pytest.mark.parametrize("codec", ["auto", "json"])
@pytest.mark.parametrize("leaves", [PORTABLE, AWKWARD], ids=["portable", "awkward"])
def test_a_random_value_comes_back_equal_or_is_rejected(codec, leaves):
    accepted = 0
    for seed in range(300):
        rng = random.Random(seed)
        try:
            kind, value = random_typed_value(rng, leaves, rng.randrange(4))
            bucket = FakeClient().bucket("b", kind, codec)
        except pydantic.PydanticUserError:  # Pydantic does not support a Struct
            continue
        try:
            bucket["k"] = value
        except dynamo.CodecError:
            assert leaves is AWKWARD, (seed, value)
            assert "k" not in bucket
        else:
            accepted += 1
            read = bucket["k"]
            # Pydantic has its own class for UTC.
            assert repr(read) == repr(value) or (leaves is PORTABLE and read == value), seed
    assert accepted > 40


@dataclass
class Job:
    options: dict[str, Any] = field(default_factory=dict)
    at: time | None = None
    limit: float | None = None
    steps: tuple[int, ...] = ()


@dataclass
class UrgentJob(Job):
    priority: int = 1


class Account(pydantic.BaseModel):
    failures: int = pydantic.Field(default=0, exclude=True)
    _token: str = ""
    _opened: float = pydantic.PrivateAttr(default_factory=random.random)


class Admin(Account):
    role: str = "root"


class Cart(TypedDict):
    currency: str


def with_token():
    account = Account()
    account._token = "secret"
    return account


@pytest.mark.parametrize("codec", ["auto", "json"])
@pytest.mark.parametrize(
    ("kind", "value", "name"),
    [
        (Job, Job({"delay": timedelta(1)}), "options.delay"),
        (list[Job], [Job(), Job({"tags": {"a"}})], "1.options.tags"),
        (Job, Job(at=time(9, tzinfo=BERLIN)), "at"),
        (Job, UrgentJob(), "priority"),
        (Job, {"limt": 1}, "limt"),
        (Account, Account(failures=4), "failures"),
        (Account, Admin(), "role"),
        (Account, {"failure": 1}, "failure"),
        (Account, with_token(), "_token"),
        (Cart, {"currency": "EUR", "tea": 2}, "tea"),
    ],
)
def test_a_rejected_put_names_the_field(codec, kind, value, name):
    with pytest.raises(dynamo.CodecError, match=f"`{name}`") as caught:
        FakeClient().bucket("b", kind, codec)["k"] = value
    assert "'secret'" not in str(caught.value)


def test_pickle_keeps_every_field_but_not_keys_that_the_type_lacks():
    kv = FakeClient(codec="pickle")
    jobs = kv.bucket("b", list[Job])
    jobs["k"] = value = [Job({"delay": timedelta(1)}, time(9, tzinfo=BERLIN), math.nan)]
    assert repr(jobs["k"]) == repr(value)
    with pytest.raises(dynamo.CodecError, match="`tea`"):
        kv.bucket("b", Cart)["k"] = {"currency": "EUR", "tea": 2}


@dataclass(eq=False)
class Event:
    at: datetime


class Box[T](pydantic.BaseModel):
    item: T


@pytest.mark.parametrize("codec", ["auto", "json"])
def test_conversions_that_lose_nothing_are_accepted(codec):
    def round_trip(kind, value):
        bucket = FakeClient().bucket("b", kind, codec)
        bucket["k"] = value
        return bucket["k"]

    repeated = datetime(2030, 10, 27, 2, 30, fold=1, tzinfo=BERLIN)
    assert round_trip(Event, Event(repeated)).at.timestamp() == repeated.timestamp()
    assert round_trip(Job, Job(steps=[1], limit=2)) == Job(steps=(1,), limit=2.0)
    assert round_trip(dict, {"cart": Cart(currency="EUR")}) == {"cart": {"currency": "EUR"}}
    with pytest.raises(dynamo.CodecError, match="`at`"):
        round_trip(dict[str, Any], {"at": make_dataclass("Point", ["x"])(1)})
    assert round_trip(Account, Account()).failures == 0
    assert round_trip(Box, Box[int](item=1)) == round_trip(Box[int], Box(item=1)) == Box(item=1)


@pytest.mark.parametrize("kind", [None, Any])
@pytest.mark.parametrize("number", [math.inf, -math.inf, math.nan])
def test_json_rejects_a_number_that_it_would_store_as_null(kind, number):
    bucket = FakeClient().bucket("b", kind, "json")
    for value in (number, {"a": [2**70, number]}, Job(limit=number), {number}):
        with pytest.raises(dynamo.CodecError, match="JSON cannot represent"):
            bucket["k"] = value
    bucket["k"] = value = [None, "null", 2**70, 0xCB7FF0]
    assert bucket["k"] == value


@dataclass
class Parcel[T]:
    content: T
    sender: Account | None = None


type Accounts = list[Account]
type Named[T] = dict[str, T | Account]
type Tree = list[Tree] | Account
Owner = NewType("Owner", Account)


@pytest.mark.parametrize("kind", [Accounts, Named[int], Tree, Owner, Parcel[int]], ids=str)
def test_a_model_is_found_behind_an_alias(kind):
    value = {Named[int]: {"a": Account()}, Owner: Account(), Parcel[int]: Parcel(1, Account())}.get(
        kind, [Account()]
    )
    bucket = FakeClient().bucket("b", kind)
    bucket["k"] = value
    assert repr(bucket["k"]) == repr(value)


def test_a_bucket_can_be_opened_before_its_model_is_defined(monkeypatch):
    type Later = list[DefinedLater]  # noqa: F821
    bucket = FakeClient().bucket("b", Later)
    monkeypatch.setitem(globals(), "DefinedLater", Box[int])
    bucket["k"] = [Box[int](item=1)]
    assert bucket["k"] == [Box[int](item=1)]


def test_a_codec_class_may_have_annotations_that_cannot_be_resolved():
    namespace: dict[str, Any] = {}
    source = "class Raw:\n    decode = bytes\n    def encode(value: Missing): return value"
    exec(compile(source, "codec", "exec", dont_inherit=True), namespace)
    bucket = FakeClient().bucket("b", codec=namespace["Raw"])
    bucket["k"] = b"a"
    assert bucket["k"] == b"a"


def test_an_error_about_an_element_names_no_empty_key():
    with pytest.raises(dynamo.CodecError) as caught:
        FakeClient().set("cart").add(object())
    assert "''" not in str(caught.value)


def test_a_set_that_no_get_could_decode_is_rejected():
    point = make_dataclass("Point", ["x"], frozen=True)(1)
    for value in ({point}, {(1, point): 2}):
        with pytest.raises(dynamo.CodecError, match="store a list"):
            FakeClient()["k"] = value


@needs_315
@pytest.mark.parametrize("codec", ["auto", "json"])
def test_a_frozendict_is_stored_as_a_dict(codec):
    frozen, kv = vars(builtins)["frozendict"], FakeClient(codec=codec)
    kv["k"] = [frozen(a=frozen(b=1))]
    assert repr(kv["k"]) == "[{'a': {'b': 1}}]"
    for merge in (union, by_field({})):
        kv.conflict("k", {"a": "red"}, {"b": "red"})
        colours = kv.bucket("default", frozen[str, Colour], codec, merge=merge)
        colours.modify("k", lambda old: frozen(old, c=Colour.RED))
        assert colours["k"] == frozen.fromkeys("abc", Colour.RED)
        del kv["k"]
