"""Pipelines, refusals, authentication, limits and the graceful stop."""

import socket
import struct
import threading
from contextlib import suppress
from hashlib import sha256

import pytest

from dynamo.client.deadlines import now_ms
from dynamo.frontends.gateway import limits
from dynamo.frontends.gateway.redis import connection
from dynamo.frontends.gateway.redis.commands import COMMANDS
from dynamo.frontends.gateway.redis.refusals import REASONS
from tests.support.servers.redis_client import RedisClient, redis_listener, request
from tests.support.waiting import until

pytestmark = [pytest.mark.net, pytest.mark.thorough]

TOKEN = "t" * 32


@pytest.fixture
def protected(ring, kv):
    tokens = {sha256(TOKEN.encode()).digest(): ""}
    with redis_listener(ring.url, {0: kv.name}, tokens=tokens, w="all") as started:
        yield started


# --- pipelines ------------------------------------------------------------------------------------


def test_a_pipeline_waits_only_for_commands_on_the_same_keys(redis, kv, slow_key):
    commands = ["SET slow 1", "INCR slow", "SET other 5", "MGET other slow", "KEYS s*", "DEL slow"]
    redis.send(b"".join(request(*command.split()) for command in commands))
    until(lambda: "other" in kv)
    assert "slow" not in kv
    slow_key.set()
    assert [redis.read() for _ in commands] == ["OK", 2, "OK", [b"5", b"2"], [b"slow"], 1]


def test_pipelined_commands_keep_their_database_and_protocol(redis, slow_key):
    redis.send(b"SET slow 1 \r\nGET none\r\nSELECT 1\r\nGET slow\r\nHELLO 3\r\n")
    slow_key.set()
    assert redis.file.read(20) == b"+OK\r\n$-1\r\n+OK\r\n$-1\r\n"
    assert redis.read()[b"proto"] == 3


def test_the_depth_of_a_pipeline_is_limited_without_errors(redis, listening, slow_key):
    count, requests = 3 * limits.PIPELINE_MAX, listening.gateway.worker.requests
    redis.send(request("SET", "slow", 0) * count)
    until(lambda: requests.used == limits.PIPELINE_MAX)
    with RedisClient(listening.port) as other:
        assert other("GET", "k") is None
    assert requests.used == limits.PIPELINE_MAX
    slow_key.set()
    assert [redis.read() for _ in range(count)] == ["OK"] * count


def test_a_client_can_write_a_long_pipeline_before_it_reads(redis):
    message = bytes(100_000)
    assert redis.pipeline(*[("ECHO", message)] * 300) == [message] * 300


def test_commands_before_the_end_of_the_input_are_answered(redis):
    redis.send(b"SET k 1\r\n" + b"INCR k\r\n" * 40 + b"*2\r\n$4\r\nINCR")
    redis.socket.shutdown(1)
    assert [redis.read() for _ in range(41)] == ["OK", *range(2, 42)]
    assert redis.is_closed()


@pytest.mark.parametrize("last", [b"QUIT\r\n", b"*1\r\n*1\r\n", b"POST / HTTP/1.1\r\n"])
def test_nothing_runs_after_the_connection_has_ended(redis, kv, last):
    redis.send(b"SET before 1\r\n" + last + b"SET after 1\r\n")
    assert redis.read() == "OK"
    reply = redis.read()
    assert reply == "OK" if last == b"QUIT\r\n" else reply.text.startswith("ERR Protocol error")
    assert redis.is_closed()
    assert [entry.key for entry in kv.scan()] == ["before"]


# --- refusals -------------------------------------------------------------------------------------


def test_each_refusal_says_why(redis):
    assert not REASONS.keys() & COMMANDS.keys()
    for name in REASONS:
        error = redis(name, "k", 0)
        assert error.code == "UNSUPPORTED"
        assert REASONS[name] in error.text


@pytest.mark.parametrize(
    "command",
    [
        ("APPEND", "k", "v"),
        ("NOSUCH",),
        ("CONFIG", "SET", "save", ""),
        ("CLIENT", "KILL", "ID", 1),
        ("SET", "", "v"),
        ("GET", ""),
        ("GET", "k" * 1_025),
        ("SET", "k", bytes(4 << 20)),
        ("SET", "k", bytes(limits.BODY_BYTES_MAX)),
        ("KEYS", "*" * (limits.PATTERN_BYTES_MAX + 1)),
        ("COMMAND", "INFO", *["get"] * limits.LOCAL_ARGUMENTS_MAX),
    ],
    ids=lambda command: f"{command[0]}-{len(request(*command))}",
)
def test_what_redis_would_run_is_not_refused_with_err(redis, command):
    assert redis(*command).code == "UNSUPPORTED"


def test_writing_if_absent_can_be_refused(redis, ring, kv):
    commands = [("SET", "a", 1, "px", 100_000, "nx"), ("SETNX", "b", 1), ("SET", "b", 2, "NX")]
    assert all("--redis-refuse-nx" in error.text for error in redis.pipeline(*commands))
    assert redis.pipeline(("SET", "nx", "nx"), ("EXPIRE", "nx", 100, "NX")) == ["OK", 1]
    with redis_listener(ring.url, {0: kv.name}, True) as other, RedisClient(other.port) as allowed:
        assert allowed.pipeline(*commands) == ["OK", 1, None]


def test_an_error_cannot_contain_another_reply(redis):
    assert redis("NO\r\n+OK", "\r\n:1").code == "UNSUPPORTED"
    assert redis("PING") == "PONG"


# --- authentication -------------------------------------------------------------------------------


def test_nothing_is_served_before_authentication(protected, kv):
    kv["k"] = b"secret"
    with RedisClient(protected.port) as redis:
        for name in (*COMMANDS, "PING", "INFO", "COMMAND", "SELECT", "HELLO", "MULTI", "NOSUCH"):
            assert redis(*[name, "k"][: 1 + (name in COMMANDS)]).code == "NOAUTH"
        for attempt in (["AUTH", ""], ["AUTH", TOKEN, "x"], ["HELLO", 3, "AUTH", "default", "x"]):
            assert redis(*attempt).code == "WRONGPASS"
        assert redis("SET", "k", bytes(limits.ANONYMOUS_BYTES_MAX)).code == "UNSUPPORTED"
        assert redis("GET", "k").code == "NOAUTH"
        large = ("SET", "large", bytes(limits.ANONYMOUS_BYTES_MAX))
        assert redis.pipeline(("AUTH", TOKEN), large, ("GET", "k")) == ["OK", "OK", b"secret"]
        assert redis("RESET") == "RESET"
        assert redis("GET", "k").code == "NOAUTH"
        assert redis("HELLO", 3, "AUTH", "anyone", TOKEN)[b"proto"] == 3
        assert redis("GET", "k") == b"secret"


# --- limits ---------------------------------------------------------------------------------------


def test_an_oversized_request_is_skipped_and_then_refused(redis):
    assert "larger than the limit" in redis("SET", "k", bytes(limits.BODY_BYTES_MAX)).text
    assert redis("GET", "k") is None


def test_a_reply_is_limited(redis, monkeypatch):
    monkeypatch.setattr(limits, "OUTPUT_BYTES_MAX", 1_000)
    assert redis("MSET", "a", bytes(600), "k" * 999, "") == "OK"
    assert "fewer keys" in redis("MGET", "a", "a").text
    assert "use SCAN" in redis("KEYS", "*").text
    assert "pattern" in redis("KEYS", "*" * (limits.PATTERN_BYTES_MAX + 1)).text


def test_connections_are_limited(redis, listening, monkeypatch):
    monkeypatch.setattr(limits, "CONNECTIONS_MAX", 1)
    assert redis("PING") == "PONG"
    with RedisClient(listening.port) as other:
        assert other.read().text == "ERR max number of clients reached"
        assert other.is_closed()
    info = redis("INFO").decode().split()
    assert {"connected_clients:1", "rejected_connections:1"} <= {*info}


def test_the_limit_on_requests_is_shared_with_http(ring, kv, slow_key, monkeypatch):
    monkeypatch.setattr(limits, "REQUESTS_MAX", 1)
    with (
        redis_listener(ring.url, {0: kv.name}) as (port, gateway),
        RedisClient(port) as first,
        RedisClient(port) as second,
    ):
        first.send(request("SET", "slow", 1))
        until(lambda: gateway.worker.requests.used == 1)
        assert second("INCR", "k").code == "UNAVAILABLE"
        slow_key.set()
        assert first.read() == "OK"
        assert second("INCR", "k") == 1


def test_clients_that_make_no_progress_are_disconnected(protected, monkeypatch):
    port, budget = protected.port, protected.gateway.worker.buffered
    with (
        RedisClient(port) as anonymous,
        RedisClient(port) as idle,
        RedisClient(port) as incomplete,
        RedisClient(port) as not_reading,
    ):
        assert [client("AUTH", TOKEN) for client in (idle, incomplete, not_reading)] == ["OK"] * 3
        assert idle("SET", "k", bytes(1 << 18)) == "OK"
        monkeypatch.setattr(limits, "OUTPUT_BYTES_MAX", 1 << 20)
        incomplete.send(b"*2\r\n$3\r\nGET\r\n")
        not_reading.send(request("GET", "k") * 10_000)
        until(lambda: budget.used > 1 << 20)
        monkeypatch.setattr(limits, "BODY_S_MAX", 0)
        assert anonymous.is_closed()
        assert incomplete.is_closed()
        until(lambda: budget.used == 0)
        commands = int(idle("INFO", "stats").split(b"commands_processed:")[1].split()[0])
        assert commands < limits.SHARING_PIPELINE_MAX  # reads that share a get pause too


def test_the_largest_connection_is_closed_when_memory_runs_out(ring, kv, monkeypatch):
    monkeypatch.setattr(limits, "BUFFERED_BYTES_MAX", 1 << 20)
    with (
        redis_listener(ring.url, {0: kv.name}) as (port, gateway),
        RedisClient(port) as large,
        RedisClient(port) as small,
    ):
        large.send(request("SET", "k", bytes(1 << 20))[:900_000])
        until(lambda: gateway.worker.buffered.used >= 900_000)
        assert small("SET", "k", bytes(200_000)) == "OK"
        assert large.is_closed()
        until(lambda: gateway.worker.buffered.used == 0)


def test_replies_that_are_being_built_count_against_the_memory_budget(ring, kv, monkeypatch):
    monkeypatch.setattr(limits, "BUFFERED_BYTES_MAX", 1 << 20)
    with (
        redis_listener(ring.url, {0: kv.name}) as (port, gateway),
        RedisClient(port) as redis,
        RedisClient(port) as other,
    ):
        budget, value = gateway.worker.buffered, bytes(100_000)
        assert redis("MSET", "a", value, "b", value) == "OK"
        other.send(request("MULTI") + request("SET", "k", bytes(700_000)))
        until(lambda: budget.used > 700_000)
        assert redis("MGET", "a", "b").code == "UNAVAILABLE"
        replies = redis.pipeline(["MULTI"], ["GET", "a"], ["GETDEL", "a"], ["EXEC"])[-1]
        assert [error.code for error in replies] == ["UNAVAILABLE"] * 2
        assert redis("MGET", "a", "none") == [value, None]
        other.send(request("DISCARD"))
        until(lambda: budget.used == 0)
        assert redis("MGET", "a", "b") == [value, value]
        until(lambda: budget.used == 0)


# --- clients that close without reading -----------------------------------------------------------


def reset(client):
    client.socket.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))


@pytest.mark.parametrize("is_reset", [False, True])
def test_complete_commands_run_after_a_close(listening, kv, slow_key, is_reset):
    worker = listening.gateway.worker
    with RedisClient(listening.port) as redis:
        redis.send(request("SET", "slow", 0) + request("INCR", "slow") * 600)
        redis.send(request("MULTI") + request("INCR", "slow") + request("EXEC")[:-1])
        until(lambda: worker.requests.used == 2)
        if is_reset:
            reset(redis)
    slow_key.set()
    until(lambda: worker.requests.used == worker.buffered.used == 0)
    assert kv["slow"] == b"600"


def test_commands_that_were_not_read_before_a_reset_run_too(listening, kv, slow_key, monkeypatch):
    monkeypatch.setattr(connection, "CHUNK_BYTES", 100)
    worker = listening.gateway.worker
    with RedisClient(listening.port) as redis:
        redis.socket.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        redis.send(request("SET", "slow", 0) + request("INCR", "slow") * 300)
        until(lambda: worker.requests.used == 2)  # it has stopped reading
        redis.send(request("INCR", "slow"))
        reset(redis)
    slow_key.set()
    until(lambda: worker.requests.used == worker.buffered.used == 0)
    assert kv["slow"] == b"301"


@pytest.mark.parametrize(("end", "value"), [("close", b"1"), ("reset", b"1"), ("shutdown", b"2")])
def test_late_commands_run_only_for_a_client_that_still_reads(
    listening, kv, slow_key, monkeypatch, end, value
):
    worker, has_ended = listening.gateway.worker, threading.Event()
    for name in ("eof_received", "connection_lost"):
        original = getattr(connection.Connection, name)
        monkeypatch.setattr(
            connection.Connection, name, lambda *args, f=original: has_ended.set() or f(*args)
        )
    with RedisClient(listening.port) as redis:
        redis.send(request("SET", "slow", 1) + request("SET", "slow", 2) * 40)
        until(lambda: worker.requests.used == limits.PIPELINE_MAX)
        if end == "shutdown":
            redis.socket.shutdown(socket.SHUT_WR)
        else:
            if end == "reset":
                reset(redis)
            redis.__exit__()
        until(has_ended.is_set)
        monkeypatch.setattr(connection, "now_ms", lambda: now_ms() + 10_001)
        slow_key.set()
        until(lambda: worker.requests.used == worker.buffered.used == 0)
    assert kv["slow"] == value


# --- stopping -------------------------------------------------------------------------------------


def test_a_graceful_stop_replies_to_exactly_the_commands_that_ran(ring, kv, slow_key):
    replies = []

    def stop_meanwhile():
        assert idle.is_closed()
        slow_key.set()
        with suppress(EOFError), busy:
            while True:
                replies.append(busy.read())

    with redis_listener(ring.url, {0: kv.name}) as (port, gateway):
        idle, busy = RedisClient(port), RedisClient(port)
        assert idle("PING") == "PONG"
        busy.send(request("SET", "slow", 0) + request("INCR", "slow") * 600)
        until(lambda: gateway.worker.requests.used == 2)  # the increments share one
        reader = threading.Thread(target=stop_meanwhile)
        reader.start()
    with idle:
        reader.join()
    assert replies == ["OK", *range(1, limits.SHARING_PIPELINE_MAX)]
    assert int(kv["slow"]) == replies[-1]
