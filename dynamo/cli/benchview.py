"""Shows benchmark reports and progress in a terminal."""

from __future__ import annotations

import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from rich import progress as bars

from dynamo.bench.engine.pool import Progress
from dynamo.bench.results.report import Report, Table
from dynamo.cli.common import show
from dynamo.client.formatting import escaped

LINE_EVERY_S = 7.0
STYLES = {True: "bold green", False: "bold red", None: "yellow"}


def print_table(table: Table) -> None:
    names = [name if i < table.text_columns else f">{name}" for i, name in enumerate(table.names)]
    spare = [name for name in ("p95", "service p99", "p99.9", "max") if name in table.names]
    show.draw(show.table(names, table.rows, spare))


def print_report(report: Report) -> None:
    for good, text in report.verdicts:
        show.draw(show.text((text, STYLES[good])))
    for table in report.tables:
        print()
        print_table(table)
    print()
    for note in report.notes:
        print(show.wrapped(escaped(note), sys.stdout))


@contextmanager
def progress(silent: bool) -> Iterator[Progress]:
    """Show a bar on a terminal. In a pipe, print each new activity and periodic updates."""
    if not silent and show.is_interactive(sys.stderr):
        label = bars.TextColumn("{task.description}", markup=False)
        columns = bars.BarColumn(bar_width=30), bars.TaskProgressColumn(), label
        with bars.Progress(*columns, console=show.console(stderr=True), transient=True) as bar:
            task = bar.add_task("Starting", total=1.0)
            yield lambda what, done: bar.update(task, description=what, completed=done)
        return
    last, next_at = "", 0.0

    def line(what: str, done: float) -> None:
        nonlocal last, next_at
        if not silent and (what != last or time.monotonic() > next_at):
            with suppress(OSError):  # a closed pipe or terminal must not prevent the cleanup
                print(f"{what}: {done:.0%}" if what == last else what, file=sys.stderr, flush=True)
            last, next_at = what, time.monotonic() + LINE_EVERY_S

    yield line
