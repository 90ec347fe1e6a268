"""Carries the stored fields that a class does not declare over to a changed value.

Each function walks a value together with its stored form, which is what the codec decodes. Objects
correspond if they have the same field name or dict key. The items of a list have no such identity,
so a list with undeclared fields must not change.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Set
from typing import Any, NamedTuple

from dynamo.client.encoding.comparison import SCALARS, SEQUENCES, Path, difference, shown_path
from dynamo.client.encoding.layouts import layout_of, unwrapped
from dynamo.client.unknown_fields import held_by

COLLECTIONS = (*SEQUENCES, Set)

# For each field name or dict key: its name in the stored form, its value, and its stored form.
Children = dict[Any, tuple[Any, Any, Any]]
Additions = Iterator[tuple[Path, Any]]  # stored items, and where they belong


class Found(NamedTuple):
    """A value that has undeclared fields, or that contains one which has."""

    value: Any
    stored: Any
    fields: dict[Any, Any]
    nested: dict[Any, Found]


def _is_collection(value: Any) -> bool:
    return isinstance(value, COLLECTIONS) and not layout_of(type(value))


def _split(value: Any, stored: Any) -> tuple[Children, dict[Any, Any]]:
    """Divide the stored form of an object or dict into its declared and undeclared fields."""
    if layout := layout_of(type(value)):
        if isinstance(stored, list | tuple):
            stored = dict(enumerate(stored))
        elif type(stored) is type(value):  # pickled; the class's own names are cached properties
            state = getattr(stored, "__dict__", {})
            names = [name for name in state if not (name[0] == "_" or hasattr(type(value), name))]
            return (
                {n: (n, getattr(value, n), state[n]) for n in layout.names if n in state},
                {name: state[name] for name in names if name not in layout.names},
            )
        elif not isinstance(stored, Mapping):
            return {}, {}
        children = {
            name: (key, getattr(value, name, None), stored[key])
            for name, keys in layout.names.items()
            for key in reversed(keys)
            if key in stored
        }
        return children, {key: stored[key] for key in stored if key not in layout.declared}
    if not (isinstance(value, Mapping) and isinstance(stored, Mapping)):
        return {}, {}
    if len(value) == len(stored) and value.keys() != stored.keys() and not held_by(value):
        pairs = zip(value, stored, strict=True)  # the type has converted the keys
        return {name: (key, value[name], stored[key]) for name, key in pairs}, {}
    children = {key: (key, value[key], stored[key]) for key in stored if key in value}
    return children, {key: stored[key] for key in stored if key not in value}


def _carried(value: Any) -> Set[str]:
    """Return the undeclared fields that an object holds itself, or that were deleted from it."""
    if held := held_by(value):
        return held[1].keys()
    layout = layout_of(type(value))
    return value.model_fields_set if layout and layout.is_model else frozenset()


def find(value: Any, stored: Any, in_list: bool = False, parents: Path = ()) -> Found | None:
    """Return the fields of `stored` that its typed form, `value`, does not declare."""
    if type(stored) in SCALARS or value is stored:
        return None
    if id(stored) in parents:  # a pickled object may contain itself
        return None
    value, parents = unwrapped(value), (*parents, id(stored))
    stored = unwrapped(stored)
    if _is_collection(value):
        items = _find_in_items(value, stored, parents)
        return Found(value, stored, {}, items) if items else None
    children, fields = _split(value, stored)
    if fields and in_list:  # those that an item holds itself move with it
        fields = {name: fields[name] for name in fields.keys() - _carried(value)}
    nested = {
        name: found
        for name, (_, child, item) in children.items()
        if type(item) not in SCALARS and (found := find(child, item, in_list, parents))
    }
    return Found(value, stored, fields, nested) if fields or nested else None


def _find_in_items(value: Any, stored: Any, parents: Path) -> dict[Any, Found]:
    if not isinstance(stored, COLLECTIONS) or SCALARS.issuperset(map(type, stored)):
        return {}
    # A set has lost its order, and a validator may add or remove items.
    is_aligned = not isinstance(value, Set) and len(value) == len(stored)
    samples, items = {type(item): item for item in value}.values(), {}
    for position, item in enumerate(stored):
        candidates = [value[position]] if is_aligned else samples
        matches = [found for each in candidates if (found := find(each, item, True, parents))]
        if matches and len(matches) == len(candidates):
            items[position] = matches[0]
    return items


def _paths(found: Found) -> Iterator[tuple[Path, Found]]:
    yield from (((name,), found) for name in found.fields)
    for name, nested in found.nested.items():
        yield from (((name, *path), owner) for path, owner in _paths(nested))


def ignored_key(value: Any, given: Any) -> Path | None:
    """Return a key of the dicts in `given` that was dropped by converting it to `value`."""
    paths = _paths(found) if (found := find(value, given, True)) else ()
    return next((path for path, owner in paths if isinstance(owner.stored, Mapping)), None)


def additions(sources: list[Found], value: Any, stored: Any) -> dict[Path, Any]:
    """Return what the stored form of a changed value lacks. Raises if that is ambiguous."""
    items: dict[Path, Any] = {}
    for found in sources:
        for path, item in _additions(found, value, stored, ()):
            if difference(item, items.setdefault(path, item)):
                raise ValueError(f"siblings disagree on {shown_path(path)}")
    return items


def _additions(found: Found, value: Any, stored: Any, path: Path) -> Additions:
    value, stored = unwrapped(value), unwrapped(stored)
    if _is_collection(found.value) and _is_collection(value):
        if not difference(value, found.value, tuples_as_lists=True):
            yield path, found.stored
        elif value:
            _check_changed_list(found, find(value, stored), path)
    elif isinstance(value, Mapping | type(found.value)) or (
        isinstance(found.value, Mapping) and layout_of(type(value))
    ):
        yield from _field_additions(found, value, stored, path)


def _check_changed_list(old: Found, new: Found | None, path: Path) -> None:
    """Raise if a list had undeclared fields, other than those that its class writes itself."""
    written = {field[-1] for field, _ in _paths(new)} if new else set()
    for field, _ in _paths(old):
        if field[-1] not in written:
            raise ValueError(
                f"a list has changed, and could lose {shown_path(path + field)}, which this "
                "bucket's class does not declare. Use the newer class, or give the class of the "
                "items a field of the type dynamo.UnknownFields: see `dynamo docs changing-types`"
            )


def _field_additions(found: Found, value: Any, stored: Any, path: Path) -> Additions:
    if type(stored) in SCALARS:  # a serializer has written the object as text
        return
    children, present = _split(value, stored)
    carried = _carried(value)
    if not (carried and held_by(value)):  # it has its own, and may have moved here
        taken = {key for key, _, _ in children.values()}.union(present, carried)
        yield from (((*path, key), item) for key, item in found.fields.items() if key not in taken)
    for name, nested in found.nested.items():
        if name in children:
            key, child, item = children[name]
            yield from _additions(nested, child, item, (*path, key))


def groups(items: dict[Path, Any]) -> Iterator[dict[Path, Any]]:
    """Yield all additions together, and then those with the same field name."""
    yield items
    for name in dict.fromkeys(path[-1:] for path in items):
        yield {path: item for path, item in items.items() if path[-1:] == name}


def extended(stored: Any, items: dict[Path, Any]) -> Any:
    """Return a stored form with these additions. It may be changed in place."""
    for path, item in items.items():
        stored = _with_item(stored, path, item)
    return stored


def _with_item(stored: Any, path: Path, item: Any) -> Any:
    if not path:
        return item
    if isinstance(stored, tuple):
        return tuple(_with_item(list(stored), path, item))
    key = path[0]
    fields = stored if isinstance(stored, dict | list) else vars(stored)
    if isinstance(fields, list) and key == len(fields):
        fields.append(item)
    else:
        fields[key] = _with_item(fields[key], path[1:], item) if path[1:] else item
    return stored
