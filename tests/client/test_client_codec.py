"""Values and contexts round-trip through their encodings and keep their types."""

from __future__ import annotations

import contextlib
import dataclasses
import datetime as dt
import enum
import fractions
import ipaddress
import json
import math
import pathlib
import pickle
from collections import Counter, OrderedDict, defaultdict, deque, namedtuple
from decimal import Decimal
from typing import Any, NamedTuple, TypedDict
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import msgspec
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from dynamo.client.causality.context import AUTO, Context
from dynamo.client.encoding.codec import CUSTOM_TAG_MAX, CUSTOM_TAG_MIN, Coder
from dynamo.client.errors import CodecError, ConfigurationError

SCALARS = (
    st.none()
    | st.booleans()
    | st.integers()
    | st.floats(allow_nan=False)
    | st.text()
    | st.binary()
    | st.decimals(allow_nan=False)
    | st.uuids()
    | st.dates()
    | st.datetimes()
    | st.datetimes(timezones=st.just(dt.UTC))
    | st.datetimes(timezones=st.timezones())
    | st.timedeltas()
    | st.times()
    | st.times(timezones=st.timezones())
)
KEYS = st.text() | st.binary() | st.integers() | st.uuids() | st.tuples(st.text(), st.integers())
VALUES = st.recursive(
    SCALARS,
    lambda inner: (
        st.lists(inner, max_size=4)
        | st.dictionaries(KEYS, inner, max_size=4)
        | st.lists(inner, max_size=3).map(tuple)
        | st.sets(SCALARS, max_size=4)
        | st.frozensets(st.integers(), max_size=4)
        | st.dictionaries(KEYS, inner, max_size=3).map(OrderedDict)
        | st.dictionaries(KEYS, inner, max_size=3).map(lambda held: defaultdict(list, held))
        | st.dictionaries(KEYS, st.integers(), max_size=3).map(Counter)
        | st.binary().map(bytearray)
    ),
    max_leaves=12,
)


def same(a: Any, b: Any) -> bool:
    """Return whether values are equal and have the same types throughout, so True is not 1."""
    if type(a) is not type(b):
        return False
    if isinstance(a, list | tuple):
        return len(a) == len(b) and all(map(same, a, b, strict=False))
    if isinstance(a, dict):
        return list(map(type, a)) == list(map(type, b)) and all(same(a[k], b[k]) for k in a)
    if isinstance(a, dt.datetime | dt.time):
        return (a.tzinfo, a.fold, a.isoformat()) == (b.tzinfo, b.fold, b.isoformat())
    return bool(a == b)


@pytest.mark.thorough
@given(VALUES)
@settings(max_examples=300, deadline=None)
def test_auto_codec_round_trips_any_value(value: Any) -> None:
    coder = Coder()
    assert same(coder.decode("k", coder.encode("k", value)), value)


@pytest.mark.parametrize(
    "value",
    [
        *(2**63 - 1, 2**63, 2**64 - 1, 2**64, -(2**63), -(2**63) - 1, 10**500, -(10**500)),
        *(math.inf, -math.inf, Decimal("1E+3"), Decimal("-0.00"), Decimal("Infinity")),
        dt.datetime(2026, 3, 29, 2, 30, fold=1),
        dt.datetime(2026, 1, 1, 12, 0, 0, 123456, dt.timezone(dt.timedelta(hours=-3, minutes=-30))),
        {2**70: [1], (1, 2): {3}, dt.date(2026, 1, 1): None},
        [[], {}, (), set(), frozenset(), "", b"", 0, None],
    ],
)
def test_auto_codec_round_trips_edge_values(value: Any) -> None:
    coder = Coder()
    assert same(coder.decode("k", coder.encode("k", value)), value)


BERLIN = ZoneInfo("Europe/Berlin")


class Status(enum.StrEnum):
    OPEN = "open"


class Level(enum.IntFlag):
    READ = 1
    WRITE = 2


class Color(enum.Enum):
    RED = 1


class Access(enum.Flag):
    READ = 1
    WRITE = 2


class Place(NamedTuple):
    name: str
    color: Color | None = None


class Text(str):
    pass


class Stamp(dt.datetime):
    """A datetime subclass, like those of pandas, pendulum and freezegun."""


def test_datetime_keeps_its_named_zone_across_dst() -> None:
    coder = Coder()
    meeting = dt.datetime(2026, 7, 1, 9, tzinfo=BERLIN)
    back = coder.decode("k", coder.encode("k", meeting))
    assert back.tzinfo is BERLIN
    assert (back + dt.timedelta(180)).isoformat() == "2026-12-28T09:00:00+01:00"


@pytest.mark.parametrize(
    "value",
    [
        *(dt.timedelta.min, dt.timedelta.max, dt.timedelta(microseconds=-1)),
        dt.time(9, 0, 0, 1, dt.timezone(dt.timedelta(hours=-3)), fold=1),
        *(dt.time(9, tzinfo=BERLIN), dt.time(9, tzinfo=ZoneInfo("UTC"))),
        *(dt.datetime(2026, 10, 25, 2, 30, fold=fold, tzinfo=BERLIN) for fold in (0, 1)),
        dt.datetime(1890, 1, 1, tzinfo=BERLIN),  # 53 minutes and 28 seconds
        dt.datetime(1890, 1, 1, tzinfo=dt.timezone(dt.timedelta(minutes=53, seconds=28))),
        dt.datetime(2026, 1, 1, tzinfo=ZoneInfo("America/Argentina/ComodRivadavia")),
        *(bytearray(b"a"), Counter(a=-1, b=2), OrderedDict([((1, 2), []), ("a", None)])),
        *(defaultdict(int, a=1), defaultdict(None, a=1), defaultdict(list, a=defaultdict(set))),
    ],
)
def test_standard_library_types_round_trip(value: Any) -> None:
    coder = Coder()
    back = coder.decode("k", coder.encode("k", value))
    assert same(back, value)
    assert getattr(back, "default_factory", 0) == getattr(value, "default_factory", 0)


def numbers() -> list[tuple[Any, Any]]:
    np = pytest.importorskip("numpy")
    return [
        *((np.float64(1.5), 1.5), (np.float32(0.5), 0.5), (np.int8(-3), -3), (np.str_("a"), "a")),
        *((np.uint64(2**64 - 1), 2**64 - 1), (np.bool_(True), True), (np.bytes_(b"a"), b"a")),
        ({np.int64(1): [np.float64(2.5)]}, {1: [2.5]}),
    ]


def test_subclasses_and_numpy_scalars_decode_as_plain_values() -> None:
    coder = Coder()
    pair = namedtuple("pair", "x y")
    at = (2026, 7, 1, 9, 0, 0, 5, BERLIN)
    values = [
        *((Status.OPEN, "open"), (Level.READ | Level.WRITE, 3), ({Status.OPEN: 1}, {"open": 1})),
        *((pair(1, (2,)), (1, (2,))), (Place("here"), ("here", None))),
        (Stamp(*at), dt.datetime(*at)),
        *numbers(),
    ]
    for value, plain in values:
        assert coder.encode("k", value) == coder.encode("k", plain)
        assert same(coder.decode("k", coder.encode("k", value)), plain)
        assert value == plain


@pytest.mark.parametrize(
    ("value", "way"),
    [
        (Color.RED, r"store its \.value, or use a typed bucket such as kv\.bucket\(name, Color\)"),
        ({"a": [Access.READ]}, r"store its \.value"),
        (defaultdict(lambda: 1), r"store dict\(value\)"),
        (fractions.Fraction(1, 3), r"store str\(value\)"),
        (pathlib.Path("a"), r"store str\(value\)"),
        (ipaddress.ip_address("::1"), r"store str\(value\)"),
        (Text("a"), r"store str\(value\)"),
        (type("Config", (dict,), {})(), r"store dict\(value\)"),
        (1j, r"store \[value\.real, value\.imag\]"),
        *((many, r"store list\(value\)") for many in (range(3), deque(), {}.keys(), iter([1]))),
        (memoryview(b"a"), r"store bytes\(value\)"),
        (object(), "a dataclass or a msgspec Struct, or give the bucket a codec="),
        (
            dt.time(9, tzinfo=type("Zone", (dt.tzinfo,), {"utcoffset": lambda *_: None})()),
            "ZoneInfo",
        ),
    ],
)
def test_value_that_would_not_round_trip_is_rejected_with_advice(value: Any, way: str) -> None:
    with pytest.raises(CodecError, match=way):
        Coder().encode("k", value)


def test_numpy_arrays_and_high_precision_types_are_rejected() -> None:
    np = pytest.importorskip("numpy")
    for value, way in (
        (np.arange(3), r"value\.tolist\(\)"),
        (np.datetime64("2026-01-01"), "astype"),
        (np.longdouble(1), r"float\(value\)"),
    ):
        with pytest.raises(CodecError, match=way):
            Coder().encode("k", value)


def test_unknown_time_zone_error_suggests_tzdata() -> None:
    coder = Coder()
    data = coder.encode("k", dt.time(9, tzinfo=BERLIN))
    for name in (b"Europe/Bonnnn", b"../../../etc/p", b"os.path/Berlin"):
        with pytest.raises(CodecError, match="tzdata"):
            coder.decode("k", data.replace(b"Europe/Berlin", name))


def test_nan_round_trips() -> None:
    coder = Coder()
    assert math.isnan(coder.decode("k", coder.encode("k", math.nan)))


def test_equal_sets_have_equal_bytes() -> None:
    coder = Coder()
    forward = coder.encode("k", {f"m{i}" for i in range(50)})
    backward = coder.encode("k", {f"m{i}" for i in reversed(range(50))})
    assert forward == backward


# --- compatibility with stored bytes ----------------------------------------------------------


@dataclasses.dataclass
class Held:
    value: Any


@pytest.mark.parametrize(
    ("value", "was"),
    [
        ([None, True, -1, 1.5, "a", b"a"], "0196c0c3ffcb3ff8000000000000a161c40161"),
        (2**64, "01c70901010000000000000000"),
        ({"a": (1, [2]), 7: {}}, "0182a161d606920191020780"),
        ({(1, 2): 3, "a": 4}, "01c70d099292c703069201020392a16104"),
        ({1, "a", (1, 2)}, "01c70a079301a161c70306920102"),
        (frozenset({1, 2}), "01c70308920102"),
        (
            dt.datetime(2026, 3, 29, 2, 30, fold=1),
            "01c7140401323032362d30332d32395430323a33303a3030",
        ),
        (
            dt.datetime(2026, 1, 1, 0, 0, 0, 5, dt.UTC),
            "01c7210400323032362d30312d30315430303a30303a30302e3030303030352b30303a3030",
        ),
        (
            dt.datetime(1890, 1, 1, tzinfo=dt.timezone(dt.timedelta(seconds=3208))),
            "01c71d0400313839302d30312d30315430303a30303a30302b30303a35333a3238",
        ),
        (dt.date(2026, 1, 1), "01c70a05323032362d30312d3031"),
        (Decimal("1E+3"), "01d60231452b33"),
        (UUID(int=5), "01d80300000000000000000000000000000005"),
        (
            Held([Color.RED, Place("here"), dt.timedelta(1), dt.time(9), bytearray(b"a")]),
            "0181a576616c75659501c7070692a468657265c0a3503144a830393a30303a3030a459513d3d",
        ),
        (
            Held([Counter(a=1), OrderedDict(a=1), {Status.OPEN: {1}}, dt.date(2026, 1, 1)]),
            "0181a576616c75659481a1610181a1610181a46f70656e9101c70a05323032362d30312d3031",
        ),
    ],
)
def test_encoding_is_unchanged_since_version_1(value: Any, was: str) -> None:
    """Otherwise, an element that an older client added to a set could not be removed."""
    coder = Coder()
    assert coder.encode("k", value).hex() == was
    if not isinstance(value, Held):
        assert same(coder.decode("k", bytes.fromhex(was)), value)


def test_version_1_reads_a_datetime_in_a_named_zone_at_its_offset() -> None:
    for value in (
        dt.datetime(2026, 7, 1, 9, tzinfo=BERLIN),
        dt.datetime(2026, 10, 25, 2, 30, 0, 5, fold=1, tzinfo=BERLIN),
        dt.datetime(1890, 1, 1, tzinfo=BERLIN),
    ):
        ext = msgspec.msgpack.decode(Coder().encode("k", value)[1:])
        data = bytes(ext.data)
        read = dt.datetime.fromisoformat(data[1:].decode()).replace(fold=data[0])  # as in version 1
        assert ext.code == 4
        assert read.isoformat() == value.isoformat()
        assert type(read.tzinfo) is dt.timezone


def test_datetime_encoded_by_version_1_equals_its_new_encoding() -> None:
    coder = Coder()
    meeting = dt.datetime(2026, 7, 1, 9, tzinfo=BERLIN)
    was = bytes.fromhex("01c71a0400323032362d30372d30315430393a30303a30302b30323a3030")
    assert len({coder.decode("k", was), coder.decode("k", coder.encode("k", meeting))}) == 1


# --- classes ----------------------------------------------------------------------------------


class User(msgspec.Struct):
    name: str
    born: dt.date
    ids: list[UUID] = []
    balance: Decimal = Decimal(0)


@dataclasses.dataclass
class Point:
    x: float
    tags: set[str]
    at: dt.datetime | None = None


def test_structs_and_dataclasses_round_trip_in_a_typed_bucket() -> None:
    user = User("Ada", dt.date(1815, 12, 10), [uuid4()], Decimal("1.50"))
    users = Coder(type_=User)
    assert users.decode("k", users.encode("k", user)) == user
    point = Point(1.5, {"a", "b"}, dt.datetime(2026, 1, 1))
    points = Coder(type_=Point)
    assert points.decode("k", points.encode("k", point)) == point


def test_struct_decodes_as_a_dict_in_an_untyped_bucket() -> None:
    coder = Coder()
    plain = coder.decode("k", coder.encode("k", User("Ada", dt.date(1815, 12, 10))))
    assert plain["name"] == "Ada"
    assert plain["born"] == dt.date(1815, 12, 10)


class Order(TypedDict):
    color: Color
    tags: set[str]


@dataclasses.dataclass
class Words:
    seen: Counter[str]
    of: Status = Status.OPEN


@dataclasses.dataclass
class Letters(Words):
    more: int = 0


@pytest.mark.parametrize(
    ("type_", "value"),
    [
        *((Color, Color.RED), (Access, Access.READ | Access.WRITE), (Status, Status.OPEN)),
        (list[Color], [Color.RED]),
        (dict[Color, set[Color]], {Color.RED: {Color.RED}}),
        (Order, {"color": Color.RED, "tags": {"a"}}),
        (Place, Place("here", Color.RED)),
        (Words, Words(Counter("aab"))),
        (Counter[str], Counter("aab")),
        *((dt.timedelta, dt.timedelta(1)), (int | None, None), (tuple[int, str], (1, "a"))),
    ],
)
def test_typed_bucket_restores_the_declared_type(type_: Any, value: Any) -> None:
    coder = Coder(type_=type_)
    back = coder.decode("k", coder.encode("k", value))
    assert type(back) is type(value)
    assert back == value


@pytest.mark.parametrize(
    ("type_", "value"),
    [
        *((Words, 5), (Words, None), (Words, {"sen": {}}), (Words, Words(5))),
        *((User, User(5, dt.date(2026, 1, 1))), (User, Point(1, set()))),
        *((list[int], ["a"]), (dict[str, int], {1: 1}), (int, "1"), (int, True)),
        *((Order, {"color": 7, "tags": []}), (dict, {"a": Color.RED}), (Any, Color.RED)),
    ],
)
def test_typed_bucket_rejects_values_it_could_not_decode(type_: Any, value: Any) -> None:
    with pytest.raises(CodecError, match=r"'k' cannot be encoded: .*bucket"):
        Coder(type_=type_).encode("k", value)


def test_typed_bucket_with_json_codec_checks_the_type() -> None:
    words = Coder("json", Words)
    assert words.decode("k", words.encode("k", Words(Counter(a=2)))) == Words(Counter(a=2))
    with pytest.raises(CodecError, match="this bucket holds Words, and this int does not fit"):
        words.encode("k", 5)


def test_typed_bucket_accepts_a_value_that_its_type_converts_without_loss() -> None:
    words = Coder(type_=Words)
    for value in ({"seen": {"a": 2}}, Words(Counter(a=2))):
        assert words.decode("k", words.encode("k", value)) == Words(Counter(a=2))
    assert Coder(type_=list[int]).encode("k", (1, 2)) == Coder().encode("k", (1, 2))


def test_decoding_the_wrong_type_raises_an_error_naming_the_key() -> None:
    data = Coder().encode("k", {"name": 7})
    with pytest.raises(CodecError, match=r"'user:1'.*name") as caught:
        Coder(type_=User).decode("user:1", data)
    assert caught.value.key == "user:1"
    assert isinstance(caught.value, ValueError)


@pytest.mark.parametrize(
    ("codec", "value"), [("raw", b"\x00\xff"), ("json", {"a": [1, None]}), ("utf8", "grün")]
)
def test_other_codecs_round_trip_and_any_bucket_can_read_them(codec: str, value: Any) -> None:
    coder = Coder(codec)
    data = coder.encode("k", value)
    assert coder.decode("k", data) == value
    assert Coder().decode("k", data) == value


def test_raw_costs_one_byte_and_takes_any_buffer() -> None:
    coder = Coder("raw")
    assert coder.encode("k", memoryview(b"abc"))[1:] == b"abc"


@pytest.mark.parametrize(
    ("codec", "value"),
    [
        ("raw", "text"),
        ("utf8", b"bytes"),
        ("utf8", "\ud800"),
        ("json", object()),
        ("auto", object()),
        ("auto", print),
        ("auto", {"deep": [object()]}),
        ("auto", "\ud800"),
        ("auto", Point),
    ],
)
def test_unencodable_value_is_rejected(codec: str, value: Any) -> None:
    with pytest.raises(CodecError, match="'k' cannot be encoded"):
        Coder(codec).encode("k", value)


def test_a_value_that_contains_itself_is_refused() -> None:
    loop: list[Any] = []
    loop.append(loop)
    with pytest.raises(CodecError, match="contains itself"):
        Coder().encode("k", loop)


@given(st.binary(max_size=60))
@settings(max_examples=400, deadline=None)
def test_any_bytes_decode_or_raise_codec_error(data: bytes) -> None:
    for start in (b"", b"\x01", b"\x03", b"\x04", b"\x01\xc7\x05\x02", b"\x01\xc7\x05\x04"):
        with contextlib.suppress(CodecError):
            Coder().decode("k", start + data)


class Upper:
    name = "upper"
    tag = 200

    def encode(self, value: Any) -> bytes:
        return str(value).upper().encode()

    def decode(self, data: bytes) -> Any:
        return data.decode()


def test_custom_codec() -> None:
    coder = Coder(Upper())
    data = coder.encode("k", "abc")
    assert data == b"\xc8ABC"
    assert coder.decode("k", data) == "ABC"
    with pytest.raises(CodecError, match="codec tag 200"):
        Coder().decode("k", data)
    assert coder.decode("k", Coder().encode("k", [1])) == [1]


class Pickled:
    """The codec from the documentation, which has only the two required methods."""

    def encode(self, value: Any) -> bytes:
        return pickle.dumps(value)

    def decode(self, data: bytes) -> Any:
        return pickle.loads(data)


def test_encode_and_decode_are_all_that_a_codec_needs() -> None:
    coder = Coder(Pickled())
    data = coder.encode("k", range(3))
    assert data[0] == CUSTOM_TAG_MAX
    assert coder.decode("k", data) == range(3)
    assert coder.is_custom
    with pytest.raises(CodecError, match="lambda") as caught:
        coder.encode("k", lambda: None)
    assert caught.value.codec == "Pickled"
    with pytest.raises(CodecError, match="'k' cannot be decoded"):
        coder.decode("k", data[:5])


def test_custom_codec_in_a_typed_bucket() -> None:
    for type_, value in ((Color, Color.RED), (Text, Text("a")), (User, User("a", dt.date.min))):
        coder = Coder(Pickled(), type_)
        assert coder.decode("k", coder.encode("k", value)) == value
        with pytest.raises(CodecError, match="bucket holds"):
            coder.encode("k", 5)


def test_incomplete_codec_is_rejected_up_front() -> None:
    class Half:
        encode = staticmethod(pickle.dumps)

    class Static(Half):
        decode = staticmethod(pickle.loads)

    for codec, lacking in (
        (Half(), r"'Half' lacks decode\(data\)"),
        (pickle, r"'pickle' lacks encode\(value\) and decode\(data\)"),
        (5, r"'int' lacks"),
        (Pickled, r"is a class: pass an instance, Pickled\(\)"),
    ):
        with pytest.raises(ConfigurationError, match=lacking):
            Coder(codec)
    assert Coder(Static).encode("k", 1)[1:] == pickle.dumps(1)


def test_codec_that_does_not_return_bytes_is_named_in_the_error() -> None:
    class Text:
        encode = staticmethod(json.dumps)
        decode = staticmethod(json.loads)

    with pytest.raises(CodecError, match="'Text' returned str"):
        Coder(Text()).encode("k", 1)


def test_unknown_codec_or_reserved_tag_is_rejected() -> None:
    with pytest.raises(ConfigurationError, match="auto, raw, json, utf8"):
        Coder("yaml")
    mine = Upper()
    mine.tag = CUSTOM_TAG_MIN - 1
    with pytest.raises(ConfigurationError, match="128 to 255"):
        Coder(mine)


# --- contexts ---------------------------------------------------------------------------------


@given(st.binary())
def test_context_round_trips_through_its_token(raw: bytes) -> None:
    context = Context(raw)
    again = Context.from_token(context.to_token())
    assert again == context
    assert hash(again) == hash(context)
    assert bytes(again) == raw


def test_a_context_compares_with_contexts_only() -> None:
    assert Context(b"a") != Context(b"b")
    assert Context(b"a") != b"a"
    assert repr(Context(b"a")) == repr(Context(b"a"))
    assert repr(AUTO) == "dynamo.AUTO"


@pytest.mark.parametrize("token", ["", "A", "!!!!", "AAAA", "ä", "AQAAAAA=", None, 7, b"AQAA", " "])
def test_invalid_context_token_raises_value_error(token: Any) -> None:
    with pytest.raises(ValueError, match="token"):
        Context.from_token(token)


@given(st.binary(min_size=1, max_size=40), st.data())
def test_a_token_with_one_changed_character_is_refused(raw: bytes, data: st.DataObject) -> None:
    token = Context(raw).to_token()
    place = data.draw(st.integers(0, len(token) - 2))  # the last one may hold unused bits
    other = data.draw(st.sampled_from([c for c in "AbZ09-_" if c != token[place]]))
    with pytest.raises(ValueError, match="token"):
        Context.from_token(token[:place] + other + token[place + 1 :])
