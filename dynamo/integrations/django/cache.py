"""A Django cache backend: "BACKEND": "dynamo.integrations.django.cache.DynamoCache"."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

from asgiref.sync import sync_to_async
from django.conf import settings
from django.core.cache.backends.base import DEFAULT_TIMEOUT, BaseCache

from dynamo.client.encoding.pickling import decode, encode
from dynamo.integrations.cache import Cache, Ttl
from dynamo.integrations.connections import Store

Version = int | None


class DynamoCache(BaseCache):
    """Stores pickled values at LOCATION, a URL or a directory. The default is DYNAMO_URL."""

    def __init__(self, location: Store, params: dict[str, Any]) -> None:
        super().__init__(params)
        self._cache = Cache(location or getattr(settings, "DYNAMO_URL", None), "django:")

    def _key(self, key: str, version: Version) -> str:
        return str(self.make_and_validate_key(key, version))

    def get_backend_timeout(self, timeout: Ttl = DEFAULT_TIMEOUT) -> Ttl:
        seconds = self.default_timeout if timeout is DEFAULT_TIMEOUT else timeout
        return None if seconds is None else float(seconds)

    def get(self, key: str, default: Any = None, version: Version = None) -> Any:
        data = self._cache.get(self._key(key, version))
        return default if data is None else decode(data)

    def has_key(self, key: str, version: Version = None) -> bool:
        return self._cache.has(self._key(key, version))

    def set(
        self, key: str, value: Any, timeout: Ttl = DEFAULT_TIMEOUT, version: Version = None
    ) -> None:
        self._cache.set(self._key(key, version), encode(value), self.get_backend_timeout(timeout))

    def add(
        self, key: str, value: Any, timeout: Ttl = DEFAULT_TIMEOUT, version: Version = None
    ) -> bool:
        ttl = self.get_backend_timeout(timeout)
        return self._cache.add(self._key(key, version), encode(value), ttl)

    def touch(self, key: str, timeout: Ttl = DEFAULT_TIMEOUT, version: Version = None) -> bool:
        return self._cache.touch(self._key(key, version), self.get_backend_timeout(timeout))

    def delete(self, key: str, version: Version = None) -> bool:
        return self._cache.delete(self._key(key, version))

    def incr(self, key: str, delta: int = 1, version: Version = None) -> Any:
        def incremented(data: bytes | None) -> bytes:
            if data is None:
                raise ValueError(f"Key {key!r} not found")
            return encode(decode(data) + delta)

        return decode(self._cache.update(self._key(key, version), incremented))

    def get_many(self, keys: Iterable[str], version: Version = None) -> dict[str, Any]:
        names = {self._key(key, version): key for key in keys}
        return {names[key]: decode(data) for key, data in self._cache.get_many(names).items()}

    def set_many(
        self, data: Mapping[str, Any], timeout: Ttl = DEFAULT_TIMEOUT, version: Version = None
    ) -> list[str]:
        items = {self._key(key, version): encode(value) for key, value in data.items()}
        self._cache.set_many(items, self.get_backend_timeout(timeout))
        return []

    def delete_many(self, keys: Iterable[str], version: Version = None) -> None:
        self._cache.delete_many([self._key(key, version) for key in keys])

    def clear(self) -> None:
        self._cache.clear()

    # The inherited `aincr` is not atomic, and the inherited batches send one key at a time.

    async def aincr(self, key: str, delta: int = 1, version: Version = None) -> Any:
        return await sync_to_async(self.incr)(key, delta, version)

    async def aget_many(self, keys: Iterable[str], version: Version = None) -> dict[str, Any]:
        return await sync_to_async(self.get_many)(keys, version)

    async def aset_many(
        self, data: Mapping[str, Any], timeout: Ttl = DEFAULT_TIMEOUT, version: Version = None
    ) -> list[str]:
        return await sync_to_async(self.set_many)(data, timeout, version)

    async def adelete_many(self, keys: Iterable[str], version: Version = None) -> None:
        await sync_to_async(self.delete_many)(keys, version)
