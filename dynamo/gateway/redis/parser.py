"""Parses requests: arrays of bulk strings, and inline commands. It does no I/O.

The parser of hiredis does not fit. It reads replies, so it lacks inline commands, accepts nested
arrays, and allocates whatever a header announces.
"""

from __future__ import annotations

import re

from dynamo.gateway.redis.replies import ReplyError, shown

INLINE_BYTES_MAX = 64 << 10
HEADER_BYTES_MAX = 24
# An oversized request within these limits is skipped, so that its connection remains usable.
SKIPPED_ARGUMENTS_MAX, SKIPPED_BYTES_MAX = 1 << 20, 512 << 20
ARGUMENT_OVERHEAD = 40  # the memory of an empty argument

_ARRAY = re.compile(rb"\*(0|-?[1-9]\d*)\r\n")
_BULK = re.compile(rb"\$(0|[1-9]\d*)\r\n")
_WORD = re.compile(
    rb"""(?P<bare>[^ \t\r\n"']*+)
    (?: "(?P<double>(?:\\.|[^\\"])*+)" | '(?P<single>(?:\\'|[^'])*+)' )?
    (?: \s+ | $ )""",
    re.VERBOSE | re.DOTALL,
)
_ESCAPE = re.compile(rb"\\(?:x([0-9a-fA-F]{2})|(.))", re.DOTALL)
_CONTROLS = {b"n": b"\n", b"r": b"\r", b"t": b"\t", b"b": b"\b", b"a": b"\a"}


class InvalidRequest(ReplyError):
    """The start of the next request cannot be found, so the connection must be closed."""

    def __init__(self, message: str) -> None:
        super().__init__(f"Protocol error: {message}")


class Parser:
    """Splits a connection's bytes into requests."""

    def __init__(self) -> None:
        self._buffer = bytearray()
        self._arguments: list[bytes] = []  # of the current request
        self._size = 0  # their memory
        self._missing = 0  # the number of arguments still to come
        self._is_skipping = False  # whether the current request has been rejected
        self._skipped_bytes = 0  # the rest of its current argument

    @property
    def size(self) -> int:
        """The bytes of memory that hold input."""
        return len(self._buffer) + self._size

    @property
    def is_empty(self) -> bool:
        """Whether the input ends with the last request that was returned or skipped."""
        return not (self._buffer or self._missing or self._skipped_bytes)

    def feed(self, data: bytes) -> None:
        self._buffer += data

    def next_request(self, bytes_max: int) -> list[bytes] | None:
        """Return the next request, or None if it is incomplete.

        Raises InvalidRequest, or ReplyError as soon as a request is known to exceed `bytes_max`.
        """
        buffer = self._buffer
        while buffer:
            if self._skipped_bytes:
                count = min(self._skipped_bytes, len(buffer))
                del buffer[:count]
                self._skipped_bytes -= count
            elif self._missing:
                if not self._read_argument(bytes_max):
                    return None
                if not self._missing and not self._is_skipping:
                    request, self._arguments, self._size = self._arguments, [], 0
                    return request
            elif buffer.startswith(b"*"):
                if not self._read_array_header(bytes_max):
                    return None
            elif (end := buffer.find(b"\n", 0, INLINE_BYTES_MAX)) >= 0:
                words = split_inline(bytes(buffer[:end]))
                del buffer[: end + 1]
                if words:
                    return words
            elif len(buffer) >= INLINE_BYTES_MAX:
                raise InvalidRequest("too big inline request")
            else:
                return None
        return None

    def _read_array_header(self, bytes_max: int) -> bool:
        header = self._header(_ARRAY, SKIPPED_ARGUMENTS_MAX, "invalid multibulk length")
        if header is None:
            return False
        count, end = header
        del self._buffer[:end]
        self._missing, self._is_skipping = max(count, 0), False
        if count * ARGUMENT_OVERHEAD > bytes_max:
            raise self._reject(bytes_max)
        return True

    def _read_argument(self, bytes_max: int) -> bool:
        buffer = self._buffer
        if not buffer.startswith(b"$"):
            raise InvalidRequest(f"expected '$', got '{shown(bytes(buffer[:1]))}'")
        header = self._header(_BULK, SKIPPED_BYTES_MAX, "invalid bulk length")
        if header is None:
            return False
        length, start = header
        end, size = start + length, self._size + length + ARGUMENT_OVERHEAD
        if self._is_skipping:
            self._skipped_bytes = end + 2
        elif size > bytes_max:
            raise self._reject(bytes_max)
        elif len(buffer) < end + 2:
            return False
        elif not buffer.startswith(b"\r\n", end):
            raise InvalidRequest("a bulk string is longer than its header says")
        else:
            self._arguments.append(bytes(buffer[start:end]))
            self._size = size
            del buffer[: end + 2]
        self._missing -= 1
        return True

    def _header(self, form: re.Pattern[bytes], limit: int, problem: str) -> tuple[int, int] | None:
        """Return the number in the next line and that line's end, or None if it is incomplete."""
        buffer = self._buffer
        if match := form.match(buffer, 0, HEADER_BYTES_MAX):
            if (number := int(match[1])) <= limit:
                return number, match.end()
        elif len(buffer) < HEADER_BYTES_MAX and b"\n" not in buffer:
            return None
        raise InvalidRequest(problem)

    def _reject(self, bytes_max: int) -> ReplyError:
        self._arguments, self._size, self._is_skipping = [], 0, True
        return ReplyError(f"the request is larger than the limit of {bytes_max:,} bytes")


def split_inline(line: bytes) -> list[bytes]:
    """Split a line into words, with the quotes and escapes of redis-cli."""
    words, line, position = [], line.lstrip(), 0
    while position < len(line):
        word = _WORD.match(line, position)
        if word is None:
            raise InvalidRequest("unbalanced quotes in request")
        single = (word["single"] or b"").replace(b"\\'", b"'")
        words.append(word["bare"] + _ESCAPE.sub(_unescaped, word["double"] or b"") + single)
        position = word.end()
    return words


def _unescaped(escape: re.Match[bytes]) -> bytes:
    digits, character = escape.groups()
    return bytes([int(digits, 16)]) if digits else _CONTROLS.get(character, character)
