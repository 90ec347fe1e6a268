"""Commands on one key of one connection: what they share, and which of them fail together."""

import asyncio
import fcntl
import termios
import threading

import pytest

import dynamo
from dynamo.frontends.gateway import limits
from dynamo.frontends.gateway.redis.database import Database
from dynamo.frontends.gateway.redis.output import CHUNK_BYTES
from tests.frontends.gateway.redis.fake_listener import fake as fake
from tests.frontends.gateway.redis.fake_listener import listening as listening
from tests.support.servers.redis_client import RedisClient, redis_listener, request
from tests.support.waiting import until

pytestmark = [pytest.mark.net, pytest.mark.thorough]


def run(redis, *commands):
    """Send a pipeline, and return its replies, with only the codes of errors."""
    return [getattr(x, "code", x) for x in redis.pipeline(*map(str.split, commands))]


def deliver(redis, *commands):
    """Send a pipeline, and wait until the gateway's side of the connection has received it."""
    redis.send(b"".join(request(*command) for command in commands))
    until(lambda: not any(fcntl.ioctl(redis.socket, termios.TIOCOUTQ, bytes(4))))


def operations(fake):
    return [call.op for call in fake.calls]


# --- sharing --------------------------------------------------------------------------------------


def test_consecutive_reads_share_a_get(redis, fake):
    reads = ["GET k", "STRLEN k", "TTL k", "EXISTS k"] * 20
    replies = run(redis, *reads, "SET k ab", *reads)
    assert replies == [*[None, 0, -2, 0] * 20, "OK", *[b"ab", 2, -1, 1] * 20]
    assert operations(fake) == ["get", "put", "get"]


def test_increments_and_expiries_share_a_write_and_fail_singly(redis, fake):
    commands = ["INCR n", "EXPIRE n 100", f"INCRBY n {2**63 - 1}", "DECRBY n x", "INCRBY n 5"]
    assert run(redis, *commands, "INCRBYFLOAT n .5", "INCR n") == [
        *(1, 1, "ERR", "ERR", 6, b"6.5", "ERR")
    ]
    assert operations(fake) == ["get", "put"]


def test_commands_share_nothing_across_databases(redis):
    commands = ["INCR n", "SELECT 1", "INCR n", "INCR n", "GET n", "SELECT 0", "GET n"]
    assert run(redis, *commands) == [1, "OK", 1, 2, b"2", "OK", b"1"]


@pytest.fixture
def first_read(monkeypatch):
    """Delay the result of the first get. Returns the keys that were read, and the event."""
    keys, released, original = [], threading.Event(), Database.get

    async def get(self, key):
        keys.append(key)
        is_first, item = len(keys) == 1, await original(self, key)
        while is_first and not released.is_set():
            await asyncio.sleep(0.005)
        return item

    monkeypatch.setattr(Database, "get", get)
    yield keys, released
    released.set()


def test_a_read_does_not_share_a_get_that_began_before_it_was_sent(redis, listening, first_read):
    keys, released = first_read
    redis.send(request("GET", "k"))
    until(lambda: keys)
    with RedisClient(listening.port) as other:
        assert other("SET", "k", 1) == "OK"
    redis.send(request("GET", "k"))
    until(lambda: listening.gateway.worker.requests.used == 2)
    released.set()
    assert [redis.read(), redis.read()] == [None, b"1"]


def test_reads_of_several_keys_overlap_and_a_write_waits_for_all(redis, fake, first_read):
    keys, released = first_read
    redis.send(b"MGET k a\r\nMGET k b\r\nSET k 1\r\n")
    until(lambda: b"b" in keys)
    assert "put" not in operations(fake)
    released.set()
    assert [redis.read() for _ in range(3)] == [[None, None], [None, None], "OK"]


def test_all_increments_of_a_shared_write_report_its_unknown_outcome(redis, fake):
    fake.time_out("n", applied=True, op="put")
    replies = run(redis, "INCR n", "INCR n", "GET n", "INCR n")
    assert replies == ["MAYBEAPPLIED", "MAYBEAPPLIED", "UNAVAILABLE", "UNAVAILABLE"]
    assert redis("GET", "n") == b"2"


# --- failing together -----------------------------------------------------------------------------


@pytest.mark.parametrize(
    "refused",
    [
        ("SET", "n", 0, "NX", "EX", 300),
        ("APPEND", "n", 0),
        ("EVALSHA", "0" * 40, 1, "n"),
        ("RENAME", "old", "n"),
        ("SET", "n", bytes(5 << 20)),
        ("SET", "n", bytes(limits.BODY_BYTES_MAX)),
    ],
    ids=lambda command: f"{command[0]}-{len(request(*command))}",
)
def test_commands_queued_for_the_key_of_a_refused_one_are_not_run(redis, refused, slow_key):
    increments = [("INCR", "n")] * 2 * limits.SHARING_PIPELINE_MAX
    commands = [("SET", "slow", 1), ("INCR", "n"), refused, *increments, ("INCR", "other")]
    deliver(redis, *commands)
    slow_key.set()
    _, first, *failed, last = [redis.read() for _ in commands]
    assert (first, {error.code for error in failed}, last) == (1, {"UNSUPPORTED"}, 1)
    assert redis("INCR", "n") == 2  # it was sent after the error


def test_a_command_that_waits_in_the_socket_when_the_error_is_sent_is_not_run(
    listening, redis, slow_key
):
    # These fill the pipeline and the input buffer, so that the gateway stops reading.
    filler = [("PING",)] * limits.PIPELINE_MAX + [("ECHO", bytes(CHUNK_BYTES))]
    commands = [("SET", "slow", 1), ("SETNX", "n", 0), *filler]
    deliver(redis, *commands)
    with RedisClient(listening.port) as other:
        assert other("PING") == "PONG"
    deliver(redis, ("INCR", "n"))
    slow_key.set()
    for _ in commands:
        redis.read()
    assert (redis.read().code, redis("INCR", "n")) == ("UNSUPPORTED", 1)


def test_a_command_that_began_to_arrive_before_the_error_is_not_run(redis):
    redis.send(request("SETNX", "n", 0) + request("INCR", "n")[:9])
    assert redis.read().code == "UNSUPPORTED"
    redis.send(request("INCR", "n")[9:] + request("INCR", "n"))
    assert (redis.read().code, redis.read()) == ("UNSUPPORTED", 1)


def test_a_failure_spreads_to_the_other_keys_of_a_write_but_not_to_other_databases(redis):
    replies = run(redis, "SETNX a 0", "MSET a 1 b 1", "INCR b", "SELECT 1", "INCR a")
    assert replies == ["UNSUPPORTED", "UNSUPPORTED", "UNSUPPORTED", "OK", 1]


def test_an_error_that_redis_has_too_fails_no_other_command(redis):
    assert run(redis, "SET n 0 EX 0", "INCR n", "SET n", "INCR n") == ["ERR", 1, "ERR", 2]


def test_a_failure_of_the_ring_fails_all_queued_commands_on_its_key(redis, fake):
    fake.fail("n", dynamo.QuorumUnavailable)
    assert {*run(redis, "SET n 0 EX 100", *["INCR n"] * 600)} == {"UNAVAILABLE"}
    assert redis("INCR", "n") == 1


@pytest.mark.parametrize("refused", ["WATCH other", "SETNX n 0"])
def test_a_transaction_that_began_to_arrive_before_the_error_is_not_run(redis, refused):
    assert run(redis, refused, "MULTI", "INCR n") == ["UNSUPPORTED", "OK", "QUEUED"]
    (reply,) = redis("EXEC")
    assert getattr(reply, "code", reply) == "UNSUPPORTED"
    assert run(redis, "MULTI", "INCR n", "EXEC")[-1] == [1]


def test_an_oversized_mset_in_a_transaction_fails_the_commands_on_all_its_keys(redis, monkeypatch):
    monkeypatch.setattr(limits, "BODY_BYTES_MAX", 1_000)
    replies = run(redis, "MULTI", f"MSET a 0 n 0 b {'x' * 1_000}", "EXEC", "INCR n")
    assert replies == ["OK", "UNSUPPORTED", "EXECABORT", "UNSUPPORTED"]


# --- memory ---------------------------------------------------------------------------------------


def test_large_reads_pause_while_their_replies_wait_for_earlier_ones(fake, monkeypatch):
    monkeypatch.setattr(limits, "BUFFERED_BYTES_MAX", 8 << 20)
    monkeypatch.setattr(limits, "OUTPUT_BYTES_MAX", 1 << 20)
    monkeypatch.setattr(limits, "BODY_BYTES_MAX", 1 << 20)
    value, keys = bytes(limits.SMALL_REPLY_BYTES_MAX + 1), "abcd"
    with redis_listener(fake) as listening, RedisClient(listening.port) as redis:
        assert redis.pipeline(*[("SET", key, value) for key in keys]) == ["OK"] * 4
        replies = redis.pipeline(*[("GET", key) for key in keys for _ in range(60)])
    assert replies.count(value) == 240
