"""Decompression and decoding of a file or pipe, without seeking."""

from __future__ import annotations

import gzip
import io
import re
import zlib
from typing import IO, Any

from dynamo.datafiles.rows import DataFileError, Row
from dynamo.osutil.textfile import BOM, detect_encoding

HEAD_BYTES = 1 << 18  # examined to detect the encoding, format and header
_OTHER_FORMATS = (
    (rb"PK\x03\x04", "a ZIP archive or an Excel workbook: unpack it, or save it as CSV"),
    (rb"\xd0\xcf\x11\xe0", "an Excel workbook: save it as CSV"),
    (rb"BZh\d1AY", "compressed with bzip2: pipe it through bzcat"),
    (rb"\xfd7zXZ", "compressed with xz: pipe it through xzcat"),
    (rb"\x28\xb5\x2f\xfd", "compressed with zstd: pipe it through zstdcat"),
    (rb"\x1f\x8b", "compressed with gzip twice: pipe it through zcat"),
    (rb"(?s).{257}ustar( +)?\x00", "a tar archive: unpack it"),
    (rb"REDIS\d{4}", "a Redis RDB snapshot: load it into Redis, and import from redis://HOST"),
    (rb"\*\d+\r\n\$\d+\r\n", "a list of Redis commands: export the data with the redis-dump gem"),
    (rb"(DEL|SET) {5}\S", "a list of Redis commands: export the data with redis-dump --json"),
    (rb"\$ion_1_0|\xe0\x01\x00\xea", "Amazon Ion: export the table as DynamoDB JSON"),
    (rb"PAR1\x15", "a Parquet file: convert it to CSV or JSON Lines"),
    (rb"SQLite format 3\x00", "an SQLite database: export a table as CSV"),
)
_UNDECODED = re.compile("[\udc80-\udcff]")


class _Peeked(io.RawIOBase):
    """A stream whose first bytes can be examined before it is read."""

    def __init__(self, stream: IO[bytes] | gzip.GzipFile) -> None:
        self._stream = stream
        self.head = self._unread = self._read(HEAD_BYTES)
        self.position = 0

    def _read(self, size: int) -> bytes:
        try:
            return self._stream.read(size)
        except (EOFError, zlib.error, gzip.BadGzipFile) as error:
            raise DataFileError(f"the gzip data is truncated or corrupt ({error})") from None

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        size = len(buffer)
        data, self._unread = self._unread[:size] or self._read(size), self._unread[size:]
        buffer[: len(data)] = data
        self.position += len(data)
        return len(data)


class TextSource:
    """The text of a file. `head` is a copy of its beginning.

    Invalid bytes become surrogates in `text`, so that a parser can name their line.
    """

    def __init__(self, stream: IO[bytes], encoding: str | None) -> None:
        data = self._file = _Peeked(stream)
        if data.head.startswith(b"\x1f\x8b"):
            data = _Peeked(gzip.GzipFile(fileobj=io.BufferedReader(data), mode="rb"))
        for signature, what in _OTHER_FORMATS:
            if re.match(signature, data.head):
                raise DataFileError(f"the file is {what}")
        self.encoding = detect_encoding(data.head) or encoding or "utf-8"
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
