"""Generate the Python reference from the declarations that `public_api` reads.

python -m tests.tools.python_reference    rewrites dynamo/docs/appendix/python.md
"""

from __future__ import annotations

import inspect
import re
import textwrap
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import dynamo
from dynamo.client import options
from tests.support.docs import public_api
from tests.support.docs.public_api import Member

PAGE = Path(__file__).parents[2] / "dynamo" / "docs" / "appendix" / "python.md"
COLUMNS = 100
TITLE = """# Python API reference

This page lists the [public API](../operating/upgrade-notes.md#public-api) with its types. For an
introduction, see the guide to the [client](../developing/client.md). Classes are attributes of
`dynamo`, unless their section names another module.
"""
CONVENTIONS = """## Common arguments

Unless a call says otherwise, these arguments have the following meanings, and `None` selects the
setting of the client, then that of the bucket, then that of the ring.

* `r`, `w`: the consistency level of a read or a write: how many nodes must respond.
* `pr`, `pw`: how many of those must be replicas of the key, rather than fallback nodes.
* `sites`: how many sites must each meet the level: a count or `"all"`.
* `sloppy`: whether fallback nodes may take the place of unreachable replicas.
* `durable`: whether a write is synced to disk before it is acknowledged, on nodes that otherwise
  sync at intervals.
* `ttl`: the time after which the value expires.
* `timeout`: the time limit, including retries. A client's default is 1 second, for each key of a
  batch.
* `context`: the versions that a write replaces: `dynamo.AUTO` for those that the caller last read,
  a `Context`, or `None` for none.
* `if_match`: the version that the key must still have; see [`Bucket.put`](#bucketput).
* `merge`: a [merge function](#merge-functions) for siblings.
* `explain`: whether each step of the call is recorded, for [`last_trace`](#dynamolast_trace).
* `raise_on_error`: with `False`, a batch lists the keys that fail in `failed` of its result,
  instead of raising `BatchError`.
* `progress`: a function that is called periodically: by a batch with the number of completed keys,
  and by the admin client with a `ProgressReport`.

Signatures use these abbreviations. Sizes are in bytes, and points in time are Unix timestamps.

| Type | Meaning |
|---|---|
| `T` | The type of the bucket's values: `Any`, unless one was passed to `bucket` |
| `Key` | A `str` or `bytes`. In a group, also an `int` or a `datetime` with a time zone |
| `Level` | A count of nodes, `"one"`, `"quorum"` or `"all"` |
| `Seconds` | A number of seconds, or a `timedelta` |
| `Auto` | The type of the constant `dynamo.AUTO` |
| `UserId` | A `str`, `int` or `UUID` |
| `View` | Any client or bucket, blocking or asyncio |
| `App` | An ASGI application |
"""
OPTIONS = """\
These are the keywords of `connect`, `connect_async` and a ring's `client`, besides `merge`. The
guide to the [client](../developing/client.md#connect) explains them.

| Option | Type | Default | In a URL's query | In `with_options` |
|---|---|---|---|---|
"""
# The type that each validator of an option accepts.
OPTION_TYPES = {
    "Level": (options.level, options.site_count),
    "Seconds": (options.seconds_ms, options._maybe_seconds_ms),
    "bool": (options._flag, options._maybe_flag),
    "int": (options._count,),
    "str": (options.bucket_name, options._text, options._site, options._reaction),
}
ERRORS = """\
Every error of a client call is a `DynamoError`, apart from exceptions in your own callbacks.
Helpers such as `from_token` and `number_key`, and the methods of a local or simulated ring, also
raise built-in errors for invalid arguments. Any client call can raise:

| Error | When |
|---|---|
| `ConnectionFailed`, `AccessDenied` | No node is reachable, or the client is not authorised |
| `QuorumUnavailable`, `QuorumTimeout`, `Overloaded` | Nodes are down, slow or overloaded |
| `KeyInvalid`, `KeyTooLong`, `ConfigurationError`, `WrongType` | An argument is invalid |
| `ClientClosed`, `ProtocolError`, `WrongRing` | The client is closed, or cannot use these nodes |
| `ClientForked` | A forked child uses an asyncio client in the parent's event loop |

Reads can also raise `ConflictError`, `CodecError` and, in a session, `StaleRead`. Writes can raise
`CodecError`, `ValueTooLarge`, `DiskFull`, `BadContext` and, with `context=None`, `TooManySiblings`.
`modify`, `pop` and `setdefault` can also raise `ConflictError` and `Overtaken`. A call that depends
on a lost key range raises `DataLost`. After a failed write, `maybe_applied` says whether it may
have been applied.
"""
SIMULATOR = ("run", "draw", "tell", "Report", "Violation", "Draw", "World", "Oracle")
# Classes whose members only the simulator's own code can use.
OPAQUE = {"Draw", "World", "Oracle"}
# Classes that programs instantiate themselves. Calls return the others.
CONSTRUCTED = {"Session", "deadline", "Collector", "Ring", "FakeClient", "FakeAsyncClient"}
CONSTRUCTED |= {"DynamoCache", "DynamoSessionInterface", "SessionMiddleware", "SessionStore"}
# Names that the introduction or a section's own text explains, and second names of an object.
WITHOUT_ENTRY = {"dynamo.AUTO", "dynamo.merge", "dynamo.__version__"}
WITHOUT_ENTRY |= {"dynamo.testing.Ring", "dynamo.testing.seeds"}


def _named(package: str, names: str | Iterable[str]) -> list[str]:
    return [f"{package}.{name}" for name in (names.split() if isinstance(names, str) else names)]


def _errors(base: type = Exception) -> Iterator[str]:
    """Yield the errors of `dynamo`, each followed by its subclasses."""
    for name in dynamo.__all__:
        cls = getattr(dynamo, name)
        if inspect.isclass(cls) and cls.__bases__[0] is base:
            yield from (name, *_errors(cls))


def _package(package: str, first: str = "") -> list[str]:
    """Return the names in `first`, and then the other names of the package."""
    others = [name for name in public_api.names() if name.rpartition(".")[0] == package]
    return [*dict.fromkeys([*_named(package, first), *others])]


def sections() -> list[tuple[str, str, list[str]]]:
    """Return the title, introduction and full names of each section."""
    return [
        (
            "Clients and buckets",
            "`dynamo.__version__` is the version of the package, as a string.",
            _named("dynamo", "connect Client Bucket Batch Scan Range Watch"),
        ),
        ("Client options", OPTIONS + "\n".join(map(_option, options._OPTIONS)), []),
        (
            "Result types",
            "",
            _named(
                "dynamo", "Entry LiveEntry Written Results Context Properties Trace Step last_trace"
            ),
        ),
        (
            "CRDTs",
            "See [data types](../developing/data-types.md). A handle caches nothing: each update "
            "is a write, and `value` is a read. Inside a map's `with` block, its fields are a "
            "`MapChanges`, a `CounterChanges[None]` and so on.",
            _named("dynamo", "Counter Set Register Flag Map MapChanges")
            + _named("dynamo", "CounterChanges SetChanges RegisterChanges FlagChanges"),
        ),
        (
            "Sessions and utilities",
            "",
            _named("dynamo", "Session deadline request in_request per_request")
            + _named("dynamo", "Codec UnknownFields number_key Collector"),
        ),
        (
            "Merge functions",
            "A merge function takes the siblings of a key as a list, newest first, and returns one "
            "value. See [conflicts](../developing/conflicts.md).",
            _package("dynamo.merge", "newest union intersection longest greatest by_field raise_"),
        ),
        (
            "asyncio",
            "See [asyncio](../developing/asyncio.md). Each class lists only how it differs from "
            "its blocking version.",
            _named("dynamo", "connect_async AsyncClient AsyncBucket AsyncBatch AsyncScan")
            + _named("dynamo", "AsyncRange AsyncWatch AsyncCounter AsyncSet AsyncRegister")
            + _named("dynamo", "AsyncFlag AsyncMap"),
        ),
        ("Errors", ERRORS, _named("dynamo", _errors())),
        (
            "Local ring",
            "See [embedded mode](../developing/embedded.md).",
            _named("dynamo", "local LocalRing"),
        ),
        (
            "Testing",
            "See [testing](../developing/testing.md). The fakes are in `dynamo.testing`. The "
            "simulated ring needs `import dynamo.sim`, and is also available as "
            "`dynamo.testing.Ring`, with `dynamo.testing.seeds`.",
            _named("dynamo.testing", "FakeClient FakeBucket FakeAsyncClient FakeAsyncBucket Call")
            + _named("dynamo", "testing.check_merge sim.Ring sim.seeds"),
        ),
        ("pytest fixtures", "\n".join(map(_fixture, public_api.fixtures())), []),
        (
            "Web frameworks",
            "See [web applications](../developing/web-apps.md). A method without a description "
            "behaves as its framework specifies.",
            _named("dynamo.integrations", public_api.INTEGRATIONS),
        ),
        (
            "Admin API",
            "These names need `import dynamo.admin`, and are attributes of that module. See the "
            "[guide](../operating/admin.md).",
            _package("dynamo.admin", "connect AdminClient RingStatus NodeStatus SiteStatus"),
        ),
        (
            "Simulator",
            "These names of `dynamo.sim` run the [simulator](../internals/simulator.md), which "
            "tests dynamo itself. To test an application, use [`dynamo.sim.Ring`](#dynamosimring).",
            _named("dynamo.sim", SIMULATOR),
        ),
    ]


def page() -> str:
    """Return the text of the page."""
    contents = ["* [Common arguments](#common-arguments)"]
    parts = []
    for title, introduction, names in sections():
        links = ", ".join(f"[`{name.split('.')[-1]}`](#{_anchor(heading(name))})" for name in names)
        is_listed = names and title not in ("Errors", "Web frameworks")
        item = f"* [{title}](#{_anchor(title)})" + (f": {links}" if is_listed else "")
        contents.append(_wrap(item, "  "))
        parts += [f"## {title}", introduction if "\n" in introduction else _wrap(introduction)]
        for name in names:
            parts += [f"### {heading(name)}", *_entry(public_api.names()[name])]
    parts = [TITLE, "\n".join(contents), CONVENTIONS, *parts]
    return "\n\n".join(part.strip() for part in parts if part) + "\n"


def heading(name: str) -> str:
    """Return a full name, shortened for the classes whose own name is unambiguous."""
    is_class = inspect.isclass(public_api.names()[name])
    short = re.fullmatch(r"dynamo\.(?:admin\.|testing\.|sim\.(?!Ring))?([A-Z]\w*)", name)
    return short[1] if short and is_class else name


def _anchor(title: str) -> str:
    return re.sub(r"[^\w\- ]", "", title.lower()).replace(" ", "-")


def _link(cls: type) -> str:
    name = next(name for name, value in public_api.names().items() if value is cls)
    return f"[`{cls.__name__}`](#{_anchor(heading(name))})"


def _wrap(text: str, indent: str = "") -> str:
    return textwrap.fill(
        text, COLUMNS, subsequent_indent=indent, break_long_words=False, break_on_hyphens=False
    )


def _listed(names: Iterable[str]) -> str:
    return ", ".join(f"`{name}`" for name in names)


def _code(lines: Iterable[str]) -> str:
    text = "\n".join(lines)
    return f"```pyi\n{text}\n```" if text else ""


def _entry(obj: Any) -> list[str]:
    if inspect.isclass(obj):
        return list(_class(obj))
    if inspect.isfunction(obj):
        member = public_api.function(obj)
    else:  # a callable object
        call = public_api.members(type(obj))["__call__"]
        member = call._replace(name=repr(obj).split(".")[-1], doc=public_api.docstring(type(obj)))
    return [_code(_declarations(member)), member.doc]


def _option(name: str) -> str:
    field, validator, from_url = options._OPTIONS[name]
    (kind,) = (kind for kind, validators in OPTION_TYPES.items() if validator in validators)
    default = getattr(options.Options(), field)
    if kind == "Level":
        default = None
    elif kind == "Seconds":
        default /= 1000
    cells = [f"`{name}`", "`str` or `Codec`" if name == "codec" else f"`{kind}`"]
    cells.append(f"`{default!r}`".replace("'", '"'))
    cells += ["yes" if allowed else "no" for allowed in (from_url, name in options.PER_VIEW)]
    return f"| {' | '.join(cells)} |"


def _fixture(member: Member) -> str:
    value = re.sub(r"Iterator\[(.*)\]", r"\1", member.signatures[0].returns)
    return _wrap(f"* `{member.name}: {value}`. {' '.join(member.doc.split())}", "  ")


def _declarations(member: Member) -> Iterator[str]:
    """Yield the lines that declare a member, wrapped between parameters."""
    if not member.signatures:
        yield f"{member.name}: {member.type}"
    for parameters, returns, decorator, is_async in member.signatures:
        if decorator:
            yield f"@{decorator}"
        start = f"{'async ' * is_async}def {member.name}("
        end = f") -> {returns}"
        if member.name == "__init__":
            start, end = f"{member.owner.__name__}(", ")"
        if len(line := start + ", ".join(parameters) + end) <= COLUMNS:
            yield line
        else:
            unbroken = " ".join(f"{parameter},".replace(" ", "\0") for parameter in parameters)
            yield from (start, _wrap(f"    {unbroken}", "    ").replace("\0", " "), end)


def _class(cls: type) -> Iterator[str]:
    members = public_api.members(cls)
    init = members.pop("__init__", None)
    if cls.__name__ in OPAQUE:
        yield public_api.docstring(cls)
        yield "Its members are for the simulator's own code, and are described in the source."
        return
    parents = [base for base in public_api.lineage(cls)[1:] if public_api.is_public(base)]
    parents = [x for x in parents if not x.__name__.endswith("Changes")]  # shown in the handles
    parents = [x for x in parents if not any(x in other.__mro__[1:] for other in parents)]
    inherited = {name for parent in parents for name in public_api.members(parent)}
    own = [x for x in members.values() if x.name not in inherited or x.owner is cls]
    constructor = [init] if init and cls.__name__ in CONSTRUCTED else []
    differences = ""
    if model := model_of(cls):
        own, differences = _compared(own, model)
    undescribed = sorted((x for x in own if not x.doc), key=lambda x: bool(x.signatures))
    yield _code(line for x in constructor for line in _declarations(x))
    yield from (public_api.docstring(cls), *(x.doc for x in constructor))
    built_in = [x for x in cls.__bases__ if x.__module__ == "builtins" and issubclass(x, Exception)]
    if bases := [*map(_link, parents), *(f"`{x.__name__}`" for x in built_in)]:
        yield _wrap(f"Inherits from {' and '.join(bases)}.")
    yield from (differences, _code(line for x in undescribed for line in _declarations(x)))
    for member in own:
        if member.doc:
            yield f"#### {cls.__name__}.{member.name}"
            yield from (_code(_declarations(member)), member.doc)


def model_of(cls: type) -> type | None:
    """Return the class whose descriptions this one does not repeat."""
    others = {"harness.ring.Ring": "LocalRing", "integrations.asgi.Session": "DynamoSession"}
    path = ".".join([*cls.__module__.split(".")[-2:], cls.__name__])
    wanted = others.get(path) or re.sub("Async|(?<!Map)Changes", "", cls.__name__)
    classes = filter(inspect.isclass, public_api.names().values())
    return next((x for x in classes if x.__name__ == wanted != cls.__name__), None)


def _compared(own: list[Member], model: type) -> tuple[list[Member], str]:
    """Return the members that differ from those of `model`, and a sentence about the others."""
    theirs = public_api.members(model)
    same = [x for x in own if x.name in theirs and _adds_nothing(x, theirs[x.name])]
    awaited = [x.name for x in same if _is_awaited(x)]
    direct = [x.name for x in same if not _is_awaited(x) and x.name[0] != "_"]
    sentences = [
        f"{how} as in {_link(model)}: {_listed(names)}."
        for how, names in (("Awaited, and otherwise", awaited), ("The same", direct))
        if names
    ]
    return [x for x in own if x not in same], _wrap(" ".join(sentences))


def _is_awaited(member: Member) -> bool:
    return "Awaited" in member.type or any(
        signature.is_async or "Awaited" in signature.returns for signature in member.signatures
    )


def _adds_nothing(member: Member, model: Member) -> bool:
    """Whether a member differs from its model only in ways that asyncio implies."""

    def blocking(annotation: str) -> str:
        return re.sub(r"Awaited\[(.*)\]", r"\1", annotation).replace("Async", "")

    signatures = (
        x._replace(is_async=False, returns=blocking(x.returns)) for x in member.signatures
    )
    is_described = model.doc.startswith(member.doc.replace("async with", "with"))
    return is_described and (blocking(member.type), *signatures) == (model.type, *model.signatures)


if __name__ == "__main__":
    PAGE.write_text(page(), "utf-8")
    print(PAGE)
