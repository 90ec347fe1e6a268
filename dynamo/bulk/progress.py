"""Counts processed items for a `ProgressCallback`."""

from __future__ import annotations

from collections.abc import Callable

from dynamo.admin.progress import ProgressCallback, ProgressReport

Advance = Callable[[int], None]  # receives the number of items processed since the last call


def start_step(progress: ProgressCallback, step: str, total: int | None = None) -> Advance:
    """Report the start of a step, and return the function that advances it."""
    done = 0

    def advance(count: int) -> None:
        nonlocal done
        done += count
        progress(ProgressReport(step, done, total))

    advance(0)
    return advance
