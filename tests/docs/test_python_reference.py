"""The Python reference is current, and describes every public name, member and argument.

The generator reads syntax trees. These tests inspect the running objects instead.
"""

from __future__ import annotations

import inspect
import re
import typing
from collections import Counter
from collections.abc import Iterator
from functools import cache
from typing import Any

import pytest

import dynamo
import dynamo.admin
import dynamo.sim
import dynamo.testing
from dynamo.client.api.unsupported import Unsupported
from dynamo.testing import plugin
from tests.support.docs import public_api
from tests.support.docs.pages import PAGES
from tests.tools import python_reference

pytestmark = pytest.mark.thorough

PAGE = python_reference.PAGE.read_text("utf-8")
ENTRIES = dict(re.findall(r"^### (\S+)\n(.*?)(?=^##+ (?<!#### )|\Z)", PAGE, re.M | re.S))
COMMON = set(
    re.findall(r"`(\w+)`", " ".join(re.findall(r"^\* (.*?):", python_reference.CONVENTIONS, re.M)))
)


def documented() -> dict[str, Any]:
    return {
        x: obj for x, obj in public_api.names().items() if x not in python_reference.WITHOUT_ENTRY
    }


def classes() -> dict[str, type]:
    return {
        name: cls
        for name, cls in documented().items()
        if inspect.isclass(cls) and cls.__name__ not in python_reference.OPAQUE
    }


def relatives(obj: Any) -> list[Any]:
    """Return an object, and the classes to which its entry refers for other members."""
    if not inspect.isclass(obj):
        return [obj]
    models = filter(None, [obj, *map(python_reference.model_of, public_api.lineage(obj))])
    return [base for cls in models for base in public_api.lineage(cls)]


@cache
def text_of(obj: Any) -> str:
    related = relatives(obj)
    names = [name for name, other in documented().items() if any(other is x for x in related)]
    return "\n".join(ENTRIES[python_reference.heading(name)] for name in names)


def attributes(cls: type) -> dict[str, Any]:
    """Return the public methods, properties, slots and fields that the package gives a class."""
    visible: dict[str, tuple[type, Any]] = {}
    for base in reversed(public_api.lineage(cls)):
        fields = dict.fromkeys(inspect.get_annotations(base))
        visible |= {name: (base, value) for name, value in (fields | dict(vars(base))).items()}
    return {
        name: value
        for name, (base, value) in visible.items()
        if name[0].islower() and not isinstance(value, Unsupported)
        if f"{base.__name__}.{name}" not in public_api.INTERNAL
    }


@cache
def functions() -> list[tuple[str, Any, Any]]:
    """Return the name, owner and function of every public call and property."""
    calls = [(name, obj, obj) for name, obj in documented().items() if inspect.isfunction(obj)]
    for name, cls in classes().items():
        members = attributes(cls)
        members |= {x: getattr(cls, x) for x in public_api.SPECIAL_METHODS if hasattr(cls, x)}
        if cls.__name__ in python_reference.CONSTRUCTED:
            members["__init__"] = cls.__init__
        for member, value in members.items():
            function = inspect.unwrap(getattr(value, "fget", getattr(value, "__func__", value)))
            is_ours = inspect.isfunction(function) and function.__module__.startswith("dynamo.")
            # The others only raise an error, or pass their arguments on.
            if (
                is_ours
                and function.__name__ == member
                and not re.search(r"AsyncSet.__contains__|Results.__getitem__", repr(value))
            ):
                calls.append((f"{name}.{member}", cls, function))
    return calls


def test_the_page_is_current() -> None:
    assert python_reference.page() == PAGE, "run python -m tests.tools.python_reference"


def test_every_public_name_has_one_entry() -> None:
    headings = re.findall(r"^### (\S+)$", PAGE, re.M)
    assert sorted(headings) == sorted(map(python_reference.heading, documented()))
    assert len(set(headings)) == len(headings)
    assert [name for name in python_reference.WITHOUT_ENTRY if name not in PAGE] == []


def test_every_integration_that_the_manual_names_has_an_entry() -> None:
    manual = "".join(page.read_text("utf-8") for page in PAGES)
    named = re.findall(r"(dynamo\.integrations\.[\w.]+?)(?: import |\.)([A-Z]\w+)", manual)
    assert named
    assert {".".join(name) for name in named} - set(ENTRIES) == set()


def test_every_fixture_is_listed() -> None:
    fixtures = [name for name in vars(plugin) if name.startswith("dynamo_")]
    assert re.findall(r"^\* `(dynamo_\w+): ", PAGE, re.M) == fixtures


def test_every_method_and_attribute_is_declared_with_a_type() -> None:
    missing = [
        f"{name}.{member}"
        for name, cls in classes().items()
        for member in {*attributes(cls), *public_api.members(cls)} - {"__init__"}
        if not re.search(rf"def {member}\(|^{member}: \S", text_of(cls), re.M)
    ]
    assert missing == []


def test_every_argument_is_declared_with_a_type() -> None:
    assert len(functions()) > 300
    missing = [
        f"{name}({argument})"
        for name, owner, function in functions()
        for argument in inspect.signature(function).parameters.keys() - {"self", "cls"}
        if not re.search(rf"[(* ]{argument}: \w", text_of(owner))
    ]
    assert missing == []


def is_explained(word: str, owner: Any, member: str) -> bool:
    """Whether a docstring of the member or of its class has the word in backticks."""
    objects = relatives(owner) + [getattr(x, member, None) for x in relatives(owner)]
    docs = "".join(x.__doc__ or "" for x in objects if x is not None)
    return any(re.search(rf"\b{word}\b", quoted) for quoted in docs.split("`")[1::2])


def test_every_option_and_attribute_is_explained() -> None:
    """The web frameworks explain the members of their own interfaces."""
    missing = [
        f"{name}({option.name})"
        for name, owner, function in functions()
        for option in inspect.signature(function).parameters.values()
        if option.default is not option.empty and option.name not in COMMON
        if not is_explained(option.name, owner, function.__name__)
    ]
    missing += [
        f"{name}.{member.name}"
        for name, cls in classes().items()
        for member in public_api.members(cls).values()
        if not (member.doc or member.name[0] == "_" or is_explained(member.name, cls, "__init__"))
    ]
    missing = [name for name in missing if ".integrations." not in name]
    assert missing == []


def classes_in(annotation: Any) -> Iterator[type]:
    cls = typing.get_origin(annotation) or annotation
    if inspect.isclass(cls):
        yield cls
    for argument in annotation if isinstance(annotation, list) else typing.get_args(annotation):
        yield from classes_in(argument)


def type_parameters(generic: Any) -> dict[str, Any]:
    """Return those of a class, or of a function and the class that defines it."""
    owner = vars(inspect.getmodule(generic)).get(generic.__qualname__.partition(".")[0])
    parameters = *getattr(owner, "__type_params__", ()), *generic.__type_params__
    return {x.__name__: x for x in parameters}


def test_every_returned_object_has_a_public_class() -> None:
    public = {name.split(".")[-1]: obj for name, obj in public_api.names().items()}
    returned = [
        (name, x.__annotations__["return"], x.__globals__ | type_parameters(x))
        for name, _, x in functions()
    ]
    for name, cls in classes().items():
        for member in public_api.members(cls).values():
            if member.type and member.name != "serializer":  # which the application provides
                module = vars(inspect.getmodule(member.owner)) | type_parameters(member.owner)
                returned.append((f"{name}.{member.name}", member.type, module))
    private = {
        (name, cls.__name__)
        for name, annotation, module in returned
        # Modules import some public names only for type checkers.
        for cls in classes_in(eval(annotation, public | {"Key": str} | module))
        if cls.__module__.startswith("dynamo.") and not public_api.is_public(cls)
    }
    assert private == set()


def test_the_objects_that_calls_return_are_instances_of_their_public_classes() -> None:
    kv = dynamo.testing.FakeClient()
    kv.group("g")["k"] = 1
    assert type(kv.read("k")) is dynamo.Entry
    assert type(next(kv.scan())) is type(next(kv.group("g").range())) is dynamo.LiveEntry
    assert type(kv.group("g")) is dynamo.testing.FakeBucket
    assert type(dynamo.local()) is dynamo.LocalRing
    with kv.map("m") as fields:
        assert type(fields) is dynamo.MapChanges
        assert type(fields.counter("c")) is dynamo.CounterChanges


def test_the_asyncio_classes_repeat_no_description() -> None:
    blocking = [x for x in classes().values() if python_reference.model_of(x) is None]
    descriptions = {m.doc for x in blocking for m in public_api.members(x).values()}
    paragraphs = Counter(PAGE.split("\n\n"))
    first = {text.split("\n\n")[0] for text in descriptions if len(text) > 60}
    repeated = [text for text in first if paragraphs[text] > 1]
    assert repeated == []
