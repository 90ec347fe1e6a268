"""A listener for each test, on the ring of the gateway's tests. Database 0 is the bucket `kv`."""

import asyncio
import threading

import pytest

from dynamo.frontends.gateway.redis.database import Database
from tests.support.servers.redis_client import RedisClient, redis_listener


@pytest.fixture
def listening(ring, kv):
    buckets = {0: kv.name, 1: f"{kv.name}/1"}
    with redis_listener(ring.url, buckets, w="all") as started:
        yield started


@pytest.fixture
def redis(listening):
    with RedisClient(listening.port) as client:
        yield client


@pytest.fixture
def slow_key(monkeypatch):
    """Hold up writes of the key `slow` until the returned event is set."""
    released, original = threading.Event(), Database.set

    async def set_later(self, key, item):
        while key == b"slow" and not released.is_set():
            await asyncio.sleep(0.005)
        await original(self, key, item)

    monkeypatch.setattr(Database, "set", set_later)
    yield released
    released.set()
