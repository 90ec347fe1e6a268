"""The options, results and errors that all readers share."""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from dynamo.client.errors import DynamoError

RECORD_SIZE_MAX = 32 << 20
TOO_LONG = "line too long"


class DataFileError(DynamoError):
    """A file cannot be read any further. The message names the cause and the fix."""


@dataclass(frozen=True, slots=True)
class ReadOptions:
    """How to read a file. Anything left unset is detected."""

    format: str | None = None  # jsonl, json, csv or tsv
    encoding: str | None = None
    record_size_max: int = RECORD_SIZE_MAX  # in characters
    # The remaining options apply to CSV and TSV, except for the last.
    key: tuple[str, ...] = ()  # columns that help to find the header; never typed by inference
    delimiter: str | None = None
    header_line: int | None = None
    columns: tuple[str, ...] = ()  # for a file without a header
    lowercase_header: bool = False
    no_quotes: bool = False
    types: Mapping[str, str] = field(default_factory=dict)  # by column; "*" for all others
    decimal_comma: bool = False
    escapes: str | None = None  # one of `escapes.STYLES`
    records: str | None = None  # the dotted path of an array inside a JSON object


class Row(NamedTuple):
    """One record: a decoded JSON value, or a dict of CSV cells by column name."""

    line: int  # where the record starts
    value: Any
    size: int  # in characters
    problem: str = ""  # why the record is unusable, as a short label; `value` is then None
    warning: str = ""  # advice about the problem, or a doubt about a usable record
    source: Any = None  # the JSON text, or the cells before their conversion
    advice: str = ""  # about the doubt


def too_long(line: int, limit: int) -> Row:
    """Return the row that stands for an oversized record."""
    advice = f"a record may have {limit:,} characters; raise the limit with --max-record-mb"
    return Row(line, None, 0, TOO_LONG, advice)


def stop_at(row: Row) -> DataFileError:
    """Return the error for an unusable record after which parsing cannot continue."""
    return DataFileError(f"line {row.line:,}: {row.problem}: {row.warning}")


def find_field(names: Collection[str], wanted: str) -> str | None:
    """Return `wanted` as `names` spells it, ignoring case if that leaves exactly one match."""
    if wanted in names:
        return wanted
    matches = [name for name in names if name.strip().casefold() == wanted.strip().casefold()]
    return matches[0] if len(matches) == 1 else None
