"""What commands read and write: a `Database`, or one of two substitutes for it."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Protocol

from dynamo.frontends.gateway import limits
from dynamo.frontends.gateway.pacing import Pacer
from dynamo.frontends.gateway.redis.database import Change, Database, Item, wall_ms
from dynamo.frontends.gateway.redis.replies import Reply


class Reader(Protocol):
    async def get(self, key: bytes) -> Item | None: ...

    def pacer(self, *, reads: bool, writes: bool) -> Pacer: ...


class Store(Reader, Protocol):
    """The methods of `Database` that the commands on keys use."""

    async def set(self, key: bytes, item: Item) -> None: ...

    async def update(
        self, key: bytes, change: Change, is_exclusive: bool = False, deletes: bool = False
    ) -> Reply: ...

    def check_nx(self) -> None: ...


class SharedRead:
    """Serves several reads of one key with one get.

    A large value is read again each time, so that its replies do not all take memory at once.
    """

    def __init__(self, database: Database) -> None:
        self._database = database
        self._items: dict[bytes, Item | None] = {}

    async def get(self, key: bytes) -> Item | None:
        if key in self._items:
            return self._items[key]
        item = await self._database.get(key)
        if item is None or len(item.payload) <= limits.SMALL_REPLY_BYTES_MAX:
            self._items[key] = item
        return item

    def pacer(self, *, reads: bool, writes: bool) -> Pacer:
        return self._database.pacer(reads=reads, writes=writes)


class Draft:
    """The keys of a transaction in memory, before they are written. Its methods never wait."""

    def __init__(self, database: Database, items: Mapping[bytes, Item | None]) -> None:
        self._database = database
        self.items = dict(items)

    async def get(self, key: bytes) -> Item | None:
        return self.items.get(key)

    async def set(self, key: bytes, item: Item) -> None:
        self.items[key] = None if 0 < item.expiry.expires_ms <= wall_ms() else item

    async def update(
        self, key: bytes, change: Change, is_exclusive: bool = False, deletes: bool = False
    ) -> Reply:
        reply, self.items[key] = change(self.items.get(key))
        return reply

    def check_nx(self) -> None:
        self._database.check_nx()

    def pacer(self, *, reads: bool, writes: bool) -> Pacer:
        return self._database.pacer(reads=reads, writes=writes)
