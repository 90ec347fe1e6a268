"""Files give the same records however they were saved, or an error that names the fix."""

from __future__ import annotations

import csv
import gzip
import io
import json
import tracemalloc
from datetime import date
from decimal import Decimal

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dynamo.operations.bulk.formats import (
    DataFileError,
    ReadOptions,
    Records,
    Row,
    json_rows,
    open_records,
)
from dynamo.osutil.textfile import EncodingError, decode_text

pytestmark = pytest.mark.thorough

PEOPLE = [{"id": "007", "name": "Zoë, Z"}, {"id": "8", "name": ""}, {"id": "9", "name": "a;b"}]
CSV = 'id,name\n007,"Zoë, Z"\n8,\n9,a;b\n'
SEMICOLONS = 'id;name\n007;Zoë, Z\n8;\n9;"a;b"\n'
LAYOUTS = {
    "lines": "".join(json.dumps(each, ensure_ascii=False) + "\n\n" for each in PEOPLE),
    "array": json.dumps(PEOPLE),
    "indented array": json.dumps(PEOPLE, indent=2),
    "indented objects": "\n".join(json.dumps(each, indent=2) for each in PEOPLE),
    "csv": CSV,
    "tsv": "id\tname\n007\tZoë, Z\n8\t\n9\ta;b",
    "semicolons": SEMICOLONS,
    "declared delimiter": "sep=;\n" + SEMICOLONS,
    "title": "[2024] Staff, by id;\n;\n" + SEMICOLONS,
    "empty rows": "\n" + CSV.replace("\n", "\n,\n\n"),
    "empty column": CSV.replace("\n", ",\n"),
    "spaces": 'id, name\n007, "Zoë, Z"\n8, \n9, a;b\n',
}


def rows(data: str | bytes, **options) -> list[Row]:
    raw = data.encode() if isinstance(data, str) else data
    return list(Records(io.BytesIO(raw), ReadOptions(**options)))


def values(data: str | bytes, **options) -> list[object]:
    return [row.problem or row.value for row in rows(data, **options)]


@pytest.mark.parametrize("layout", LAYOUTS)
def test_encoding_line_endings_and_compression_do_not_change_the_records(layout):
    for encoding in ("utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"):
        for newline in ("\n", "\r\n", "\r"):
            data = LAYOUTS[layout].replace("\n", newline).encode(encoding)
            assert values(data, key=("ID",)) == values(gzip.compress(data)) == PEOPLE
            assert decode_text(data) == LAYOUTS[layout]


def test_a_code_page_is_reported_and_can_be_specified():
    data = CSV.encode("cp1252")
    with pytest.raises(DataFileError, match=r"line 2: not valid UTF-8.*--encoding"):
        rows(data)
    with pytest.raises(EncodingError, match="line 2 is not valid UTF-8"):
        decode_text(data)
    assert values(data, encoding="cp1252") == PEOPLE
    assert values(LAYOUTS["lines"].encode("cp1252")) == ["not valid UTF-8", *PEOPLE[1:]]


@pytest.mark.parametrize(
    ("data", "message"),
    [
        (b"PK\x03\x04", "Excel workbook"),
        (gzip.compress(CSV.encode(), mtime=0)[:-9], "compressed data is truncated"),
        (CSV.encode("utf-16")[:-1], "truncated or is not UTF-16"),
        ('[{"a":1},\n{"a":2}', "line 2: .*truncated"),
        ('[{"a":1}\n\n{"a":2}]', "line 3: .*comma"),
        ('a,b\n1,"x\n2,y\n', "line 2: .*--no-quotes"),
        ("a,a\n1,2\n", "more than one column named 'a'"),
    ],
)
def test_an_unreadable_file_names_the_cause(data, message):
    with pytest.raises(DataFileError, match=message):
        rows(data)


def test_irregular_rows_are_reported_with_their_lines():
    parsed = rows('a,b,c\n1,"x\ny",3\n1,2,3,4\n1,2\na,b,c\nTotal: 3\n')
    assert [(row.line, row.problem or row.warning) for row in parsed] == [
        (2, ""),
        (4, "more cells than columns"),
        (5, "fewer cells than columns, so the rest are empty"),
        (6, "a repeated header"),
        (7, "a row without delimiters"),
    ]


@pytest.mark.parametrize("first", ["nonsense", "[1]", "{", '{"a":'])
def test_json_lines_survive_an_invalid_first_line(first):
    assert values(first + '\n{"a":1}\n{"a":2}\n')[1:] == [{"a": 1}, {"a": 2}]


@pytest.mark.parametrize("cell", ["f()\r\n{}\r\n", '"\n{}\n"', "x\n{}\n" * 60_000], ids=len)
@pytest.mark.parametrize("delimiter", ",;\t|")
def test_json_in_a_quoted_cell_does_not_make_a_file_json(cell, delimiter):
    out = io.StringIO()
    csv.writer(out, delimiter=delimiter).writerows([("id", "v"), ("1", cell)])
    assert values(out.getvalue()) == [{"id": "1", "v": cell}]


@pytest.mark.parametrize(
    ("data", "name", "options", "expected"),
    [
        ("a\n{}\n", "f.CSV", {}, [{"a": "{}"}]),
        ("a\n{}\n", "", {"key": ("A",)}, [{"a": "{}"}]),
        ("{a},b\n1,2\n", "", {"key": ("b",)}, [{"{a}": "1", "b": "2"}]),
        ("[2024]\na,b\n1,2\n", "", {"key": ("a",)}, [{"a": "1", "b": "2"}]),
        ("{draft}\na,b\n1,2\n", "f.csv.gz", {}, [{"a": "1", "b": "2"}]),
        ("{draft}\na,b\n1,2\n", "f.csv.zst", {}, [{"a": "1", "b": "2"}]),
        ("a\n{}\n", "f.tsv.BZ2", {}, [{"a": "{}"}]),
        ("1\n2\n", "f.jsonl.xz", {}, [1, 2]),
        ("{}\t1\n", "", {"columns": ("a", "b")}, [{"a": "{}", "b": "1"}]),
        ('{"a":["x","a","y"]}\n', "f.csv", {"key": ("a",)}, [{"a": ["x", "a", "y"]}]),
        ('[\n{"a":1}]', "f.csv", {}, [{"a": 1}]),
        ('"cut\n{"a":["x","a","y"]}\n', "", {"key": ("a",)}, [None, {"a": ["x", "a", "y"]}]),
    ],
)
def test_the_name_and_the_key_decide_between_csv_and_json(data, name, options, expected):
    records = Records(io.BytesIO(data.encode()), ReadOptions(**options), name)
    assert [row.value for row in records] == expected


def test_postgresql_booleans_are_read():
    assert values("a,b\nt,f\n", types={"*": "bool"}) == [{"a": True, "b": False}]


def test_cells_are_typed_only_on_request():
    data = "id;zip;n;x;on;day;price;gap\n1;007;-5;1,5;TRUE;2024-02-29;9,90;\n"
    types = {"*": "auto", "DAY": "date", "price": "decimal"}
    assert values(data, key=("id",), types=types, decimal_comma=True) == [
        {"id": "1", "zip": "007", "n": -5, "x": 1.5, "on": True, "day": date(2024, 2, 29),
         "price": Decimal("9.90"), "gap": None}
    ]  # fmt: skip
    assert "--decimal-comma" in rows(data, types={"x": "float"})[0].warning
    assert values('1\t"x\n', columns=("a", "b"), no_quotes=True) == [{"a": "1", "b": '"x'}]


@pytest.mark.parametrize("kind", ["float", "decimal", "auto"])
@pytest.mark.parametrize(
    ("cells", "decimal_comma", "expected", "absent"),
    [
        (["1,234"], False, ["1234 or 1.234", "use --decimal-comma"], ""),
        (["1,234", "12,500.75"], False, ["1234 or 1.234"], "--decimal-comma"),
        (["1,234", "0.5"], False, ["1234 or 1.234"], "--decimal-comma"),
        (["1,234,567"], False, ["thousands"], "--decimal-comma"),
        (["1,5"], False, ["use --decimal-comma"], "thousands"),
        (["0,125"], False, ["use --decimal-comma"], "thousands"),
        (["1,5", "2.25"], False, ["write it as 1.5"], "--decimal-comma"),
        (["1.234,5"], False, ["thousands separators and use --decimal-comma"], ""),
        (["1.234"], True, ["1234 or 1.234", "leave out --decimal-comma"], ""),
        (["1.5"], True, ["leave out --decimal-comma"], "thousands"),
        (["1.5", "2,25"], True, ["write it as 1,5"], "--decimal-comma"),
    ],
)
def test_advice_about_separators_fits_the_file(kind, cells, decimal_comma, expected, absent):
    data = "id;n\n" + "".join(f"k;{cell}\n" for cell in cells)
    row = rows(data, types={"n": kind}, decimal_comma=decimal_comma)[0]
    advice = row.advice if kind == "auto" else row.warning
    assert all(text in advice for text in expected), advice
    assert not absent or absent not in advice


@pytest.mark.parametrize(
    ("cell", "expected"),
    [
        ("03/04/2024", "2024-03-04 or 2024-04-03"),
        ("3.4.2024 10:00", "2024-03-04 or 2024-04-03"),
        ("13/04/2024", "as 2024-04-13"),
        ("04/04/2024", "as 2024-04-04"),
        ("31/31/2024", "as 2024-12-31"),
    ],
)
def test_an_ambiguous_date_gets_both_readings(cell, expected):
    assert expected in rows(f"id,day\n1,{cell}\n", types={"day": "datetime"})[0].warning


@pytest.mark.parametrize("delimiter", "\t,;")
@pytest.mark.parametrize("closing", ['4,open,a 27"', '4,open",x', '4",open,x'])
def test_stray_quotes_around_whole_rows_are_reported(delimiter, closing):
    lines = ["id,state,title", "1,open,x", '2,open,"Print', "3,open,x", closing, "5,open,x"]
    data = "\n".join(lines).replace(",", delimiter)
    first, merged, last = rows(data)
    assert "lines 3 to 5" in merged.warning + merged.advice
    assert "--no-quotes" in merged.warning + merged.advice
    assert not first.warning
    assert not last.warning
    assert [row.warning for row in rows(data, no_quotes=True)] == [""] * 5


@pytest.mark.parametrize(
    "data", ['id,to\n1,"1 Main St\nSalem, OR"\n', 'id\tnote\n1\t"a\n\nb"\n', 'id\n"a\nb"\n']
)
def test_an_ordinary_cell_with_line_breaks_is_not_reported(data):
    assert [row.warning for row in rows(data)] == [""]


def test_missing_value_markers_apply_only_to_columns_with_a_named_type():
    data = "a,b,c,d,e\nNA,\\N,NULL,NA,NA\n"
    types = {"a": "int", "b": "date", "c": "float", "d": "auto"}
    assert values(data, types=types) == [{"a": None, "b": None, "c": None, "d": "NA", "e": "NA"}]


@pytest.mark.parametrize("cell", ["1.5", "1.000", "inf"])
def test_a_cell_that_may_not_be_whole_is_not_an_int(cell):
    assert values(f"n\n{cell}\n", types={"n": "int"}) == ["column 'n' is not of type int"]


@pytest.mark.parametrize("before_end", [1, 5, 20])
def test_a_scan_page_may_start_at_the_end_of_a_chunk(before_end):
    page = '{"Items": [{"id": {"S": "a"}}], "Count": 1}'
    assert values(page.ljust(json_rows.CHUNK - before_end) + page) == [{"id": {"S": "a"}}] * 2


def test_a_redis_object_is_read_one_entry_at_a_time():
    entry = {"type": "string", "value": "x" * 1_000}
    data = json.dumps({f'"{at}': entry for at in range(500)}, indent=1)
    expected = [{"key": f'"{at}', "ttl": -1, **entry} for at in range(500)]
    assert values(data, record_size_max=2_000) == expected
    for end in (-1, -20, data.rindex('": {') + 1, data.rindex('": {') + 2):
        with pytest.raises(DataFileError, match="may be truncated"):
            rows(data[:end])


@given(st.lists(st.dictionaries(st.text(), st.text() | st.integers() | st.none()) | st.integers()))
def test_an_array_may_be_split_anywhere(items):
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(json_rows, "CHUNK", 3)
        assert values(json.dumps(items), format="json") == items


@given(st.lists(st.text(',;\t|"\n x{}'), min_size=1), st.sampled_from(",;\t|"))
def test_cell_contents_do_not_mislead_the_detection(cells, delimiter):
    out = io.StringIO()
    csv.writer(out, delimiter=delimiter).writerows([("id", "v"), *(("k", x) for x in cells)])
    assert values(out.getvalue(), key=("id",)) == [{"id": "k", "v": x} for x in cells]


@pytest.mark.parametrize("layout", ['{"a":1}\n{"a":"%s"}\n', '[{"a":1},\n{"a":"%s"}]', "a\n%s\n"])
def test_an_oversized_record_is_refused_without_being_loaded(layout, tmp_path):
    (tmp_path / "f").write_text(layout % ("x" * 30_000_000))
    tracemalloc.start()
    try:
        with open_records(tmp_path / "f", ReadOptions(record_size_max=100_000)) as records:
            (message,) = (f"line {row.line}: {row.problem}" for row in records if row.problem)
    except DataFileError as error:
        message = str(error)
    finally:
        _, peak = tracemalloc.get_traced_memory()
        tracemalloc.stop()
    assert message.startswith("line 2: line too long")
    assert peak < 8_000_000


def test_the_size_limit_is_exact_and_allows_exports_with_many_siblings():
    parsed = rows('{"a":1}\r\n{"a":12}\r\n{"a":3}', record_size_max=7)
    assert [(row.line, row.problem) for row in parsed] == [(1, ""), (2, "line too long"), (3, "")]
    line = {"bucket": "b", "key": "k", "siblings": ["x" * 50] * 9}
    assert values(json.dumps(line, separators=",:"), record_size_max=100) == [line]


@pytest.mark.parametrize(
    ("start", "unit"),
    [
        ('[{"a":1},\n{"a":[', "[],"),
        ('{"a":1}\n{"bucket":"b","key":"k","siblings":[1,"', "xxx"),
        ('{"a":1}\n{"bucket":"b","key":"k","siblings":[1,[', "[],"),
        ('{"a":1}\n{"bucket":"b","key":"k","siblings":[', "12,"),
    ],
)
def test_no_shape_makes_an_oversized_record_expensive(tmp_path, start, unit):
    (tmp_path / "f").write_text(start + unit * 4_000_000)
    tracemalloc.start()
    try:
        with open_records(tmp_path / "f", ReadOptions(record_size_max=500_000)) as records:
            (problem,) = (row.problem for row in records if row.problem)
    except DataFileError as error:
        problem = str(error)
    finally:
        _, peak = tracemalloc.get_traced_memory()
        tracemalloc.stop()
    assert "line too long" in problem
    assert peak < 8_000_000
