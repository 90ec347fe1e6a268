"""`--types auto` gives each column one type."""

import gzip
import io

import pytest

from dynamo.operations.bulk.formats import ReadOptions, open_records

AUTO = ReadOptions(types={"*": "auto"}, key=("id",))


def table(cells):
    return ("id,x\n" + "".join(f"{at},{cell}\n" for at, cell in enumerate(cells))).encode()


def read(file):
    with open_records(file, AUTO) as records:
        return [row.value["x"] for row in records], records.mixed_columns


@pytest.mark.parametrize(
    ("cells", "expected", "mixed"),
    [
        (["Alien", "1984", "true", "Up", "Her"], None, ""),
        (["1", "", "NA", "-2"], [1, None, None, -2], ""),
        (["1", "2.5"], [1.0, 2.5], ""),
        (["true", "FALSE"], [True, False], ""),
        (["NA", "DE", ""], ["NA", "DE", None], ""),
        (["12345", "54321", "01234"], None, "01234"),
        (["1", "2", "true"], None, "true"),
        (["9007199254740993", "9007199254740995", "0.5"], None, "0.5"),
    ],
)
def test_a_column_has_the_type_of_all_its_cells(tmp_path, cells, expected, mixed):
    (tmp_path / "f.csv").write_bytes(table(cells))
    values, columns = read(tmp_path / "f.csv")
    assert [*map(repr, values)] == [*map(repr, expected or cells)]
    assert [column.cell for column in columns] == ([mixed] if mixed else [])


class Pipe(io.BytesIO):
    def seekable(self):
        return False


def test_the_last_cell_of_a_long_compressed_pipe_counts(monkeypatch):
    cells = ["1234567890" * 4] * 8_000 + ["unknown"]
    monkeypatch.setattr("sys.stdin", io.TextIOWrapper(Pipe(gzip.compress(table(cells)))))
    assert read("-") == (cells, [("x", 8_002, "unknown")])
