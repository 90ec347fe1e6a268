"""The base of the callers that worker processes run. A caller makes one call at a time.

An *action* is a method that takes a key, makes a few calls on it, and records them. An action has
the same name in the Python client and in the gateways.
"""

import random
import time
from collections.abc import Callable, Iterable, Iterator
from itertools import count
from typing import Any

from msgspec import Struct

from tests.shared_keys.history import Call

PAUSE_S_MAX = 0.01  # without pauses, so many writes overlap that the rules exclude little

_value_numbers = count()


class Round(Struct):
    """The callers' task: each performs `steps` of the actions that it has, on new keys."""

    database: int  # of Redis, which names the bucket for the other callers
    keys: list[str]
    actions: list[str]
    steps: int
    uses_requests: bool = True  # otherwise a caller's reads count in its later actions

    @property
    def bucket(self) -> str:
        return f"redis{self.database}"


def as_texts(values: Iterable[str | bytes | None]) -> tuple[str, ...]:
    """Return the values except None. Those that Redis clients have written are bytes."""
    return tuple(x.decode() if isinstance(x, bytes) else x for x in values if x is not None)


class Caller:
    def __init__(self, process: str, number: int, round_: Round) -> None:
        self.round = round_
        self.calls: list[Call] = []
        self._process = process
        self._random = random.Random(f"{process} {number} {round_.keys}")
        self._action = ""
        self._start = 0.0

    def steps(self) -> Iterator[tuple[float, Callable[[str], Any], str]]:
        """Yield the seconds to pause, the action to perform next, and its key."""
        actions = [name for name in self.round.actions if hasattr(self, name)]
        for _ in range(self.round.steps if actions else 0):
            self._action = self._random.choice(actions)
            pause_s = self._random.uniform(0, PAUSE_S_MAX)
            yield pause_s, getattr(self, self._action), self._random.choice(self.round.keys)

    def new_value(self) -> str:
        return f"{self._process}.{next(_value_numbers)}"

    def begin(self) -> None:
        """Note that a call starts now."""
        self._start = time.monotonic()

    def record(self, key: str, **result: Any) -> None:
        """Record the call that began last, and has just returned."""
        origin = {"key": key, "action": self._action, "process": self._process}
        self.calls.append(Call(self._start, time.monotonic(), **origin, **result))
