"""Generate the API reference from the signatures and docstrings in the code.

python -m tests.support.reference    rewrites dynamo/docs/reference/python.md
"""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import dynamo
import dynamo.admin
import dynamo.testing
from dynamo.client import merge
from dynamo.client.api import crdts

PAGE = Path(__file__).parents[2] / "dynamo" / "docs" / "reference" / "python.md"
HEAD = """# API reference

This page describes the [public API](upgrade.md#public-api). It is generated from the code by
`python -m tests.support.reference`. For an introduction, see the guides:
[client](client.md), [conflicts](conflicts.md), [data types](data-types.md), [admin API](admin.md).

Durations are in seconds, sizes are in bytes, and `stamps` are Unix timestamps. A consistency level
(`r`, `w`, `pr`, `pw`) is a count, "one", "quorum" or "all". `None` selects the bucket's default,
or the ring's if the bucket has none.

A call's timeout includes its retries and defaults to 1 second. In a batch, it applies to each key.
Apart from exceptions in your own callbacks, every error is a `DynamoError`. Any call can raise:

| error | when |
|---|---|
| `ConnectionFailed`, `AccessDenied` | no node is reachable, or the client is not authorised |
| `QuorumUnavailable`, `QuorumTimeout`, `Overloaded` | nodes are down, slow or overloaded |
| `KeyInvalid`, `KeyTooLong`, `ConfigurationError`, `WrongType` | an argument is invalid |
| `ClientClosed`, `ProtocolError` | the client is closed, or cannot understand the nodes |
| `ClientForked` | a forked child uses an asyncio client in the parent's event loop |

Reads can also raise `ConflictError`, `CodecError` and, in a session, `StaleRead`.
Writes can raise `CodecError`, `ValueTooLarge`, `DiskFull`, `BadContext` and, with
`context=None`, `TooManySiblings`. `modify`, `pop` and `setdefault` can also raise
`ConflictError` and `Overtaken`.
After a failed write, `.maybe_applied` says whether it may have been applied.
"""
CALLS = (
    "connect",
    "connect_async",
    "local",
    "deadline",
    "request",
    "in_request",
    "per_request",
    "number_key",
)
OBJECT = re.compile(r"=<[^>]*>")  # sentinel defaults, shown as "..."
ENDS = re.compile(r"\n{3,}")


def page() -> str:
    """The whole page."""
    classes = [(name, getattr(dynamo, name)) for name in dynamo.__all__]
    classes = [(name, cls) for name, cls in classes if inspect.isclass(cls) and name not in CALLS]
    errors = [(name, cls) for name, cls in classes if issubclass(cls, Exception)]
    others = [(name, cls) for name, cls in classes if (name, cls) not in errors]
    handles = [
        (name, getattr(crdts, name)) for name in ("Counter", "Set", "Register", "Flag", "Map")
    ]
    parts = [HEAD, "## Functions\n"]
    parts += [entry(f"dynamo.{name}", getattr(dynamo, name)) for name in CALLS]
    for title, cls in (
        ("Classes", others),
        ("CRDTs", handles),
        ("Errors", errors),
    ):
        parts.append(f"## {title}\n")
        parts += [section(name, each) for name, each in cls]
    parts.append("## Merge functions, in `dynamo.merge`\n")
    parts += [entry(name, getattr(merge, name)) for name in merge.__all__]
    for title, module in (("Administration", dynamo.admin), ("Test utilities", dynamo.testing)):
        parts.append(f"## {title}, in `{module.__name__}`\n")
        members = [(name, getattr(module, name)) for name in module.__all__]
        parts += [(section if inspect.isclass(x) else entry)(name, x) for name, x in members]
    return ENDS.sub("\n\n", "\n".join(parts))


def section(name: str, cls: type) -> str:
    """Document a class, with its own members and those inherited from internal base classes."""
    parts = [f"### {name}\n", paragraphs(cls)]
    bases = [base for base in cls.__mro__[1:] if base.__name__ in dynamo.__all__]
    if bases and bases[0] is not cls:
        parts.append(f"Inherits from `{bases[0].__name__}`.\n")
    known = {name for base in bases for name, _ in public(base)}
    twin = getattr(dynamo, name.removeprefix("Async"), None)
    if twin is not cls and inspect.isclass(twin):
        parts.append(f"Has the same methods as `{twin.__name__}`.\n")
        known |= {name for name, _ in public(twin)}
    parts += [entry(each, value) for each, value in public(cls) if each not in known]
    return "\n".join(parts)


def public(obj: Any) -> Iterator[tuple[str, Any]]:
    """Yield the documented public methods and properties in alphabetical order."""
    for name, value in inspect.getmembers(obj):
        is_call = inspect.isroutine(value) and inspect.isfunction(inspect.unwrap(value))
        shown = is_call or isinstance(value, property) or inspect.ismethod(value)
        if shown and not name.startswith("_") and inspect.getdoc(value):
            yield name, value


def entry(name: str, obj: Any) -> str:
    """A function, method or property."""
    if isinstance(obj, property):
        return f"**`{name}`**\n\n{paragraphs(obj)}"
    signature = inspect.signature(obj)
    kept = [
        each.replace(annotation=inspect.Parameter.empty)
        for each in signature.parameters.values()
        if each.name != "self"
    ]
    shown = OBJECT.sub("=...", str(inspect.Signature(kept)))
    return f"**`{name}{shown}`**\n\n{paragraphs(obj)}"


def paragraphs(obj: Any) -> str:
    return (inspect.getdoc(obj) or "") + "\n"


if __name__ == "__main__":
    PAGE.write_text(page(), "utf-8")
    print(PAGE)
