"""Decompression and decoding of a file or pipe, without seeking."""

from __future__ import annotations

import io
import json
import re
from typing import IO, Any, cast

from dynamo.operations.bulk.formats.rows import DataFileError, Row
from dynamo.osutil.textfile import BOM

HEAD_BYTES = 1 << 18  # examined to detect the encoding, format and header
# Files that cannot be read, with the advice for each.
_OTHER_FORMATS = (
    (rb"PK\x03\x04", "a ZIP archive or an Excel workbook: unpack it, or save it as CSV"),
    (rb"\xd0\xcf\x11\xe0", "an Excel workbook: save it as CSV"),
    (rb"\x1f\x8b|BZh\d1AY|\xfd7zXZ|\x28\xb5\x2f\xfd", "compressed twice: decompress it once"),
    (rb"P\*M\x18", "compressed with pzstd: pipe it through zstdcat"),
    (rb"(?s).{257}ustar( +)?\x00", "a tar archive: unpack it"),
    (rb"REDIS\d{4}", "a Redis RDB snapshot: load it into Redis, and import from redis://HOST"),
    (rb"\*\d+\r\n\$\d+\r\n", "a list of Redis commands: export the data with the redis-dump gem"),
    (rb"(DEL|SET) {5}\S", "a list of Redis commands: export the data with redis-dump --json"),
    (rb"\$ion_1_0|\xe0\x01\x00\xea", "Amazon Ion: export the table as DynamoDB JSON"),
    (rb"PAR1\x15", "a Parquet file: convert it to CSV or JSON Lines"),
    (rb"SQLite format 3\x00", "an SQLite database: export a table as CSV"),
)
_TWO_WIDE_CHARACTERS = re.compile(rb"(?s).{0,256}\x00[^\x00]\x00")
_UNDECODED = re.compile("[\udc80-\udcff]")


class _Peeked(io.RawIOBase):
    """A stream whose first bytes can be examined before it is read.

    It has no name, so `xopen` goes by its contents, which are right even if a file is misnamed.
    """

    def __init__(self, stream: IO[bytes]) -> None:
        self._stream = stream
        self.head = self._unread = self._read(HEAD_BYTES)
        self.position = 0
        self.is_exhausted = False  # whether a read has returned nothing

    def _read(self, size: int) -> bytes:
        return self._stream.read(size)

    def readable(self) -> bool:
        return True

    def peek(self, size: int) -> bytes:
        return self._unread[:size]

    def readinto(self, buffer: Any) -> int:
        size = len(buffer)
        data, self._unread = self._unread[:size] or self._read(size), self._unread[size:]
        buffer[: len(data)] = data
        self.position += len(data)
        self.is_exhausted = not data
        return len(data)


class _Decompressed(_Peeked):
    """The output of a decompressor that reads `file`. Corruption raises DataFileError."""

    def __init__(self, decompressor: IO[bytes], file: _Peeked) -> None:
        self._file = file
        super().__init__(decompressor)

    def _read(self, size: int) -> bytes:
        try:
            data = self._stream.read(size)
        except Exception as error:  # the class depends on the library that xopen has chosen
            if isinstance(error, OSError) and error.errno:
                raise
            raise _corrupt(str(error)) from None
        # `bz2` and `lzma` stop silently if a file has several streams and a later one is corrupt.
        if not data and not self._file.is_exhausted:
            raise _corrupt("invalid data follows the end of a stream")
        return data


def _corrupt(cause: str) -> DataFileError:
    return DataFileError(f"the compressed data is truncated or corrupt ({cause})")


def _encoding(head: bytes, specified: str | None) -> str:
    """Return the Unicode encoding that a file's first bytes show, or else the specified one."""
    detected = json.detect_encoding(head)  # "utf-8" if they show none
    # Without a mark, the first character decides the byte order. U+0A00 is a reversed line feed.
    is_reversed = detected.endswith(("-le", "-be")) and "\u0a00" in head.decode(detected, "replace")
    if detected != "utf-8" and not is_reversed:
        return detected
    if not specified and (is_reversed or _TWO_WIDE_CHARACTERS.match(head)):
        raise DataFileError(
            "the file has NUL bytes, like UTF-16 without a byte order mark: specify its "
            "encoding, such as --encoding utf-16-le"
        )
    return specified or "utf-8"


class TextSource:
    """The text of a file, which may be compressed. `head` is a copy of its beginning.

    Invalid bytes become surrogates in `text`, so that a parser can name their line.
    """

    def __init__(self, stream: IO[bytes], encoding: str | None) -> None:
        from xopen import xopen  # not at the top, because most commands read no data file

        self._file = _Peeked(stream)
        # With threads, xopen may give the file's descriptor to another program.
        opened = xopen(cast(IO[bytes], self._file), "rb", threads=0)
        data = opened if isinstance(opened, _Peeked) else _Decompressed(opened, self._file)
        for signature, what in _OTHER_FORMATS:
            if re.match(signature, data.head):
                raise DataFileError(f"the file is {what}")
        self.encoding = _encoding(data.head, encoding)
        try:
            head = data.head.decode(self.encoding, "replace")
        except LookupError, UnicodeError:
            raise DataFileError(
                f"unknown encoding {self.encoding!r}: use a name such as cp1252 or shift_jis"
            ) from None
        self.head = head.lstrip(BOM)
        self.text = io.TextIOWrapper(
            io.BufferedReader(data), self.encoding, "surrogateescape", newline=""
        )
        self.text.read(len(head) - len(self.head))

    @property
    def position(self) -> int:
        """The number of bytes consumed, before decompression."""
        return self._file.position

    def misencoded(self, line: int) -> Row:
        """Return the row that stands for a record with invalid bytes."""
        name = self.encoding.removesuffix("-sig").upper()
        advice = "specify the file's encoding, such as --encoding cp1252 for Western Windows"
        return Row(line, None, 0, f"not valid {name}", advice)


def has_invalid_bytes(text: str) -> bool:
    """Whether text from a `TextSource` contains bytes that could not be decoded."""
    return not text.isascii() and _UNDECODED.search(text) is not None
