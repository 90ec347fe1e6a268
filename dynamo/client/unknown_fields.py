"""`UnknownFields`, which lets a get and a put keep the fields that a class does not declare.

The fields travel in the instance, like the unknown fields of Protocol Buffers. The client therefore
remembers nothing between a read and a write, and the stored format does not change. `modify` and
merges need no such field; see `encoding.undeclared`.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterator, Mapping
from functools import lru_cache, total_ordering
from typing import Any, get_origin

import msgspec

from dynamo.client.errors import ConfigurationError


@total_ordering
class UnknownFields(Mapping[str, Any]):
    """The stored fields that a class does not declare, as a read-only mapping.

        @dataclass
        class User:
            name: str
            unknown: dynamo.UnknownFields = field(default_factory=dynamo.UnknownFields)

    A typed bucket fills a field of this type on every read, and stores its contents again on a
    write. A process with an older version of the class then keeps the fields that a newer version
    has added. See `dynamo docs changing-types`.
    """

    __slots__ = ("_fields",)

    def __init__(self, fields: Mapping[str, Any] | None = None) -> None:
        self._fields = dict(fields or {})

    def __getitem__(self, name: str) -> Any:
        return self._fields[name]

    def __iter__(self) -> Iterator[str]:
        return iter(self._fields)

    def __len__(self) -> int:
        return len(self._fields)

    def __hash__(self) -> int:
        return hash(frozenset(self._fields))  # the values may be unhashable

    def __lt__(self, other: object) -> bool:
        """Break ties between instances of an ordered class, as `merge=max` needs."""
        if not isinstance(other, UnknownFields):
            return NotImplemented
        return sorted(map(repr, self.items())) < sorted(map(repr, other.items()))

    def __repr__(self) -> str:
        return f"UnknownFields({self._fields or ''})"


# --- reading --------------------------------------------------------------------------------------


def collector(type_: Any) -> Callable[[Any], Any] | None:
    """Return a function that prepares decoded values for `type_`, if that has UnknownFields.

    Raises NameError if an annotation cannot be resolved.
    """
    try:
        hash(type_)
    except TypeError:  # the type has unhashable annotations
        inspect_type = _inspect_type.__wrapped__
    else:
        inspect_type = _inspect_type
    try:
        info = inspect_type(type_)
    except ConfigurationError, NameError:
        raise
    except Exception:  # the first put or get reports an invalid type
        return None
    return None if info is None else lambda stored: _collect(stored, info)


@lru_cache(maxsize=256)
def _inspect_type(type_: Any) -> Any:
    """Return msgspec's description of a type, or None if no class in it has UnknownFields."""
    from msgspec import inspect

    parts: list[Any] = [inspect.type_info(type_)]
    seen, is_declared = {id(parts[0])}, False
    for part in parts:
        fields = getattr(part, "fields", ())
        if count := sum(map(_is_unknown_fields, fields)):
            is_declared = True
            if count > 1 or _is_array(part):
                raise ConfigurationError(
                    f"{part.cls.__name__} cannot keep unknown fields: it must be stored by field "
                    "name, not as a named tuple or array, and have only one UnknownFields field"
                )
        inner = [field.type for field in fields]
        inner += [getattr(part, name, None) for name in ("type", "item_type", "value_type")]
        inner += [*getattr(part, "types", ()), *getattr(part, "item_types", ())]
        parts += [each for each in inner if id(each) not in seen]
        seen.update(map(id, inner))
    return parts[0] if is_declared else None


def _is_unknown_fields(field: Any) -> bool:
    info = getattr(field.type, "type", field.type)  # inside Annotated
    return any(
        getattr(each, "cls", None) is UnknownFields for each in getattr(info, "types", [info])
    )


def _is_array(info: Any) -> bool:
    return getattr(info, "array_like", False) or issubclass(get_origin(info.cls) or info.cls, tuple)


def _collect(stored: Any, info: Any) -> Any:
    """Move the undeclared fields of each object in a decoded value into its UnknownFields."""
    if not isinstance(stored, dict | list | tuple):
        return stored
    if hasattr(info, "type"):  # Annotated
        return _collect(stored, info.type)
    if hasattr(info, "types"):  # msgspec allows only unions in which one member can match
        for member in info.types:
            stored = _collect(stored, member)
        return stored
    if isinstance(stored, dict):
        if hasattr(info, "value_type"):
            return {key: _collect(item, info.value_type) for key, item in stored.items()}
        is_object = hasattr(info, "fields") and not _is_array(info)
        return _collect_fields(stored, info) if is_object else stored
    if hasattr(info, "item_type"):
        return [_collect(item, info.item_type) for item in stored]
    types = list(getattr(info, "item_types", ()))
    if hasattr(info, "fields") and _is_array(info):
        types = [field.type for field in info.fields]
        if getattr(info, "tag", None) is not None:
            types = [None, *types] if stored and stored[0] == info.tag else []
    return [*map(_collect, stored, types, strict=False), *stored[len(types) :]] if types else stored


def _collect_fields(stored: dict[Any, Any], info: Any) -> dict[Any, Any]:
    rest, known = dict(stored), {}
    if (tag_field := getattr(info, "tag_field", None)) and tag_field in rest:
        if rest[tag_field] != info.tag:  # it is another member of a union
            return stored
        known[tag_field] = rest.pop(tag_field)
    holder = None
    for field in info.fields:
        if _is_unknown_fields(field):
            holder = field.encode_name
        elif field.encode_name in rest:
            known[field.encode_name] = _collect(rest.pop(field.encode_name), field.type)
    return known | (rest if holder is None else {holder: UnknownFields(rest)})


# --- the results of modify and of merge functions -------------------------------------------------


def held_by(value: Any) -> tuple[str, UnknownFields] | None:
    """Return the name and contents of an object's UnknownFields, or None if it has none."""
    if type(value) is dict:
        items = value.items()
        return next(((name, item) for name, item in items if type(item) is UnknownFields), None)
    kind = type(value)
    names = getattr(kind, "__struct_fields__", None) or getattr(kind, "__dataclass_fields__", ())
    for name in names:
        if type(item := getattr(value, name, None)) is UnknownFields:
            return name, item
    return None


def inherit(value: Any, source: Any) -> Any:
    """Return `value` with the unknown fields of `source` that it lacks, if both have one class."""
    held = held_by(source)
    if not held or not held[1] or type(value) is not type(source):
        return value
    name, unknown = held
    own = held_by(value)
    combined = UnknownFields({**unknown, **(own[1] if own else {})})
    if type(value) is dict:
        return value | {name: combined}
    if isinstance(value, msgspec.Struct):
        return msgspec.structs.replace(value, **{name: combined})
    value = copy.copy(value)
    object.__setattr__(value, name, combined)  # the class may be frozen
    return value
