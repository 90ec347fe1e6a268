"""Parses keys, durations and consistency levels. Invalid text raises ValueError."""

from __future__ import annotations

import base64
import binascii
import contextlib
import re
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


def parse_level(text: str) -> int | str:
    """Parse a consistency level: a number of replicas, or one, quorum or all."""
    if text in ("one", "quorum", "all"):
        return text
    if not (text.isascii() and text.isdigit()) or int(text) < 1:
        raise ValueError(
            f"{text!r} is not a consistency level: use a positive number, quorum or all"
        )
    return int(text)


def parse_sites(text: str) -> int | str:
    """Parse a number of sites, or all."""
    if text != "all" and not re.fullmatch("[1-9][0-9]?", text):
        raise ValueError(f"{text!r} is not a number of sites: use a value such as 2, or all")
    return text if text == "all" else int(text)
