"""With `plain_writes`, a put or delete acts as if its caller had never read the key."""

import pickle
import random

import pytest

import dynamo
from dynamo.client.options import parse_url
from dynamo.integrations.cache import Cache
from dynamo.sim import Ring
from dynamo.testing import FakeClient


@pytest.fixture
def ring():
    with Ring(nodes=3, seed=1, partitions=1) as ring:
        yield ring


@pytest.fixture
def kv(ring):
    """A client that has read the key before another client replaced its value."""
    ring.client()["k"] = "first"
    kv = ring.client(plain_writes=True)
    assert kv["k"] == "first"
    ring.client()["k"] = "theirs"
    return kv


def in_batch(kv, value):
    with kv.batch() as changes:
        changes.put("k", value)


WRITES = {
    "put": (lambda kv: kv.put("k", "mine"), ["mine"]),
    "put_many": (lambda kv: kv.put_many({"k": "mine"}).check(), ["mine"]),
    "batch": (lambda kv: in_batch(kv, "mine"), ["mine"]),
    "delete": (lambda kv: kv.delete("k"), []),
    "delete_many": (lambda kv: kv.delete_many(["k"]).check(), []),
    "derived view": (lambda kv: kv.bucket("default").with_options(r=1).put("k", "mine"), ["mine"]),
    "turned off": (
        lambda kv: kv.with_options(plain_writes=False).put("k", "mine"),
        ["mine", "theirs"],
    ),
    "context=None": (lambda kv: kv.put("k", "mine", context=None), ["mine", "theirs"]),
    "modify": (lambda kv: kv.modify("k", str.upper), ["THEIRS"]),
}


@pytest.mark.parametrize("name", WRITES)
def test_what_a_write_leaves_after_an_outdated_read(kv, name):
    write, expected = WRITES[name]
    write(kv)
    assert kv.read("k").siblings == expected


def test_contexts_conditions_and_sessions_still_use_their_reads(ring, kv):
    session, entry = kv.with_session(dynamo.Session()), kv.read("k")
    assert session["k"] == "theirs"
    kv["k"] = "newer"
    with pytest.raises(dynamo.PreconditionFailed):
        kv.put("k", "if_match", if_match=entry)
    kv.put("k", "context", context=entry.context)
    assert session.put("k", "session").siblings == ["session", "context", "newer"]


def test_workers_that_take_turns_meet_no_conflict(ring):
    rng, last = random.Random(0), None
    workers = [ring.client(plain_writes=True) for _ in range(4)]
    for number in range(100):
        if rng.random() < 0.5:
            assert rng.choice(workers).get("k") == last
        else:
            rng.choice(workers)["k"] = last = number


@pytest.mark.parametrize("end", ["resolve", "merge", "delete"])
def test_a_network_partition_leaves_siblings_that_a_put_does_not_replace(ring, end):
    options = {"plain_writes": True, "always_available": True, "timeout": 5}
    ring.partition({"n1"}, {"n2", "n3"})
    ring.client("n1", **options)["k"] = 1
    ring.client("n2", **options)["k"] = 2
    ring.heal()
    ring.wait_converged()
    kv = ring.client(**options)
    assert sorted(kv.read("k").siblings) == [1, 2]
    assert sorted(kv.put("k", 3).siblings) == [1, 2, 3]
    with pytest.raises(dynamo.ConflictError) as raised:
        kv.get("k")
    assert "plain_writes" not in str(raised.value)
    if end == "resolve":
        raised.value.resolve(3)
    elif end == "merge":
        kv.bucket("default", merge=max).with_options(write_back=True).get("k")
    else:
        kv.delete("k")
    assert kv.read("k").siblings == ([] if end == "delete" else [3])


def test_evicted_reads_do_not_matter():
    kv = FakeClient(plain_writes=True, max_context_bytes=1, on_context_lost="raise")
    kv._calls.callers.shared.limit = 2
    kv.get_many(map(str, range(20)))
    kv.overtake("0", "theirs")
    assert kv.put("0", "mine").siblings == []


def test_a_web_cache_works_as_without_the_option(ring):
    cache = Cache(ring.client(plain_writes=True), "")
    assert cache.add("k", b"1", 60)
    assert not cache.add("k", b"2", 60)
    assert cache.update("k", lambda data: data + b"3") == cache.get("k") == b"13"
    assert cache.delete("k")


def test_the_option_is_parsed_and_pickled():
    assert parse_url("dynamo://h?plain_writes=true").plain_writes
    with pytest.raises(dynamo.ConfigurationError):
        dynamo.connect("dynamo://127.0.0.1:1", plain_writes="yes")
    with dynamo.connect("dynamo://127.0.0.1:1?plain_writes=1") as kv:
        assert pickle.loads(pickle.dumps(kv.bucket("b")))._calls.options.plain_writes
