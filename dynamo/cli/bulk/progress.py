"""The progress display of `dynamo import` and `dynamo export`."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager

from dynamo.admin.progress import ProgressCallback, ProgressReport
from dynamo.cli.common.shared import Shell


@contextmanager
def single_display(shell: Shell, label: str) -> Iterator[ProgressCallback]:
    """Like `Shell.progress_callback`, but a new label does not restart the count and the timer."""
    with shell.progress(None, label) as display:

        def update(report: ProgressReport) -> None:
            display.rename(report.step)
            display.advance(report.done - display.done)

        yield update
