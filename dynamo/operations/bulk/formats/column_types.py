"""Chooses one type for each column of `--types auto`, from all of its cells."""

from __future__ import annotations

from collections import Counter
from collections.abc import Collection, Iterable
from typing import NamedTuple

from dynamo.operations.bulk.formats.cells import INFERRED_TEXT, MISSING
from dynamo.operations.bulk.formats.rows import Row

EXACT_FLOAT_MAX = 1 << 53  # a float may round a larger integer

_TYPES = {"int": "int", "float": "float", "bool": "bool", "large int": "int"}


class MixedColumn(NamedTuple):
    """A column that stays text because of one `cell`, although most others are not text."""

    name: str
    line: int
    cell: str


class _Column:
    """The number of cells of each kind, and the line and text of the first."""

    def __init__(self) -> None:
        self.counts: Counter[str] = Counter()
        self.first: dict[str, tuple[int, str]] = {}

    def add(self, value: object, line: int, cell: str) -> None:
        if value is None or cell.strip() in MISSING:
            return
        kind = type(value).__name__
        if type(value) is int and abs(value) > EXACT_FLOAT_MAX:
            kind = "large int"
        self.counts[kind] += 1
        if kind not in self.first:
            self.first[kind] = line, cell

    @property
    def type(self) -> str:
        if self.counts.keys() == {"int", "float"}:
            return "float"
        types = {_TYPES.get(kind, INFERRED_TEXT) for kind in self.counts}
        return types.pop() if len(types) == 1 else INFERRED_TEXT


def infer_types(
    rows: Iterable[Row], names: Collection[str]
) -> tuple[dict[str, str], list[MixedColumn]]:
    """Return the types of these columns, given rows in which each cell has its own."""
    columns = {name: _Column() for name in names}
    for row in rows:
        if not row.problem:
            for name, column in columns.items():
                column.add(row.value[name], row.line, row.source[name])
    mixed = []
    for name, column in columns.items():
        counts = column.counts
        if column.type == INFERRED_TEXT and 2 * counts["str"] < counts.total():
            rarest = "str" if counts["str"] else min(counts, key=counts.__getitem__)
            mixed.append(MixedColumn(name, *column.first[rarest]))
    return {name: column.type for name, column in columns.items()}, mixed
