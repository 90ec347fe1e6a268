"""Parses keys as `formatting` writes them. Each function raises ValueError for invalid text."""

from __future__ import annotations

import base64
import binascii
import contextlib
from typing import TYPE_CHECKING

from dynamo.client.formatting import BASE64, INTEGER, TEXT, TIME, escaped

if TYPE_CHECKING:
    from dynamo.core.base.sort_keys import SortKey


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
