"""Conditional reads, and long polls: a GET with If-None-Match and `wait`."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Coroutine
from typing import Any, Protocol

from starlette.responses import Response

from dynamo.frontends.gateway import conditions
from dynamo.frontends.gateway.call import Call


class State(Protocol):
    """A version of a key or of a page."""

    @property
    def etag(self) -> str: ...

    @property
    def exists(self) -> bool: ...

    @property
    def conflict(self) -> bool: ...


Changed = Callable[[State], bool]


async def conditional_get[S: State](
    call: Call,
    read: Callable[[], Awaitable[S]],
    watch: Callable[[S, Changed], Coroutine[Any, Any, S]],
    respond: Callable[[S], Awaitable[Response]],
) -> Response:
    """Respond with the current state, or with 304 if it is the one that the caller has.

    `watch(state, changed)` waits indefinitely for a later state for which `changed` is true.
    A 404 or 409 takes precedence over the conditions (RFC 9110, section 13.2.1), except that a
    long poll can wait for such a state to change.
    """
    required = call.conditions()
    if "wait" in call.query:
        call.view._calls.check_local("a watch")
    state = await read()

    def changed(state: State) -> bool:
        return required.none_match is None or required.is_none_match(state.etag, state.exists)

    if required.match is not None and not required.is_match(state.etag, state.exists):
        if (response := await respond(state)).status_code == 200:
            raise conditions.failed(required=required)
    elif changed(state):
        response = await respond(state)
    elif "wait" in call.query:
        state = await _wait(call, lambda: watch(state, changed), read) or state
        response = await respond(state) if changed(state) else Response(None, 304)
    else:
        is_plain = state.exists and not state.conflict
        if is_plain or (response := await respond(state)).status_code == 200:
            response = Response(None, 304)
    response.raw_headers.append((b"etag", b'"%b"' % state.etag.encode()))
    return response


async def _wait[S: State](
    call: Call, watch: Callable[[], Coroutine[Any, Any, S]], read: Callable[[], Awaitable[S]]
) -> S | None:
    """Return the new or final state, or None if the caller left or the gateway is stopping."""
    worker = call.worker
    worker.waits.take()
    worker.requests.release()  # a waiting request does not count as load
    changed = asyncio.create_task(watch())
    tasks = (
        changed,
        asyncio.create_task(_disconnected(call)),
        asyncio.create_task(worker.stopping.wait()),
    )
    try:
        done, _ = await asyncio.wait(
            tasks, timeout=call.query["wait"], return_when=asyncio.FIRST_COMPLETED
        )
        if done:
            return changed.result() if changed in done else None
        changed.cancel()
        return await read()  # so that 304 never hides a lost connection to the ring
    finally:
        for task in tasks:
            task.cancel()
        worker.waits.release()
        worker.requests.used += 1


async def _disconnected(call: Call) -> None:
    while (await call.receive())["type"] != "http.disconnect":
        pass
