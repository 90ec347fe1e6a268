"""A plain put replaces, in one round, a value that was stored before the put was sent (D8)."""

import pytest

import dynamo
from dynamo.client.calls import operations
from dynamo.client.calls.call_context import DEFAULT_WRITE
from dynamo.core.base import messages as m
from dynamo.sim import Ring
from tests.support.rings.simulated.connections import held, primary_of, puts_of

KEYS = [f"key{number}" for number in range(20)]


@pytest.fixture
def ring():
    with Ring(nodes=4, seed=1, partitions=1) as ring:
        yield ring


def connected(ring, **options):
    """Return a client that has just had a response from its coordinator."""
    ring.advance(0.01)
    kv = ring.client(**options)
    kv["another key"] = 0
    return kv


def rounds(kv, call):
    before = puts_of(kv)
    call()
    return puts_of(kv) - before


@pytest.mark.parametrize("is_batch", [False, True])
@pytest.mark.parametrize("old", ["value", "tombstone", "expired value"])
def test_the_only_version_of_another_client_is_replaced_in_one_round(ring, old, is_batch):
    other = ring.client()
    other.put_many(dict.fromkeys(KEYS, "old"), ttl=0.001 if old == "expired value" else None)
    if old == "tombstone":
        other.delete_many(KEYS)
    kv, new = connected(ring), dict.fromkeys(KEYS, "new")
    write = (lambda: kv.put_many(new)) if is_batch else lambda: [kv.put(x, "new") for x in KEYS]
    assert rounds(kv, write) == len(KEYS)
    assert all(other.read(key, r="all").siblings == ["new"] for key in KEYS)
    assert not is_batch or ring.world.hosts[primary_of(ring)].node.stats["puts_batched"] > len(KEYS)


def test_a_value_that_is_newer_than_the_last_response_takes_two_rounds(ring):
    kv = connected(ring)
    ring.client()["k"] = "theirs"
    assert rounds(kv, lambda: kv.put("k", "mine")) == 2
    assert kv.read("k").siblings == ["mine"]


@pytest.mark.invariant("D8", "I42")
@pytest.mark.parametrize("is_restarted", [False, True])
def test_a_delayed_overwrite_does_not_replace_a_later_write(ring, is_restarted):
    other, primary = ring.client(), primary_of(ring)
    other["k"] = "old"
    if is_restarted:  # the node has no record of the changes before
        ring.world.end(primary)
        ring.world.start(primary)
        ring.wait_converged()
    kv = connected(ring, via=primary, timeout=5)
    with held(ring, kv, primary):
        flow = operations.put(kv._calls, "k", "late", dynamo.AUTO, DEFAULT_WRITE)
        kv._calls.driver.transport.begin(op := next(flow), lambda op: None)
        other["k"] = "later"
    ring.wait(lambda: op.done)
    assert type(op.response) is m.Conflict
    assert other.read("k", r="all").siblings == ["later"]


def test_a_forwarded_put_does_not_use_the_time_of_the_forwarding_node(ring):
    (outsider,) = set(ring.world.hosts) - set(ring.world.table.owners(0))
    ring.world.hosts[outsider].clock_ms += 10**9
    ring.advance(15)
    ring.client()["k"] = "old"
    kv = connected(ring, via=outsider)
    assert rounds(kv, lambda: kv.put("k", "new")) == 2
    assert kv.read("k").siblings == ["new"]


def test_siblings_and_crdts_are_not_replaced(ring):
    other = ring.client()
    for value in "ab":
        other.put("k", value, context=None)
    other.counter("c").increment()
    kv = connected(ring)
    assert sorted(kv.put("k", "new").siblings) == ["a", "b", "new"]
    with pytest.raises(dynamo.WrongType):
        kv["c"] = 1


def test_a_put_after_a_read_and_a_delete_still_need_the_context(ring):
    other, kv = ring.client(), ring.client()
    assert kv.get("k") is None
    other["k"] = other["j"] = "theirs"
    ring.advance(0.01)
    kv["another key"] = 0
    assert sorted(kv.put("k", "mine").siblings) == ["mine", "theirs"]
    assert rounds(kv, lambda: kv.delete("j")) == 2


def test_a_sibling_that_the_coordinator_lacks_is_kept(ring):
    """The put has replaced one branch of a conflict, although it had no context."""
    first, second, third = ring.world.table.owners(0)
    clients = ring.client(via=first), ring.client(via=second)
    for client in clients:
        client.ping()
    ring.partition({first}, {second, third})
    for client, value in zip(clients, ("left", "right"), strict=True):
        client.put("k", value, w=1, sloppy=False)
    kv = ring.client(via=first)
    kv.put("another key", 0, w=1)
    ring.heal()
    assert rounds(kv, lambda: kv.put("k", "new", w="all")) == 1
    ring.wait_converged()
    assert sorted(kv.read("k", r="all").siblings) == ["new", "right"]
