"""The threads, web requests and sessions of a simulated application, with real context caches.

Each action runs as one caller, which the production `Callers` identifies in its usual way:

    thread    has its own thread-local storage, and runs one action at a time
    request   an application behind `dynamo.per_request`, as WSGI or ASGI
    session   a `dynamo.Session`, which is sometimes restored from its token

Every lane has its own context variables, so a simulation is unaffected by the request or task that
runs it. `checkers.read_model` keeps its own account of what each caller has read.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Generator
from contextlib import nullcontext
from contextvars import Context
from dataclasses import dataclass, field
from functools import partial
from types import SimpleNamespace, coroutine
from typing import Any

from dynamo.client.calls.guarantees import KEYS_MAX, Session
from dynamo.client.causality import callers, context_cache
from dynamo.client.causality.archive import Archive
from dynamo.client.causality.webrequests import per_request
from dynamo.sim.checkers.history import Seen
from dynamo.sim.checkers.read_model import THREADS, Identity, ReadModel
from dynamo.sim.clients.client_profiles import ClientProfile

type Steps[R] = Generator[Any, None, R]

SESSIONS = 2
NEW_THREADS = 0.05  # the share of actions that start a thread although another is idle
RESTORED = 0.2  # the share of a session's actions that continue from its token


@dataclass(eq=False)
class SimulatedCaller:
    """A thread, request or session."""

    identity: Identity
    thread_locals: Any = field(default_factory=SimpleNamespace)
    session: Session | None = None
    seen: dict[bytes, Seen] = field(default_factory=dict)  # what a session has read and written
    has_ended: bool = False  # a request; its remaining lanes continue as threads

    def author(self) -> Identity:
        """Return whose call one that begins now is."""
        return self.identity._replace(scope=THREADS) if self.has_ended else self.identity


class RepeatableArchive(Archive):
    """Numbers the callers from 0, so that hashes do not depend on earlier runs in this process."""

    def __init__(self, model: ReadModel) -> None:
        super().__init__(nullcontext())
        self._model = model
        self._numbers: dict[int, int] = {}
        self._stored: dict[tuple[int, bytes], bytes] = {}  # without evictions

    def _number(self, caller: int) -> int:
        return self._numbers.setdefault(caller, len(self._numbers))

    def get(self, caller: int, key: bytes) -> bytes:
        return super().get(self._number(caller), key)

    def put(self, caller: int, key: bytes, data: bytes) -> None:
        super().put(self._number(caller), key, data)
        self._stored[caller, key] = data
        self._model.has_evicted = self.has_evicted

    def was_evicted(self, caller: int, key: bytes) -> bool:
        is_remembered = super().was_evicted(self._number(caller), key)
        if not is_remembered and self._stored.get((caller, key)) and not self.get(caller, key):
            self._model.lost_keys.add(key)
        return is_remembered


class Process(callers.Callers):
    """The callers of one client. `current` is the one that is running."""

    def __init__(self, profile: ClientProfile, rng: random.Random) -> None:
        super().__init__()
        self.loop = object()  # has no tasks, unlike a loop in which the simulator may be running
        self.model = ReadModel(bool(profile.cached_keys))
        self.shared = context_cache.SharedContexts(
            nullcontext(), profile.cached_keys or context_cache.KEYS_MAX
        )
        self.shared.archive = RepeatableArchive(self.model)
        self.shared.archive.set_budget(profile.context_bytes)
        self.authors: dict[str, Identity] = {}  # by the uid of a write
        self._kinds = profile.callers
        self._rng = rng
        self._idle: list[SimulatedCaller] = []  # threads
        self._sessions: dict[int, SimulatedCaller] = {}
        self._switch(self._new_caller(THREADS))

    def _new_caller(self, scope: str = "", session: Session | None = None) -> SimulatedCaller:
        number = self.model.now()
        if session is not None:
            session.memory.archive = self.shared.archive
        return SimulatedCaller(Identity(number, scope or number), session=session)

    def _switch(self, caller: SimulatedCaller) -> None:
        self.current, self._threads = caller, caller.thread_locals

    def _run(self, caller: SimulatedCaller, step: Callable[[], Any]) -> Steps[Any]:
        """Call `step` as this caller until it raises StopIteration, and yield its results."""
        variables = Context()
        while True:
            outer = self.current
            self._switch(caller)
            try:
                wanted = variables.run(step)
            except StopIteration as stop:
                return stop.value
            finally:
                self._switch(outer)
            yield wanted

    def as_any_caller(self, lane: Steps[None]) -> Steps[None]:
        """Run an action as one of the kinds of caller that this application has."""
        kind = self._rng.choice(self._kinds)
        if kind == "session":
            return self._run(self._session(), partial(next, lane))
        return self.as_request(lane) if kind == "request" else self._as_thread(lane)

    def as_same_caller(self, lane: Steps[None]) -> Steps[None]:
        """Run part of an action concurrently: in its request or session, or in another thread."""
        if self.current.identity.scope == THREADS:
            return self._as_thread(lane)
        return self._run(self.current, callers.in_request(partial(next, lane)))

    def _as_thread(self, lane: Steps[None]) -> Steps[None]:
        idle, rng = self._idle, self._rng
        if idle and rng.random() >= NEW_THREADS:
            thread = idle.pop(rng.randrange(len(idle)))
        else:
            thread = self._new_caller(THREADS)
        yield from self._run(thread, partial(next, lane))
        idle.append(thread)

    def as_request[R](self, steps: Steps[R]) -> Steps[R]:
        """Run steps in a new web request, as its streamed WSGI body or its ASGI coroutine."""
        results: list[R] = []

        @coroutine
        def body() -> Steps[None]:
            results.append((yield from steps))

        async def asgi(scope: Any, receive: Any, send: Any) -> None:
            await body()

        if is_asgi := self._rng.random() < 0.5:
            step = partial(per_request(asgi)({"type": "http"}, None, None).send, None)
        else:
            step = partial(next, iter(per_request(lambda environ, start: body())({}, None)))
        yield from self._run(request := self._new_caller(), step)
        request.has_ended = is_asgi  # the WSGI body is never closed
        return results[0]

    def _session(self) -> SimulatedCaller:
        number = self._rng.randrange(SESSIONS)
        caller = self._sessions.get(number)
        if caller is None or caller.session is None or len(caller.seen) > KEYS_MAX // 2:
            caller = self._new_caller(session=Session())
        elif self._rng.random() < RESTORED:
            last = caller
            caller = self._new_caller(session=Session.from_token(caller.session.to_token()))
            caller.seen = dict(last.seen)
            self.model.restore(last.identity, caller.identity)
        self._sessions[number] = caller
        return caller
