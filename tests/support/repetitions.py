"""Parameters for tests that repeat one check with several seeds, sizes or combinations."""

from collections.abc import Iterable, Sequence
from itertools import product

import pytest


def slow_after(count: int, values: Iterable[object]) -> list[object]:
    """Return the values as test parameters, with all but the first `count` marked `slow`."""
    return [
        pytest.param(value, marks=[pytest.mark.slow] if index >= count else [])
        for index, value in enumerate(values)
    ]


def each_value_once(*columns: Sequence[object]) -> list[object]:
    """Return all combinations as test parameters. Those not marked `slow` include every value."""
    rows = range(max(map(len, columns)))
    kept = [tuple(column[row % len(column)] for column in columns) for row in rows]
    return [
        pytest.param(*values, marks=[] if values in kept else [pytest.mark.slow])
        for values in product(*columns)
    ]
