"""The options of commands that read JSON, CSV or TSV files."""

from __future__ import annotations

import functools
from dataclasses import fields
from typing import Any

import click

from dynamo.cli.common.shared import Function
from dynamo.operations.bulk.formats.cells import TYPES
from dynamo.operations.bulk.formats.escapes import STYLES
from dynamo.operations.bulk.formats.rows import RECORD_SIZE_MAX, ReadOptions

MAX_RECORD_MB = click.option(
    "--max-record-mb",
    type=click.IntRange(1, 1024),
    metavar="N",
    help=f"Refuse records above N MiB. Default: {RECORD_SIZE_MAX >> 20}.",
)
_OPTIONS = (
    click.option(
        "--format", type=click.Choice(["jsonl", "json", "csv", "tsv"]), metavar="FORMAT",
        help="jsonl, json (an array), csv or tsv. Default: detected.",
    ),
    click.option(
        "--encoding", metavar="NAME", help="Encoding of a file that is not Unicode, such as cp1252."
    ),
    MAX_RECORD_MB,
    click.option(
        "--records", metavar="FIELD",
        help="JSON: read the array in this field of an object, such as GeoJSON's features.",
    ),
    click.option(
        "--types", multiple=True, metavar="COLUMN=TYPE,...",
        help=f"CSV: convert columns to {', '.join(TYPES)}. A TYPE alone applies to all other "
        "columns. Default: text.",
    ),
    click.option("--decimal-comma", is_flag=True, help="CSV: with --types, read 1,5 as 1.5."),
    click.option("--delimiter", metavar="CHAR", help="CSV: cell separator. Default: detected."),
    click.option(
        "--header-line", type=click.IntRange(min=1), metavar="N",
        help="CSV: line with the column names. Default: detected.",
    ),
    click.option("--columns", metavar="NAME,...", help="CSV: column names, if there is no header."),
    click.option("--lowercase-header", is_flag=True, help="CSV: make column names lowercase."),
    click.option("--no-quotes", is_flag=True, help="CSV: treat quotes as ordinary characters."),
    click.option(
        "--escapes", type=click.Choice(STYLES), metavar="STYLE",
        help="CSV: decode the backslash escapes of cqlsh, dsbulk, postgres (COPY's text format), "
        "or backslash for other programs. Default: none.",
    ),
)  # fmt: skip


def file_options(function: Function) -> Function:
    """Add the options to a command, which receives them as `reading: ReadOptions`."""

    @functools.wraps(function)
    def run(*arguments: Any, max_record_mb: int | None, **given: Any) -> Any:
        names = {field.name for field in fields(ReadOptions)} - {"key", "record_size_max"}
        own = {name: given.pop(name) for name in names}
        if own["records"] and (own["escapes"] or own["format"] in ("csv", "tsv")):
            raise click.UsageError("--records applies to JSON, not to CSV or TSV")
        own["types"] = _types(own["types"])
        own["delimiter"] = _delimiter(own["delimiter"])
        own["columns"] = tuple(own["columns"].split(",")) if own["columns"] else ()
        own["record_size_max"] = max_record_mb << 20 if max_record_mb else RECORD_SIZE_MAX
        return function(*arguments, reading=ReadOptions(**own), **given)

    decorated: Function = run
    for option in reversed(_OPTIONS):
        decorated = option(decorated)
    return decorated


def _types(given: tuple[str, ...]) -> dict[str, str]:
    types = {}
    for part in (part for text in given for part in text.split(",")):
        column, _, kind = map(str.strip, part.rpartition("="))
        if kind not in TYPES:
            raise click.BadParameter(
                f"{kind!r} is not a type: write COLUMN=TYPE with one of {', '.join(TYPES)}",
                param_hint="'--types'",
            )
        types[column or "*"] = kind
    return types


def _delimiter(given: str | None) -> str | None:
    if given in ("tab", "\\t"):
        return "\t"
    if given is not None and (len(given) != 1 or given in '"\r\n'):
        raise click.BadParameter(
            "give tab, or one character other than a quote", param_hint="'--delimiter'"
        )
    return given
