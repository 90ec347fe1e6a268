"""Advice about cells that look like numbers or dates, but are written in another convention.

Following the advice must not store a wrong value, so an ambiguous cell gets both readings.
"""

from __future__ import annotations

import re
from contextlib import suppress
from datetime import date

SWAP_SEPARATORS = str.maketrans(",.", ".,")
_GROUPED = re.compile(r"[+-]?[1-9][0-9]{0,2}(,[0-9]{2,3})*,[0-9]{3}(\.[0-9]+)?")
_FRACTION = re.compile(r"[+-]?[0-9]*\.[0-9]+([eE][+-]?[0-9]+)?")
_DAY_AND_MONTH = re.compile(r"([0-9]{1,2})([./-])([0-9]{1,2})\2([0-9]{4})\b")
CELL_LENGTH_MAX = 100


def _reading(text: str, decimal_comma: bool) -> str:
    """Return a number that has separators as Python writes it, or "" if it is not one."""
    number = text.translate(SWAP_SEPARATORS) if decimal_comma else text
    is_valid = len(text) <= CELL_LENGTH_MAX and (
        _GROUPED.fullmatch(number) or _FRACTION.fullmatch(number)
    )
    return number.replace(",", "") if is_valid else ""


def proves_decimal_mark(text: str, decimal_comma: bool) -> bool:
    """Whether a cell is a number with this decimal mark, and not with the other one."""
    return bool(_reading(text, decimal_comma)) and not _reading(text, not decimal_comma)


def about_number(text: str, decimal_comma: bool, may_switch: bool) -> str:
    """Return advice if a cell is a number with unexpected separators, or else "".

    `may_switch` is False if the other decimal mark cannot be right for this file.
    """
    separator = "." if decimal_comma else ","
    if separator not in text:
        return ""
    grouped, switched = _reading(text, decimal_comma), _reading(text, not decimal_comma)
    remove = "remove the thousands separators"
    switch = "leave out --decimal-comma" if decimal_comma else "use --decimal-comma"
    if not may_switch:
        switch = f"write it as {switched.replace('.', ',') if decimal_comma else switched}"
    elif "," in text and "." in text:
        switch = f"{remove} and {switch}"
    if grouped and switched:
        return f"it could be {grouped} or {switched}. For the first, {remove}; otherwise {switch}"
    return remove if grouped else switch if switched else ""


def about_date(text: str) -> str:
    """Return advice about a cell that is not an ISO 8601 date."""
    readings = set()
    if match := _DAY_AND_MONTH.match(text):
        first, second, year = int(match[1]), int(match[3]), int(match[4])
        for month, day in ((first, second), (second, first)):
            with suppress(ValueError):
                readings.add(date(year, month, day).isoformat())
    if len(readings) > 1:
        return f"it could be {' or '.join(sorted(readings))}. Write dates in that form"
    return f"write dates as {min(readings, default='2024-12-31')}, or change --types"
