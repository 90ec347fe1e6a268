"""Keeps the outcomes of a campaign in a file, so that an interrupted campaign can continue.

The file has one JSON object per line: a `Header`, and then an `Outcome` for each finished seed.
"""

from __future__ import annotations

from dataclasses import dataclass
from pathlib import Path

import msgspec

from dynamo.sim.campaigns.jobs import Outcome


class JournalError(ValueError):
    """The file is not the journal of this campaign."""


@dataclass(frozen=True)
class Header:
    """What the seeds of one campaign have in common, and its first seed."""

    revision: str
    profile: str
    bug: str
    coverage: bool
    start: int

    def __str__(self) -> str:
        options = f"profile {self.profile}" + f", bug {self.bug}" * bool(self.bug)
        options += ", with coverage" * self.coverage
        return f"seeds from {self.start}, {options}, {self.revision}"


class Journal:
    """A journal file, which need not exist yet. Raises `JournalError` or `OSError`."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self.header: Header | None = None
        self.outcomes: dict[int, Outcome] = {}  # those in the file when it was opened, by seed
        if path.exists() and not path.is_file():
            raise JournalError(f"{path} is not a regular file")
        text = path.read_bytes() if path.exists() else b""
        *lines, unfinished = text.split(b"\n")
        if text:
            self.header = self._decode(Header, lines[0] if lines else b"", 1)
        for number, line in enumerate(lines[1:], 2):
            outcome = self._decode(Outcome, line, number)
            self.outcomes[outcome.seed] = outcome
        self._complete_bytes = len(text) - len(unfinished)

    def _decode[T](self, kind: type[T], line: bytes, number: int) -> T:
        try:
            return msgspec.json.decode(line, type=kind)
        except (msgspec.DecodeError, UnicodeDecodeError) as error:
            problem = "is not a campaign journal" if number == 1 else f"is damaged in line {number}"
            raise JournalError(f"{self._path} {problem}: {error}") from None

    def begin(self, header: Header) -> None:
        """Create the file, or check its header and discard a line that was cut off."""
        if self.header not in (None, header):
            raise JournalError(f"{self._path} records another campaign: {self.header}")
        with self._path.open("ab") as file:
            file.truncate(self._complete_bytes)
        if self.header is None:
            self.append(header)

    def append(self, entry: Header | Outcome) -> None:
        """Add a line to the file."""
        with self._path.open("ab") as file:
            file.write(msgspec.json.encode(entry) + b"\n")
