"""The page of every public name, made of the signatures and docstrings in the code.

python -m tests.support.reference    rewrites dynamo/docs/reference.md
"""

from __future__ import annotations

import inspect
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import dynamo
import dynamo.testing
from dynamo.client import merge
from dynamo.client.api import typed

PAGE = Path(__file__).parents[2] / "dynamo" / "docs" / "reference.md"
HEAD = """# Every public name

Made of the code by `python -m tests.support.reference`. How things belong together:
[client](client.md), [conflicts](conflicts.md), [data types](data-types.md).

Times are in seconds, as int or float; sizes in bytes; `stamps` in seconds since 1970. A *level*
(`r`, `w`, `pr`, `pw`) is a count, "one", "quorum" or "all". None stands for the default of the
bucket, and that for the ring's.

Every call has one timeout for all that it does, 1 s if nothing else was said, and raises nothing
but `DynamoError`s, and what functions of yours raise. Of each call:

| error | when |
|---|---|
| `ConnectionFailed`, `AccessDenied` | no node could be reached, or none lets this client in |
| `QuorumUnavailable`, `QuorumTimeout`, `Overloaded` | too few nodes answer, or none has time |
| `KeyInvalid`, `KeyTooLong`, `ConfigurationError`, `WrongType` | an argument can never work |
| `ClientClosed`, `ProtocolError` | this client is of no use any more |
| `ClientForked` | an asyncio client, in a forked child, inside the event loop of the parent |

Of reads also `ConflictError`, `CodecError`, and in a session `StaleRead`; of writes `CodecError`,
`ValueTooLarge`, `DiskFull`, `BadContext` and, with `context=None`, `TooManySiblings`; of `modify`,
`pop` and `setdefault`, which read first, `ConflictError` and `Overtaken`.
Whether a write may have happened all the same is in `.maybe_applied`.
"""
CALLS = (
    "connect", "connect_async", "local", "deadline", "request", "in_request", "per_request",
)  # fmt: skip
OBJECT = re.compile(r"=<[^>]*>")  # as a default: what it is called is nobody's business
ENDS = re.compile(r"\n{3,}")


def page() -> str:
    """The whole page."""
    classes = [(name, getattr(dynamo, name)) for name in dynamo.__all__]
    classes = [
        (name, found) for name, found in classes if inspect.isclass(found) and name not in CALLS
    ]
    errors = [(name, found) for name, found in classes if issubclass(found, Exception)]
    others = [(name, found) for name, found in classes if (name, found) not in errors]
    handles = [
        (name, getattr(typed, name)) for name in ("Counter", "Set", "Register", "Flag", "Map")
    ]
    parts = [HEAD, "## Functions\n"]
    parts += [entry(f"dynamo.{name}", getattr(dynamo, name)) for name in CALLS]
    for title, found in (
        ("Classes", others), ("Values that merge by themselves", handles), ("Errors", errors),
    ):  # fmt: skip
        parts.append(f"## {title}\n")
        parts += [section(name, each) for name, each in found]
    parts.append("## Merge functions, in `dynamo.merge`\n")
    parts += [entry(name, getattr(merge, name)) for name in merge.__all__]
    parts.append("## For tests, in `dynamo.testing`\n")
    for name in dynamo.testing.__all__:
        found = getattr(dynamo.testing, name)
        parts.append(section(name, found) if inspect.isclass(found) else entry(name, found))
    return ENDS.sub("\n\n", "\n".join(parts))


def section(name: str, found: type) -> str:
    """A class: what it is for, and what it has of its own or from classes that nobody sees."""
    parts = [f"### {name}\n", paragraphs(found)]
    bases = [base for base in found.__mro__[1:] if base.__name__ in dynamo.__all__]
    if bases and bases[0] is not found:
        parts.append(f"Has all of `{bases[0].__name__}`.\n")
    known = {name for base in bases for name, _ in public(base)}
    twin = getattr(dynamo, name.removeprefix("Async"), None)
    if twin is not found and inspect.isclass(twin):
        parts.append(f"Has the calls of `{twin.__name__}`.\n")
        known |= {name for name, _ in public(twin)}
    parts += [entry(each, value) for each, value in public(found) if each not in known]
    return "\n".join(parts)


def public(found: Any) -> Iterator[tuple[str, Any]]:
    """Names that users may use, with a docstring, in the order of the alphabet."""
    for name, value in inspect.getmembers(found):
        is_call = inspect.isroutine(value) and inspect.isfunction(inspect.unwrap(value))
        shown = is_call or isinstance(value, property) or inspect.ismethod(value)
        if shown and not name.startswith("_") and inspect.getdoc(value):
            yield name, value


def entry(name: str, found: Any) -> str:
    """A function, method or property."""
    if isinstance(found, property):
        return f"**`{name}`**\n\n{paragraphs(found)}"
    signature = inspect.signature(found)
    kept = [
        each.replace(annotation=inspect.Parameter.empty)
        for each in signature.parameters.values()
        if each.name != "self"
    ]
    shown = OBJECT.sub("=...", str(inspect.Signature(kept)))
    return f"**`{name}{shown}`**\n\n{paragraphs(found)}"


def paragraphs(found: Any) -> str:
    return (inspect.getdoc(found) or "") + "\n"


if __name__ == "__main__":
    PAGE.write_text(page(), "utf-8")
    print(PAGE)
