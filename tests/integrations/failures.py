"""Measures how a call fails on a simulated ring."""

from collections.abc import Callable
from typing import Any

import pytest

import dynamo
from dynamo.sim import Ring


def failure(ring: Ring, call: Callable[..., Any], *args: Any) -> tuple[Any, float]:
    """Return the error that a call raises, and its duration."""
    began = ring.now
    with pytest.raises(dynamo.DynamoError) as raised:
        call(*args)
    return raised.value, ring.now - began
