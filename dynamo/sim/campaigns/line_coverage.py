"""Measures the line coverage of the core during simulation.

    with LineCoverage(files) as lines:
        run(7)
    lines.missed()       {file: line numbers}, of those inside functions

Only lines inside functions count. Module-level lines run on import and would inflate the result.

Tracing stops for a function once it is fully covered, so a campaign soon runs at nearly full speed.
"""

from __future__ import annotations

import sys
from collections.abc import Callable, Iterator, Mapping
from types import CodeType, FrameType, TracebackType
from typing import Any, Self

Tracer = Callable[[FrameType, str, Any], Any]


class LineCoverage:
    """A context manager that traces some files. `sources` maps file names to their text."""

    def __init__(self, sources: Mapping[str, str]) -> None:
        self._left: dict[tuple[str, int, str], dict[int, None]] = {}  # not yet run, by function
        self._all: dict[str, dict[int, None]] = {}
        self._before: Any = None
        for file, text in sources.items():
            file_lines = self._all.setdefault(file, {})
            for code in _functions(compile(text, file, "exec", dont_inherit=True)):
                lines = dict.fromkeys(line for _, _, line in code.co_lines() if line)
                if len(lines) > 1:
                    lines.pop(code.co_firstlineno, None)  # the `def` itself
                key = (file, code.co_firstlineno, code.co_name)
                self._left.setdefault(key, {}).update(lines)
                file_lines.update(lines)

    def __enter__(self) -> Self:
        self._before = sys.gettrace()
        sys.settrace(self._enter)
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        sys.settrace(self._before)

    def _enter(self, frame: FrameType, event: str, arg: Any) -> Tracer | None:
        code = frame.f_code
        left = self._left.get((code.co_filename, code.co_firstlineno, code.co_name))
        if not left:
            return None

        def watch(frame: FrameType, event: str, arg: Any) -> Any:
            left.pop(frame.f_lineno, None)
            return watch if left else None

        return watch

    def missed(self) -> dict[str, list[int]]:
        """Lines that have not run, by file."""
        by_file: dict[str, dict[int, None]] = {file: {} for file in self._all}
        for (file, _, _), lines in self._left.items():
            by_file[file].update(lines)
        return {file: sorted(lines) for file, lines in by_file.items()}

    def counts(self) -> dict[str, tuple[int, int]]:
        """Return the executed and total line counts, by file."""
        missed = self.missed()
        return {
            file: (len(lines) - len(missed[file]), len(lines)) for file, lines in self._all.items()
        }


def _functions(code: CodeType) -> Iterator[CodeType]:
    """Yield the code objects of a module's functions, excluding module and class bodies."""
    for part in code.co_consts:
        if isinstance(part, CodeType) and part.co_name != "__annotate__":
            if part.co_flags & 0x2:  # CO_NEWLOCALS: a function; a class body has none
                yield part
            yield from _functions(part)


def ranges(lines: list[int]) -> str:
    """Format line numbers as "12, 15-18, 40"."""
    spans: list[list[int]] = []
    for line in lines:
        if spans and line == spans[-1][1] + 1:
            spans[-1][1] = line
        else:
            spans.append([line, line])
    return ", ".join(f"{a}" if a == b else f"{a}-{b}" for a, b in spans)
