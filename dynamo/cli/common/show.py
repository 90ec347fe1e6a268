"""Format keys, values and tables for terminals and JSON.

Stored data may contain terminal control sequences that clear the screen, retitle the window or hide
text. Control characters are therefore always escaped; JSON output uses JSON's own escaping.

A key that is not UTF-8 is entered and displayed in base64, as b64:AAH/. A text key that itself
begins with "b64:" is written text:b64:... In a group, int:17 and time:2026-12-01T09:30Z are sort
keys, and text that resembles them is escaped in the same way.
"""

from __future__ import annotations

import base64
import binascii
import contextlib
import os
import re
import shutil
import sys
import textwrap
import time
from collections import deque
from collections.abc import Iterable, Sequence
from typing import IO, TYPE_CHECKING, Any

import click

if TYPE_CHECKING:
    from rich.console import Console
    from rich.table import Table
    from rich.text import Text

    from dynamo.core.base.sort_keys import SortKey

    # Generic in newer versions of click only.
    ParamType = click.ParamType[Any]
else:
    ParamType = click.ParamType

INTEGER, TIME = "int:", "time:"
BASE64, TEXT = "b64:", "text:"
EXPLICIT_TEXT = "dynamo.explicit_text"  # in click's `Context.meta`: the keys given as text:KEY
# Tables in a pipe are as wide as their content; on a terminal they are fitted to it.
PIPE_COLUMNS = 1_000
VALUE_CHARS_MAX = 2_000
DEPTH_SHOWN = 300  # levels of nesting; more would exceed Python's recursion limit
_commands: deque[str] = deque(maxlen=256)  # the latest suggested commands

# Characters that change how a terminal reads or lays out what follows: C0, DEL, C1, and the marks
# that reverse the direction of text ("trojan source") or separate lines.
_ESCAPES = {code: f"\\x{code:02x}" for code in (*range(32), *range(127, 160))}
_ESCAPES |= {
    ord(char): escape for char, escape in zip("\t\n\r", ("\\t", "\\n", "\\r"), strict=True)
}
_ESCAPES |= {
    code: f"\\u{code:04x}"
    for code in (0x200E, 0x200F, *range(0x2028, 0x202F), *range(0x2066, 0x206A), 0xFEFF)
}
_ESCAPES |= {code: f"\\u{code:04x}" for code in range(0xD800, 0xE000)}


def escaped(text: str) -> str:
    """Escape line breaks and terminal control characters."""
    return text.translate(_ESCAPES)


def escaped_lines(text: str) -> str:
    """Escape terminal control characters but keep line breaks."""
    return "\n".join(map(escaped, text.splitlines()))


def is_printable(text: str) -> bool:
    """Whether stderr shows text unchanged, so that it can be copied from there."""
    return escaped(text) == text and _encodes(text, sys.stderr)


def json_line(obj: object, stream: IO[str]) -> str:
    """Encode one line of JSON, with escapes if the stream's encoding needs them."""
    import json

    text = json.dumps(obj, ensure_ascii=False)
    return text if _encodes(text, stream) else json.dumps(obj)


def _encodes(text: str, stream: IO[str]) -> bool:
    try:
        text.encode(getattr(stream, "encoding", None) or "utf-8")
    except UnicodeEncodeError:
        return False
    return True


# --- keys -------------------------------------------------------------------------------------


class KeyText(ParamType):
    """A key argument: text, or b64:... for a binary key. With --group, any sort key."""

    name = "key"

    def __init__(self, grouped: bool = False) -> None:
        self._grouped = grouped

    def convert(
        self, value: Any, param: click.Parameter | None, ctx: click.Context | None
    ) -> SortKey:
        if not isinstance(value, str):
            return bytes(value)
        if ctx is not None and value.startswith(TEXT):
            ctx.meta.setdefault(EXPLICIT_TEXT, []).append(value.removeprefix(TEXT))
        in_group = ctx is not None and isinstance(ctx.params.get("key_group"), str | bytes)
        try:
            return parse_sort_key(value) if self._grouped or in_group else parse_key(value)
        except ValueError as error:
            self.fail(str(error), param, ctx)


def parse_key(text: str) -> str | bytes:
    """Parse a key argument. Raises ValueError if b64: is followed by invalid base64."""
    if text.startswith(TEXT):
        return text.removeprefix(TEXT)
    if not text.startswith(BASE64):
        return text
    try:
        return base64.b64decode(text.removeprefix(BASE64), validate=True)
    except binascii.Error:
        raise ValueError(
            f"{escaped(text)} is not base64 after b64:; to use it as a literal key, write "
            f"text:{escaped(text)}"
        ) from None


def parse_sort_key(text: str) -> SortKey:
    """Parse the argument for a key in a group. Raises ValueError if it is malformed."""
    from datetime import datetime

    if not text.startswith((INTEGER, TIME)):
        return parse_key(text)
    with contextlib.suppress(ValueError):
        if text.startswith(INTEGER):
            return int(text.removeprefix(INTEGER))
        moment = datetime.fromisoformat(text.removeprefix(TIME))
        if moment.tzinfo is not None:
            return moment
    raise ValueError(
        f"{escaped(text)} is not an integer such as int:17, or a time with a zone such as "
        f"time:2026-12-01T09:30Z; to use it as a literal key, write text:{escaped(text)}"
    )


def key_arg(key: SortKey, grouped: bool = False) -> str:
    """A key as text that `parse_key` or `parse_sort_key` reads back, not yet escaped."""
    if not isinstance(key, str | bytes):
        return f"{INTEGER}{key}" if isinstance(key, int) else TIME + key.isoformat()
    if isinstance(key, bytes):
        try:
            return key_arg(key.decode(), grouped)
        except UnicodeDecodeError:
            return BASE64 + base64.b64encode(key).decode()
    reserved = (BASE64, TEXT, INTEGER, TIME) if grouped else (BASE64, TEXT)
    return TEXT + key if key.startswith(reserved) else key


def key_text(key: SortKey, grouped: bool = False) -> str:
    """Format a key for display."""
    return escaped(key_arg(key, grouped))


def entry_text(group: str | bytes | None, key: SortKey) -> str:
    """Format a key for display, with its group if it has one."""
    return key_text(key) if group is None else f"{key_text(key, True)} in group {key_text(group)}"


def entry_json(group: str | bytes | None, key: SortKey) -> dict[str, Any]:
    """Return the JSON field "key", and "group" if the key has one."""
    return ({} if group is None else {"group": key_json(group)}) | {"key": key_json(key)}


def key_json(key: SortKey) -> Any:
    """Convert a key for JSON: text, an integer, {"b64": ...} or {"datetime": ...}."""
    if not isinstance(key, str | bytes | int):
        return {"datetime": key.isoformat()}
    if isinstance(key, bytes):
        try:
            return key.decode()
        except UnicodeDecodeError:
            return {"b64": base64.b64encode(key).decode()}
    return key


def shell_word(text: str) -> str:
    """`text` as one word of a shell command line that can be copied and run."""
    import shlex

    if is_printable(text):
        return shlex.quote(text)
    octal = re.sub(rb"[^\w ./]", lambda byte: b"\\%03o" % byte[0][0], os.fsencode(text)).decode()
    # Older shells lack $'...', but command substitution would drop a final newline.
    return f"$'{octal}'" if text.endswith("\n") else f"\"$(printf '{octal}')\""


# --- values -----------------------------------------------------------------------------------


def value_json(value: Any, depth: int = 0) -> Any:
    """Convert a value for JSON. Unsupported types become {"b64": ...} or text."""
    if depth > DEPTH_SHOWN:
        return "..."
    depth += 1
    if value is None or isinstance(value, bool | int | str):
        return value
    if isinstance(value, float):
        # JSON has no word for these, and Python's "NaN" would break other readers.
        return value if value == value and abs(value) != float("inf") else str(value)
    if isinstance(value, bytes):
        return {"b64": base64.b64encode(value).decode()}
    if isinstance(value, dict):
        named = {str(name): value_json(item, depth) for name, item in value.items()}
        if len(named) == len(value):
            return named
        # Keys such as 1 and "1" would collide in a JSON object.
        return {"pairs": [value_json(pair, depth) for pair in value.items()]}
    if isinstance(value, set | frozenset):
        return sorted((value_json(item, depth) for item in value), key=repr)
    if isinstance(value, list | tuple):
        return [value_json(item, depth) for item in value]
    return str(value)


def value_text(value: Any, limit: int = VALUE_CHARS_MAX) -> str:
    """Format a value on one line: text unchanged, bytes as b'...', other types as JSON."""
    import json

    if isinstance(value, str):
        text = escaped(value)
    elif isinstance(value, bytes):
        text = repr(value)
    else:
        text = escaped(json.dumps(value_json(value), ensure_ascii=False))
    return text if len(text) <= limit else f"{text[:limit]}... ({len(text):,} characters)"


# --- quantities -------------------------------------------------------------------------------


def span(seconds: float) -> str:
    """A length of time in one or two units: 350 ms, 4.2 s, 12 s, 3m 20s, 6d 4h."""
    if seconds < 1:
        return f"{max(0, round(seconds * 1000))} ms"
    if seconds < 60:
        return f"{seconds:.1f} s" if seconds < 10 else f"{int(seconds)} s"
    whole = int(seconds)
    for unit, size, below, part in (("d", 86_400, "h", 3_600), ("h", 3_600, "m", 60)):
        if whole >= size:
            return f"{whole // size}{unit} {whole % size // part}{below}"
    return f"{whole // 60}m {whole % 60}s"


def clock(seconds: float) -> str:
    """A time of day, with the date unless it is today's: 11:02:07, 2026-03-01 11:02:07."""
    then, today = time.localtime(seconds), time.localtime()
    return time.strftime("%H:%M:%S" if then[:3] == today[:3] else "%Y-%m-%d %H:%M:%S", then)


def size(count: int) -> str:
    """Bytes: 512 B, 1.4 KiB, 92 MiB."""
    if count < 1024:
        return f"{count} B"
    amount, unit = count / 1024, "KiB"
    for larger in ("MiB", "GiB", "TiB"):
        if amount >= 1024:
            amount, unit = amount / 1024, larger
    return f"{amount:.1f} {unit}" if amount < 10 else f"{amount:.0f} {unit}"


def plural(count: int, one: str, many: str = "") -> str:
    """1 hint, 2 hints, 1,204 hints."""
    return f"{count:,} {one if count == 1 else many or one + 's'}"


def listed(names: Iterable[str], last: str = "and") -> str:
    """n1 · n1 and n2 · n1, n2 and n3."""
    *first, end = names
    return f"{', '.join(first)} {last} {end}" if first else end


def rank(name: str) -> list[tuple[int, str]]:
    """The key by which names of nodes are sorted: n2 comes before n10."""
    # Digits and other text take turns, so that like is compared with like.
    parts = re.split(r"([0-9]+)", name)
    return [(int(part) if at % 2 else 0, part) for at, part in enumerate(parts)]


def split(sides: Iterable[Iterable[str]]) -> str:
    """n1 n2 | n3 n4 n5."""
    return " | ".join(" ".join(side) for side in sides)


# --- rich, imported when something is drawn ---------------------------------------------------


def lively(stream: IO[str]) -> bool:
    """Whether a bar may be redrawn on this stream: a terminal that is not dumb."""
    return stream.isatty() and os.environ.get("TERM") != "dumb"


def columns() -> int:
    """How wide stdout is."""
    if sys.stdout.isatty() or "COLUMNS" in os.environ:
        return shutil.get_terminal_size().columns
    return PIPE_COLUMNS


def console(stderr: bool = False) -> Console:
    """Where renderables go. NO_COLOR, FORCE_COLOR and TERM=dumb are honoured by rich."""
    from rich.console import Console

    stream = sys.stderr if stderr else sys.stdout
    width = None if stream.isatty() or "COLUMNS" in os.environ else PIPE_COLUMNS
    return Console(
        file=stream, width=width, highlight=False, markup=False, emoji=False, soft_wrap=False
    )


def draw(what: object, stderr: bool = False) -> None:
    """Render to stdout or stderr, without the blanks with which rich fills its lines."""
    out = console(stderr)
    with out.capture() as captured:
        out.print(what)
    stream = sys.stderr if stderr else sys.stdout
    lines = captured.get().splitlines()
    stream.write("".join(f"{line.rstrip()}\n" for line in lines))
    stream.flush()


def unbroken(command: str) -> str:
    """Return a command line, and keep `wrapped` from breaking it."""
    _commands.append(command)
    return command


def wrapped(text: str, stream: IO[str]) -> str:
    """`text` broken between words where it would run over the edge of a terminal."""
    if not stream.isatty():
        return text
    width = max(20, shutil.get_terminal_size().columns)
    for command in sorted(_commands, key=len, reverse=True):
        text = text.replace(command, command.replace(" ", "\0"))
    lines = []
    for line in text.split("\n"):
        indent = " " * (len(line) - len(line.lstrip()))
        fill = textwrap.TextWrapper(
            width, subsequent_indent=indent, break_long_words=False, break_on_hyphens=False
        )
        lines += fill.wrap(line) or [""]
    return "\n".join(lines).replace("\0", " ")


def text(*parts: str | tuple[str, str]) -> Text:
    """A line of parts, each plain or (text, style); escaped."""
    from rich.text import Text

    line = Text()
    for part in parts:
        if isinstance(part, str):
            line.append(escaped(part))
        else:
            line.append(escaped(part[0]), part[1])
    return line


def notes(rows: Iterable[tuple[tuple[str, str], str]]) -> Table:
    """Build a grid of styled labels, each followed by wrapped text."""
    from rich.table import Table

    made = Table.grid(padding=(0, 2, 0, 0))
    for mark, sentence in rows:
        made.add_row(text(mark), escaped(sentence))
    return made


def table(
    columns: Sequence[str], rows: Iterable[Sequence[Any]], spare: Sequence[str] = ()
) -> Table:
    """Build a borderless table. A column named ">NAME" is right-aligned; cells are str or Text.

    `spare` lists the columns to drop, in order, if the terminal is too narrow.
    """
    from dynamo.cli.common import tables

    return tables.table(columns, rows, spare)
