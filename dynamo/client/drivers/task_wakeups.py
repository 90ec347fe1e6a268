"""Resumes the tasks of many finished calls from one callback of the event loop.

`Future.set_result` schedules a callback for each waiting task, which costs about a tenth of a call.
Here the future's callback is detached and run directly, in the task's own context. The tasks still
run one at a time, in order, and in the next iteration of the loop.

Reading a future's callbacks needs the attribute `_callbacks`, which asyncio does not document. A
future without it, and every future of a loop in debug mode, is completed in the usual way.
"""

from __future__ import annotations

import asyncio
from collections import deque

TOGETHER_MIN = 4  # fewer tasks would not repay the two callbacks that are scheduled here


def complete(loop: asyncio.AbstractEventLoop, futures: list[asyncio.Future[None]]) -> None:
    """Complete the futures that have not been cancelled, at the latest in the next iteration."""
    if len(futures) >= TOGETHER_MIN and not loop.get_debug():
        loop.call_soon(_run_callbacks, loop, deque(futures))
        return
    for future in futures:
        if not future.done():
            future.set_result(None)


def _run_callbacks(loop: asyncio.AbstractEventLoop, futures: deque[asyncio.Future[None]]) -> None:
    if not futures:
        return
    # This resumes the others if a task raises KeyboardInterrupt or runs a nested event loop.
    remainder = loop.call_soon(_run_callbacks, loop, futures)
    while futures:
        future = futures.popleft()
        if future.done():
            continue  # its task has been cancelled
        callbacks = getattr(future, "_callbacks", None)
        if callbacks is not None and len(callbacks) == 1:
            callback, context = callbacks[0]
            future.remove_done_callback(callback)
            future.set_result(None)
            context.run(callback, future)
        else:
            future.set_result(None)
    remainder.cancel()
