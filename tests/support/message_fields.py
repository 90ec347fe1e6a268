"""Helpers for tests that visit every field of a message, including fields that are added later."""

from __future__ import annotations

from typing import Any

from msgspec import Struct
from msgspec.structs import replace


def names_of(kind: type[Struct]) -> tuple[str, ...]:
    return kind.__struct_fields__


def changed(struct: Any, name: str) -> Any:
    """Return a copy in which this field has another valid value."""
    value = getattr(struct, name)
    if isinstance(value, bool):
        other: Any = not value
    elif isinstance(value, int):
        other = 2 if value != 2 else 3  # 1 can be the same as the default
        other = value ^ other if name == "flags" else other
    else:
        other = value + {bytes: b"x", str: "x", tuple: (b"x" * 16,)}[type(value)]
    return replace(struct, **{name: other})
