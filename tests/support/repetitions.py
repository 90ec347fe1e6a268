"""Parameters for tests that repeat one check with several seeds."""

from collections.abc import Iterable

import pytest


def slow_after(count: int, seeds: Iterable[int]) -> list[object]:
    """Return the seeds as test parameters, with all but the first `count` marked `slow`."""
    return [
        pytest.param(seed, marks=[pytest.mark.slow] if index >= count else [])
        for index, seed in enumerate(seeds)
    ]
