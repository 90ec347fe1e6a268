"""Pydantic 2 models in typed buckets. Pydantic is used only if the application has imported it.

A model is stored as a map of its fields. The Python-mode dump is tried first because it preserves
bytes, datetimes and sets; the JSON-mode dump covers strict models and custom serializers. A dump is
stored only if it reads back equal, which rejects a masked `SecretStr`, for example.
"""

from __future__ import annotations

import sys
from collections.abc import Callable
from contextlib import suppress
from functools import lru_cache
from itertools import product
from typing import Any, get_args, get_type_hints

import msgspec

from dynamo.client.encoding import values


class Models:
    """Converts between stored values and a type that contains Pydantic models."""

    def __init__(self, type_: Any) -> None:
        self._adapter = sys.modules["pydantic"].TypeAdapter(type_)

    def load(self, stored: Any) -> Any:
        """Validate a decoded value and return it as the bucket's type."""
        try:
            return self._adapter.validate_python(stored)
        except ValueError:
            with suppress(ValueError, TypeError):  # strict models accept text only from JSON
                return self._adapter.validate_json(msgspec.json.encode(stored))
            raise

    def dump(
        self, encode: Callable[[Any], bytes], decode: Callable[[bytes], Any], value: Any
    ) -> bytes:
        """Validate and encode a value. Raises if it would not read back equal."""
        value = self._adapter.validate_python(value)
        expected = self._fields(value)
        problem: Exception | None = None
        for mode, by_alias in product(("python", "json"), (True, False)):
            try:
                data = encode(_storable(self._fields(value, mode=mode, by_alias=by_alias)))
                if _equal(self._fields(self.load(decode(data))), expected):
                    return data
            except (TypeError, ValueError) as error:
                problem = error
            else:
                problem = None
        raise problem or TypeError(
            f"this {type(value).__name__} would be read back with different field values: check "
            "for secret fields, one-way aliases and validators that change valid values"
        )

    def _fields(self, value: Any, **options: Any) -> Any:
        return self._adapter.dump_python(value, round_trip=True, warnings=False, **options)


def _storable(dumped: Any) -> Any:
    """Replace fields that the codec lacks, such as URLs, paths and enums, by their JSON form."""
    if type(dumped) is dict:
        return {name: _storable(item) for name, item in dumped.items()}
    if type(dumped) in (list, tuple):
        return type(dumped)(map(_storable, dumped))
    try:
        values.encode(dumped)
    except TypeError:
        return sys.modules["pydantic_core"].to_jsonable_python(dumped)
    return dumped


def _equal(a: Any, b: Any) -> bool:
    """Compare two dumps, treating NaN as equal to itself."""
    if a == b:
        return True
    if isinstance(a, dict) and isinstance(b, dict):
        return a.keys() == b.keys() and all(_equal(a[name], b[name]) for name in a)
    if isinstance(a, list | tuple) and type(a) is type(b):
        return len(a) == len(b) and all(map(_equal, a, b, strict=False))
    return bool(a != a and b != b)


def models_of(type_: Any) -> Models | None:
    """Return a converter if a Pydantic model occurs anywhere in `type_`."""
    if type_ is None or "pydantic" not in sys.modules:
        return None
    try:
        return _converter(type_)
    except TypeError:  # the type has unhashable annotations
        return _converter.__wrapped__(type_)


@lru_cache(maxsize=256)
def _converter(type_: Any) -> Models | None:
    types = [type_]
    for each in types:
        inner = list(get_args(each))
        if isinstance(each, type):
            if hasattr(each, "model_validate") and hasattr(each, "__pydantic_validator__"):
                return Models(type_)
            with suppress(NameError, TypeError):
                inner += get_type_hints(each).values()
        types.extend(nested for nested in inner if nested not in types)
    return None
