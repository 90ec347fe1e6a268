"""What Redis clients see when nodes fail or the network is partitioned."""

import pytest

import dynamo
from dynamo.client.calls import conditional, rounds
from tests.frontends.gateway.redis.fake_listener import fake as fake
from tests.support.rings.processes.lone_node import kill_all_but
from tests.support.servers.redis_client import RedisClient, redis_listener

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


@pytest.fixture
def redis(fake):
    with redis_listener(fake) as (port, _), RedisClient(port) as client:
        assert client("SET", "k", 1) == "OK"
        yield client


def test_each_failure_has_its_code(redis, fake):
    for error, code in {
        dynamo.QuorumUnavailable: "UNAVAILABLE",
        dynamo.ConnectionFailed: "UNAVAILABLE",
        dynamo.DiskFull: "UNAVAILABLE",
        dynamo.Overloaded: "UNAVAILABLE",
        dynamo.AccessDenied: "NOPERM",
    }.items():
        fake.fail("k", error, times=2)
        assert (redis("SET", "k", 2).code, redis("INCR", "k").code) == (code, code)
    fake.time_out("k", times=2, op="get")
    assert (redis("GET", "k").code, redis("INCR", "k").code) == ("UNAVAILABLE", "UNAVAILABLE")
    assert redis("GET", "k") == b"1"


@pytest.mark.parametrize(("applied", "value"), [(True, b"2"), (False, b"1")])
@pytest.mark.parametrize("command", ["SET k 2", "INCR k", "GETSET k 2", "MSET other 1 k 2"])
def test_a_write_with_an_unknown_outcome_is_reported_and_not_repeated(
    redis, fake, command, applied, value
):
    fake.time_out("k", applied=applied, op="put")
    assert redis(*command.split()).code == "MAYBEAPPLIED"
    assert redis("GET", "k") == value


def test_commands_that_wait_for_a_failed_one_are_not_run(redis, fake):
    fake.time_out("k", applied=False, op="put")
    first, *waiting = redis.pipeline(("SET", "k", 2), ("SET", "k", 3), ("DEL", "k"))
    assert [error.code for error in (first, *waiting)] == ["MAYBEAPPLIED", *["UNAVAILABLE"] * 2]
    assert redis("GET", "k") == b"1"


def test_a_partly_applied_command_says_so(redis, fake):
    fake.fail("b", dynamo.QuorumUnavailable)
    assert redis("MSET", "a", 1, "b", 2).code == "MAYBEAPPLIED"
    assert redis("MGET", "a", "b") == [b"1", None]


def test_a_denied_delete_of_several_keys_has_changed_nothing(redis, fake):
    fake.fail("k", dynamo.AccessDenied)
    assert redis("DEL", "absent", "k").code == "NOPERM"


@pytest.mark.parametrize(
    ("command", "reply", "value"),
    [("EXPIRE k 1000 NX", 1, b"1"), ("DEL k", 1, None), ("INCR k", "MAYBEAPPLIED", b"2")],
)
def test_only_idempotent_updates_are_repeated_after_a_resent_put_has_met_a_conflict(
    redis, monkeypatch, command, reply, value
):
    original = conditional.write_if

    def store_and_report_a_conflict(calls, target, decide):
        monkeypatch.setattr(conditional, "write_if", original)
        yield from original(calls, target, decide)
        raise rounds.overtaken(target.full, True)

    monkeypatch.setattr(conditional, "write_if", store_and_report_a_conflict)
    result = redis(*command.split())
    assert (getattr(result, "code", result), redis("GET", "k")) == (reply, value)


@pytest.fixture
def concurrent_write(monkeypatch):
    """Let another coordinator accept a write between a command's check and its own write."""
    original = conditional.write_if

    def put_beside_another(calls, target, decide):
        monkeypatch.setattr(conditional, "write_if", original)
        read = calls.get_op(target.full, target.until)
        yield read
        for params in (calls.put_params(payload=b"\x021"), decide(read.response)):
            op = calls.put_op(target.full, target.until, params, read.response.context)
            yield op
        return op

    monkeypatch.setattr(conditional, "write_if", put_beside_another)


@pytest.mark.parametrize("command", ["INCR", "GETDEL"])
def test_a_race_that_was_noticed_is_not_reported_as_a_success(redis, concurrent_write, command):
    assert redis(command, "k").code == "MAYBEAPPLIED"


def test_a_delete_removes_a_concurrent_rewrite_that_it_notices(redis, concurrent_write):
    assert redis("DEL", "k") == 1
    assert redis("GET", "k") is None
