"""Selects a test's seeds: a range, or a single seed to reproduce a failure."""

from __future__ import annotations

import os

from dynamo.client.errors import ConfigurationError

VARIABLE = "DYNAMO_SEED"


def chosen() -> int | None:
    """The seed that DYNAMO_SEED, or `pytest --dynamo-seed`, asks for."""
    text = os.environ.get(VARIABLE, "")
    if not text:
        return None
    try:
        return int(text)
    except ValueError:
        raise ConfigurationError(f"{VARIABLE} must be a whole number, not {text!r}") from None


def seeds(count: int, first: int = 0) -> list[int]:
    """Return `count` consecutive seeds from `first`, or only DYNAMO_SEED if that is set."""
    if type(count) is not int or count < 1:
        raise ConfigurationError(f"seeds takes a whole number of at least 1, not {count!r}")
    one = chosen()
    return list(range(first, first + count)) if one is None else [one]
