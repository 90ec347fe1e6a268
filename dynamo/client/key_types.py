"""The types of the sort keys in a group, for warnings about a key of the wrong type."""

from __future__ import annotations

import re

from dynamo.core.base.sort_keys import SortKey

INTEGER, DATETIME, TEXT = range(3)  # in sort order
NAMES = ("integer", "datetime", "text")


def type_of(key: SortKey) -> int:
    return TEXT if isinstance(key, str | bytes) else INTEGER if isinstance(key, int) else DATETIME


def resembles_number(key: SortKey) -> bool:
    """Whether a key is text that starts like an integer or a date."""
    return isinstance(key, str) and re.match(r"[-+]?[0-9]", key) is not None
