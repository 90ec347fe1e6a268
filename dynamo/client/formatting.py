"""Formats keys, values and quantities as plain text or JSON, for operators' tools.

Stored data may contain terminal control sequences that clear the screen, retitle the window or hide
text. Control characters are therefore always escaped, in JSON with JSON's own escapes.

A key that is not UTF-8 is entered and displayed in base64, as b64:AAH/. A text key that itself
begins with "b64:" is written text:b64:... In a group, int:17 and time:2026-12-01T09:30Z are sort
keys, and text that resembles them is escaped in the same way.
"""

from __future__ import annotations

import base64
import re
import sys
import time
from bisect import bisect_left
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from typing import IO, TYPE_CHECKING, Any

if TYPE_CHECKING:
    from dynamo.core.base.sort_keys import SortKey

INTEGER, TIME = "int:", "time:"
BASE64, TEXT = "b64:", "text:"
VALUE_CHARS_MAX = 2_000
DEPTH_SHOWN = 300  # levels of nesting; more would exceed Python's recursion limit
# Characters that change how a terminal reads or lays out what follows: C0, DEL, C1, and the marks
# that reverse the direction of text ("trojan source") or separate lines.
_ESCAPES = {code: f"\\x{code:02x}" for code in (*range(32), *range(127, 160))}
_ESCAPES |= {
    ord(char): escape for char, escape in zip("\t\n\r", ("\\t", "\\n", "\\r"), strict=True)
}
_ESCAPES |= {
    code: f"\\u{code:04x}"
    for code in (0x61C, 0x200E, 0x200F, *range(0x2028, 0x202F), *range(0x2066, 0x206A), 0xFEFF)
}
_ESCAPES |= {code: f"\\u{code:04x}" for code in range(0xD800, 0xE000)}
_CONTROL = "[" + "".join(chr(code) for code in _ESCAPES if chr(code) not in "\t\n") + "]"


def escaped(text: str) -> str:
    """Escape line breaks and terminal control characters."""
    return text.translate(_ESCAPES)


def escaped_lines(text: str) -> str:
    """Escape terminal control characters but keep line breaks."""
    return "\n".join(map(escaped, text.splitlines()))


def escaped_output(text: str) -> str:
    """Escape terminal control characters, but keep the tabs and newlines that lay out output."""
    return re.sub(_CONTROL, lambda match: escaped(match[0]), text)


def escaped_json(text: str) -> str:
    """Escape the control characters that JSON allows in strings. The data stays the same."""
    return re.sub(_CONTROL, lambda match: f"\\u{ord(match[0]):04x}", text)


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
    if isinstance(key, bytes):
        try:
            return key.decode()
        except UnicodeDecodeError:
            return {"b64": base64.b64encode(key).decode()}
    return key if isinstance(key, str | int) else {"datetime": key.isoformat()}


def scalar_json(value: Any) -> Any:
    """Convert a value that is no container. Unsupported types become {"b64": ...} or text."""
    if value is None or isinstance(value, bool | int | str):
        return value
    if isinstance(value, float):
        # JSON has no word for these, and Python's "NaN" would break other readers.
        return value if value == value and abs(value) != float("inf") else str(value)
    return {"b64": base64.b64encode(value).decode()} if isinstance(value, bytes) else str(value)


def value_json(value: Any, scalar: Callable[[Any], Any] = scalar_json, depth: int = 0) -> Any:
    """Convert a value for JSON."""
    if depth > DEPTH_SHOWN:
        return "..."
    depth += 1
    if isinstance(value, dict):
        named = {str(name): value_json(item, scalar, depth) for name, item in value.items()}
        if len(named) == len(value):
            return named
        # Keys such as 1 and "1" would collide in a JSON object.
        return {"pairs": [value_json(pair, scalar, depth) for pair in value.items()]}
    if isinstance(value, set | frozenset):
        return sorted((value_json(item, scalar, depth) for item in value), key=repr)
    if isinstance(value, list | tuple):
        return [value_json(item, scalar, depth) for item in value]
    return scalar(value)


def value_text(value: Any, limit: int = VALUE_CHARS_MAX) -> str:
    """Format a value on one line: text unchanged, bytes as b'...', other types as JSON."""
    import json

    if isinstance(value, str):
        text = escaped(value)
    elif isinstance(value, bytes):
        text = repr(value)
    else:
        text = escaped_json(json.dumps(value_json(value), ensure_ascii=False))
    return text if len(text) <= limit else f"{text[:limit]}... ({len(text):,} characters)"


def sibling_texts(values: Sequence[Any], limit: int = VALUE_CHARS_MAX) -> list[str]:
    """Format the values of a key so that different ones look different.

    Text that could be taken for another type is quoted. A long value is shown from just before
    the point where it differs from the most similar one.
    """
    texts = [_typed_text(value) for value in values]
    ordered, shown = sorted({*texts}), []
    for value, text in zip(values, texts, strict=True):
        at = ordered.index(text)
        neighbours = ordered[max(0, at - 1) : at] + ordered[at + 1 : at + 2]
        equal = max((_equal_chars(text, other) for other in neighbours), default=0)
        types = {type(x) for x, other in zip(values, texts, strict=True) if other == text}
        shown.append(_excerpt(text, equal, limit) + f" ({type(value).__name__})" * (len(types) > 1))
    return shown


def _equal_chars(one: str, other: str) -> int:
    return bisect_left(range(len(one)), True, key=lambda at: one[: at + 1] != other[: at + 1])


def _excerpt(text: str, at: int, limit: int) -> str:
    """Shorten a text to about `limit` characters that include position `at`."""
    if len(text) <= limit:
        return text
    margin = limit // 10
    start, head = (at - margin, f"{text[:margin]} ... ") if at > limit // 2 else (0, "")
    end = start + limit - len(head)
    return f"{head}{text[start:end]}{'...' * (end < len(text))} ({len(text):,} characters)"


def _typed_text(value: Any) -> str:
    import json

    if isinstance(value, str):
        with suppress(ValueError, RecursionError):
            json.loads(value)
            return escaped_json(json.dumps(value, ensure_ascii=False))
    return value_text(value, sys.maxsize)


def duration_text(seconds: float) -> str:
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


def time_text(seconds: float) -> str:
    """A time of day, with the date unless it is today's: 11:02:07, 2026-03-01 11:02:07."""
    then, today = time.localtime(seconds), time.localtime()
    return time.strftime("%H:%M:%S" if then[:3] == today[:3] else "%Y-%m-%d %H:%M:%S", then)


def size_text(count: int) -> str:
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


def join_words(names: Iterable[str], last: str = "and") -> str:
    """n1 · n1 and n2 · n1, n2 and n3."""
    *first, end = names
    return f"{', '.join(first)} {last} {end}" if first else end


def natural_order(name: str) -> list[tuple[int, str]]:
    """The key by which names of nodes are sorted: n2 comes before n10."""
    # Digits and other text take turns, so that like is compared with like.
    parts = re.split(r"([0-9]+)", name)
    return [(int(part) if at % 2 else 0, part) for at, part in enumerate(parts)]


def sides_text(sides: Iterable[Iterable[str]]) -> str:
    """n1 n2 | n3 n4 n5."""
    return " | ".join(" ".join(side) for side in sides)


def is_encodable(text: str, stream: IO[str]) -> bool:
    """Whether the encoding of `stream` can represent the text."""
    try:
        text.encode(getattr(stream, "encoding", None) or "utf-8")
    except UnicodeEncodeError:
        return False
    return True
