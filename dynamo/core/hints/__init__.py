"""Hinted handoff: writes stored for unreachable replicas and delivered when they return.

Read `hints` first, then `hint_delivery`.
"""

from importlib import import_module
from typing import Any

_OLD_NAMES = "GONE_MAX Hints NOTHING ROW_OVERHEAD_BYTES _encode with_home"


def __getattr__(name: str) -> Any:
    """Provide the names of `hints.py`, which release 0.1.0 imports from this path."""
    if name not in _OLD_NAMES.split():  # a failed lookup must import nothing
        raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
    return getattr(import_module(f"{__name__}.hints"), name)
