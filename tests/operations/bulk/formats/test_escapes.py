"""Backslash escapes are decoded if the user names their style, and otherwise only reported."""

from __future__ import annotations

import csv
import io
import json

import pytest

from dynamo.operations.bulk.formats import DataFileError, ReadOptions, Records

TEXTS = ['{"a":"b \\"c\\""}', '15" x', "C:\\temp", "a\tb,\\\nc\\", '"q"', "\\N", "é\x01"]
# As PostgreSQL 15, cqlsh 6.2 and DSBulk's CSV library write TEXTS.
CELLS = {
    "postgres": [
        r'{"a":"b \\"c\\""}', '15" x', r"C:\\temp", r"a\tb,\\\nc\\", '"q"', r"\\N", "é\x01",
    ],
    "cqlsh": [
        r"{\"a\":\"b \\\\\"c\\\\\"\"}", r"15\" x", r"C:\\\\temp", r'"a\\tb,\\\\\\nc\\\\"',
        r"\"q\"", r"\\\\N", r"é\\x01",
    ],
    "dsbulk": [
        r'"{\"a\":\"b \\\"c\\\"\"}"', r'"15\" x"', r"C:\temp", '"a\tb,\\\\\nc\\\\"', r'"\"q\""',
        r"\N", "é\x01",
    ],
}  # fmt: skip


def written(texts, **dialect) -> str:
    out = io.StringIO()
    csv.writer(out, **dialect).writerows([("id", "doc"), *enumerate(texts)])
    return out.getvalue()


def table(style: str, only: slice = slice(None)) -> str:
    if style == "backslash":
        return written(TEXTS[only], escapechar="\\", doublequote=False)
    delimiter = "\t" if style == "postgres" else ","
    rows = [("id", "doc"), *enumerate(CELLS[style][only])]
    return "".join(f"{number}{delimiter}{cell}\n" for number, cell in rows)


def read(text: str, **options):
    records = Records(io.BytesIO(text.encode()), ReadOptions(key=("id",), **options))
    return list(records), records.table.escaped_cell


@pytest.mark.parametrize("style", [*CELLS, "backslash"])
def test_each_style_gives_the_original_text_without_warnings(style):
    rows, example = read(table(style), escapes=style)
    assert [row.value["doc"] for row in rows] == TEXTS
    assert not example
    assert not any(row.warning for row in rows)


@pytest.mark.parametrize(
    ("cell", "text"),
    [
        (r'"CORP\\tom"', r"CORP\tom"),
        (r'"{\"q\": \"say \\\"hi\\\"\"}"', r'{"q": "say \"hi\""}'),
        (r'"[1, \"a\\nb\"]"', r'[1, "a\nb"]'),  # a later Python writes a line break like this
    ],
)
def test_a_file_from_cqlsh_on_python_before_3_10_is_reported(cell, text):
    file = f'id,doc\n1,15\\" x\n2,{cell}\n'
    assert read(file, escapes="cqlsh")[1] == (3, cell[1:-1])
    rows, example = read(file, escapes="backslash")
    assert ([row.value["doc"] for row in rows], example) == (['15" x', text], None)


def test_postgresql_nulls_are_none_and_the_end_marker_is_not_a_row():
    text = "1\t\\N\t\\N\n2\t\t7\n\\.\n"
    rows, _ = read(text, escapes="postgres", columns=("id", "a", "b"), types={"b": "int"})
    assert [row.value for row in rows] == [
        {"id": "1", "a": None, "b": None},
        {"id": "2", "a": "", "b": 7},
    ]


@pytest.mark.parametrize("style", [*CELLS, "backslash"])
@pytest.mark.parametrize("at", range(len(TEXTS)))
def test_a_cell_that_is_misread_without_the_option_is_reported(style, at):
    try:
        rows, example = read(table(style, slice(at, at + 1)))
    except DataFileError as error:
        rows, example = [], "--escapes" in str(error)
    is_right = [row.value for row in rows] == [{"id": "0", "doc": TEXTS[at]}]
    has_no_backslash = (style, TEXTS[at]) == ("postgres", '"q"')
    assert is_right or example or has_no_backslash


@pytest.mark.parametrize("delimiter", ",\t")
@pytest.mark.parametrize(
    "texts",
    [
        ["C:\\temp\\new"],
        ["C:\\dir, old\\", "D:\\"],
        ["\\\\nas\\reports"],
        ["CORP\\tom", "CORP\\ada"],
        ["\\\\server", "C:\\Users"],
        [json.dumps({"path": "C:\\temp", "text": 'a "b"\nc', "name": "é"})],
        [json.dumps([json.dumps({"a": 1})])],
        ["^\\d+\\.\\w$"],
        ['say \\"hi\\"'],
    ],
)
def test_standard_csv_with_backslashes_is_unchanged_and_not_reported(texts, delimiter):
    rows, example = read(written(texts, delimiter=delimiter))
    assert [row.value["doc"] for row in rows] == texts
    assert example is None


@pytest.mark.parametrize(
    ("cell", "style"), [(r"C:\Users", "backslash"), (r"C:\\Users", "cqlsh"), (r"a\nb", "cqlsh")]
)
def test_a_row_with_an_escape_of_another_style_is_skipped(cell, style):
    (row,), _ = read(f"id,doc\n1,{cell}\n", escapes=style)
    assert row.value is None
    assert "--escapes" in row.problem


@pytest.mark.parametrize(("cell", "style"), [(r"C:\\temp", "cqlsh"), (r"15\" x", "dsbulk")])
def test_a_cell_that_suggests_another_style_gets_a_warning(cell, style):
    (row,), _ = read(f"id,doc\n1,{cell}\n", escapes=style)
    assert "--escapes" in row.warning
