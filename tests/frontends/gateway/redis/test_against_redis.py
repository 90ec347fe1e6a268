"""Send the same random commands to the listener and to Redis, and compare the replies' bytes.

`normalized` and `is_same` hold all differences that are allowed. The commands leave out what the
manual describes as refused or different: empty keys, user names, floats beyond Python's, and
transactions in other forms than the two that the listener accepts.
"""

import math
import random
import re
import time
from collections import deque
from contextlib import contextmanager
from hashlib import sha256
from itertools import islice, product
from typing import Any, NamedTuple

import pytest

import dynamo
from dynamo.client.patterns import Pattern
from dynamo.frontends.gateway import limits
from dynamo.frontends.gateway.redis import commands, replies, scanning, session, strings
from dynamo.frontends.gateway.redis.commands import COMMANDS, Command
from dynamo.frontends.gateway.redis.database import NEVER, Database
from dynamo.frontends.gateway.redis.replies import ReplyError
from tests.support.repetitions import slow_after
from tests.support.servers.redis_client import RedisClient, redis_listener, request
from tests.support.servers.redis_commands import (
    ABSOLUTE_S_MIN,
    DATABASES,
    KEYS,
    PASSWORD,
    TTL_COMMANDS,
    RandomCommands,
    inline,
)
from tests.support.servers.redis_server import redis_port as redis_port
from tests.support.servers.redis_server import redis_server

pytestmark = pytest.mark.thorough

COMMANDS_PER_SEED = 1_000
CLOCK_ERROR_S = 2  # for rounding, and for the ring's clock
INVALID_COMMAND = (b"ERR wrong number", b"ERR unknown")  # Redis checks these before the password


class Value(NamedTuple):
    """A reply: the byte that gives its type, and its text, its elements or None."""

    kind: bytes
    content: Any


class Difference(AssertionError):
    pass


def read_value(client: RedisClient) -> Value:
    line = client.file.readline()
    assert line.endswith(b"\r\n"), line
    kind, text = line[:1], line[1:-2]
    if kind not in b"$=*~%":
        return Value(kind, text)
    if text == b"-1":
        return Value(kind, None)
    if kind in b"$=":
        string = client.file.read(int(text))
        assert client.file.read(2) == b"\r\n"
        return Value(kind, string)
    return Value(kind, [read_value(client) for _ in range(int(text) * (2 if kind == b"%" else 1))])


def normalized(client: RedisClient, command: list[bytes], reply: Value) -> Value:
    """Remove what depends on the server: IDs, the version, the order of keys, and SCAN's pages."""
    kind, content = reply
    match [*map(bytes.upper, command)]:
        case _ if kind == b"-":  # the listener has no HELP subcommands
            content = re.sub(rb" Try \w+ HELP\.$", b"", content)
        case [b"CLIENT", b"ID"] | [b"COMMAND", b"COUNT"]:
            content = int(content) > 0
        case [b"INFO", *_]:  # the fields differ, and Redis has a verbatim string in RESP3
            kind, content = kind.replace(b"=", b"$"), b"redis_mode:standalone\r\n" in content
        case [b"COMMAND"]:  # it has its own test
            content = len(content) > 0
        case [b"HELLO", *_]:
            content[3] = Value(content[3].kind, content[3].content.rpartition(b".")[0])
            content[7] = Value(content[7].kind, int(content[7].content) > 0)
        case [b"KEYS", _]:
            content = sorted(content)
        case [b"SCAN", *_]:
            cursor, page = content
            keys = page.content
            while cursor.content != b"0":
                client.send(request(b"SCAN", cursor.content, *command[2:]))
                cursor, page = read_value(client).content
                keys += page.content
            content = [cursor, Value(page.kind, sorted(set(keys)))]
    return Value(kind, content)


def is_same(name: bytes, ours: Value, theirs: Value, elapsed_s: float) -> bool:
    if ours.content == b"NOAUTH Authentication required." and ours != theirs:
        return theirs.kind == b"-" and theirs.content.startswith(INVALID_COMMAND)
    if ours.kind == theirs.kind == b"-" and theirs.content.startswith(b"ERR unknown"):
        return ours.content.startswith(b"UNSUPPORTED unknown")
    if ours == theirs or ours.kind != theirs.kind or ours.kind == b"-":
        return ours == theirs
    if name == b"INCRBYFLOAT":  # "its last digits can differ"
        is_close = math.isclose(float(ours.content), float(theirs.content), rel_tol=1e-13)
        return is_close and len(theirs.content) > 15
    if name in TTL_COMMANDS:
        unit = 1000 if name.startswith(b"P") else 1
        ours_s, theirs_s = int(ours.content) / unit, int(theirs.content) / unit
        longest_s = limits.TTL_S_MAX - time.time() - CLOCK_ERROR_S
        if min(ours_s, theirs_s) >= longest_s:  # the listener shortens longer expiries
            return True
        is_exact = theirs_s < 0 or (name.endswith(b"TIME") and theirs_s >= ABSOLUTE_S_MIN)
        return not is_exact and abs(ours_s - theirs_s) <= elapsed_s + CLOCK_ERROR_S
    return False


def ends_pipeline(command: list[bytes]) -> bool:
    """SCAN takes several requests, and a refusal fails the commands after it on the same key."""
    name = command[0].lower()
    return name == b"scan" or not (name in COMMANDS or name in session._LOCAL)


class Comparison:
    """A connection to the listener, and one to Redis."""

    def __init__(self, ours: RedisClient, theirs: RedisClient) -> None:
        self.ours, self.theirs = ours, theirs
        self.succeeded: set[bytes] = set()
        self._history: list[list[bytes]] = []
        self._queued: list[bytes] = []  # the names of the commands in the open transaction
        self._started_s = time.time()

    def check(self, *pipeline: list[bytes], data: bytes | None = None) -> None:
        """Send a pipeline to both, as `data` if it is given. A SCAN must be its last command."""
        results = []
        for client in (self.ours, self.theirs):
            client.send(data or b"".join(request(*command) for command in pipeline))
            results.append([normalized(client, x, read_value(client)) for x in pipeline])
        for command, ours, theirs in zip(pipeline, *results, strict=True):
            name = command[0].upper()
            if not self._is_same(name, ours, theirs):
                earlier = [x for x in self._history if {*x[1:]} & {*command[1:2]}][-5:]
                lines = {"command": command, "listener": ours, "Redis": theirs, "after": earlier}
                raise Difference("\n".join(f"{k}: {v!r:.1000}" for k, v in lines.items()))
            self._history.append(command)
            if ours.kind != b"-":
                self.succeeded.add(name.lower())

    def _is_same(self, name: bytes, ours: Value, theirs: Value) -> bool:
        elapsed_s = time.time() - self._started_s
        if name == b"MULTI" and theirs.kind == b"+":
            self._queued = []
        elif theirs == Value(b"+", b"QUEUED"):
            self._queued.append(name)
        elif name == b"EXEC" and ours.kind == theirs.kind == b"*":
            replies = zip(self._queued, ours.content, theirs.content, strict=True)
            return all(is_same(*each, elapsed_s) for each in replies)
        return is_same(name, ours, theirs, elapsed_s)

    def check_random(self, seed: int) -> None:
        """Send commands singly and in pipelines, as arrays and inline."""
        rng, remaining = random.Random(seed), deque(RandomCommands(seed).take(COMMANDS_PER_SEED))
        while remaining:
            depth, pipeline = rng.choice([*[1] * 20, 2, 5, 40, 200]), [remaining.popleft()]
            while remaining and len(pipeline) < depth and not ends_pipeline(pipeline[-1]):
                pipeline.append(remaining.popleft())
            inline_share = rng.choice([0, 0, 0.3, 1])
            data = (
                inline(x, rng) if rng.random() < inline_share else request(*x) for x in pipeline
            )
            self.check(*pipeline, data=b"".join(data))

    def check_contents(self) -> None:
        for number in DATABASES:
            expiries = ([b"PEXPIRETIME", key] for key in KEYS)
            self.check([b"SELECT", b"%d" % number], [b"MGET", *KEYS], *expiries, [b"KEYS", b"*"])


@pytest.fixture(scope="module")
def ring():
    """With few partitions, a scan is cheap."""
    with dynamo.local(nodes=3, partitions=8, durability="memory") as started:
        yield started


@contextmanager
def comparison(ring, kv, redis_port, **options):
    buckets = {number: f"{kv.name}/{number}" for number in range(limits.DATABASES)}
    with (
        redis_listener(ring.url, buckets, allows_nx=True, **options) as listening,
        RedisClient(listening.port) as ours,
        RedisClient(redis_port) as theirs,
    ):
        yield Comparison(ours, theirs)


@pytest.fixture
def both(ring, kv, redis_port):
    with comparison(ring, kv, redis_port, w="all") as started:
        assert started.theirs("FLUSHALL") == "OK"
        yield started


@pytest.mark.parametrize("seed", slow_after(2, range(100)))
def test_random_commands_get_the_replies_of_redis(both, seed):
    supported = set(both.ours("COMMAND", "LIST"))
    both.check_random(seed)
    both.check([b"MULTI"], [b"DISCARD"])
    both.check_contents()
    both.check([b"FLUSHDB"])
    both.check_contents()
    both.check([b"QUIT", b"x"])
    assert both.ours.is_closed()
    assert both.theirs.is_closed()
    assert both.succeeded == supported


def check_transactions(both, seed):
    generator = RandomCommands(seed)
    for number in range(150):
        expiries = ([b"PEXPIRETIME", key] for key in KEYS)
        if number % 50 == 49:
            both.check([b"HELLO", b"3" if number < 99 else b"2"])
        both.check(*generator.transaction())
        if number % 5 == 0:
            both.check([b"MGET", *KEYS], *expiries)


@pytest.mark.parametrize("seed", slow_after(1, range(30)))
def test_transactions_get_the_replies_of_redis(both, seed):
    check_transactions(both, seed)
    both.check_contents()


def test_the_comparison_finds_a_transaction_that_loses_its_expiries(both, monkeypatch):
    async def set_without_expiry(self, key, item, original=Database.set):
        await original(self, key, item._replace(expiry=NEVER))

    monkeypatch.setattr(Database, "set", set_without_expiry)
    with pytest.raises(Difference):
        check_transactions(both, 0)


@pytest.mark.parametrize("seed", slow_after(1, range(30)))
def test_long_pipelines_on_one_key_get_the_replies_of_redis(both, seed):
    both.check(*RandomCommands(seed).runs_on_one_key(60))


@pytest.mark.parametrize("seed", slow_after(1, range(10)))
def test_authentication_has_the_replies_of_redis(ring, kv, seed):
    names = {b"AUTH", b"HELLO", b"RESET", b"PING", b"CLIENT", b"SELECT", b"GET"}
    selected = (x for x in RandomCommands(seed).take(4_000) if x[0].upper() in names)
    tokens = {sha256(PASSWORD).digest(): ""}
    with (
        redis_server("--requirepass", PASSWORD.decode()) as port,
        comparison(ring, kv, port, tokens=tokens) as both,
    ):
        for _ in range(20):
            for command in ([b"RESET"], *islice(selected, 20)):
                both.check(command)  # before AUTH, Redis limits the replies of a pipeline
    assert both.succeeded == {*map(bytes.lower, names)}


@pytest.mark.parametrize("seed", slow_after(1, range(10)))
def test_a_scan_of_several_pages_returns_the_keys_of_redis(both, monkeypatch, seed):
    monkeypatch.setattr(scanning, "PAGE_KEYS_MIN", 1)
    rng = random.Random(seed)
    keys = [*KEYS, *(rng.choice([b"a", b"b"]) + rng.randbytes(3) for _ in range(150))]
    both.check([b"MSET", *(word for key in keys for word in (key, b"1"))])
    assert both.ours("SCAN", 0, "COUNT", 1)[0] != b"0"
    both.check([b"SCAN", b"0"])
    both.check([b"DEL", *rng.sample(keys, 30)], [b"SCAN", b"0", b"MATCH", b"a*", b"COUNT", b"1"])
    both.check([b"KEYS", b"*"], [b"FLUSHDB", b"async"], [b"EXISTS", *keys], [b"SCAN", b"0"])


@pytest.mark.parametrize("seed", slow_after(1, range(30)))
def test_patterns_match_the_keys_that_they_match_in_redis(redis_port, seed):
    """Without a ring, so that there is time for many patterns."""
    letters = [bytes([byte]) for byte in b"abA[]^-\\*\n"]
    keys = [*KEYS, *letters, *map(b"".join, product(letters, repeat=2))]
    generator = RandomCommands(seed)
    with RedisClient(redis_port) as redis:
        redis.pipeline(["FLUSHALL"], *(["SET", key, 1] for key in keys))
        patterns = [generator.pattern() + generator.pattern() for _ in range(1_000)]
        results = redis.pipeline(*(["KEYS", pattern] for pattern in patterns))
    assert sum(map(bool, results)) > 100
    for pattern, expected in zip(patterns, results, strict=True):
        compiled = Pattern(pattern.decode("latin-1"))
        matches = {key for key in keys if compiled.matches(key.decode("latin-1"))}
        assert matches == set(expected), pattern
        assert all(key.decode("latin-1").startswith(compiled.prefix) for key in matches)


def test_command_info_has_the_arities_and_key_positions_of_redis(both):
    names = both.ours("COMMAND", "LIST")
    ours, theirs = (client("COMMAND", "INFO", *names) for client in (both.ours, both.theirs))
    for our, their in zip(ours, theirs, strict=True):
        assert our[:2] + our[3:6] == their[:2] + their[3:6]
        assert set(our[2]) == {"write", "readonly"} & set(their[2])


def encode_null_as_in_resp2(reply, version, encode=replies.encode):
    return encode(reply, 2 if reply is None else version)


async def increment_and_persist(database, key):
    total = await commands.incrby(1, database, key)
    await commands.persist(database, key)
    return total


# A namespace, a name in it, and its faulty replacement.
BUGS = {
    "null_has_wrong_type": (vars(replies), "encode", encode_null_as_in_resp2),
    "error_has_other_text": (vars(commands), "syntax_error", lambda: ReplyError("Syntax error")),
    "ttl_has_wrong_unit": (COMMANDS, b"pttl", COMMANDS[b"ttl"]),
    "pipeline_is_unordered": (COMMANDS, b"mget", COMMANDS[b"mget"]._replace(keys=slice(0))),
    "integer_overflows_late": (vars(strings), "INTEGER_MAX", 1 << 63),
    "increment_removes_expiry": (COMMANDS, b"incr", Command(increment_and_persist, 2)),
}


@pytest.mark.heavy
@pytest.mark.parametrize("bug", slow_after(3, BUGS))
def test_the_comparison_finds_an_injected_bug(both, monkeypatch, bug):
    monkeypatch.setitem(*BUGS[bug])
    with pytest.raises(Difference):
        both.check_random(0)  # which passes without the bug
