"""Moves the interpreter's long-lived objects to huge pages, on Linux 6.1 and later.

A request that wakes a node runs code and reads objects that are spread over thousands of small
pages. After a context switch, each costs a miss in the TLB, which is expensive in a virtual
machine. Only the memory that holds objects at startup is affected: the store's is not.
"""

from __future__ import annotations

import ctypes
import gc
from contextlib import suppress
from pathlib import Path

MADV_COLLAPSE = 25
HUGE_PAGE_BYTES = 2 << 20
SETTINGS = Path("/sys/kernel/mm/transparent_hugepage")


def is_enabled() -> bool:
    """Whether the system permits huge pages of that size. MADV_COLLAPSE itself ignores this."""
    with suppress(OSError, ValueError):
        size = int((SETTINGS / "hpage_pmd_size").read_bytes())
        return size == HUGE_PAGE_BYTES and b"[never]" not in (SETTINGS / "enabled").read_bytes()
    return False


def collapse_heap() -> None:
    """Request huge pages for the objects that are not frozen. A refusal changes nothing."""
    if not is_enabled():
        return
    madvise = ctypes.CDLL(None).madvise
    madvise.argtypes = ctypes.c_void_p, ctypes.c_size_t, ctypes.c_int
    for page in {id(each) // HUGE_PAGE_BYTES for each in gc.get_objects()}:
        madvise(page * HUGE_PAGE_BYTES, HUGE_PAGE_BYTES, MADV_COLLAPSE)
