"""The writes, refusals and failures of MULTI. `test_against_redis` compares its replies."""

from concurrent.futures import ThreadPoolExecutor

import pytest

import dynamo
from dynamo.frontends.gateway import limits
from dynamo.frontends.gateway.redis.database import Database
from tests.frontends.gateway.redis.fake_listener import fake as fake
from tests.frontends.gateway.redis.fake_listener import listening as listening
from tests.support.servers.redis_client import RedisClient, redis_listener

pytestmark = [pytest.mark.net, pytest.mark.thorough]


def codes(reply):
    return [*map(codes, reply)] if isinstance(reply, list) else getattr(reply, "code", reply)


def run(redis, *commands):
    """Send a pipeline, and return its replies, with only the codes of errors."""
    return codes(redis.pipeline(*map(str.split, commands)))


def transact(redis, *commands):
    return run(redis, "MULTI", *commands, "EXEC")[-1]


def writes(fake):
    return sorted((call.op, call.key) for call in fake.calls if call.op != "get")


def test_commands_on_one_key_are_one_write_and_fail_singly(redis, fake):
    commands = ["INCR n", "EXPIRE n 100", "INCRBY n x", "INCRBY n 2", "GET n", "TTL n"]
    assert transact(redis, *commands) == [1, 1, "ERR", 3, b"3", 100]
    assert writes(fake) == [("put", "n")]


def test_reads_of_one_key_are_one_get(redis, fake):
    assert transact(redis, "TTL k", "GET k") == [-2, None]
    assert [call.op for call in fake.calls] == ["get"]


def test_sets_on_several_keys_are_written_once_each_with_their_expiries(redis, fake):
    commands = ["MSET a 1 b 2", "EXPIRE a 100", "SETEX c 200 3", "SET b 4 EX 300"]
    assert transact(redis, *commands) == ["OK", 1, "OK", "OK"]
    assert writes(fake) == [("put", "a"), ("put", "b"), ("put", "c")]
    assert redis("MGET", "a", "b", "c") == [b"1", b"4", b"3"]
    assert min(redis("EXPIRETIME", key) for key in "abc") > 0


def test_deletes_count_each_key_once(redis):
    assert redis("MSET", "a", 1, "b", 2) == "OK"
    assert transact(redis, "DEL a none", "UNLINK a b") == [1, 1]
    assert redis("EXISTS", "a", "b") == 0


@pytest.mark.parametrize(
    "commands",
    [
        ("DECRBY a 5", "INCRBY b 5"),
        ("SET a 1", "DEL b"),
        ("SET a 1", "EXPIRE b 100"),
        ("SET a 1", "SET b 1 XX"),
        ("MSET a 1 b 1", "EXPIRE a 100 NX"),
        ("GET a", "GET b"),
        ("SET a 1", "FLUSHDB"),
        ("SET a 1", "SELECT 1"),
        ("SET a 1", "WATCH a"),
        ("SET a 1", "HSET a field 1"),
        ("SET a 1", "SETNX a 1"),
    ],
    ids=" ".join,
)
def test_other_transactions_are_refused_while_they_are_queued(redis, fake, commands):
    replies = run(redis, "MULTI", *commands, "SET a 2", "EXEC", "INCR a")
    assert replies == ["OK", "QUEUED", "UNSUPPORTED", "UNSUPPORTED", "EXECABORT", "UNSUPPORTED"]
    assert fake.calls == []
    assert redis("INCR", "a") == 1
    assert writes(fake) == [("put", "a")]


@pytest.mark.parametrize(
    "invalid", [("EXPIRE", "a", "x"), ("SETEX", "c", 0, 1), ("SET", "c", bytes(4 << 20))], ids=len
)
def test_one_invalid_command_refuses_a_transaction_on_several_keys(redis, fake, invalid):
    replies = redis.pipeline(["MULTI"], ["MSET", "a", 1, "b", 2], invalid, ["EXEC"])
    assert codes(replies[-1]) == ["UNSUPPORTED"] * 2
    assert writes(fake) == []


def test_a_transaction_that_is_queued_behind_a_watch_is_not_run(redis, fake):
    replies = run(redis, "WATCH other", "MULTI", "SET k 1", "EXEC")
    assert replies == ["UNSUPPORTED", "OK", "QUEUED", ["UNSUPPORTED"]]
    assert writes(fake) == []
    assert transact(redis, "SET k 1") == ["OK"]


@pytest.mark.parametrize("end", ["DISCARD", "RESET"])
def test_a_discarded_transaction_writes_nothing(redis, end):
    assert run(redis, "MULTI", "SET k 5", end, "EXEC", "INCR k")[-2:] == ["ERR", 1]


@pytest.mark.parametrize(
    ("commands", "code"),
    [
        (("SET a 2", "SET b 2"), "MAYBEAPPLIED"),
        (("DEL a", "DEL b"), "MAYBEAPPLIED"),
        (("INCR b", "EXPIRE b 100"), "UNAVAILABLE"),
    ],
)
def test_a_failure_is_the_reply_of_every_command(redis, fake, commands, code):
    assert redis("MSET", "a", 1, "b", 1) == "OK"
    fake.fail("b", dynamo.QuorumUnavailable)
    assert transact(redis, *commands) == [code] * 2
    assert redis("GET", "b") == b"1"


def test_a_transaction_with_an_unknown_outcome_is_not_repeated(redis, fake):
    fake.time_out("n", applied=True, op="put")
    assert transact(redis, "INCR n", "TTL n") == ["MAYBEAPPLIED"] * 2
    assert redis("GET", "n") == b"1"


@pytest.mark.parametrize(
    ("commands", "is_exclusive", "deletes"),
    [
        (("GET k", "EXPIRE k 100"), False, False),
        (("GET k", "SET k 1"), True, False),
        (("GET k", "DEL k"), True, True),
    ],
)
def test_a_transaction_has_the_guarantees_of_its_commands(
    redis, monkeypatch, commands, is_exclusive, deletes
):
    options, original = [], Database.update

    async def update(self, key, change, *arguments):
        options.append(arguments)
        return await original(self, key, change, *arguments)

    monkeypatch.setattr(Database, "update", update)
    transact(redis, *commands)
    assert options == [(is_exclusive, deletes)]


def test_the_size_of_a_transaction_is_limited(redis, fake, monkeypatch):
    monkeypatch.setattr(limits, "TRANSACTION_COMMANDS_MAX", 3)
    monkeypatch.setattr(limits, "BODY_BYTES_MAX", 2_000)
    assert transact(redis, *["INCR n"] * 4) == "EXECABORT"
    assert transact(redis, *[f"SET k{number} 1" for number in range(20)]) == "EXECABORT"
    assert transact(redis, "SET a 1", f"SET b {'x' * 2_000}") == "EXECABORT"
    assert writes(fake) == []
    assert transact(redis, *["INCR n"] * 3) == [1, 2, 3]


def test_an_abandoned_refused_transaction_closes_its_connection(redis, listening, monkeypatch):
    monkeypatch.setattr(limits, "REFUSED_TRANSACTION_S_MAX", 0)
    with RedisClient(listening.port) as accepted:
        assert run(accepted, "MULTI", "INCR n") == ["OK", "QUEUED"]
        assert run(redis, "MULTI", "HGET k field") == ["OK", "UNSUPPORTED"]
        assert redis.is_closed()
        assert accepted("EXEC") == [1]


def test_concurrent_transactions_through_two_gateways_are_not_interleaved(ring, kv):
    def increment(port):
        with RedisClient(port) as redis:
            return [transact(redis, "INCR n", "INCR n", "GET n") for _ in range(8)]

    with (
        redis_listener(ring.url, {0: kv.name}) as first,
        redis_listener(ring.url, {0: kv.name}) as second,
        ThreadPoolExecutor(4) as pool,
    ):
        results = [x for each in pool.map(increment, [first.port, second.port] * 2) for x in each]
    assert sorted(results) == [[n, n + 1, b"%d" % (n + 1)] for n in range(1, 64, 2)]
