"""A Redis listener on a fake client, which replaces this directory's `listening` fixture."""

import pytest

from dynamo.testing import FakeAsyncClient
from tests.support.servers.redis_client import redis_listener


@pytest.fixture
def fake():
    return FakeAsyncClient(bucket="redis0")


@pytest.fixture
def listening(fake):
    with redis_listener(fake, allows_nx=False) as started:
        yield started
