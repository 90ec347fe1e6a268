"""Decoding of text files as editors, Windows tools and spreadsheets save them.

Unicode encodings are recognised. Legacy code pages cannot be told apart reliably, so they are
reported instead of guessed.
"""

from __future__ import annotations

import codecs
from pathlib import Path

BOM = "\ufeff"
# UTF-32 comes first because its little-endian mark begins with that of UTF-16.
_MARKS = (
    (codecs.BOM_UTF32_LE, "utf-32"),
    (codecs.BOM_UTF32_BE, "utf-32"),
    (codecs.BOM_UTF16_LE, "utf-16"),
    (codecs.BOM_UTF16_BE, "utf-16"),
    (codecs.BOM_UTF8, "utf-8-sig"),
)


class EncodingError(ValueError):
    """A file is not valid Unicode text. The message names the line and the fix."""


def detect_encoding(head: bytes) -> str | None:
    """Return the encoding that a file's first bytes identify, or None if they identify none."""
    for mark, encoding in _MARKS:
        if head.startswith(mark):
            return encoding
    # Without a mark, UTF-16 shows as a zero byte next to every ASCII character.
    even, odd = head[0:256:2].count(0), head[1:256:2].count(0)
    if max(even, odd) > max(len(head[:256]) // 8, 4 * min(even, odd)):
        return "utf-16-le" if odd > even else "utf-16-be"
    return None


def decode_text(data: bytes) -> str:
    """Decode a whole file, without its byte order mark and with LF line endings.

    Raises EncodingError.
    """
    encoding = detect_encoding(data) or "utf-8"
    try:
        text = data.decode(encoding)
    except UnicodeDecodeError as error:
        line = error.object[: error.start].decode(encoding, "replace").count("\n") + 1
        raise EncodingError(
            f"line {line} is not valid {error.encoding.upper()}: save the file with UTF-8 encoding"
        ) from None
    # DOS tools end a file with Ctrl-Z.
    return text.lstrip(BOM).removesuffix("\x1a").replace("\r\n", "\n").replace("\r", "\n")


def read_text(path: Path) -> str:
    """Read a small text file with `decode_text`. Raises OSError and EncodingError."""
    return decode_text(path.read_bytes())
