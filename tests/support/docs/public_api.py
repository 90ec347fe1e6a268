"""The public API, as declared in the source: names, members, signatures and docstrings.

Declarations are read from syntax trees, because `inspect` formats annotations and docstrings
differently in each version of Python, and does not see overloads or instance attributes.
"""

from __future__ import annotations

import ast
import inspect
import re
import sys
from collections.abc import Iterator, Mapping
from functools import cache
from importlib import import_module
from pathlib import Path
from typing import Any, NamedTuple, get_origin

import dynamo

# Modules whose `__all__` is public, by the path that programs use.
PACKAGES = ("dynamo", "dynamo.merge", "dynamo.testing", "dynamo.sim", "dynamo.admin")
INTEGRATIONS = (
    "django.sessions.SessionStore",
    "django.cache.DynamoCache",
    "flask.DynamoSessionInterface",
    "flask.DynamoSession",
    "flask_caching.DynamoCache",
    "asgi.SessionMiddleware",
    "asgi.Session",
    "asgi.SessionStore",
    "user_sessions.UserSession",
    "limits.DynamoStorage",
)
SPECIAL_METHODS = {
    *("__getitem__", "__setitem__", "__delitem__", "__contains__"),
    *("__next__", "__anext__", "__enter__", "__aenter__", "__call__"),
}
# Members without an underscore that only the package itself uses.
INTERNAL = {
    "Bucket.clear",  # only raises an error that suggests `delete_all`
    "BatchError.derive",  # called by `except*`
    *("Session.memory", "request.memory", "DynamoSession.stored", "SessionMiddleware.app"),
    *("SessionDict.cleared", "SessionDict.regenerated"),
    *("Ring.wait", "Ring.loop", "Ring.url", "Clock.until_ms"),
    *("SimulatedCluster.calls", "SimulatedCluster.world"),
}
# Aliases that are not expanded, because the reference explains them once.
ABBREVIATIONS = {"Key", "Level", "Seconds", "App", "Awaited"}

Function = ast.FunctionDef | ast.AsyncFunctionDef


class Signature(NamedTuple):
    """One signature of a function. Each parameter is written as in the source."""

    parameters: tuple[str, ...]
    returns: str
    decorator: str = ""
    is_async: bool = False


class Member(NamedTuple):
    """A function with its `signatures`, or else an attribute or property with its `type`."""

    name: str
    owner: type | None
    doc: str = ""
    signatures: tuple[Signature, ...] = ()
    type: str = ""


@cache
def names() -> dict[str, Any]:
    """Return every public object by its full name."""
    objects = {}
    for package in PACKAGES:
        module = dynamo.merge if package == "dynamo.merge" else import_module(package)
        objects |= {f"{package}.{name}": getattr(module, name) for name in module.__all__}
    for name in INTEGRATIONS:
        module, _, attribute = f"dynamo.integrations.{name}".rpartition(".")
        objects[f"{module}.{attribute}"] = getattr(import_module(module), attribute)
    return objects


def is_public(cls: type) -> bool:
    return any(cls is each for each in names().values())


def lineage(cls: type) -> list[type]:
    """Return the class and its bases, without those of other packages."""
    return [base for base in cls.__mro__ if base.__module__.startswith("dynamo.")]


def docstring(obj: Any) -> str:
    return ast.get_docstring(_definitions(obj.__module__)[obj.__name__]) or ""


def function(obj: Any) -> Member:
    """Describe a module-level function."""
    return _function([_definitions(obj.__module__)[obj.__name__]], obj.__module__, None, {})


def fixtures() -> list[Member]:
    """Describe the fixtures of the pytest plugin."""
    module = import_module("dynamo.testing.plugin").__name__
    return [
        _function([node], module, None, {})
        for node in _definitions(module).values()
        if isinstance(node, Function) and "pytest.fixture" in _decorators(node)
    ]


def members(cls: type) -> dict[str, Member]:
    """Return `__init__` and the public members of a class, including inherited ones."""
    arguments = dict(_type_arguments(cls, {"R": "None"}))  # as for the fields of a map
    described: dict[str, Member] = {}
    for base in lineage(cls):
        for member in _declared(base, arguments[base]):
            if member.name[0] != "_" or member.name in (*SPECIAL_METHODS, "__init__"):
                described.setdefault(member.name, member)
    return {
        name: member
        for name, member in described.items()
        if f"{member.owner.__name__}.{name}" not in INTERNAL and not name.isupper()
    }


@cache
def _definitions(module: str) -> dict[str, Any]:
    """Return the statement that binds each top-level name of a module."""
    tree = ast.parse(Path(sys.modules[module].__file__).read_text("utf-8"))
    bound: dict[str, Any] = {}
    for node in _statements(tree):
        if isinstance(node, ast.ClassDef | Function):
            bound[node.name] = node
        elif isinstance(node, ast.Assign):
            bound[ast.unparse(node.targets[0])] = node
        elif isinstance(node, ast.ImportFrom):
            bound |= {alias.asname or alias.name: node for alias in node.names}
    return bound


def _statements(parent: Any) -> Iterator[ast.stmt]:
    """Yield the statements of a body that a type checker sees."""
    for node in parent.body:
        is_for_types = isinstance(node, ast.If) and ast.unparse(node.test) == "TYPE_CHECKING"
        yield from node.body if is_for_types else [node]


def _type(node: ast.expr | None, module: str, arguments: Mapping[str, str]) -> str:
    """Format an annotation, with aliases and type variables replaced."""

    def resolved(match: re.Match[str]) -> str:
        qualifier, _, name = match[0].rpartition(".")
        if not qualifier:
            return arguments.get(name) or _alias(name, module)
        source = getattr(sys.modules[module], qualifier).__name__
        return _alias(name, source) if source.startswith("dynamo.") else match[0]

    return "" if node is None else re.sub(r"\w+(\.\w+)?", resolved, ast.unparse(node))


def _alias(name: str, module: str) -> str:
    name = "Key" if name == "SortKey" else name
    node = None if name in ABBREVIATIONS else _definitions(module).get(name)
    if isinstance(node, ast.ImportFrom) and node.module.startswith("dynamo."):
        (original,) = (x.name for x in node.names if name == (x.asname or x.name))
        return _alias(original, import_module(node.module).__name__)
    if isinstance(node, ast.Assign) and not isinstance(node.value, ast.Call):
        return _type(node.value, module, {})
    return name


def _type_arguments(cls: type, arguments: dict[str, str]) -> Iterator[tuple[type, dict[str, str]]]:
    """Yield the class and each base, with the values of its type variables."""
    yield cls, arguments
    written = _definitions(cls.__module__)[cls.__name__].bases
    for base, node in zip(vars(cls).get("__orig_bases__", cls.__bases__), written, strict=False):
        base = get_origin(base) or base
        if base in lineage(cls):
            given = getattr(node, "slice", ast.Tuple([]))
            values = [_type(x, cls.__module__, arguments) for x in getattr(given, "elts", [given])]
            variables = [variable.__name__ for variable in getattr(base, "__parameters__", ())]
            yield from _type_arguments(base, dict(zip(variables, values, strict=False)))


def _declared(cls: type, arguments: Mapping[str, str]) -> Iterator[Member]:
    """Yield the members that the body of a class declares."""
    module = cls.__module__
    body = list(_statements(_definitions(module)[cls.__name__]))
    functions: dict[str, list[Function]] = {}
    for node in body:
        if isinstance(node, Function):
            functions.setdefault(node.name, []).append(node)
    for node in body:
        match node:
            case ast.FunctionDef(name) | ast.AsyncFunctionDef(name):
                yield _function(functions[name], module, cls, arguments)
                if name == "__init__":
                    yield from _instance_attributes(node, cls, arguments)
            case ast.AnnAssign(ast.Name(name), annotation):
                yield Member(name, cls, type=_type(annotation, module, arguments))
            case ast.Assign([ast.Name(name)], ast.Call(ast.Name("threaded"), [ast.Name(other)])):
                (blocking,) = _function(functions[other], module, cls, arguments).signatures
                yield Member(name, cls, signatures=(blocking._replace(is_async=True),))
            case ast.Assign([ast.Name(name)]) if name[0] != "_":
                yield Member(name, cls, type=type(getattr(cls, name)).__name__)


def _instance_attributes(
    init: Function, cls: type, arguments: Mapping[str, str]
) -> Iterator[Member]:
    """Yield each attribute with its annotation, or with that of the parameter it is set to."""
    parameters = {x.arg: x.annotation for x in ast.walk(init.args) if isinstance(x, ast.arg)}
    for node in ast.walk(init):
        match node:
            case ast.AnnAssign(ast.Attribute(ast.Name("self"), name), annotation):
                yield Member(name, cls, type=_type(annotation, cls.__module__, arguments))
            case ast.Assign([ast.Attribute(ast.Name("self"), name)], value):
                annotation = parameters.get(ast.unparse(value))
                yield Member(name, cls, type=_type(annotation, cls.__module__, arguments))


def _decorators(node: Function) -> list[str]:
    return [ast.unparse(getattr(x, "func", x)) for x in node.decorator_list]


def _function(
    nodes: list[Function], module: str, owner: type | None, arguments: Mapping[str, str]
) -> Member:
    """Describe a function, given all its definitions: overloads, or a getter and a setter."""
    first = nodes[0]
    doc = next(filter(None, map(ast.get_docstring, nodes)), "")
    if "property" in _decorators(first):
        return Member(first.name, owner, doc, type=_type(first.returns, module, arguments))
    signatures = [
        Signature(
            tuple(_parameters(node.args, module, arguments))[owner is not None :],
            _type(node.returns, module, arguments),
            next((x for x in _decorators(node) if x in ("overload", "classmethod")), ""),
            isinstance(node, ast.AsyncFunctionDef),
        )
        for node in nodes[:-1] or nodes
    ]
    return Member(first.name, owner, doc, tuple(signatures))


def _parameters(args: ast.arguments, module: str, arguments: Mapping[str, str]) -> Iterator[str]:
    def written(parameter: ast.arg, default: ast.expr | None = None) -> str:
        text = f"{parameter.arg}: {_type(parameter.annotation, module, arguments)}"
        return text if default is None else f"{text} = {_default(default, module)}"

    positional = [*args.posonlyargs, *args.args]
    defaults = [None] * (len(positional) - len(args.defaults)) + args.defaults
    for number, (parameter, default) in enumerate(zip(positional, defaults, strict=True), 1):
        yield written(parameter, default)
        if number == len(args.posonlyargs) > (parameter.arg == "self"):
            yield "/"
    if args.vararg or args.kwonlyargs:
        yield f"*{written(args.vararg)}" if args.vararg else "*"
    yield from map(written, args.kwonlyargs, args.kw_defaults, strict=False)
    if args.kwarg:
        yield f"**{written(args.kwarg)}"


def _default(node: ast.expr, module: str) -> str:
    """Format a default by its value, because the name of a constant means nothing to a user."""
    value = eval(ast.unparse(node), dict(vars(sys.modules[module])))
    if inspect.isfunction(value):
        return value.__name__
    if isinstance(value, str):
        return f'"{value}"'
    return "..." if repr(value).startswith("<") else repr(value)
