"""Builds every command that a message suggests, so that it can be pasted into a shell.

    suggest.command("resolve", suggest.key(key), pick=1)
    dynamo resolve 'cart 7' --pick 1 -b shop --url 'dynamo://db1:7001?key=admin.key'

A suggestion keeps the ring, bucket and group of the running command. One that changes anything also
repeats DYNAMO_URL and DYNAMO_KEY, which may have been set for the running command only. So does all
advice in the console or from the Python API, because it is read elsewhere.
"""

from __future__ import annotations

import base64
import os
import re
import sys
from collections import deque
from collections.abc import Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass
from typing import TYPE_CHECKING, Protocol
from urllib.parse import quote

from dynamo.client.formatting import BASE64, escaped, is_encodable, key_arg

if TYPE_CHECKING:
    from dynamo.core.base.sort_keys import SortKey

# Commands that do not use --url, or whose files determine the ring.
OFFLINE = (
    *("completion", "config", "demo", "docs", "node start", "node stop", "restore", "salvage"),
    *("hosts restore", "hosts start", "keys init", "keys renew", "keys update", "sim", "verify"),
    "node bootstrap",
)
# Commands that inherit --group, and those that inherit --bucket.
IN_GROUP = frozenset({
    "add", "delete", "explain", "get", "put", "resolve", "rollback", "scan", "siblings", "touch",
    "ttl", "watch",
})  # fmt: skip
IN_BUCKET = IN_GROUP | {"export", "import", "range"}
# Commands that only display something, unless they have --abort or --resume.
READ_ONLY = (
    *("bucket list", "bucket show", "cluster plan", "doctor", "explain", "get", "gossip", "health"),
    *("hints", "keys list", "links", "metrics", "range", "repair status", "ring", "scan"),
    *("secret status", "siblings", "status", "tasks", "top", "transfers", "ttl", "version"),
    "watch",
)
_EMBEDDED = re.compile(r"\bdynamo ([a-z][^,;`)\n]*?)(?=[,;`)\n]|\.?$|\. | >)")
# A key or name as `repr` quotes it, or a command in backticks.
_QUOTED = re.compile(r"""(?<!\w)b?(['"])(?:\\.|(?!\1)[^\\])*\1|`dynamo (?P<command>[^`]+)`""")
recent: deque[str] = deque(maxlen=256)  # the latest suggested commands


class Invocation(Protocol):
    """The options of the running command."""

    bucket_name: str | None
    group: str | bytes | None

    @property
    def url(self) -> str | None: ...


running: ContextVar[Invocation | None] = ContextVar("running", default=None)


@dataclass
class _ApiCall:
    """The `Invocation` of a call that is not made by a command."""

    url: str | None
    bucket_name: str | None = None
    group: str | bytes | None = None


@contextmanager
def targeting(url: str | None, key_file: str | None) -> Iterator[None]:
    """Suggest commands for this ring and access key."""
    if url and key_file:
        address, _, query = url.partition("?")
        others = [x for x in re.split("[&?]", query) if x and not x.startswith("key=")]
        url = f"{address}?{'&'.join([*others, f'key={quote(os.fsencode(key_file))}'])}"
    token = running.set(_ApiCall(url))
    try:
        yield
    finally:
        running.reset(token)


def command(name: str, /, *arguments: object, **options: object) -> str:
    """Return the command line `dynamo NAME ARGUMENTS --OPTIONS`, quoted for a POSIX shell.

    An option is omitted if it is None or False, is a flag if it is True, and is repeated if it is a
    tuple. `bucket`, `group` and `url` default to the running command's. Pass keys through `key`.
    """
    current = running.get()
    if current is not None:
        if name in IN_BUCKET:
            options.setdefault("bucket", current.bucket_name)
        if name in IN_GROUP and current.group is not None:
            options.setdefault("group", argument(current.group, grouped=False))
        if not name.startswith(OFFLINE):
            line = " --".join([name, *filter(options.get, options)])
            is_read_only = name.startswith(READ_ONLY) and not re.search("--(abort|resume)", line)
            options["url"] = _url(current, options.pop("url", None), is_read_only)
    flags: list[str] = []
    for option, given in options.items():
        flag = "b" if option == "bucket" else option.replace("_", "-")
        flag = f"-{flag}" if flag in ("b", "c") else f"--{flag}"
        for value in given if isinstance(given, tuple) else (given,):
            if value is not None and value is not False:
                flags += [flag] if value is True else [flag, str(value)]
    words = [str(argument) for argument in arguments]
    if any(word.startswith("-") and word != "-" for word in words):
        words = [*flags, "--", *words]
    else:
        words += flags
    return unbroken(" ".join(["dynamo", name, *map(shell_word, words)]))


def key(name: SortKey) -> str:
    """Return a key or prefix as an argument, in base64 if it cannot be printed as it is."""
    current = running.get()
    return argument(name, grouped=current is not None and current.group is not None)


def argument(name: SortKey, grouped: bool) -> str:
    text = key_arg(name, grouped)
    if not isinstance(name, str | bytes) or is_printable(text):
        return text
    raw = name.encode(errors="surrogateescape") if isinstance(name, str) else name
    return BASE64 + base64.b64encode(raw).decode()


def from_node(text: str) -> str:
    """Add the connection options to the commands in a node's message, which cannot know them.

    Each command must extend to a punctuation mark or to the end of the text.
    """
    return _EMBEDDED.sub(lambda match: command(match[1]), text)


def in_error(text: str) -> str:
    """Add the connection options to the commands in backticks in a client's error message.

    Quoted text, such as a key, is left as it is. So is a command with its own --url, which advice
    about any other ring than that of the running command must have.
    """

    def complete(match: re.Match[str]) -> str:
        words = match["command"]
        return f"`{command(words)}`" if words and " --url " not in words else match[0]

    return _QUOTED.sub(complete, text)


def error_message(error: Exception) -> str:
    """Return a readable message for an error, with connection options in its commands."""
    if isinstance(error, OSError) and error.strerror:
        return f"{error.filename}: {error.strerror}" if error.filename else error.strerror
    return in_error(str(error))


def _url(current: Invocation, other: object, is_read_only: bool) -> str | None:
    """Return the URL of the ring, or `other` if given, or None if the shell may select it."""
    from dynamo.client.options import DEFAULT_URL, is_address

    exported = os.environ.get("DYNAMO_URL")
    address, _, query = (current.url or exported or DEFAULT_URL).partition("?")
    is_read_elsewhere = isinstance(current, _ApiCall) and current.url
    is_default = not (current.url or other) and exported is None
    is_explicit = is_read_elsewhere or not (is_read_only or is_default)
    # The directory of an embedded ring has its own access key, and takes no options.
    file = os.environ.get("DYNAMO_KEY") if other or is_address(address) else None
    if is_explicit and file and not re.search(r"(^|[&?])key=", query):
        query += f"{'&' if query else ''}key={quote(os.fsencode(file))}"
    url = f"{other or address}{'?' if query else ''}{query}"
    if is_explicit:
        return url
    # Without any URL, a command may choose another local ring, so an explicit default is kept.
    return None if url == exported or not (current.url or other) else url


def is_printable(text: str) -> bool:
    """Whether stderr shows text unchanged, so that it can be copied from there."""
    return escaped(text) == text and is_encodable(text, sys.stderr)


def shell_word(text: str) -> str:
    """`text` as one word of a shell command line that can be copied and run."""
    import shlex

    if is_printable(text):
        return shlex.quote(text)
    octal = re.sub(rb"[^\w ./]", lambda byte: b"\\%03o" % byte[0][0], os.fsencode(text)).decode()
    # Older shells lack $'...', but command substitution would drop a final newline.
    return f"$'{octal}'" if text.endswith("\n") else f"\"$(printf '{octal}')\""


def unbroken(command: str) -> str:
    """Return a command line, and keep `wrapped` from breaking it."""
    recent.append(command)
    return command
