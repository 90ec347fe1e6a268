"""An update that a client has sent to two nodes counts once, whatever follows it (T7)."""

import pytest

import dynamo.sim
from tests.support.rings.simulated.histories import pass_only_lookups


def in_map(kv, change):
    with kv.map("k") as fields:
        change(fields.map("inner").set("roles"))


def delete(kv):
    kv.get("k")
    del kv["k"]


# How to add and how to take back, and the value that is left.
CALLS = {
    "set": (lambda kv: kv.set("k").add("eve"), lambda kv: kv.set("k").discard("eve"), set()),
    "set with a TTL": (
        lambda kv: kv.set("k", ttl=600).add("eve"),
        lambda kv: kv.set("k").discard("eve"),
        set(),
    ),
    "flag": (lambda kv: kv.flag("k").enable(), lambda kv: kv.flag("k").disable(), False),
    "map": (
        lambda kv: in_map(kv, lambda roles: roles.add("eve")),
        lambda kv: in_map(kv, lambda roles: roles.discard("eve")),
        {},
    ),
    "delete": (lambda kv: kv.set("k").add("eve"), delete, None),
}


@pytest.fixture(params=[3, 5], ids=["three nodes", "five nodes"])
def ring(request):
    with dynamo.sim.Ring(nodes=request.param, seed=1, partitions=1, ids_max=8) as ring:
        yield ring


def fail_during(ring, *calls):
    """Make calls at once while the primary is cut off, and then kill it. Return the primary."""
    primary = ring.client().put("warm", 1, w="all").acked_by[0]

    def when_connected(call):
        def run(kv):
            kv.get("warm", r="all")
            ring.advance(0.1)
            if not reconnect:
                reconnect.append(pass_only_lookups(ring, primary))
            call(kv)

        return run

    reconnect = []
    ring.run(*map(when_connected, calls))
    assert ring.world.hosts[primary].node.replica.keys == 2, "it has stored a first attempt"
    ring.kill(primary)
    reconnect[0]()
    ring.advance(3)
    return primary


def final_value(ring, primary):
    ring.start(primary)
    ring.wait_converged()
    return ring.client().get("k", r="all")


@pytest.mark.parametrize("name", CALLS)
def test_a_resent_addition_does_not_return_with_its_first_node(ring, name):
    add, take_back, expected = CALLS[name]
    primary = fail_during(ring, add)
    take_back(ring.client())
    value = final_value(ring, primary)
    assert (value, type(value)) == (expected, type(expected))


def test_only_the_removed_ones_of_many_resent_additions_are_absent(ring):
    calls = [lambda kv, n=n: kv.set("k").add(n, -n) for n in range(1, 13)]
    primary = fail_during(ring, *calls)
    roles = ring.client().set("k")
    for number in range(100, 120):
        roles.add(number)
    roles.discard(*range(1, 13))
    assert final_value(ring, primary) == {*range(-12, 0), *range(100, 120)}


@pytest.mark.parametrize("is_recreated", [False, True])
def test_a_deleted_set_does_not_return_with_resent_additions(ring, is_recreated):
    kv = ring.client()
    kv.set("k").add("jam", "milk")
    primary = fail_during(ring, *[lambda kv, n=n: kv.set("k").add(n) for n in range(3)])
    delete(kv)
    kv.delete("k")
    if is_recreated:
        kv.set("k").add("eggs")
    assert final_value(ring, primary) == ({"eggs"} if is_recreated else None)


def test_an_element_can_be_added_again_after_its_resent_addition_was_removed(ring):
    primary = fail_during(ring, lambda kv: kv.set("k").add("eve"))
    roles = ring.client().set("k")
    roles.discard("eve")
    roles.add("eve")
    assert final_value(ring, primary) == {"eve"}


def test_another_addition_that_only_the_failed_node_has_wins_over_the_removal(ring):
    primary = fail_during(ring, lambda kv: kv.set("k").add("eve"))
    ring.client().set("k").discard("eve")
    ring.partition([primary])
    ring.start(primary)
    ring.client(via=primary, w=1).set("k").add("eve")
    ring.heal()
    assert final_value(ring, primary) == {"eve"}


def add(*elements, ttl=None):
    return lambda kv: kv.set("k", ttl=ttl).add(*elements)


RELEASE = object()  # wait until a value with a short TTL has been released

# What follows the resent updates, and the key's value and TTL after their first node has returned.
LATER_CALLS = {
    "shorter lifetime": ([delete, add("eggs", ttl=2)], None, None),
    "released": ([delete, add("eggs", ttl=2), RELEASE], None, None),
    "released and reused": ([delete, add(1, ttl=2), RELEASE, add(2, ttl=99)], {2}, 99),
    "plain value": ([delete, lambda kv: kv.put("k", 1), lambda kv: kv.put("k", 2)], 2, None),
    "another type": ([delete, lambda kv: kv.counter("k").increment()], 1, None),
    "touch": ([lambda kv: kv.touch("k", 99)], {"jam", 0, 1}, 99),
    "update with a TTL": ([add("eggs", ttl=99)], {"jam", "eggs", 0, 1}, 99),
    "touch and release": ([lambda kv: kv.touch("k", 2), RELEASE], None, None),
    "expiry and plain value": (
        [lambda kv: kv.touch("k", 2), RELEASE, lambda kv: kv.put("k", 1)],
        1,
        None,
    ),
}


@pytest.mark.invariant("T7")
@pytest.mark.parametrize("name", LATER_CALLS)
@pytest.mark.parametrize("is_removed_too", [False, True])
def test_later_calls_cover_the_first_attempts(name, is_removed_too):
    calls, value, ttl = LATER_CALLS[name]
    brief = {"timeout_ms_max": 1_000, "background_timeout_ms": 1_000}
    with dynamo.sim.Ring(nodes=3, seed=1, partitions=1, **brief) as ring:
        kv = ring.client()
        kv.set("k").add("jam", *["old"] * is_removed_too)
        updates = [add(0), add(1), *[lambda kv: kv.set("k").discard("old")] * is_removed_too]
        primary = fail_during(ring, *updates)
        for call in calls:
            if call is RELEASE:
                ring.advance(15)
            else:
                call(kv)
        if RELEASE in calls:
            assert any(x.node and x.node.stats["rows_released"] for x in ring.world.hosts.values())
        ring.start(primary)
        ring.advance(3)
        for _ in range(2):
            assert kv.read("k", r="all").siblings == ([] if value is None else [value])
            assert value is None or (kv.ttl("k") is None) == (ttl is None)
            ring.wait_converged()
