"""Converts between stored values and the type of a typed bucket.

A put decodes its own output, and is rejected unless that equals the value. Checking the class is
not enough: an instance can have a field of the wrong type, or one that the codec changes.
"""

from __future__ import annotations

from collections import Counter, OrderedDict
from collections.abc import Callable
from contextlib import suppress
from copy import copy
from enum import Enum
from functools import cached_property
from typing import Any, get_origin

import msgspec

from dynamo.client import unknown_fields
from dynamo.client.encoding import undeclared, values
from dynamo.client.encoding.comparison import ABSENT, Difference, difference
from dynamo.client.encoding.models import Models, models_of

ADVICE = (
    "Declare it with its exact type in the type of this bucket, or store it in a form that the "
    "type and the codec keep"
)


class Typed:
    """Loads and dumps the values of a bucket with this type and codec."""

    def __init__(
        self,
        type_: Any,
        codec: str | None,
        encode: Callable[[Any], bytes],
        decode: Callable[[bytes], Any],
    ) -> None:
        """`codec` is the name of a built-in codec, or None."""
        self._type, self._codec, self._encode, self._decode = type_, codec, encode, decode
        self._inspect()  # reports an invalid use of UnknownFields

    @cached_property
    def _converters(self) -> tuple[Models | None, Callable[[Any], Any] | None]:
        models = models_of(self._type)
        return models, None if models else unknown_fields.collector(self._type)

    def _inspect(self) -> tuple[Models | None, Callable[[Any], Any] | None]:
        """Inspect the type until that succeeds: it may name a class that is defined later."""
        try:
            return self._converters
        except NameError:  # msgspec reports it, unless the codec does not need the annotations
            return None, None

    def load(self, stored: Any) -> Any:
        """Return a decoded value as the bucket's type."""
        if type(stored) is self._type:
            return stored
        models, collect = self._inspect()
        if models:
            return models.load(stored)
        if collect:
            stored = collect(stored)
        try:
            return msgspec.convert(stored, self._type)
        except msgspec.ValidationError:  # a hook makes each conversion twice as slow
            return msgspec.convert(stored, self._type, dec_hook=_rebuilt)

    def validated(self, value: Any) -> Any:
        """Convert the dicts in a value to the Pydantic models that the type declares for them."""
        models, _ = self._inspect()
        return models.validate(value) if models else value

    def dump(self, value: Any) -> bytes:
        """Encode a value. Raises if it would not be read back equal."""
        models, collect = self._inspect()
        if models and self._codec in ("auto", "json"):
            return self._dump_model(models, value)
        plain = _members_as_values(_flatten(value)) if collect else value
        try:
            data = self._encode(plain)
        except values.NeedsType:
            data = self._encode(_members_as_values(plain))
        try:
            stored = self._decode(data)
            read = self.load(stored)
        except Exception as error:
            raise TypeError(
                f"this bucket holds {_type_name(self._type)}, and this {type(value).__name__} "
                f"does not fit: {error}"
            ) from error
        if self._codec == "pickle" and not collect:
            value = stored  # only the type can change it, and its objects may not be comparable
        if models:
            value = _checked_input(models, value)
        with suppress(RecursionError):  # a custom codec may support a value that contains itself
            if found := difference(value, read, self._codec in ("auto", "pickle")):
                raise TypeError(f"{found}. {ADVICE}")
        return data

    def _dump_model(self, models: Models, value: Any) -> bytes:
        """Encode the first of Pydantic's dumps that is read back equal."""
        value = _checked_input(models, value)
        found: Difference | None = None
        problem: Exception = TypeError()
        for dump in models.dumps(value):
            try:
                data = self._encode(dump())
                if not (latest := difference(value, self.load(self._decode(data)))):
                    return data
                found = found or latest
            except (TypeError, ValueError) as error:
                problem = error
        if found is None:
            raise problem
        raise TypeError(
            f"{found}. Check this bucket's model for excluded, secret, private and untyped fields, "
            "one-way aliases, and validators that change valid values"
        )


def _checked_input(models: Models, value: Any) -> Any:
    """Validate a value, and reject the keys of its dicts that Pydantic would ignore."""
    validated = models.validate(value)
    if validated is not value and (path := undeclared.ignored_key(validated, value)):
        raise TypeError(f"{Difference(path, None, ABSENT)}. {ADVICE}")
    return validated


def _rebuilt(type_: Any, held: Any) -> Any:
    """Restore Counter and OrderedDict fields, which dataclasses store as plain maps."""
    kind = get_origin(type_) or type_
    return kind(held) if type(held) is dict and kind in (Counter, OrderedDict) else held


def _flatten(value: Any) -> Any:
    """Convert objects to dicts, and replace each UnknownFields by the fields that it holds."""
    if values.has_fields(type(value)):
        value = values.as_builtins(value, unknown_fields.UnknownFields)
    if type(value) is list:
        return list(map(_flatten, value))
    if isinstance(value, tuple):
        return tuple(map(_flatten, value))
    if type(value) is values.FROZENDICT:
        value = dict(value)
    if not isinstance(value, dict):
        return value
    known = copy(value)  # it may be a Counter, an OrderedDict or a defaultdict
    unknown: dict[str, Any] = {}
    for name, item in value.items():
        if type(item) is unknown_fields.UnknownFields:
            unknown.update(known.pop(name))
        else:
            known[name] = _flatten(item)
    for name, item in unknown.items():
        known.setdefault(name, item)
    return known


def _members_as_values(value: Any) -> Any:
    if isinstance(value, Enum):
        return value.value
    kind = type(value)
    if isinstance(value, tuple):
        return tuple(map(_members_as_values, value))
    if kind in (list, set, frozenset):
        return kind(map(_members_as_values, value))
    if kind in (dict, values.FROZENDICT):
        return {_members_as_values(k): _members_as_values(v) for k, v in value.items()}
    return value


def _type_name(type_: Any) -> str:
    return type_.__name__ if isinstance(type_, type) else str(type_)
