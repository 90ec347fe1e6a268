"""What a session asks its connection to do with a command on keys."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Sequence
from enum import Enum, auto
from typing import NamedTuple

from dynamo.frontends.gateway.redis.database import Database
from dynamo.frontends.gateway.redis.replies import Reply, ReplyError

ScopedKey = tuple[int, bytes] | None  # a database's number and a key. None stands for all keys


class Sharing(Enum):
    """What a command can share with its neighbours on the same key."""

    NONE = auto()
    GET = auto()
    WRITE = auto()


class RingCall(NamedTuple):
    """A command or a transaction. `run` takes the database or a `SharedRead`, and `arguments`."""

    run: Callable[..., Awaitable[Reply]]
    database: Database
    requests: Sequence[list[bytes]]
    keys: Sequence[ScopedKey]
    writes: bool
    sharing: Sharing
    arguments: Sequence[bytes] = ()
    reserves_memory: bool = False  # whether it needs a `Reservation`
    is_transaction: bool = False

    @property
    def timeout_ms(self) -> int:
        return self.database.view._calls.options.timeout_ms


class Rejection(NamedTuple):
    """A command that is not run, and the keys that it would have used."""

    error: ReplyError
    keys: Sequence[ScopedKey]
