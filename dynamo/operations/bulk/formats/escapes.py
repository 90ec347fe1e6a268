r"""Backslash escapes in CSV and TSV. Each program writes the text C:\temp differently:

    backslash   C:\\temp      Python's csv module with an escapechar
    cqlsh       C:\\\\temp    escapes each value for display, and then again as CSV
    dsbulk      C:\temp       escapes only inside quotes, as in "C:\\temp, D:"
    postgres    C:\\temp      has no quoting, and writes NULL as \N

On Python before 3.10, the csv module quotes a cell instead of escaping its backslashes, so cqlsh
writes the style `backslash`.

A file does not show which of them wrote it, so nothing is unescaped unless the user names a style.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator

STYLES = BACKSLASH, CQLSH, DSBULK, POSTGRES = "backslash", "cqlsh", "dsbulk", "postgres"
NULL = r"\N"
END_OF_COPY = r"\."  # follows the rows of a table in the output of pg_dump
ADVICE = (
    "If the file is from cqlsh, DSBulk or PostgreSQL's COPY, import it with --escapes cqlsh, "
    "dsbulk or postgres. For other programs that escape with a backslash, use --escapes backslash"
)
OLD_CQLSH_ADVICE = (
    "If cqlsh ran on Python before 3.10, such values were decoded wrongly: import the file again "
    "with --escapes backslash"
)
_CONTROL = {"b": "\b", "f": "\f", "n": "\n", "r": "\r", "t": "\t", "v": "\v"}
_ESCAPE = re.compile(r"\\(.)", re.DOTALL)
_ESCAPE_OR_CODE = re.compile(r"\\(x[0-9a-f]{2}|.?)", re.DOTALL)
_ESCAPED_QUOTE = re.compile(r'\\([\\"])')
# A drive letter or a server name, followed by a single backslash.
_WINDOWS_PATH = re.compile(r'\b[A-Za-z]:\\(?![\\"])|^\\\\[\w.$-]+\\(?![\\"])')


def for_csv_reader(lines: Iterable[str], style: str, delimiter: str) -> Iterator[str]:
    """Rewrite lines so that the csv module finds their cells. `unescape` then decodes each cell."""
    if style == DSBULK:
        return _with_doubled_quotes(lines, delimiter)
    # The csv module removes one level of escapes, and would read \n as n.
    return (_ESCAPE.sub(r"\\\\\\\1", line) for line in lines)


def _with_doubled_quotes(lines: Iterable[str], delimiter: str) -> Iterator[str]:
    """Convert the quoted cells of a DSBulk file to standard CSV."""
    start = f"(?:^|(?<={re.escape(delimiter)}))"
    quoted = re.compile(start + r'"((?:[^"\\]+|\\.)*+)("?)', re.DOTALL)
    is_open = False  # whether a quoted cell continues on the next line

    def convert(cell: re.Match[str]) -> str:
        nonlocal is_open
        is_open = not cell[2]
        return '"' + _ESCAPED_QUOTE.sub(r"\1", cell[1]).replace('"', '""') + cell[2]

    for line in lines:
        yield quoted.sub(convert, '"' + line)[1:] if is_open else quoted.sub(convert, line)


def unescape(cell: str, style: str, delimiter: str) -> str | None:
    """Decode a cell. Raises ValueError for an escape that this style does not have."""
    if style == DSBULK or "\\" not in cell:
        return cell
    if cell == NULL and style != CQLSH:
        return None

    def character(escape: re.Match[str]) -> str:
        code = escape[1]
        if code in _CONTROL:
            return _CONTROL[code]
        if len(code) == 3 and style != POSTGRES:  # there it would be a byte, but COPY writes none
            return chr(int(code[1:], 16))
        if code in ("\\", '"', "\r", "\n", "\t", delimiter):
            return code
        raise ValueError(escape[0])

    if style == CQLSH:
        if set(_ESCAPE.findall(cell)) - {"\\", '"'}:
            raise ValueError(cell)
        cell = _ESCAPE.sub(r"\1", cell)
    return _ESCAPE_OR_CODE.sub(character, cell)


def is_doubtful(cell: str, style: str, record: str) -> bool:
    r"""Whether a cell suggests that the file has another style. `record` is its row in the file.

    That is so if `unescape` leaves escaped quotes, or reads a tab in a path such as C:\temp.
    """
    if style == DSBULK:
        return _has_escaped_quotes(cell) and cell in record
    if style == POSTGRES:
        return False
    text = _ESCAPE.sub(r"\1", cell) if style == CQLSH else cell
    return _WINDOWS_PATH.search(text) is not None


def _has_escaped_quotes(cell: str) -> bool:
    """Whether a cell has quotes, and a backslash before each of them."""
    return '"' in cell and '"' not in _ESCAPE.sub("", cell)


class EscapeDetector:
    r"""Looks for signs of escapes in a file that is read without them, or of an old cqlsh.

    A cell whose quotes are all escaped is enough. Other escapes, such as \\, count only if no cell
    has a backslash that cannot be an escape, as in C:\Users.
    """

    def __init__(self, delimiter: str) -> None:
        self._delimiter, self._is_tsv = delimiter, delimiter == "\t"
        self._certain: tuple[int, str] | None = None
        self._likely: tuple[int, str] | None = None
        self._has_other_backslashes = False

    @property
    def example(self) -> tuple[int, str] | None:
        """The line and text of a cell that seems to be escaped, or None."""
        return self._certain or (None if self._has_other_backslashes else self._likely)

    def add(self, line: int, cell: str, record: str) -> None:
        """Examine a cell that has a backslash. `record` is its row as it is in the file."""
        if self._certain:
            return
        codes = set(_ESCAPE_OR_CODE.findall(cell))
        if _has_escaped_quotes(cell) and cell in record:
            self._certain = line, cell
        elif cell == NULL:
            self._likely = self._likely or (line, cell)
        elif not codes <= {*_CONTROL, "\\", '"'}:
            self._has_other_backslashes = True
        elif '"' in cell and not (self._is_tsv and cell in record and "\\" in codes):
            pass  # such as JSON, whose escapes are its own
        elif ("\\" in codes or self._is_tsv) and not _WINDOWS_PATH.search(cell):
            self._likely = self._likely or (line, cell)

    def add_cqlsh(self, line: int, cell: str, record: str) -> None:
        r"""Examine a cell that is read as cqlsh's, for signs of Python before 3.10.

        That quotes every cell with \\. Later versions quote only for a delimiter, so a file in
        which all such cells have one could be from either.
        """
        if "\\" not in _ESCAPE.findall(cell):
            return
        if f'"{cell}"' not in record:
            self._has_other_backslashes = True
        elif self._delimiter in cell:
            self._likely = self._likely or (line, cell)
        else:
            self._certain = self._certain or (line, cell)
