"""Raises the limit on open files, whose usual value allows a server few connections."""

from __future__ import annotations

import resource
from contextlib import suppress

WANTED = 65_536
MACOS_MAX = 10_240  # OPEN_MAX, above which `setrlimit` may fail there


def raise_descriptor_limit(wanted: int = WANTED) -> None:
    """Raise the soft limit as far toward `wanted` as the system allows."""
    soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    for limit in (wanted, MACOS_MAX):
        allowed = limit if hard == resource.RLIM_INFINITY else min(limit, hard)
        if soft != resource.RLIM_INFINITY and soft < allowed:
            with suppress(ValueError, OSError):
                resource.setrlimit(resource.RLIMIT_NOFILE, (allowed, hard))
                return
