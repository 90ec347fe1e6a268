"""`dynamo.number_key` preserves the order and the equality of numbers."""

from __future__ import annotations

import math
from decimal import Decimal
from itertools import pairwise

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dynamo import number_key

pytestmark = pytest.mark.thorough

DECIMALS = st.builds("{}e{}".format, st.integers(-(10**38), 10**38), st.integers(-170, 170))
NUMBERS = DECIMALS.map(Decimal) | st.integers() | st.decimals(-2, 2, places=2)


@given(NUMBERS, NUMBERS)
def test_keys_compare_as_their_numbers_do(a, b):
    one, other = number_key(a).encode(), number_key(b).encode()
    assert (one < other, one == other) == (a < b, a == b)


def test_neighbours_and_extremes_keep_their_order():
    texts = "1e-49999 1e-130 0.1 1 1.000000000000000000000000000000000000001 1.09 1.1 10 9e49999"
    positive = [*map(Decimal, texts.split()), Decimal("inf")]
    numbers = [*(x.copy_negate() for x in reversed(positive)), 0, *positive]
    assert all(a < b for a, b in pairwise(map(number_key, numbers)))


@pytest.mark.parametrize(
    ("key", "numbers"),
    [
        ("o", [0, -0.0, Decimal("0e9")]),
        ("p49999_1", [0.1, Decimal("0.100")]),
        ("p50002_1", [100, 100.0, Decimal("1e2")]),
        ("n49998_874~", [-12.5, Decimal("-12.50")]),
        ("m", [-math.inf]),
    ],
)
def test_equal_numbers_have_the_same_stored_key(key, numbers):
    assert set(map(number_key, numbers)) == {key}


@pytest.mark.parametrize("value", [math.nan, Decimal("1e50000"), Decimal("1e-50000"), "1", True])
def test_other_values_are_rejected(value):
    with pytest.raises(TypeError if isinstance(value, str | bool) else ValueError):
        number_key(value)
