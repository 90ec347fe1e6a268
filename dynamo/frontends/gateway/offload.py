"""Converts large values in a thread, so that the event loop can serve other requests meanwhile.

The thread shares the interpreter lock with the loop, so a conversion must consist of short calls
(see `json_text` and `messagepack`). There is one thread, because more would only slow the loop.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Iterable, Sized
from concurrent.futures import ThreadPoolExecutor

INLINE_BYTES_MAX = 16 << 10
# For `sys.setswitchinterval`. The loop waits this long for the lock after each system call.
SWITCH_INTERVAL_S = 0.0005

_thread = ThreadPoolExecutor(1, "dynamo-gateway")


async def convert[T](inputs: Iterable[Sized], function: Callable[[], T]) -> T:
    """Return the result of a function whose cost depends on the size of `inputs`."""
    if sum(map(len, inputs)) <= INLINE_BYTES_MAX:
        return function()
    return await asyncio.wrap_future(_thread.submit(function))
