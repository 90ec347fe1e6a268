"""With its default settings, redis-py sends a whole pipeline again after some errors."""

import asyncio
from contextlib import suppress

import pytest

from dynamo.frontends.gateway import limits
from dynamo.frontends.gateway.redis.refusals import REASONS
from tests.support.servers.redis_client import RedisClient

pytestmark = [pytest.mark.thorough, pytest.mark.net]

redis_py = pytest.importorskip("redis", reason="needs the test-thorough extra")
OPTIONS = {"host": "127.0.0.1", "socket_timeout": 60}
DJANGO_REDIS_INCR = ("EVAL", "return redis.call('INCRBY', KEYS[1], ARGV[1])", 1, "other", 1)
REFUSED = [
    DJANGO_REDIS_INCR,
    ("EVAL", "return 1", 0),
    ("NOSUCH",),
    ("CONFIG", "SET", "save", ""),
    ("SET", "other", 1, "NX"),
    ("SET", "other", bytes(limits.BODY_BYTES_MAX)),
    *((name.decode(), "other", 0) for name in REASONS),
]


def pipelines(client):
    """Yield pipelines that have one increment of `n`, and a refused command before or after it."""
    for command in REFUSED:
        for transaction in False, True:
            yield client.pipeline(transaction).incr("n").execute_command(*command)
            yield client.pipeline(transaction).execute_command(*command).incr("n")


@pytest.mark.parametrize("protocol", [2, 3])
def test_no_refusal_repeats_a_write(port, redis, protocol):
    with redis_py.Redis(port=port, protocol=protocol, **OPTIONS) as client:
        for pipeline in pipelines(client):
            with suppress(redis_py.ResponseError):
                pipeline.execute()
            assert redis("GETDEL", "n") in (None, b"1")


def test_no_refusal_repeats_a_write_in_asyncio(port, redis):
    async def run():
        async with redis_py.asyncio.Redis(port=port, **OPTIONS) as client:
            for pipeline in pipelines(client):
                with suppress(redis_py.ResponseError):
                    await pipeline.execute()
                assert redis("GETDEL", "n") in (None, b"1")

    asyncio.run(run())


@pytest.mark.parametrize("length", [limits.PIPELINE_MAX, limits.SHARING_PIPELINE_MAX, 1000])
def test_a_long_pipeline_is_not_repeated(port, redis, length):
    with redis_py.Redis(port=port, **OPTIONS) as client:
        pipeline = client.pipeline(transaction=False)
        for _ in range(length):
            pipeline.incr("n")
        with pytest.raises(redis_py.ResponseError, match="UNSUPPORTED"):
            pipeline.execute_command(*DJANGO_REDIS_INCR).execute()
    assert redis("GET", "n") == b"%d" % length


def test_the_rest_of_a_pipeline_does_not_run_after_an_error_that_is_retried(port):
    with RedisClient(port) as client:
        assert client(*DJANGO_REDIS_INCR).code == "NOAUTH"
        assert client.is_closed()
