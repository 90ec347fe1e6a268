"""Parses requests: arrays of bulk strings, and inline commands. It does no I/O.

The parser of hiredis does not fit. It reads replies, so it lacks inline commands, accepts nested
arrays, and allocates whatever a header announces.
"""

from __future__ import annotations

import re

from dynamo.frontends.gateway.redis.replies import UNSUPPORTED, ReplyError, shown

INLINE_BYTES_MAX = 64 << 10
HEADER_BYTES_MAX = 24
# An oversized request within these limits is skipped, so that its connection remains usable.
SKIPPED_ARGUMENTS_MAX, SKIPPED_BYTES_MAX = (1 << 31) - 1, 512 << 20
KEPT_BYTES_MAX = 2_048  # of the name and the key of a skipped request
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


class OversizedRequest(ReplyError):
    """A request that was skipped. `start` has its name and first argument, if they were read."""

    def __init__(self, bytes_max: int, start: list[bytes]) -> None:
        message = f"the request is larger than the limit of {bytes_max:,} bytes"
        super().__init__(message, UNSUPPORTED)
        self.start = start


class Parser:
    """Splits a connection's bytes into requests. Offsets count all bytes that it was fed."""

    def __init__(self) -> None:
        self.received = 0
        self.start = 0  # the offset of the current request, or of the one that was just returned
        self._buffer = bytearray()
        self._arguments: list[bytes] = []  # of the current request
        self._size = 0  # their memory
        self._missing = 0  # the number of arguments still to come
        self._rejection: OversizedRequest | None = None  # of the current request
        self._skipped_bytes = 0  # the rest of its current argument

    @property
    def size(self) -> int:
        """The bytes of memory that hold input."""
        return len(self._buffer) + self._size

    @property
    def is_empty(self) -> bool:
        """Whether the input ends with the last request that was returned or skipped."""
        return not (self._buffer or self._missing or self._skipped_bytes)

    @property
    def offset(self) -> int:
        """The offset of the first request that has not been returned or skipped."""
        is_partial = self._missing or self._skipped_bytes
        return self.start if is_partial else self.received - len(self._buffer)

    def feed(self, data: bytes) -> None:
        self.received += len(data)
        self._buffer += data

    def next_request(self, bytes_max: int) -> list[bytes] | None:
        """Return the next request, or None if it is incomplete.

        Raises InvalidRequest, or OversizedRequest at the end of a request that exceeds `bytes_max`.
        """
        buffer = self._buffer
        while buffer:
            if self._skipped_bytes:
                count = min(self._skipped_bytes, len(buffer))
                del buffer[:count]
                self._skipped_bytes -= count
                if self._rejection and not self._skipped_bytes and not self._missing:
                    rejection, self._rejection = self._rejection, None
                    raise rejection
            elif self._missing:
                if not self._read_arguments(bytes_max):
                    return None
                if self._rejection is None:
                    request, self._arguments, self._size = self._arguments, [], 0
                    return request
            elif buffer.startswith(b"*"):
                self.start = self.offset
                if not self._read_array_header(bytes_max):
                    return None
            elif (end := buffer.find(b"\n", 0, INLINE_BYTES_MAX)) >= 0:
                self.start = self.offset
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
        header = _ARRAY.match(self._buffer, 0, HEADER_BYTES_MAX)
        if header is None or (count := int(header[1])) > SKIPPED_ARGUMENTS_MAX:
            self._require_partial_header("invalid multibulk length")
            return False
        del self._buffer[: header.end()]
        self._missing = max(count, 0)
        if count * ARGUMENT_OVERHEAD > bytes_max:
            self._reject(bytes_max)
        return True

    def _read_arguments(self, bytes_max: int) -> bool:
        """Read up to the request's end or an argument to skip. Return False if input is missing."""
        buffer = self._buffer
        while self._missing:
            header = _BULK.match(buffer, 0, HEADER_BYTES_MAX)
            if header is None or (length := int(header[1])) > SKIPPED_BYTES_MAX:
                if buffer and not buffer.startswith(b"$"):
                    raise InvalidRequest(f"expected '$', got '{shown(bytes(buffer[:1]))}'")
                self._require_partial_header("invalid bulk length")
                return False
            start = header.end()
            end, size = start + length, self._size + length + ARGUMENT_OVERHEAD
            if size > bytes_max and self._rejection is None:
                self._reject(bytes_max)
            if self._rejection is not None:
                self._skipped_bytes = end + 2
                self._missing -= 1
                break
            if not buffer.startswith(b"\r\n", end):
                if len(buffer) < end + 2:
                    return False
                raise InvalidRequest("a bulk string is longer than its header says")
            self._arguments.append(bytes(buffer[start:end]))
            self._size = size
            self._missing -= 1
            del buffer[: end + 2]
        return True

    def _require_partial_header(self, problem: str) -> None:
        """Raise for a line that is not a valid header, unless more of it can still arrive."""
        if len(self._buffer) >= HEADER_BYTES_MAX or b"\n" in self._buffer:
            raise InvalidRequest(problem)

    def _reject(self, bytes_max: int) -> None:
        start = self._arguments[:2]
        is_short = request_size(start) <= KEPT_BYTES_MAX
        self._rejection = OversizedRequest(bytes_max, start if is_short else [])
        self._arguments, self._size = [], 0


def request_size(request: list[bytes]) -> int:
    """Return the memory that a request takes."""
    return sum(map(len, request)) + ARGUMENT_OVERHEAD * len(request)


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
