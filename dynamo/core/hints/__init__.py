"""Hinted handoff: writes stored for unreachable replicas and delivered when they return.

Read `hints` first, then `hint_delivery`.
"""

from importlib import import_module
from typing import Any


def __getattr__(name: str) -> Any:
    """Provide the names of `hints.py`, which release 0.1.0 imports from this path."""
    return getattr(import_module(f"{__name__}.hints"), name)
