"""MULTI and EXEC, in the two forms that need no atomicity across keys.

Any commands on one key are applied with one conditional write, like INCR. On several keys, plain
SETs with their expiries, or only DELs, are applied with one write for each key, like MSET.

The commands run against a `Draft`, which gives their replies and the final state of each key.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from typing import Any

from dynamo.frontends.gateway import limits
from dynamo.frontends.gateway.redis import commands, refusals
from dynamo.frontends.gateway.redis.calls import RingCall, ScopedKey, Sharing
from dynamo.frontends.gateway.redis.commands import COMMANDS, EXPIRES, SET_FLAGS, Outcome
from dynamo.frontends.gateway.redis.database import NEVER, Database, Item
from dynamo.frontends.gateway.redis.memory import Reservation
from dynamo.frontends.gateway.redis.parser import request_size
from dynamo.frontends.gateway.redis.replies import OK, Reply, ReplyError, refused
from dynamo.frontends.gateway.redis.stores import Draft

SETS = {b"set", b"setex", b"psetex", b"mset"}
DELETES = {b"del", b"unlink"}
EXPIRY_CHANGES = {*EXPIRES, b"persist", b"getex"}


class Transaction:
    """The commands since MULTI, on the database with this number."""

    def __init__(self, number: int) -> None:
        self._number = number
        self._requests: list[list[bytes]] = []
        self._keys: dict[bytes, None] = {}
        self._is_setting = True  # whether it has only plain SETs, and expiries of their keys
        self._is_deleting = True  # whether it has only DELs
        self.has_unknown_keys = False  # whether it has a request that was too large to parse
        self.size = 0  # of its memory
        self.refused_s = 0  # how long ago it was refused
        self.error: ReplyError | None = None  # which makes EXEC discard it

    @property
    def is_refused(self) -> bool:
        return self.error is not None and self.error.is_refusal

    @property
    def keys(self) -> list[ScopedKey]:
        """The keys that its commands use. Beyond the limit on its size, that can be any key."""
        if self.has_unknown_keys or self.size > limits.BODY_BYTES_MAX:
            return [None]
        return [(self._number, key) for key in self._keys]

    def add(self, request: list[bytes]) -> None:
        """Queue a valid command on keys. Raises if the result would have neither form."""
        name, keys = request[0].lower(), commands.keys_of(request)
        self._is_setting &= self._is_plain_set(name, request)
        self._is_deleting &= name in DELETES
        self._requests.append(request)
        self.add_keys(request)
        if self.size > limits.BODY_BYTES_MAX:
            limit = limits.BODY_BYTES_MAX
            raise refused(f"the transaction is larger than the limit of {limit:,} bytes")
        if self._is_setting or self._is_deleting:
            return
        if not keys or len(self._keys) > 1:
            raise refusals.across_keys()
        if len(self._requests) > limits.TRANSACTION_COMMANDS_MAX:
            limit = limits.TRANSACTION_COMMANDS_MAX
            raise refused(f"a transaction on one key can have at most {limit:,} commands")

    def add_keys(self, request: list[bytes]) -> None:
        """Record the keys of a command, even of one that is not queued."""
        if self.size <= limits.BODY_BYTES_MAX:
            self.size += request_size(request)
            self._keys.update(dict.fromkeys(commands.keys_of(request)))

    def _is_plain_set(self, name: bytes, request: list[bytes]) -> bool:
        if name in EXPIRES:
            return len(request) == 3 and request[1] in self._keys
        has_flags = name == b"set" and not SET_FLAGS.isdisjoint(map(bytes.upper, request[3:]))
        return name in SETS and not has_flags

    def call(self, database: Database) -> RingCall | None:
        """Return the call that applies it, or None if it is empty."""
        if not self._requests:
            return None
        run: Callable[[Database], Coroutine[Any, Any, Reply]] = self._update
        writes = any(COMMANDS[request[0].lower()].writes for request in self._requests)
        sharing = Sharing.NONE
        if self._is_setting or self._is_deleting:
            run = self._set if self._is_setting else self._delete
        elif not writes:
            run = self._read
        elif all(COMMANDS[x[0].lower()].sharing_of(x) is Sharing.WRITE for x in self._requests):
            sharing = Sharing.WRITE
        return RingCall(
            run,
            database,
            self._requests,
            self.keys,
            writes,
            sharing,
            reserves_memory=True,
            is_transaction=True,
        )

    # --- applying it ----------------------------------------------------------------------------

    async def _replies(self, draft: Draft, memory: Reservation) -> list[Reply]:
        """Run the commands. As in Redis, one that fails does not stop the others."""
        replies: list[Reply] = []
        size = 0
        for name, *arguments in self._requests:
            try:
                reply = await COMMANDS[name.lower()].run(draft, *arguments)
            except ReplyError as error:
                if error.code not in ("ERR", "WRONGTYPE"):
                    raise
                reply = error.with_traceback(None)  # its frames would keep the draft in memory
            strings = reply if isinstance(reply, list) else [reply]
            size += sum(len(string) for string in strings if isinstance(string, bytes))
            memory.grow_to(size, "read the key fewer times")
            replies.append(reply)
        return replies

    async def _read(self, database: Database) -> Reply:
        (key,) = self._keys
        draft = Draft(database, {key: await database.get(key)})
        return await self._replies(draft, Reservation.current())

    async def _update(self, database: Database) -> Reply:
        (key,) = self._keys
        names, memory = {request[0].lower() for request in self._requests}, Reservation.current()

        def change(item: Item | None) -> Outcome:
            draft = Draft(database, {key: item})
            with memory.as_current():  # this runs in a task of the database
                return _result(self._replies(draft, memory)), draft.items[key]

        is_exclusive = any(COMMANDS[name].writes for name in names - EXPIRY_CHANGES)
        deletes = not names.isdisjoint({*DELETES, b"getdel"})
        return await database.update(key, change, is_exclusive, deletes)

    async def _set(self, database: Database) -> Reply:
        draft = Draft(database, {})
        replies = await self._replies(draft, Reservation.current())
        for reply in replies:
            if isinstance(reply, ReplyError):  # an expiry can be missing, or have another target
                if len(self._keys) == 1 and len(replies) <= limits.TRANSACTION_COMMANDS_MAX:
                    return await self._update(database)
                raise refused(f"nothing was written, because a command is invalid: {reply}")

        async def write(key: bytes) -> Outcome:
            item = draft.items[key]
            await (commands.delete(database, key) if item is None else database.set(key, item))
            return OK, None

        values = {key: item.payload if item else b"" for key, item in draft.items.items()}
        await commands.for_each(database, self._keys, write, writes=True, values=values)
        return replies

    async def _delete(self, database: Database) -> Reply:
        counts = await commands.delete_each(database, self._keys)
        deleted = {key: Item(b"", NEVER) for key, count in counts.items() if count}
        return await self._replies(Draft(database, deleted), Reservation.current())


def _result(coroutine: Coroutine[Any, Any, list[Reply]]) -> list[Reply]:
    """Run a coroutine that never waits."""
    try:
        coroutine.send(None)
    except StopIteration as stop:
        replies: list[Reply] = stop.value
        return replies
    raise AssertionError("a command on one key of a draft has waited")
