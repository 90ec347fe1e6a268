"""Runs blocking calls for coroutines, in threads that the application does not depend on.

Calls that wait for an unreachable ring would otherwise occupy the event loop's default executor,
or the single thread in which Django runs synchronous code.
"""

from __future__ import annotations

import asyncio
import os
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextvars import copy_context
from functools import cache, partial
from typing import Any

THREADS_MAX = 32


@cache
def _executor(pid: int) -> ThreadPoolExecutor:
    """One for each process, because threads do not survive a fork."""
    return ThreadPoolExecutor(THREADS_MAX, "dynamo-web")


async def in_thread[R](function: Callable[..., R], /, *args: Any, **kwargs: Any) -> R:
    """Like `asyncio.to_thread`, but in this module's threads."""
    call = partial(copy_context().run, function, *args, **kwargs)
    return await asyncio.get_running_loop().run_in_executor(_executor(os.getpid()), call)
