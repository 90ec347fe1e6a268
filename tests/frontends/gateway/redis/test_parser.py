"""Properties of the request parser on seeded random input, and a comparison with Redis."""

import random
import sys
from contextlib import suppress

import pytest

from dynamo.frontends.gateway.redis.parser import (
    ARGUMENT_OVERHEAD,
    HEADER_BYTES_MAX,
    INLINE_BYTES_MAX,
    InvalidRequest,
    Parser,
)
from dynamo.frontends.gateway.redis.replies import ReplyError
from tests.support.repetitions import slow_after
from tests.support.servers.redis_client import Error, RedisClient, request
from tests.support.servers.redis_commands import inline
from tests.support.servers.redis_server import redis_port as redis_port

BYTES_MAX = 500
TOO_LARGE = "too large"
SYNTAX = [
    *(bytes([byte]) for byte in b"*$\r\n\t\v\f  \"\"''\\-019axn\xff"),
    *(b"\r\n", b"*1\r\n", b"$1\r\n", b"*-1\r\n", b"$-1\r\n", b"\\x4F", b"9" * 12),
]
seeds = pytest.mark.parametrize("seed", slow_after(1, range(50)))


def results_of(parser, chunk, bytes_max=BYTES_MAX):
    """Yield the requests in a chunk, and TOO_LARGE for each skipped one."""
    parser.feed(chunk)
    while True:
        try:
            words = parser.next_request(bytes_max)
        except InvalidRequest:
            raise
        except ReplyError:
            words = TOO_LARGE
        if words is None:
            return
        yield words


def parse(chunks, bytes_max=BYTES_MAX):
    """Return the results of all chunks. They end with the text of a protocol error, if any."""
    parser, results = Parser(), []
    try:
        for chunk in chunks:
            for result in results_of(parser, chunk, bytes_max):
                results.append(result)
    except InvalidRequest as error:
        results.append(str(error))
    return results


def split(data, rng):
    ends = sorted(rng.choices(range(len(data) + 1), k=rng.choice([1, 3, 30])))
    return [data[start:end] for start, end in zip([0, *ends], [*ends, None], strict=True)]


def each_byte(data):
    return [bytes([byte]) for byte in data]


def random_syntax(rng, most):
    return b"".join(rng.choices(SYNTAX, k=rng.randint(0, most)))


def random_stream(rng):
    """Return valid input, some of it too large, and what it should be parsed to."""
    data, expected = b"", []
    for _ in range(rng.randint(1, 5)):
        count = rng.choice([1, 2, 3, 11, 13])
        words = [random_syntax(rng, rng.choice([0, 3, 3, 150])) for _ in range(count)]
        if rng.random() < 0.3:
            data += inline(words, rng)
            expected.append(words)
        else:
            data += request(*words) + rng.choice([b"", b"", b"*0\r\n", b"*-1\r\n", b"\r\n"])
            size = sum(len(word) + ARGUMENT_OVERHEAD for word in words)
            expected.append(words if size <= BYTES_MAX else TOO_LARGE)
    return data, expected


@seeds
def test_any_split_gives_the_same_requests_and_skips_the_oversized_ones(seed):
    rng, skipped = random.Random(seed), 0
    for _ in range(60):
        data, expected = random_stream(rng)
        for chunks in ([data], split(data, rng), each_byte(data)):
            assert parse(chunks) == expected, data
        skipped += expected[:-1].count(TOO_LARGE)
    assert skipped


@seeds
def test_corrupt_input_gives_the_same_requests_and_errors_in_any_split(seed):
    rng, errors = random.Random(seed), set()
    for _ in range(600):
        data = bytearray(rng.choice([random_stream(rng)[0], rng.randbytes(50), b"*2\r\n$1\r\n"]))
        for _ in range(rng.randint(1, 4)):
            start = rng.randint(0, min(len(data), rng.choice([12, 1_000])))
            data[start : start + rng.randint(0, 3)] = random_syntax(rng, 2)
        results = parse([data])
        assert parse(split(data, rng)) == results, data
        assert all(results), "a request has at least a name"
        errors.update(result[:26] for result in results if isinstance(result, str))
    assert len(errors - {TOO_LARGE}) == 5


@pytest.mark.parametrize("excess", [0, 1])
def test_the_limit_counts_each_argument_and_its_overhead(excess):
    words = [b"a", bytes(BYTES_MAX - 2 * ARGUMENT_OVERHEAD - 1 + excess)]
    assert parse([request(*words), b"PING\n"]) == [TOO_LARGE if excess else words, [b"PING"]]


def test_an_oversized_request_is_rejected_at_its_end():
    """A client that has received the error could otherwise seem to have queued its next request."""
    oversized = request(b"SET", b"k", bytes(BYTES_MAX), b"EX", b"1")
    assert (parse([oversized[:-1]]), parse([oversized])) == ([], [TOO_LARGE])


def test_a_request_with_millions_of_arguments_does_not_close_the_connection():
    """redis-py would then repeat the commands before it."""
    assert parse([b"*2000000\r\n$3\r\nDEL\r\n"]) == []


@pytest.mark.parametrize(
    ("header", "repeated", "limit"),
    [
        (b"*1\r\n$500000000\r\n", b"x", 0),
        (b"*1000000\r\n", b"$200\r\n" + bytes(200) + b"\r\n", HEADER_BYTES_MAX),
        (b"*12\r\n", b"$100000\r\n" + bytes(100_000) + b"\r\n", HEADER_BYTES_MAX),
        (b"", request(b"x" * 400), BYTES_MAX),
        (b"*", b"1", HEADER_BYTES_MAX),
        (b"*1\r\n$", b"1", HEADER_BYTES_MAX),
        (b"", b"x", INLINE_BYTES_MAX),
    ],
    ids=["string", "array", "strings", "requests", "count", "length", "line"],
)
def test_memory_stays_within_the_limit(header, repeated, limit):
    data, parser = header + repeated * (500_000 // len(repeated)), Parser()
    with suppress(InvalidRequest):
        for start in range(0, len(data), 1_000):
            list(results_of(parser, data[start : start + 1_000]))
            assert parser.size <= limit
            assert sum(map(sys.getsizeof, vars(parser).values())) <= 2 * limit + 3_000


@pytest.mark.parametrize(
    "make_input",
    [
        lambda count: request(*[b"x"] * count),
        lambda count: request(b"$1\r\n" * count),
        lambda count: b"PING\r\n" * count,
        lambda count: b"*0\r\n\n" * count,
        lambda count: b"'a' \"\\x00\" " * count + b"\n",
    ],
    ids=["arguments", "string", "requests", "empty", "words"],
)
def test_input_that_arrives_slowly_is_not_parsed_again(make_input):
    def count_calls(count):
        chunks, events, previous = each_byte(make_input(count)), [], sys.getprofile()
        sys.setprofile(lambda frame, event, argument: events.append(frame.f_code.co_filename))
        try:
            parse(chunks, bytes_max=1 << 20)
        finally:
            sys.setprofile(previous)
        return events.count(Parser.feed.__code__.co_filename)

    assert 0 < count_calls(200) <= 5 * count_calls(50)


# --- compared with Redis --------------------------------------------------------------------------


@pytest.mark.thorough
@seeds
def test_inline_commands_have_the_words_that_they_have_in_redis(redis_port, seed):
    rng, valid = random.Random(seed), 0
    for _ in range(500):
        line = b"RPUSH words first " + random_syntax(rng, 8).replace(b"\n", b"") + b"\r\n"
        (result,) = parse([line])
        with RedisClient(redis_port) as redis:
            redis.send(b"DEL words\r\n" + line)
            _, reply = redis.read(), redis.read()
            if isinstance(result, str):
                assert reply == Error(f"ERR {result}"), line
            else:
                assert reply == len(result[2:]), line
                assert redis("LRANGE", "words", 0, -1) == result[2:], line
                valid += 1
    assert 100 < valid < 400


NOT_LENGTHS = [b"", b"x", b"-0", b"01", b"+1", b" 1", b"1 ", b"1.0", b"9" * 12, b"9" * 30]
INVALID = [
    *(b"*%b\r\n" % length for length in NOT_LENGTHS),
    *(b"*1\r\n$%b\r\n" % length for length in [*NOT_LENGTHS, b"-1", b"%d" % (2**29 + 1)]),
    *(b"*1\r\n%b\r\n" % line for line in (b"*1", b":1", b"PING", b"", b"\xff")),
    *(b'ECHO "a\r\n', b"ECHO 'a'b\n", b"x" * (INLINE_BYTES_MAX + 1)),
]


@pytest.mark.thorough
def test_protocol_errors_are_those_of_redis_and_close_the_connection(redis_port, listening):
    for data in INVALID:
        replies = []
        for port in (listening.port, redis_port):
            with RedisClient(port) as client:
                assert client("PING") == "PONG"
                client.send(data)
                replies.append(client.file.readline())
                assert client.is_closed()
        assert replies[0] == replies[1], data[:50]
        assert replies[0].startswith(b"-ERR Protocol error: ")
