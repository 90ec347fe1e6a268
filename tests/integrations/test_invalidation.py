"""An invalidation removes a value that other clients touch or increment meanwhile."""

from contextlib import suppress

import pytest

from dynamo.integrations.cache import BUCKET
from dynamo.integrations.django.cache import DynamoCache
from dynamo.sim import Ring

OLD = 1_000
CHANGES_MAX = 2_000  # ends a test whose invalidation does not return
CHANGES = {
    "touch": lambda cache: cache.touch("hot", 600),
    "increment": lambda cache: cache.incr("hot"),
    "increment in the client": lambda cache: cache.incr("hot", 0.5),
}
INVALIDATIONS = {
    "delete_pattern": (lambda cache: cache.delete_pattern("h*"), 1),
    "clear": (lambda cache: cache.clear(), None),
    "delete": (lambda cache: cache.delete("hot"), True),
    "delete_many": (lambda cache: cache.delete_many(["hot"]), None),
}


@pytest.fixture
def ring():
    with Ring(nodes=3, partitions=1, seed=1) as ring:
        yield ring


def invalidate_hot_key(ring, change, invalidation, vias):
    """Invalidate a key through the first of `vias`, while the others change it continuously."""
    invalidating, *changing = (DynamoCache(ring.client(via=via), {}) for via in vias)
    invalidating.set("hot", OLD, 600)
    call, expected = INVALIDATIONS[invalidation]
    results = []

    def keep_changing(cache):
        for _ in range(CHANGES_MAX):
            if results:
                return
            with suppress(ValueError):  # the key is missing
                CHANGES[change](cache)

    def invalidate(_):
        ring.advance(0.03)
        results.append(call(invalidating))

    ring.run(invalidate, *(lambda _, cache=cache: keep_changing(cache) for cache in changing))
    ring.advance(0.5)
    assert (results, invalidating.get("hot")) == ([expected], None)


@pytest.mark.parametrize("conflicts", ["siblings", "newest"])
@pytest.mark.parametrize("change", CHANGES)
def test_a_key_that_changes_continuously_is_invalidated(ring, change, conflicts):
    ring.client().bucket(BUCKET).set_properties(conflicts=conflicts)
    for invalidation in INVALIDATIONS:
        invalidate_hot_key(ring, change, invalidation, [None] * 3)


@pytest.mark.parametrize("change", CHANGES)
def test_an_invalidation_through_a_lagging_replica_catches_up(ring, change):
    first, second, third = ring.world.table.owners(0)
    ring.slow(third, network=0.01)
    for invalidation in "delete_pattern", "delete_many":
        invalidate_hot_key(ring, change, invalidation, [third, first, second])


def test_simultaneous_invalidations_count_each_key_once(ring):
    DynamoCache(ring.client(), {}).set_many(dict.fromkeys("abcdefgh", OLD))
    counts = ring.run(*[lambda kv: DynamoCache(kv, {}).delete_pattern("*")] * 3)
    assert sum(counts) == 8
