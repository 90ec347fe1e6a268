"""Describes the fields of dataclasses, attrs classes, Structs, named tuples and Pydantic models."""

from __future__ import annotations

import dataclasses
import sys
from collections.abc import Callable
from functools import lru_cache
from typing import Any, NamedTuple

import msgspec

Name = str | int  # the key of a stored field, or its position in an array


class Layout(NamedTuple):
    """The fields of a class."""

    names: dict[str, tuple[Name, ...]]  # for each attribute, the names that it may be stored under
    declared: frozenset[Name]  # those names, and others that belong to the class, such as a tag
    compared: tuple[str, ...]  # the attributes that must be read back equal
    is_model: bool


def is_model(kind: type) -> bool:
    """Return whether a class is a Pydantic 2 model."""
    return hasattr(kind, "model_validate") and hasattr(kind, "__pydantic_validator__")


def unwrapped(value: Any) -> Any:
    """Return the contents of a Pydantic `RootModel`, which is stored without a field name."""
    while is_model(type(value)) and isinstance(value, sys.modules["pydantic"].RootModel):
        value = value.root
    return value


def _layout(kind: Any) -> Layout | None:
    names: dict[str, tuple[Name, ...]]
    others: list[Name] = []
    private: list[str] = []
    derived: list[str] = []
    if issubclass(kind, msgspec.Struct):
        config = kind.__struct_config__
        stored: Any = kind.__struct_encode_fields__
        if config.array_like:
            stored = range(config.tag is not None, len(stored) + 1)
        names = {name: (key,) for name, key in zip(kind.__struct_fields__, stored, strict=False)}
        if config.tag_field is not None:
            others = [0 if config.array_like else config.tag_field]
    elif issubclass(kind, tuple) and hasattr(kind, "_fields"):
        names = {name: (position,) for position, name in enumerate(kind._fields)}
    elif dataclasses.is_dataclass(kind):
        fields = dataclasses.fields(kind)
        names = {field.name: (field.name,) for field in fields}
        derived = [field.name for field in fields if not (field.init or field.compare)]
    elif hasattr(kind, "__attrs_attrs__"):
        names = {field.name: (field.name,) for field in kind.__attrs_attrs__}
        derived = [field.name for field in kind.__attrs_attrs__ if not (field.init or field.eq)]
    elif is_model(kind):
        names = {name: (*_aliases(field), name) for name, field in kind.model_fields.items()}
        others = [field.alias or name for name, field in kind.model_computed_fields.items()]
        # A factory gives each instance its own lock, cache or timestamp.
        attributes = kind.__private_attributes__
        private = [name for name in attributes if attributes[name].default_factory is None]
    else:
        return None
    compared = tuple(name for name in (*names, *private) if name not in derived)
    return Layout(names, frozenset(others).union(*names.values()), compared, is_model(kind))


# Returns the fields of a class, or None if it has none.
layout_of: Callable[[type], Layout | None] = lru_cache(maxsize=1024)(_layout)


def _aliases(field: Any) -> list[Name]:
    """Return the keys under which Pydantic reads or writes a field, apart from its name."""
    aliases = getattr(field.validation_alias, "choices", [field.validation_alias])
    aliases = [*aliases, field.serialization_alias]
    return [getattr(alias, "path", [alias])[0] for alias in aliases if alias is not None]
