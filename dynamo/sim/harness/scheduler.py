"""Deterministic interleaving of blocking functions, for `Ring.run`.

Each function has a thread, but only the thread that holds the "turn" runs. A function gives up the
turn when it waits for a call or for time to pass. The scheduler then advances virtual time until
some functions are ready, and picks one using the seed. The same seed therefore always produces the
same interleaving.

Threads are used because blocking code must be suspended in the middle of a call. Generators cannot
do that, and greenlets would add a C dependency. A thread switch costs about 50 us, and works with
debuggers, coverage and tracebacks.

The functions can share data without locks. Holding an application lock across a call can deadlock
the run, which is reported after `TURN_S_MAX`.
"""

from __future__ import annotations

import random
import sys
import threading
import traceback
from collections.abc import Callable, Sequence
from contextlib import suppress
from contextvars import copy_context
from typing import Any

TURN_S_MAX = 60.0
JOIN_S = 5.0


class ActorStopped(BaseException):
    """Raised inside a function to stop it after another function of the run has failed."""


class StuckTurn(RuntimeError):
    """A function is blocked on something outside the simulated ring."""


class Actor:
    """One function, its thread, and the condition that it is waiting for."""

    def __init__(self, scheduler: TurnScheduler, name: str, call: Callable[[], Any]) -> None:
        self.name = name
        self.ready: Callable[[], bool] = lambda: True
        self.done = False
        self.stopped = False
        self.result: Any = None
        self.error: BaseException | None = None
        self.turn_given = threading.Lock()
        self.turn_given.acquire()
        self._scheduler = scheduler
        self._call = call
        context = copy_context()
        self.thread = threading.Thread(target=context.run, args=(self._run,), daemon=True)
        self.thread.name = f"dynamo-{name}"

    def _run(self) -> None:
        self.turn_given.acquire()
        try:
            if not self.stopped:
                self.result = self._call()
        except ActorStopped:
            pass
        except BaseException as error:
            self.error = error
        self.done = True
        with suppress(RuntimeError):  # the run has been interrupted
            self._scheduler.turn_ended.release()

    def wait(self, ready: Callable[[], bool]) -> None:
        """Give up the turn until `ready()` is true."""
        if not self.stopped:
            self.ready = ready
            self._scheduler.turn_ended.release()
            self.turn_given.acquire()
        if self.stopped:
            raise ActorStopped


class TurnScheduler:
    """The scheduler for the functions of one `run`."""

    def __init__(self, rng: random.Random, turn: Callable[[], None]) -> None:
        self.turn_ended = threading.Lock()
        self.turn_ended.acquire()
        self.current: Actor | None = None
        self._rng = rng
        self._turn = turn  # advances the world to its next event
        self.actors: list[Actor] = []

    def run(self, calls: Sequence[tuple[str, Callable[[], Any]]]) -> list[Any]:
        """Run every call to completion. The first failure stops the others and is raised."""
        self.actors = [Actor(self, name, call) for name, call in calls]
        for actor in self.actors:
            actor.thread.start()
        try:
            while not all(actor.done for actor in self.actors):
                waiting = [a for a in self.actors if not a.done and a.ready()]
                if not waiting:
                    self._turn()
                    continue
                actor = waiting[self._rng.randrange(len(waiting))]
                self._give_turn(actor)
                if actor.error is not None:
                    actor.error.add_note(f"raised by {actor.name!r}, one of the functions of run()")
                    raise actor.error
        finally:
            self._stop()
        return [actor.result for actor in self.actors]

    def _give_turn(self, actor: Actor) -> None:
        self.current = actor
        actor.turn_given.release()
        if not self.turn_ended.acquire(timeout=TURN_S_MAX):
            raise StuckTurn(
                f"{actor.name!r} has not made a call for {TURN_S_MAX:g} s and is blocking the "
                "others. Functions passed to run() may only wait for calls on the ring and for "
                f"ring.advance(), not for their own locks or queues. It is blocked at:\n"
                f"{_where(actor)}"
            )
        self.current = None

    def _stop(self) -> None:
        """Stop the functions that are still running after a failure."""
        for actor in self.actors:
            actor.stopped = True
            if not actor.done and actor is not self.current:
                self.current = actor
                actor.turn_given.release()
                if not self.turn_ended.acquire(timeout=JOIN_S):
                    continue  # its cleanup is hanging; abandon the daemon thread
                self.current = None
        for actor in self.actors:
            if actor.done:
                actor.thread.join(JOIN_S)


def _where(actor: Actor) -> str:
    frame = sys._current_frames().get(actor.thread.ident or 0)
    return "".join(traceback.format_stack(frame, 5)) if frame is not None else "(nowhere)"
