"""Parses durations in command lines, client URLs and gateway requests."""

from __future__ import annotations

import re

UNITS_S = {"": 1.0, "ms": 0.001, "s": 1.0, "m": 60.0, "h": 3600.0, "d": 86_400.0}


def parse_duration(text: str, *, needs_unit: bool = False) -> float:
    """Parse a positive duration such as 2, 500ms or 1m, and return it in seconds."""
    match = re.fullmatch(r"(\d+(?:\.\d+)?|\.\d+)([a-z]*)", text)
    if not match or match[2] not in UNITS_S or float(match[1]) <= 0:
        raise ValueError(
            f"{text!r} is not a positive duration: use a value such as 2, 500ms, 2s or 1m"
        )
    if needs_unit and not match[2]:
        raise ValueError(f"{text!r} has no unit: use a value such as 500ms, 2s or 1m")
    return float(match[1]) * UNITS_S[match[2]]
