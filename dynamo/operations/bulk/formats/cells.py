"""Conversion of CSV cells to the types that the user asks for."""

from __future__ import annotations

import math
import re
from collections.abc import Callable
from datetime import date, datetime
from decimal import Decimal

import msgspec

from dynamo.operations.bulk.formats import advice

_INTEGER = re.compile(r"[+-]?[0-9]+")
_NUMBER = re.compile(r"[+-]?([0-9]+\.?[0-9]*|\.[0-9]+)([eE][+-]?[0-9]{1,9})?")
# Inference leaves out leading zeros, plus signs and forms such as 12e3, which are usually codes.
_PLAIN_NUMBER = re.compile(r"-?(0|[1-9][0-9]{0,99})(\.[0-9]+)?([eE][+-][0-9]{1,3})?")
# pandas writes 1.0 in a column with empty cells. 1.000 could be a thousand.
_WHOLE = re.compile(r"[+-]?[0-9]+(\.00?)?")
_NOT_FINITE = re.compile(r"[+-]?inf(inity)?|nan", re.IGNORECASE)
MISSING = frozenset(("NA", "N/A", "NULL", "null", r"\N"))  # from R and SQL databases
_BOOLEANS = {"true": True, "false": False, "yes": True, "no": False, "1": True, "0": False}
_BOOLEANS |= {"t": True, "f": False}  # from PostgreSQL


def _checked(pattern: re.Pattern[str], text: str) -> str:
    if not pattern.fullmatch(text):
        raise ValueError(text)
    return text


def _float(text: str) -> float:
    if _NOT_FINITE.fullmatch(text):
        return float(text)
    if math.isinf(number := float(_checked(_NUMBER, text))):
        raise ValueError(text)
    return number


def _infer(cell: str, number: str) -> object:
    if _PLAIN_NUMBER.fullmatch(number):
        if _INTEGER.fullmatch(number):
            return int(number)
        if Decimal(repr(float(number))) == Decimal(number):
            return float(number)
    return {"true": True, "false": False}.get(number.lower(), cell)


_NUMERIC: dict[str, Callable[[str], object]] = {
    "int": lambda text: int(_checked(_WHOLE, text).partition(".")[0]),
    "float": _float,
    "decimal": lambda text: Decimal(_checked(_NUMBER, text)),
}
_OTHER: dict[str, Callable[[str], object]] = {
    "bool": lambda text: _BOOLEANS[text.lower()],
    "json": msgspec.json.decode,
    "date": date.fromisoformat,
    "datetime": datetime.fromisoformat,
}
TYPES = ("text", *_NUMERIC, *_OTHER, "auto")
INFERRED_TEXT = "text or None"  # see `column_types`


def convert(cell: str, kind: str, decimal_comma: bool, is_mark_certain: bool = False) -> object:
    """Convert a cell to one of `TYPES`. An empty cell that is not text becomes None.

    So does a marker such as NA, unless it may be text. Raises ValueError with advice,
    which does not suggest the other decimal mark if `is_mark_certain`.
    """
    if kind == "text":
        return cell
    if not (text := cell.strip()):
        return None
    number = text.translate(advice.SWAP_SEPARATORS) if decimal_comma else text
    if kind == "auto":
        return _infer(cell, number)
    if kind == INFERRED_TEXT:
        return cell
    if text in MISSING:
        return None
    try:
        return _NUMERIC[kind](number) if kind in _NUMERIC else _OTHER[kind](text)
    except ValueError, KeyError, RecursionError, msgspec.DecodeError:
        fix = ""
        if kind.startswith("date"):
            fix = advice.about_date(text)
        elif kind in _NUMERIC:
            fix = advice.about_number(text, decimal_comma, not is_mark_certain)
        fix = fix or "correct the cell or change --types"
        raise ValueError(f"found {text[:40]!r}: {fix}") from None
