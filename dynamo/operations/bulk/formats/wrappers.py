"""Recognises a JSON object that wraps an array of records, such as a GeoJSON file."""

from __future__ import annotations

import json
import re
import shlex
from collections.abc import Iterator
from typing import Any, NamedTuple

DEPTH_MAX = 4
_OBJECT = re.compile(r"\s*\{")
_NAME = re.compile(r'[\s,]*("(?:[^"\\]|\\.)*+")\s*:\s*')
_ARRAY_OF_OBJECTS = re.compile(r"\[(?=\s*\{)")
_NEXT_OBJECT = re.compile(r"[\s,]*(?=\{)")
_ID = re.compile(r"(\b|_)(id|key)$", re.IGNORECASE)
_decode = json.JSONDecoder(strict=False).raw_decode


class Wrapper(NamedTuple):
    """What a file is, and the options that import its records."""

    is_geojson: bool
    advice: str


def find_wrapper(head: str) -> Wrapper | None:
    """Describe the largest array of objects in the object with which a file begins."""
    arrays = list(_arrays(head, 0, DEPTH_MAX))
    if not arrays:
        return None
    _, path, start = max(arrays)
    records = list(_elements(head, start))
    is_geojson = path == "features" and re.search(r'"type"\s*:\s*"Feature', head) is not None
    what = "a GeoJSON FeatureCollection" if is_geojson else "a JSON object that wraps an array"
    options = f"--records {shlex.quote(path)}"
    if key := _unique_field(records):
        options += f" --key {shlex.quote(key)}, or another key field"
    else:
        options += ", and name the fields that identify a record with --key"
        options += " properties.NAME" * is_geojson
    return Wrapper(is_geojson, f"the file is {what}. To import its elements, pass {options}")


def _arrays(head: str, at: int, depth: int) -> Iterator[tuple[int, str, int]]:
    """Yield the size, path and start of each array of objects in the object at `at`."""
    if not depth or not (opening := _OBJECT.match(head, at)):
        return
    at = opening.end()
    while member := _NAME.match(head, at):
        start = member.end()
        name, _ = _value_at(head, member.start(1))
        _, at = _value_at(head, start)
        if name and _ARRAY_OF_OBJECTS.match(head, start):
            yield at - start, name, start + 1
        for size, path, first in _arrays(head, start, depth - 1):
            yield size, f"{name}.{path}", first


def _elements(head: str, at: int) -> Iterator[dict[str, Any]]:
    while element := _NEXT_OBJECT.match(head, at):
        record, at = _value_at(head, element.end())
        if record is not None:
            yield record


def _value_at(head: str, at: int) -> tuple[Any, int]:
    """Return a value and its end, or None and the end of `head` if the value is incomplete."""
    try:
        return _decode(head, at)
    except ValueError, RecursionError:
        return None, len(head)


def _unique_field(records: list[dict[str, Any]]) -> str | None:
    """Return a field that has a different key in every record, preferring one named like an id."""
    rows = [dict(_keys(record)) for record in records]
    names = sorted(rows[0], key=lambda name: not _ID.search(name)) if rows else []
    for name in names:
        if len({row[name] for row in rows if name in row}) == len(rows):
            return name
    return None


def _keys(record: dict[str, Any]) -> Iterator[tuple[str, str]]:
    """Yield the fields of a record, and of a GeoJSON feature's properties, that could be keys."""
    fields = dict(record)
    if record.get("type") == "Feature" and type(record.get("properties")) is dict:
        del fields["type"]
        fields |= {f"properties.{name}": item for name, item in record["properties"].items()}
    for name, item in fields.items():
        if type(item) in (str, int) and 0 < len(str(item)) <= 200:
            yield name, str(item)
