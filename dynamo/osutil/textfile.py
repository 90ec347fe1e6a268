"""Decoding of text files as editors, Windows tools and spreadsheets save them.

Unicode encodings are recognised. Legacy code pages cannot be told apart reliably, so they are
reported instead of guessed.
"""

from __future__ import annotations

import json
from pathlib import Path

BOM = "\ufeff"


class EncodingError(ValueError):
    """A file is not valid Unicode text. The message names the line and the fix."""


def decode_text(data: bytes) -> str:
    """Decode a whole file, without its byte order mark and with LF line endings.

    Raises EncodingError.
    """
    encoding = json.detect_encoding(data)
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
