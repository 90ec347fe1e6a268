"""Converts numbers to text whose byte order is their numeric order, for use as sort keys.

Stored keys depend on this format, which `dynamo docs groups` specifies for other languages.
"""

from __future__ import annotations

from decimal import Decimal

EXPONENT_BIAS = 50_000  # exponents have five digits
_COMPLEMENT = str.maketrans("0123456789", "9876543210")


def number_key(number: int | float | Decimal) -> str:
    """Return a text sort key for a number, so that a group sorts fractions in numeric order.

    Equal numbers have the same key, and no digits are lost. A float stands for its shortest
    decimal form, so 0.1 has the key of `Decimal("0.1")`. `dynamo import --numeric-sort` stores
    these keys. Raises ValueError for NaN, and TypeError for anything that is not a number.
    """
    if isinstance(number, bool) or not isinstance(number, int | float | Decimal):
        raise TypeError(f"expected an int, float or Decimal, not {number!r:.40}")
    exact = Decimal(repr(float(number)) if isinstance(number, float) else number)
    if exact.is_nan():
        raise ValueError("NaN cannot be a sort key")
    if exact.is_infinite():
        return "m" if exact.is_signed() else "q"
    if not exact:
        return "o"
    if abs(exact.adjusted()) >= EXPONENT_BIAS:
        raise ValueError(f"the exponent of a sort key must be below {EXPONENT_BIAS:,} in magnitude")
    digits = "".join(map(str, exact.as_tuple().digits)).rstrip("0")
    magnitude = f"{exact.adjusted() + EXPONENT_BIAS:05}_{digits}"
    # The tilde sorts after every digit, which puts -1.5 before -1.
    return f"n{magnitude.translate(_COMPLEMENT)}~" if exact.is_signed() else f"p{magnitude}"
