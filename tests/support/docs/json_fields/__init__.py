"""The fields of `--json` output: their types and meanings, and a check of real output against them.

Each table in the TOML files of this package describes one kind of object:

    [Task]
    _about = "A committed ring change."
    _commands = ["tasks"]                      # the commands that print it as their result
    _class = "dynamo.core.base.reports:Task"   # the class that defines its fields, if there is one
    _omits = ["waiting_here"]                  # fields of the class that are never printed
    _extends = "Other"                         # it also has the fields of this object
    state = "The meaning."                     # a field of the class, with the type given there
    "undo?" = ["str | None", "The meaning."]   # any other field; `?` marks an optional one

A type is a Python annotation that may name other objects, `Key` and `Any`. Loading fails if a class
has a field without a meaning. tests/docs/test_json_reference.py checks the remaining fields.
"""

from __future__ import annotations

import ast
import pkgutil
import tomllib
from collections.abc import Sequence
from functools import cache
from pathlib import Path
from types import NoneType, UnionType
from typing import Any, NamedTuple, NotRequired, Union, get_args, get_origin, get_type_hints

FILES = ("common", "keys", "monitoring", "changes", "nodes", "tools")
SCALARS: dict[str, tuple[type, ...]] = {
    "str": (str,),
    "int": (int,),
    "float": (int, float),
    "bool": (bool,),
    "None": (NoneType,),
}


class Field(NamedTuple):
    annotation: str
    meaning: str
    is_optional: bool = False
    is_from_class: bool = False


class JsonObject(NamedTuple):
    about: str
    commands: list[str]
    extends: str
    fields: dict[str, Field]


@cache
def objects() -> dict[str, JsonObject]:
    """Return all objects by name, in the order of the reference page."""
    text = "".join((Path(__file__).parent / f"{name}.toml").read_text("utf-8") for name in FILES)
    tables = tomllib.loads(text)
    classes = {
        name: pkgutil.resolve_name(x["_class"]) for name, x in tables.items() if "_class" in x
    }
    names = {kind: name for name, kind in reversed(classes.items())}
    return {name: _object(name, table, classes.get(name), names) for name, table in tables.items()}


def _object(name: str, table: dict[str, Any], kind: Any, names: dict[Any, str]) -> JsonObject:
    hints = get_type_hints(kind, include_extras=True) if kind else {}
    fields = {}
    for key, entry in table.items():
        if key.startswith("_"):
            continue
        if isinstance(entry, list):
            fields[key.removesuffix("?")] = Field(*entry, is_optional=key.endswith("?"))
            continue
        assert key in hints, f"{name}.{key} is not a field of {kind}"
        is_optional = get_origin(hints[key]) is NotRequired
        fields[key] = Field(_annotation(hints[key], names), entry, is_optional, True)
    missing = hints.keys() - fields.keys() - {*table.get("_omits", ())}
    assert not missing, f"describe {sorted(missing)} of {name} in tests/support/docs/json_fields"
    return JsonObject(
        table["_about"], table.get("_commands", []), table.get("_extends", ""), fields
    )


def _annotation(hint: Any, names: dict[Any, str]) -> str:
    """Convert a type hint to the annotation of its JSON form."""
    origin = get_origin(hint)
    if origin is None:
        return "None" if hint is NoneType else names.get(hint) or hint.__name__
    inner = [_annotation(part, names) for part in get_args(hint) if part is not ...]
    if origin is NotRequired:
        return inner[0]
    if origin in (Union, UnionType):
        return " | ".join(sorted(inner, key=lambda part: (part == "None", part)))
    is_list = origin is Sequence or ... in get_args(hint)
    return f"{'list' if is_list else origin.__name__}[{', '.join(inner)}]"


@cache
def parse(annotation: str) -> tuple[str, list[str]]:
    """Split an annotation into its outer name, which is "|" for a union, and its arguments."""
    node = ast.parse(annotation, mode="eval").body
    if isinstance(node, ast.BinOp):
        return "|", [ast.unparse(node.left), ast.unparse(node.right)]
    if isinstance(node, ast.Subscript):
        parts = node.slice.elts if isinstance(node.slice, ast.Tuple) else [node.slice]
        return ast.unparse(node.value), [*map(ast.unparse, parts)]
    return annotation, []


def all_fields(name: str) -> dict[str, tuple[str, Field]]:
    """Map an object's fields, including inherited ones, to the object that declares each."""
    described = objects()[name]
    inherited = all_fields(described.extends) if described.extends else {}
    return inherited | {key: (name, field) for key, field in described.fields.items()}


def check(value: Any, annotation: str, path: str = "") -> set[str]:
    """Return the "Object.field" names that occur in a value. Raise ValueError on a mismatch."""
    name, arguments = parse("str | int | EncodedKey" if annotation == "Key" else annotation)
    if name == "Any" or type(value) in SCALARS.get(name, ()):
        return set()
    if name == "|":
        errors = []
        for alternative in arguments:
            try:
                return check(value, alternative, path)
            except ValueError as error:
                errors.append(str(error))
        raise ValueError("; ".join(errors))
    seen: set[str] = set()
    if name == "list" and isinstance(value, list):
        parts = [(item, arguments[0], f"{path}[]") for item in value]
    elif name == "tuple" and isinstance(value, list) and len(value) == len(arguments):
        parts = [(item, kind, f"{path}[]") for item, kind in zip(value, arguments, strict=True)]
    elif name == "dict" and isinstance(value, dict):
        parts = [(item, arguments[1], f"{path}.{key}") for key, item in value.items()]
    elif name in objects() and isinstance(value, dict):
        fields = all_fields(name)
        if not path and "warnings" in value:  # any result can have them
            fields = all_fields("Result") | fields
        if unknown := sorted(value.keys() - fields.keys()):
            raise ValueError(f"{path}: {name} does not document {unknown}")
        if absent := [x for x in fields if x not in value and not fields[x][1].is_optional]:
            raise ValueError(f"{path}: {name} lacks {absent}")
        parts = [(item, fields[key][1].annotation, f"{path}.{key}") for key, item in value.items()]
        seen = {f"{fields[key][0]}.{key}" for key in value}
    else:
        raise ValueError(f"{path}: {value!r:.80} is not {annotation}")
    return seen.union(*(check(*part) for part in parts))
