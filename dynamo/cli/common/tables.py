"""Fit tables to the terminal without splitting names, addresses or numbers where possible.

Each column starts as wide as its longest cell. If the table is too wide, lists and text are
wrapped, widest column first. Next, optional columns are dropped. Words are split as a last resort.
"""

from __future__ import annotations

import re
import sys
from collections.abc import Iterable, Sequence
from typing import Any, Literal

from rich.table import Table
from rich.text import Text

from dynamo.client.formatting import escaped

GAP = 2
# Longer words, such as a value without any space, may be cut anywhere.
WORD_MAX = 40


class _Column:
    def __init__(self, name: str, cells: list[Text]) -> None:
        self.name = name.lstrip(">")
        self.side: Literal["left", "right"] = "right" if name.startswith(">") else "left"
        self.cells = cells
        self.width = max([len(self.name), *(cell.cell_len for cell in cells)])
        words = [*self.name.split(), *(word for cell in cells for word in self._parts(cell.plain))]
        self.least = min(self.width, WORD_MAX, max(map(len, words), default=0))

    def _parts(self, text: str) -> list[str]:
        """What stays on one line: a number with its unit, an item of a list, a word of a text."""
        if self.side == "right":
            return [text]
        items = re.findall(r".+?(?:, |$)", text)
        return [
            part.rstrip()
            for item in items
            for part in ([item] if len(item) <= WORD_MAX else item.split())
        ]


def table(
    columns: Sequence[str],
    rows: Iterable[Sequence[Any]],
    spare: Sequence[str],
    width: int = sys.maxsize,
) -> Table:
    """Build a table that is at most `width` characters wide (see `show.table`)."""
    cells = [[x if isinstance(x, Text) else Text(escaped(str(x))) for x in row] for row in rows]
    visible = [_Column(name, [row[at] for row in cells]) for at, name in enumerate(columns)]
    for name in spare:
        if sum(column.least + GAP for column in visible) - GAP <= width:
            break
        visible = [column for column in visible if column.name != name]
    _fit(visible, width - GAP * (len(visible) - 1))
    rich_table = Table(box=None, header_style="bold", pad_edge=False, padding=(0, GAP, 0, 0))
    for column in visible:
        rich_table.add_column(
            column.name, justify=column.side, overflow="fold", width=max(column.width, 1)
        )
    for row in zip(
        *([_broken(x, column.width) for x in column.cells] for column in visible), strict=True
    ):
        rich_table.add_row(*row)
    return rich_table


def _fit(columns: list[_Column], room: int) -> None:
    """Take from the widest as long as that breaks lines only, then whatever it breaks."""
    for cut in (False, True):
        while sum(column.width for column in columns) > room:
            able = [x for x in columns if x.width > (1 if cut else x.least)]
            if not able:
                break
            max(able, key=lambda x: x.width).width -= 1


def _broken(cell: Text, width: int) -> Text:
    """A list on several lines, broken between its items as far as that does."""
    if cell.cell_len <= width:
        return cell
    breaks, begin, before = [], 0, 0
    for end in [match.end() for match in re.finditer(", ", cell.plain)] + [len(cell.plain)]:
        if before > begin and len(cell.plain[begin:end].rstrip()) > width:
            breaks.append(before)
            begin = before
        before = end
    return Text("\n").join(cell.divide(breaks)) if breaks else cell
