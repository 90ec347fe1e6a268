"""The typed JSON of mongoexport, DynamoDB and redis-dump, converted to Python values.

The converters raise one of `INVALID` for a malformed value.
"""

from __future__ import annotations

import re
import time
from base64 import b64decode
from collections.abc import Callable
from datetime import UTC, datetime, timedelta
from decimal import Decimal
from typing import Any
from uuid import UUID

PLAIN, MONGO, DYNAMODB, REDIS = "plain", "mongoexport", "dynamodb", "redis-dump"
INVALID = (ValueError, TypeError, LookupError, AttributeError, ArithmeticError, RecursionError)
_EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
_UUID_SUBTYPE = 4
_OBJECT_ID = re.compile(r"ObjectId\(([0-9a-f]{24})\)")
_BASE64_LINES = re.compile(r"([A-Za-z0-9+/]{60}\n)*[A-Za-z0-9+/=]{4,60}\n")
# DynamoDB ignores a TTL that is older. It reads milliseconds as a time thousands of years ahead.
_TTL_AGE_MAX_S, _TTL_TIME_MAX_S = 5 * 365 * 86_400, 10**11
TTL_RULES = {
    DYNAMODB: "DynamoDB needs a number of Unix seconds that is at most five years in the past",
    MONGO: "MongoDB needs a date, or an array with a date",
}
_Converters = dict[str, Callable[[Any], object]]


def detect(fields: dict[str, Any]) -> str:
    """Return the tool that wrote a record."""
    item = _item(fields)
    if item and all(_is_attribute(value) for value in item.values()):
        return DYNAMODB
    if "_id" in fields:
        return MONGO
    dumped = {"db", "key", "ttl", "type", "value", "size"}
    if dumped - {"db", "size"} <= fields.keys() <= dumped:
        return REDIS if fields.keys() == dumped or str(fields["type"]) in _REDIS else PLAIN
    return PLAIN


def expiry(dialect: str, value: Any) -> datetime | int | Decimal | None:
    """Return the time in a TTL field, or None if a source in `TTL_RULES` would ignore the field."""
    if dialect == MONGO:
        items = value if type(value) is list else [value]
        return min((item for item in items if isinstance(item, datetime)), default=None)
    is_number = type(value) in (int, Decimal)
    return value if is_number and time.time() - _TTL_AGE_MAX_S <= value < _TTL_TIME_MAX_S else None


def _binary(text: str) -> bytes:
    return b64decode(text, validate=True)


def _only(kind: type) -> Callable[[Any], Any]:
    def check(value: Any) -> Any:
        if type(value) is not kind:
            raise TypeError(f"expected {kind.__name__}, found {value!r:.40}")
        return value

    return check


_text, _list = _only(str), _only(list)

# --- MongoDB Extended JSON, versions 1 and 2 ------------------------------------------------------


def from_mongo(value: Any) -> Any:
    """Convert a document. Types without a Python equivalent keep their Extended JSON form."""
    if type(value) is list:
        return [from_mongo(item) for item in value]
    if type(value) is not dict:
        return value
    if len(value) == 1 and (name := next(iter(value))) in _MONGO:
        return _MONGO[name](value[name])
    if "$binary" in value and value.keys() == {"$binary", "$type"}:
        return _mongo_binary({"base64": value["$binary"], "subType": value["$type"]})
    return {name: from_mongo(item) for name, item in value.items()}


def from_mongo_cell(cell: Any) -> Any:
    """Convert a cell from `mongoexport --type=csv`, so that an ObjectId reads as in JSON."""
    match = _OBJECT_ID.fullmatch(cell) if type(cell) is str else None
    return match[1] if match else from_mongo(cell)


def _mongo_date(value: Any) -> object:
    try:
        if isinstance(value, str):
            moment = datetime.fromisoformat(value)
            return moment.replace(tzinfo=moment.tzinfo or UTC).astimezone(UTC)
        return _EPOCH + timedelta(milliseconds=from_mongo(value))
    except OverflowError:  # outside the years 1 to 9999
        return {"$date": value}


def _mongo_binary(value: dict[str, str]) -> bytes | UUID:
    data = _binary(value["base64"])
    return UUID(bytes=data) if int(value["subType"], 16) == _UUID_SUBTYPE else data


_MONGO: _Converters = {
    "$oid": _text,
    "$symbol": _text,
    "$numberInt": lambda number: int(str(number)),
    "$numberLong": lambda number: int(str(number)),
    "$numberDouble": float,
    "$numberDecimal": lambda number: Decimal(str(number)),
    "$date": _mongo_date,
    "$binary": _mongo_binary,
    "$uuid": UUID,
    "$undefined": lambda _: None,
}

# --- DynamoDB JSON --------------------------------------------------------------------------------


def from_dynamodb(fields: dict[str, Any]) -> dict[str, object]:
    """Convert an item from an export to S3 or from `aws dynamodb scan`."""
    return _attributes(_item(fields))


def _item(fields: dict[str, Any]) -> dict[str, Any]:
    item = fields.get("Item")
    wrapped = isinstance(item, dict) and fields.keys() <= {"Item", "ConsumedCapacity"}
    return fields["Item"] if wrapped else fields


def _is_attribute(value: object) -> bool:
    return isinstance(value, dict) and len(value) == 1 and next(iter(value)) in _DYNAMODB


def _attributes(item: dict[str, Any]) -> dict[str, object]:
    return {name: _attribute(value) for name, value in item.items()}


def _attribute(value: Any) -> object:
    if not _is_attribute(value):
        raise ValueError(f"{value!r:.40} has no DynamoDB type")
    ((kind, inner),) = value.items()
    return _DYNAMODB[kind](inner)


def _number(text: str) -> int | Decimal:
    """DynamoDB numbers have up to 38 digits, which a float would round."""
    if _text(text).removeprefix("-").isdecimal():
        return int(text)
    if not (number := Decimal(text)).is_finite():
        raise ValueError(f"{text!r:.40} is not a DynamoDB number")
    return number


_DYNAMODB: _Converters = {
    "S": _text,
    "N": _number,
    "B": _binary,
    "BOOL": _only(bool),
    "NULL": lambda _: None,
    "M": _attributes,
    "L": lambda items: list(map(_attribute, _list(items))),
    "SS": lambda items: set(map(_text, _list(items))),
    "NS": lambda items: set(map(_number, _list(items))),
    "BS": lambda items: set(map(_binary, _list(items))),
}

# --- redis-dump -----------------------------------------------------------------------------------


def from_redis(fields: dict[str, Any]) -> object:
    """Return the value of a redis-dump line. A sorted set becomes a dict of scores by member."""
    if fields["type"] not in _REDIS:
        raise ValueError(f"the type {fields['type']!r:.40} is not supported")
    value, size = fields["value"], fields.get("size")
    # With --base64, "size" is still the length of the original string.
    shorter = type(value) is str and type(size) is int and size < len(value)
    if shorter and _BASE64_LINES.fullmatch(value):
        return _text_or_bytes(b64decode(value))
    return _REDIS[fields["type"]](value)


def is_redis_entry(entry: object) -> bool:
    """Whether a value is a member of the object that the npm package redis-dump writes."""
    return isinstance(entry, dict) and "value" in entry and str(entry.get("type")) in _REDIS


def redis_line(key: str, entry: dict[str, Any]) -> dict[str, Any]:
    """Return such a member as a line of the Ruby gem."""
    return {"key": key, "ttl": -1} | entry


def with_bytes(value: Any) -> Any:
    """Replace each string that has escaped, undecodable bytes with the original bytes."""
    if type(value) is list:
        return list(map(with_bytes, value))
    if type(value) is dict:
        return {with_bytes(name): with_bytes(item) for name, item in value.items()}
    return _text_or_bytes(value.encode(errors="surrogateescape")) if type(value) is str else value


def _text_or_bytes(data: bytes) -> str | bytes:
    try:
        return data.decode()
    except UnicodeDecodeError:
        return data


def _scores(pairs: Any) -> dict[object, float]:
    """The Ruby gem writes [member, score], and the npm package [score, member]."""
    if any(None in _list(pair) for pair in _list(pairs)):
        raise ValueError("a score is null, as the npm package writes it for plus or minus infinity")
    ordered = (x if isinstance(_list(x)[0], str | bytes) else x[::-1] for x in _list(pairs))
    return {member: float(score) for member, score in ordered}


_REDIS: _Converters = {
    "string": lambda value: value,
    "list": _list,
    "hash": _only(dict),
    "set": lambda members: set(_list(members)),
    "zset": _scores,
}
