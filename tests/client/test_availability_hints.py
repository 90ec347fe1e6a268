"""QuorumUnavailable suggests `always_available` for the calls that it would allow."""

import pytest

import dynamo
import dynamo.sim
from tests.client.network_partition import ENFORCED, alone

pytestmark = pytest.mark.thorough

ALLOWED = {
    "get": lambda kv: kv.get("cart"),
    "put": lambda kv: kv.put("cart", []),
    "delete": lambda kv: kv.delete("cart"),
    "modify": lambda kv: kv.modify("list", lambda items: [*items, 1], []),
    "increment": lambda kv: kv.counter("visits").increment(),
}


@pytest.fixture(scope="module")
def kv():
    with dynamo.sim.Ring(nodes=3, partitions=4, seed=1) as ring:
        ring.wait_converged()
        yield alone(ring)


def hint_of(call, kv):
    with pytest.raises(dynamo.QuorumUnavailable) as caught:
        call(kv.with_options(always_available=False))
    return str(caught.value)


@pytest.mark.parametrize("call", ALLOWED)
def test_the_option_is_suggested_if_it_helps(kv, call):
    assert "always_available=True" in hint_of(ALLOWED[call], kv)
    ALLOWED[call](kv)


@pytest.mark.parametrize("call", sorted(ENFORCED.keys() - {"pr", "pw"}))
def test_the_option_is_not_suggested_for_calls_that_never_degrade(kv, call):
    entry = kv.read("cart")
    calls = ENFORCED | {
        "if_match": lambda kv: kv.put("cart", [], if_match=entry),
        "delete if_match": lambda kv: kv.delete("cart", if_match=entry),
    }
    assert "always_available" not in hint_of(calls[call], kv)
