"""JSON Lines, JSON arrays and sequences of indented objects, one record at a time."""

from __future__ import annotations

import json
import re
from collections.abc import Callable, Iterator
from contextlib import suppress

import msgspec

from dynamo.operations.bulk.formats import dialects
from dynamo.operations.bulk.formats.rows import DataFileError, Row, stop_at, too_long
from dynamo.operations.bulk.formats.source import TextSource, has_invalid_bytes
from dynamo.osutil.textfile import BOM

CHUNK = 1 << 16
EXPORTED_SIZE_MAX = 1 << 30
SIBLINGS_MAX = 1_000  # that extend the limit of a line
NAMES_LISTED = 20
_EXPORTED = re.compile(r'\{"bucket":.{1,10000}?,"siblings":\[')
# The output of `aws dynamodb scan`, which wraps its array in an object.
SCAN_OUTPUT = re.compile(
    r'\s*\{\s*(?:"(?:(?:Scanned)?Count|ConsumedCapacity|LastEvaluatedKey|NextToken)"\s*:\s*'
    r'(?:\d+|null|"[^"]*"|\{(?:[^{}]|\{[^{}]*\})*\})\s*,\s*)*"Items"\s*:\s*'
    r'(?=\[\s*(?:\{\s*"[^"]*"\s*:\s*\{\s*"[A-Z]{1,4}"|\]\s*,\s*"(?:Scanned)?Count"))'
)
_SCAN_OUTPUT_SIZE = 1_000  # characters that are enough to recognize it
_REDIS_LINE = re.compile(r'\{"db":\d+,"key":"')
_FIRST_MEMBER = re.compile(r'\s*\{\s*"(?:[^"\\]|\\.)*"\s*:\s*(?=\{)')
_REDIS_ENTRY = re.compile(r'\{\s*"type"\s*:\s*"(?:string|list|z?set|hash)"\s*,\s*"value"')
_BLANK = f" \t\r\n\f\v\x1a\x1e{BOM}"  # \x1e starts each record of a JSON text sequence
_TOKEN = re.compile(f"[^{_BLANK}]")
_decode = msgspec.json.Decoder().decode
_skip = msgspec.json.Decoder(msgspec.Raw).decode
# Only finds where a record ends. msgspec decodes it, so that every layout gives the same values.
_delimit = json.JSONDecoder(parse_int=len, parse_float=len, strict=False).raw_decode


def _row(source: TextSource, line: int, text: str) -> Row:
    try:
        return Row(line, _decode(text), len(text), source=text)
    except msgspec.ValidationError as error:
        return Row(line, None, 0, "a value that cannot be stored", str(error))
    except (msgspec.DecodeError, UnicodeError, RecursionError) as error:
        if has_invalid_bytes(text):
            if _REDIS_LINE.match(text):  # redis-dump writes binary strings as they are
                with suppress(ValueError, RecursionError):
                    return Row(line, dialects.with_bytes(json.loads(text)), len(text))
            return source.misencoded(line)
        return Row(line, None, 0, "not JSON", _advice(text, str(error)))


def _advice(text: str, error: str) -> str:
    cause = error.removeprefix("JSON is malformed: ")
    if text.startswith(("//", "/*", "#", "```")):
        return f"{cause}: remove comments and code fences"
    if match := re.search(r"\(byte (\d+)\)", cause):
        rest = text.encode(errors="replace")[int(match[1]) :]
        if re.match(rb"[+-]?(NaN|Infinity)", rest):
            return f"{cause}: JSON has no NaN or Infinity, so write null or text instead"
    return cause


def line_rows(source: TextSource, limit: int) -> Iterator[Row]:
    """Read JSON Lines. An invalid line does not affect the others."""
    read, line = source.text.readline, 0
    skipped = ""
    while text := read(limit + 2):
        cut_at_cr, skipped = skipped.endswith("\r"), ""
        if cut_at_cr and text == "\n":
            continue
        line += 1
        allowed = limit
        if len(text) > limit:
            text, allowed = _read_siblings(text, read, limit)
        if len(text) > allowed and len(text.rstrip("\r\n")) > allowed:
            yield too_long(line, allowed)
            while text and text[-1] not in "\r\n":
                text = read(CHUNK)
            skipped = text
        elif text := text.strip(_BLANK):
            yield _row(source, line, text)


def _read_siblings(text: str, read: Callable[[int], str], limit: int) -> tuple[str, int]:
    """Extend a long line from `dynamo export` for as long as each sibling is within the limit.

    Returns the text and the length that it may have.
    """
    match = _EXPORTED.match(text)
    if match is None:
        return text, limit
    start = match.end()  # of the sibling that may be incomplete
    allowed = limit
    for _ in range(SIBLINGS_MAX):
        if is_truncated(text[start : start + CHUNK]) and is_truncated(text[start:]):
            break
        try:
            end = _delimit(text, start)[1]
        except ValueError, RecursionError:
            break
        if not text.startswith(",", end):
            break
        start = end + 1
        allowed = min(start + limit, EXPORTED_SIZE_MAX)
        if len(text) < allowed + 2 and text[-1] not in "\r\n":
            text += read(allowed + 2 - len(text))
    return text, allowed


def is_truncated(text: str) -> bool:
    """Whether text ends within its first JSON value. This builds no objects, so it is cheap."""
    try:
        _skip(text.encode(errors="replace"))
    except msgspec.DecodeError as error:
        return "truncated" in str(error)
    except RecursionError:
        pass
    return False


def is_redis_object(head: str) -> bool:
    """Whether a file is one object of Redis entries, as the npm package redis-dump writes."""
    if not (member := _FIRST_MEMBER.match(head)):
        return False
    try:
        in_order = _REDIS_ENTRY.match(head, member.end())  # then it may be longer than `head`
        if not in_order and not dialects.is_redis_entry(_delimit(head, member.end())[0]):
            return False
    except ValueError, RecursionError:
        return False
    try:
        return all(map(dialects.is_redis_entry, _decode(head).values()))
    except msgspec.DecodeError, RecursionError:
        return is_truncated(head)


class JsonDocument:
    """Reads the elements of top-level arrays, and any other top-level values.

    With `redis`, reads the members of top-level objects instead, and with `path`, the array at that
    dotted path in each. `has_more_pages` tells whether the last DynamoDB scan stopped before the
    end of its table.
    """

    def __init__(
        self, source: TextSource, limit: int, redis: bool = False, path: str | None = None
    ) -> None:
        self._path = path
        self.has_more_pages = False
        self._redis = redis
        self._source = source
        self._limit = limit
        self._text = ""
        self._at = 0
        self._line = 1
        self._newline = "\r" if "\r" in source.head and "\n" not in source.head else "\n"

    def __iter__(self) -> Iterator[Row]:
        while token := self._peek():
            if len(self._text) - self._at < min(_SCAN_OUTPUT_SIZE, self._limit):
                self._fill()
            if self._path:
                yield from self._array_at(self._path)
            elif self._redis and token == "{":
                yield from self._sequence(self._redis_entry, "object", "}")
            elif wrapper := SCAN_OUTPUT.match(self._text, self._at):
                self._advance(wrapper.end())
                yield from self._sequence(self._record, "array", "]")
                # Parse the rest of the wrapper, which holds statistics and the next cursor.
                start = " ".join(wrapper[0].split())  # its lines are already counted
                self._text, self._at = start + "0" + self._text[self._at :], 0
                rest = self._record().value or {}
                self.has_more_pages = bool(rest.get("NextToken") or rest.get("LastEvaluatedKey"))
            elif token == "[":
                yield from self._sequence(self._record, "array", "]")
            else:
                yield self._record()

    def _array_at(self, path: str) -> Iterator[Row]:
        """Read the array at a dotted path in the next object, and skip its other members."""
        if self._peek() != "{":
            start = self._text[self._at : self._at + 20]
            raise DataFileError(
                f"line {self._line:,}: --records expects a JSON object, not {start!r}"
            )
        line, is_found = self._line, False
        names: list[str] = []
        for _ in self._positions("object", "}"):
            name = str(self._member_name().value)
            if name == path and self._peek() == "[":
                is_found = True
                yield from self._sequence(self._record, "array", "]")
            elif path.startswith(f"{name}.") and self._peek() == "{":
                is_found = True
                yield from self._array_at(path.removeprefix(f"{name}."))
            else:
                self._record()
                names += [name[:40]] * (len(names) < NAMES_LISTED)
        if not is_found:
            raise DataFileError(
                f"line {line:,}: --records expects a JSON object with an array in the field "
                f"{path!r}. The fields are: {', '.join(names) or 'none'}"
            )

    def _sequence(self, element: Callable[[], Row], kind: str, end: str) -> Iterator[Row]:
        for _ in self._positions(kind, end):
            yield element()

    def _positions(self, kind: str, end: str) -> Iterator[None]:
        """Stop at each element of an array or object, which the caller must then read."""
        self._at += 1
        while (token := self._peek()) != end:
            if not token:
                raise self._invalid(f"the {kind} is not closed, so the file may be truncated")
            yield None
            if (token := self._peek()) == ",":
                self._at += 1
            elif token not in (end, ""):
                raise self._invalid(f"expected a comma between the elements of the {kind}")
        self._at += 1

    def _member_name(self) -> Row:
        key = self._record()
        if self._peek() != ":":
            raise self._invalid("expected a colon after the key; the file may be truncated")
        self._at += 1
        self._peek()
        return key

    def _redis_entry(self) -> Row:
        key = self._member_name()
        row = self._record()
        if key.problem or row.problem:
            return key if key.problem else row
        if type(row.value) is not dict:
            return Row(key.line, None, 0, "not a Redis entry", "to read whole objects, use --key")
        return row._replace(line=key.line, value=dialects.redis_line(key.value, row.value))

    def _record(self) -> Row:
        while True:
            try:
                end = _delimit(self._text, self._at)[1]
            except json.JSONDecodeError as error:
                cut = error.msg.startswith("Unterminated") or len(self._text) - error.pos < 16
                if cut and self._fill():
                    while is_truncated(self._text[self._at :]) and self._fill():
                        pass
                    continue
                self._advance(error.pos)
                cause = error.msg.removesuffix(" starting at")
                raise self._invalid(cause + ("; the file may be truncated" * cut)) from None
            except RecursionError:
                raise self._invalid("the record is nested too deeply") from None
            # A number may continue in the next chunk.
            if len(self._text) - end > 2 or not self._fill():
                break
        if end - self._at > self._limit:
            row = too_long(self._line, self._limit)
        else:
            row = _row(self._source, self._line, self._text[self._at : end])
        self._advance(end)
        return row

    def _peek(self) -> str:
        """Skip white space and return the next character, or "" at the end of the file."""
        while not (match := _TOKEN.search(self._text, self._at)):
            self._advance(len(self._text))
            if not self._fill():
                return ""
        self._advance(match.start())
        return match[0]

    def _advance(self, to: int) -> None:
        self._line += self._text.count(self._newline, self._at, to)
        self._at = to

    def _fill(self) -> bool:
        """Read more text, doubling the buffer so that a long record is parsed in linear time."""
        held = len(self._text) - self._at
        if held > self._limit + 2:
            raise stop_at(too_long(self._line, self._limit))
        if more := self._source.text.read(max(CHUNK, min(held, self._limit - held + 3))):
            self._text, self._at = self._text[self._at :] + more, 0
        return bool(more)

    def _invalid(self, cause: str) -> DataFileError:
        return DataFileError(f"line {self._line:,}: not JSON: {cause}")
