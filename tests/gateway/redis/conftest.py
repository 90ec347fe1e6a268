"""A listener for each test, on the ring of the gateway's tests. Database 0 is the bucket `kv`."""

import pytest

from tests.support.redis_client import RedisClient, redis_listener


@pytest.fixture
def listening(ring, kv):
    buckets = {0: kv.name, 1: f"{kv.name}/1"}
    with redis_listener(ring.url, buckets, w="all") as started:
        yield started


@pytest.fixture
def redis(listening):
    with RedisClient(listening.port) as client:
        yield client
