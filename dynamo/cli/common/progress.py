"""Progress reporting on stderr: a bar on a terminal, or periodic lines in a pipe."""

from __future__ import annotations

import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from types import TracebackType
from typing import Any, Self

from dynamo.admin.progress import ProgressCallback, ProgressReport
from dynamo.client.formatting import escaped

LINE_EVERY_S = 2.0
_shown_bars: list[Any] = []


class ProgressDisplay:
    """A silent progress counter, and the base class of the visible ones."""

    def __init__(self, total: int | None, what: str) -> None:
        self.total = total
        self.what = what
        self.done = 0

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        """Take the bar away, where there is one."""

    def advance(self, n: int = 1) -> None:
        """Record `n` more completed items."""
        self.done += n

    def rename(self, what: str) -> None:
        """Change the label."""
        self.what = what


class _Lines(ProgressDisplay):
    """For pipes and logs: silent for the first seconds, then a line every few."""

    def __init__(self, total: int | None, what: str) -> None:
        super().__init__(total, what)
        self._started = self._printed_at = time.monotonic()

    def advance(self, n: int = 1) -> None:
        super().advance(n)
        now = time.monotonic()
        if now - self._printed_at >= LINE_EVERY_S:
            self._printed_at = now
            rate = self.done / (now - self._started)
            of = f" of {self.total:,}" if self.total is not None else ""
            print(f"{self.what}: {self.done:,}{of} ({rate:,.0f}/s)", file=sys.stderr, flush=True)


class _Bar(ProgressDisplay):
    """For terminals."""

    def __init__(self, total: int | None, what: str) -> None:
        from rich.progress import (
            BarColumn,
            MofNCompleteColumn,
            SpinnerColumn,
            TextColumn,
            TimeElapsedColumn,
            TimeRemainingColumn,
        )
        from rich.progress import Progress as Bar

        from dynamo.cli.common import show

        super().__init__(total, what)
        text = TextColumn("{task.description}", markup=False)
        columns: list[Any]
        if total is None:
            columns = [SpinnerColumn(), text, TextColumn("{task.completed:,.0f}")]
        else:
            columns = [text, BarColumn(bar_width=30), MofNCompleteColumn()]
        columns.append(TimeElapsedColumn())
        if total is not None:
            columns += [TextColumn("·"), TimeRemainingColumn(), TextColumn("left")]
        self._bar = Bar(*columns, console=show.console(stderr=True), transient=True)
        self._task = self._bar.add_task(escaped(what), total=total)

    def __enter__(self) -> Self:
        self._bar.start()
        _shown_bars.append(self._bar)
        return self

    def __exit__(
        self,
        kind: type[BaseException] | None,
        error: BaseException | None,
        trace: TracebackType | None,
    ) -> None:
        _shown_bars.remove(self._bar)
        self._bar.stop()

    def advance(self, n: int = 1) -> None:
        super().advance(n)
        self._bar.update(self._task, completed=self.done, total=self.total)

    def rename(self, what: str) -> None:
        super().rename(what)
        self._bar.update(self._task, description=escaped(what))


@contextmanager
def hidden_bars() -> Iterator[None]:
    """Hide the progress bars, which would overwrite a question."""
    with ExitStack() as stack:
        for bar in _shown_bars:
            bar.stop()
            stack.callback(bar.start)
        yield


def progress(total: int | None, what: str, silent: bool = False) -> ProgressDisplay:
    """Return a progress reporter suitable for stderr."""
    from dynamo.cli.common import show

    if silent:
        return ProgressDisplay(total, what)
    if show.is_interactive(sys.stderr):
        return _Bar(total, what)
    return _Lines(total, what)


@contextmanager
def progress_callback(silent: bool = False) -> Iterator[ProgressCallback]:
    """Yield a callback that displays the progress of an admin operation, one step at a time."""
    display: ProgressDisplay | None = None

    def show_progress(report: ProgressReport) -> None:
        nonlocal display
        if display is None or (display.what, display.total) != (report.step, report.total):
            stack.close()
            display = stack.enter_context(progress(report.total, report.step, silent))
        display.advance(report.done - display.done)

    with ExitStack() as stack:
        yield show_progress
