"""Pydantic 2 models in typed buckets. Pydantic is used only if the application has imported it.

A model is stored as a map of its fields. The Python-mode dump is tried first because it preserves
bytes, datetimes and sets; the JSON-mode dump covers strict models and custom serializers. A dump is
stored only if it reads back equal, which rejects a masked `SecretStr`, for example.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator
from contextlib import suppress
from functools import lru_cache, partial
from itertools import product
from typing import Any, get_args, get_origin, get_type_hints

import msgspec

from dynamo.client.encoding import values
from dynamo.client.encoding.comparison import SCALARS
from dynamo.client.encoding.layouts import is_model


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

    def validate(self, value: Any) -> Any:
        """Return a value that is being put as the bucket's type."""
        return self._adapter.validate_python(value)

    def dumps(self, value: Any) -> Iterator[Callable[[], Any]]:
        """Yield a function for each way to dump a value, in the order of preference."""
        for mode, by_alias in product(("python", "json"), (True, False)):
            yield partial(self._dump, value, mode=mode, by_alias=by_alias)

    def _dump(self, value: Any, **options: Any) -> Any:
        dumped = self._adapter.dump_python(value, round_trip=True, warnings=False, **options)
        return _storable(dumped)


def _storable(dumped: Any) -> Any:
    """Replace fields that the codec lacks, such as URLs, paths and enums, by their JSON form."""
    if type(dumped) is dict:
        return {name: _storable(item) for name, item in dumped.items()}
    if type(dumped) in (list, tuple):
        return type(dumped)(map(_storable, dumped))
    if type(dumped) in SCALARS:
        return dumped
    try:
        values.encode(dumped)
    except TypeError:
        return sys.modules["pydantic_core"].to_jsonable_python(dumped)
    return dumped


def models_of(type_: Any) -> Models | None:
    """Return a converter if a Pydantic model occurs anywhere in `type_`.

    Raises NameError if there may be one in an annotation that cannot be resolved.
    """
    if "pydantic" not in sys.modules:
        return None
    try:
        return _converter(type_)
    except TypeError:  # the type has unhashable annotations
        return _converter.__wrapped__(type_)


@lru_cache(maxsize=256)
def _converter(type_: Any) -> Models | None:
    types, unresolved = [type_], None
    for each in types:
        if isinstance(each, type) and is_model(each):
            return Models(type_)
        inner = [*get_args(each), get_origin(each)]
        try:
            # The definitions of a `type` alias and of a NewType.
            inner += [getattr(each, name, None) for name in ("__value__", "__supertype__")]
            if isinstance(each, type):
                with suppress(TypeError):
                    inner += get_type_hints(each).values()
        except NameError as error:
            unresolved = error
        types.extend(nested for nested in inner if nested not in types)
    if unresolved:
        raise unresolved
    return None
