"""What Redis clients see when nodes fail or the network is partitioned."""

import pytest

import dynamo
from tests.support.gateway import until
from tests.support.lone_node import kill_all_but
from tests.support.redis_client import RedisClient, redis_listener

pytestmark = [pytest.mark.net, pytest.mark.thorough]


def test_without_a_quorum_only_an_always_available_gateway_serves():
    with dynamo.local(nodes=3, partitions=4) as ring:
        with ring.client(timeout=10, w="all") as kv:
            kv.bucket("redis0").put_many({"session": b"ada", "n": 1}).check()
        ring.wait_converged()
        kill_all_but(ring, "n1")
        with redis_listener(ring.url, timeout=1) as (port, _), RedisClient(port) as redis:
            for command in ("GET session", "INCR n", "DEL session", "MGET n session", "KEYS *"):
                assert redis(*command.split()).code == "UNAVAILABLE", command
        with (
            redis_listener(ring.url, always_available=True) as (port, _),
            RedisClient(port) as redis,
        ):
            commands = ["GET session", "EXPIRE session 100", "INCR n", "DEL session", "SET k v"]
            assert redis.pipeline(*map(str.split, commands)) == [b"ada", 1, 2, 1, "OK"]


def test_a_write_with_an_unknown_outcome_has_its_own_error():
    with dynamo.local(nodes=3, partitions=4, durability="memory") as ring:
        options = {"via": ring.url_of("n1").partition("//")[2], "r": 1, "w": "all", "timeout": 1}
        with redis_listener(ring.url, **options) as (port, _), RedisClient(port) as redis:
            until(lambda: redis("SET", "n", 1) == "OK")
            ring.pause("n3")
            error = redis("INCR", "n")
            ring.resume("n3")
        with ring.client(timeout=10, r="all") as kv:
            value = kv.bucket("redis0")["n"]
        assert (error.code, value) in {
            *(("MAYBEAPPLIED", b"2"), ("MAYBEAPPLIED", b"1"), ("UNAVAILABLE", b"1"))
        }
