"""The default codec, "auto": Python values in MessagePack.

None, bool, int of any size, float, str, bytes, list and dict with scalar keys use native types.
Other types use extensions. DO NOT RENUMBER them: they are part of the storage format.

    1  int beyond 64 bits, signed big-endian    2  Decimal as text      3  UUID, 16 bytes
    4  datetime in ISO 8601, after fold byte    5  date in ISO 8601     6  tuple, as a list
    7  set, and 8 frozenset, as a list in the order of the members' bytes
    9  dict with non-scalar keys, as a list of pairs
    10 timedelta in microseconds, as 1          11 bytearray
    12 time in ISO 8601, after fold byte, [Area/City] appended for a named zone
    13 OrderedDict, and 14 Counter, as 9        15 defaultdict, as [name of its factory, pairs]

A datetime in a named zone has the name after its microseconds, as a decimal number: ISO 8601
allows any number of digits there, and Python skips those after the sixth.

Dataclasses, attrs classes and msgspec Structs are stored as maps. These are stored as the equal
built-in value: NumPy scalars, StrEnum and IntEnum members, named tuples, frozendicts, rendered
templates, and subclasses of datetime or UUID (pandas, pendulum, freezegun, asyncpg). Other types
are rejected. A supported value's encoding must never change, because set CRDTs compare elements by
their bytes.

Decoding never imports or calls anything named in the data, so a stored value cannot run code.
"""

from __future__ import annotations

import builtins
import dataclasses
import re
import sys
from collections import Counter, OrderedDict, defaultdict
from collections.abc import Callable
from datetime import date, datetime, time, timedelta, tzinfo
from decimal import Decimal
from enum import Enum
from typing import Any
from uuid import UUID

import msgspec

DEPTH_MAX = 64
FROZENDICT: Any = getattr(builtins, "frozendict", None)  # new in Python 3.15

_INT, _DECIMAL, _UUID, _DATETIME, _DATE, _TUPLE, _SET, _FROZENSET, _DICT = range(1, 10)
_TIMEDELTA, _BYTEARRAY, _TIME, _ORDERED, _COUNTER, _DEFAULTDICT = range(10, 16)
_MAPPINGS = frozenset((_DICT, _ORDERED, _COUNTER, _DEFAULTDICT))
_CONTAINERS = frozenset((_TUPLE, _SET, _FROZENSET, *_MAPPINGS))
_INT_MIN, _INT_MAX = -(1 << 63), (1 << 64) - 1
_AS_THEY_ARE = frozenset((str, bytes, float, bool, type(None)))
_KEYS = frozenset((str, bytes, int, float, bool, type(None)))
_BUILT_IN = (bytes, datetime, date, Decimal, UUID)
_MICROSECOND = timedelta(microseconds=1)
_ZONE = re.compile(r"[\w+-]+(/[\w+-]+)*", re.ASCII)
# The only factories that decoding may give a defaultdict.
_FACTORIES: dict[str, Callable[[], Any] | None] = {
    "": None,
    **{kind.__name__: kind for kind in (bool, int, float, str, list, set, dict)},
}
_NAMES = {factory: name for name, factory in _FACTORIES.items()}

Ext = msgspec.msgpack.Ext
_pack = msgspec.msgpack.Encoder().encode


class NeedsType(TypeError):
    """The value can be stored only in a typed bucket."""


# --- writing ----------------------------------------------------------------------------------


def encode(value: Any) -> bytes:
    """Encode `value`. Raises TypeError or ValueError, with advice on what to store instead."""
    return _pack(value if type(value) in _AS_THEY_ARE else _plain(value))


def _plain(value: Any, depth: int = 0) -> Any:
    """Convert `value` to native MessagePack types and extensions."""
    kind = type(value)
    if kind in _AS_THEY_ARE:
        return value
    if kind is int:
        return value if _INT_MIN <= value <= _INT_MAX else Ext(_INT, _int_bytes(value))
    if depth > DEPTH_MAX:
        raise ValueError(f"nested deeper than {DEPTH_MAX} levels, or contains itself")
    if kind is list:
        return [_plain(item, depth + 1) for item in value]
    if kind is dict:
        return _plain_dict(value, depth)
    special = _SPECIAL.get(kind)
    if special is not None:
        return Ext(*special(value, depth))
    if has_fields(kind):
        fields = msgspec.to_builtins(value, builtin_types=_BUILT_IN, enc_hook=_equal)
        return _plain(fields, depth + 1)
    return _plain(_equal(value), depth + 1)


def has_fields(kind: type) -> bool:
    """Return whether a class is a Struct, a dataclass or an attrs class."""
    return (
        issubclass(kind, msgspec.Struct)
        or dataclasses.is_dataclass(kind)
        or hasattr(kind, "__attrs_attrs__")
    )


def as_builtins(value: Any, unchanged: type) -> Any:
    """Convert dataclasses and Structs to dicts as `encode` does, except for one class."""
    return msgspec.to_builtins(value, builtin_types=(*_BUILT_IN, unchanged), enc_hook=_equal)


def _plain_dict(value: dict[Any, Any], depth: int) -> Any:
    for key in value:
        if type(key) not in _KEYS or (type(key) is int and not _INT_MIN <= key <= _INT_MAX):
            pairs = _pairs(value, depth)
            if all(type(key) in _KEYS for key, _ in pairs):
                return dict(pairs)  # the keys were StrEnum members or NumPy scalars
            return Ext(_DICT, _pack(pairs))
    return {key: _plain(item, depth + 1) for key, item in value.items()}


def _pairs(value: dict[Any, Any], depth: int) -> list[Any]:
    _check_hashable(value)
    return [[_plain(k, depth + 1), _plain(v, depth + 1)] for k, v in value.items()]


def _int_bytes(value: int) -> bytes:
    return value.to_bytes(value.bit_length() // 8 + 1, "big", signed=True)


def _list_ext(code: int) -> Callable[[Any, int], tuple[int, bytes]]:
    return lambda value, depth: (code, _pack([_plain(item, depth + 1) for item in value]))


def _set_ext(code: int) -> Callable[[Any, int], tuple[int, bytes]]:
    def ext(value: Any, depth: int) -> tuple[int, bytes]:
        _check_hashable(value)
        # Sort by encoding, so that equal sets have equal bytes in every process.
        return code, _pack(sorted([_plain(item, depth + 1) for item in value], key=_pack))

    return ext


def _check_hashable(members: Any) -> None:
    """Reject set members and dict keys that are stored as maps, which no get could decode."""
    if _KEYS.issuperset(map(type, members)):
        return
    for member in members:
        if isinstance(member, tuple):
            _check_hashable(member)
        elif type(member) is FROZENDICT or has_fields(type(member)):
            raise TypeError(
                f"a {type(member).__name__} is read back as a dict, which cannot be in a set or be "
                "a key: store a list"
            )


def _pairs_ext(code: int) -> Callable[[Any, int], tuple[int, bytes]]:
    return lambda value, depth: (code, _pack(_pairs(value, depth)))


def _defaultdict_ext(value: defaultdict[Any, Any], depth: int) -> tuple[int, bytes]:
    name = _NAMES.get(value.default_factory)
    if name is None:
        raise TypeError(
            f"a defaultdict's factory must be {', '.join(filter(None, _FACTORIES))} or None: "
            "store dict(value)"
        )
    return _DEFAULTDICT, _pack([name, _pairs(value, depth)])


def _datetime_ext(value: datetime, _: int) -> tuple[int, bytes]:
    name = _zone_name(value.tzinfo)
    if name:
        text = value.isoformat(timespec="microseconds")
        text = f"{text[:26]}{int.from_bytes(name.encode(), 'big')}{text[26:]}"
    else:
        text = value.isoformat()
    return _DATETIME, b"%c%b" % (value.fold, text.encode())


def _time_ext(value: time, _: int) -> tuple[int, bytes]:
    text = value.replace(tzinfo=None).isoformat()
    name = _zone_name(value.tzinfo)
    if name:
        text += f"[{name}]"
    elif value.tzinfo is not None:
        if value.utcoffset() is None:
            raise TypeError("a time's zone must be a zoneinfo.ZoneInfo or a fixed offset")
        text = value.isoformat()
    return _TIME, b"%c%b" % (value.fold, text.encode())


def _zone_name(zone: tzinfo | None) -> str:
    """Return a ZoneInfo's IANA name, or "" for other zones and those loaded from a file."""
    name = getattr(zone, "key", None)
    if type(name) is not str:
        return ""
    from zoneinfo import ZoneInfo

    try:
        return name if isinstance(zone, ZoneInfo) and _zone(name) else ""
    except LookupError:
        return ""


_SPECIAL: dict[type, Callable[[Any, int], tuple[int, bytes]]] = {
    Decimal: lambda value, _: (_DECIMAL, str(value).encode()),
    UUID: lambda value, _: (_UUID, value.bytes),
    datetime: _datetime_ext,
    date: lambda value, _: (_DATE, value.isoformat().encode()),
    tuple: _list_ext(_TUPLE),
    set: _set_ext(_SET),
    frozenset: _set_ext(_FROZENSET),
    timedelta: lambda value, _: (_TIMEDELTA, _int_bytes(value // _MICROSECOND)),
    bytearray: lambda value, _: (_BYTEARRAY, bytes(value)),
    time: _time_ext,
    OrderedDict: _pairs_ext(_ORDERED),
    Counter: _pairs_ext(_COUNTER),
    defaultdict: _defaultdict_ext,
}


# --- other classes ----------------------------------------------------------------------------

_SUBCLASSABLE = (datetime, date, time, timedelta, UUID)

# Suggested replacements for unsupported classes and their subclasses. Keyed by name, because most
# of these modules are never imported.
_INSTEAD = {
    **{
        f"builtins.{name}": f"{name}(value)"
        for name in ("str", "bytes", "int", "float", "list", "tuple", "dict", "set", "frozenset")
    },
    "builtins.bytearray": "bytes(value)",
    "builtins.memoryview": "bytes(value)",
    "builtins.coroutine": "the result of `await value`",
    "_asyncio.Future": "the result of `await value`",
    "dynamo._Handle": "the handle's .value",
    "builtins.complex": "[value.real, value.imag]",
    "fractions.Fraction": "str(value)",
    "pathlib.PurePath": "str(value)",
    "ipaddress._IPAddressBase": "str(value)",
    "decimal.Decimal": "Decimal(value)",
    "array.array": "value.tolist()",
    "numpy.ndarray": "value.tolist()",
    "numpy.datetime64": "value.astype('datetime64[us]').item()",
    "numpy.timedelta64": "value.astype('timedelta64[us]').item()",
    "numpy.longdouble": "float(value)",
    "pandas.NaTType": "None",
    "pandas.NAType": "None",
    "pandas.Timestamp": "value.to_pydatetime()",
    "pandas.Timedelta": "value.to_pytimedelta()",
    "pandas.Series": "value.to_dict()",
    "pandas.DataFrame": "value.to_dict('list')",
    "dynamo.UnknownFields": (
        "its object in a typed bucket, kv.bucket(name, Class), whose annotations can be resolved"
    ),
    "pydantic.BaseModel": "value.model_dump(), or use a typed bucket, kv.bucket(name, Model)",
}


def is_markup(value: Any) -> bool:
    """Return whether a value is a rendered template, such as a SafeString or Markup."""
    return isinstance(value, str) and hasattr(value, "__html__")


def _equal(value: Any) -> Any:
    """Return the built-in value that equals `value`, or raise TypeError."""
    kind = type(value)
    if isinstance(value, Enum):
        if value == value.value:
            return value.value
        raise NeedsType(
            f"{value} cannot be read back without its Enum class: store its .value, or use a "
            f"typed bucket such as kv.bucket(name, {kind.__name__})"
        )
    if kind is FROZENDICT:
        return dict(value)
    if is_markup(value):
        return str.__str__(value)  # str() of a SafeString is still a SafeString
    if isinstance(value, tuple) and hasattr(kind, "_fields"):
        return tuple(value)
    scalar: Any = getattr(sys.modules.get("numpy"), "generic", ())  # its import may be under way
    if isinstance(value, scalar) and value.dtype.kind in "biufSU":
        plain = value.item()
        if type(plain) in _KEYS:  # item() does not convert a longdouble
            return plain
    if isinstance(value, _SUBCLASSABLE) and value == value:  # excludes pandas NaT
        plain = _stood_for(value)
        if plain == value:  # a Timestamp may have nanoseconds
            return plain
    name = (
        kind.__qualname__
        if kind.__module__ == "builtins"
        else f"{kind.__module__}.{kind.__qualname__}"
    )
    raise TypeError(
        f"a value of type {name} is not supported: store {_instead(value)}, or "
        "give the bucket a codec="
    )


def _stood_for(value: Any) -> Any:
    """Convert an instance of a date, time or UUID subclass to its standard library base."""
    # Find the base in the MRO, because freezegun rebinds the names in this module.
    base: Any = next(base for base in type(value).__mro__ if base in _SUBCLASSABLE)
    if isinstance(value, UUID):
        return base(int=value.int)
    if isinstance(value, timedelta):
        return base(value.days, value.seconds, value.microseconds)
    plain = base.fromisoformat(value.isoformat())
    return plain.replace(tzinfo=value.tzinfo, fold=value.fold) if hasattr(value, "fold") else plain


def _instead(value: Any) -> str:
    for base in type(value).__mro__:
        way = _INSTEAD.get(f"{base.__module__.partition('.')[0]}.{base.__qualname__}")
        if way:
            return way
    if hasattr(type(value), "keys"):
        return "dict(value)"
    if hasattr(type(value), "__iter__"):
        return "list(value)"
    return "its data as a dict, a dataclass or a msgspec Struct"


# --- reading ----------------------------------------------------------------------------------


def _unext(code: int, view: memoryview) -> Any:
    if code in _CONTAINERS:
        # Decoded in place, because a copy at each level would take depth times size in memory.
        return _container(code, _unpack(view))
    data = bytes(view)
    if code == _INT:
        return int.from_bytes(data, "big", signed=True)
    if code == _DECIMAL:
        return Decimal(data.decode())
    if code == _UUID:
        return UUID(bytes=data)
    if code == _DATETIME:
        text = data[1:].decode()
        if text[19:20] == "." and text[26:27].isdigit():
            return _zoned(text, data[0])
        return datetime.fromisoformat(text).replace(fold=data[0])
    if code == _DATE:
        return date.fromisoformat(data.decode())
    if code == _TIMEDELTA:
        return timedelta(microseconds=int.from_bytes(data, "big", signed=True))
    if code == _BYTEARRAY:
        return bytearray(data)
    if code == _TIME:
        text, _, name = data[1:].decode().partition("[")
        parsed = time.fromisoformat(text).replace(fold=data[0])
        return parsed.replace(tzinfo=_zone(name[:-1])) if name else parsed
    raise ValueError(f"extension {code} requires a newer version of dynamo")


def _container(code: int, items: Any) -> Any:
    if code in (_TUPLE, _SET, _FROZENSET):
        kind: Any = {_TUPLE: tuple, _SET: set, _FROZENSET: frozenset}[code]
        return kind(items)
    if code == _DICT:
        return _unpaired(items)
    if code == _ORDERED:
        return OrderedDict(_unpaired(items))
    if code == _COUNTER:
        return Counter(_unpaired(items))
    name, pairs = items
    if name not in _FACTORIES:
        raise ValueError(f"a defaultdict of {name!r:.40} requires a newer version of dynamo")
    return defaultdict(_FACTORIES[name], _unpaired(pairs))


def _unpaired(pairs: Any) -> dict[Any, Any]:
    return {key: item for key, item in pairs}  # noqa: C416 - unpacking validates each pair


def _zoned(text: str, fold: int) -> datetime:
    """Restore the local time and ignore the stored offset, because time zone rules change."""
    number = int(text[26:].partition("+")[0].partition("-")[0])
    name = number.to_bytes((number.bit_length() + 7) // 8, "big").decode()
    return datetime.fromisoformat(text[:26]).replace(tzinfo=_zone(name), fold=fold)


def _zone(name: str) -> tzinfo:
    from zoneinfo import ZoneInfo  # imported late; most values have no zone

    try:
        if _ZONE.fullmatch(name):
            return ZoneInfo(name)
    except LookupError, ValueError, OSError:
        pass
    raise LookupError(
        f"the time zone {name!r:.60} is not known to this machine: install the package tzdata"
    )


decode: Callable[[bytes | memoryview], Any] = msgspec.msgpack.Decoder(ext_hook=_unext).decode
_unpack = decode
