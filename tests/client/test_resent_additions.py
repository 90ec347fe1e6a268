"""An addition that a client has sent to two nodes counts once (T7)."""

import pytest

import dynamo.sim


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
            kv.get("warm")
            ring.advance(0.1)
            ring.partition([primary])
            call(kv)

        return run

    ring.run(*map(when_connected, calls))
    assert ring.world.hosts[primary].node.replica.keys == 2, "it has stored a first attempt"
    ring.kill(primary)
    ring.heal()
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
