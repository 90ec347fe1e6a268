"""Every call that rewrites a value keeps its expiry, whatever the kind of expiry."""

from __future__ import annotations

from contextlib import contextmanager

import pytest

import dynamo
import dynamo.sim
from dynamo import merge
from dynamo.testing import FakeClient

DEFAULT_S, EXPLICIT_S, ELAPSED_S = 100, 60, 20
# The seconds that are left after a rewrite. The default TTL starts again.
LEFT_S = {"permanent": None, "explicit": EXPLICIT_S - ELAPSED_S, "default": DEFAULT_S}


@contextmanager
def bucket_on(backend, **properties):
    """Yield a bucket with a default TTL, and a function that advances its clock."""
    with dynamo.sim.Ring(nodes=3, partitions=4, probe_ms=2_000, suspicion_ms=8_000) as ring:
        kv = FakeClient() if backend == "fake" else ring.client()
        bucket = kv.bucket("b")
        bucket.set_properties(ttl=DEFAULT_S, **properties)
        yield bucket, (kv if backend == "fake" else ring).advance


def store(bucket, key, kind, siblings):
    bucket.put(key, ["a"], ttl=None if kind == "default" else EXPLICIT_S)
    if kind == "permanent":
        bucket.touch(key, None)
    if siblings:
        bucket.put(key, ["b"], context=None, ttl=None if kind == "default" else EXPLICIT_S)


def left(bucket, key):
    seconds = bucket.ttl(key)
    return seconds and pytest.approx(seconds, abs=1)


def resolving(call):
    def rewrite(bucket, key):
        with pytest.raises(dynamo.ConflictError) as conflict:
            call(bucket, key)
        conflict.value.resolve(["a", "b"])

    return rewrite


# name -> (whether the key has siblings, the call)
REWRITES = {
    "modify": (False, lambda b, key: b.modify(key, lambda old: [*old, "b"])),
    "modify with merge": (True, lambda b, key: b.modify(key, list, merge=merge.union)),
    "write-back": (
        True,
        lambda b, key: b.with_options(write_back=True).get(key, merge=merge.union),
    ),
    "resolve after get": (True, resolving(lambda b, key: b[key])),
    "resolve after read": (True, resolving(lambda b, key: b.read(key).value)),
    "resolve after modify": (True, resolving(lambda b, key: b.modify(key, list))),
    "resolve after pop": (True, resolving(lambda b, key: b.pop(key))),
    "resolve after setdefault": (True, resolving(lambda b, key: b.setdefault(key, []))),
    "resolve after touch": (True, resolving(lambda b, key: b.touch(key, 5))),
}


@pytest.mark.invariant("I20")
@pytest.mark.parametrize("backend", ["ring", "fake"])
def test_a_rewrite_keeps_the_expiry(backend):
    with bucket_on(backend) as (bucket, advance):
        for name, (siblings, _) in REWRITES.items():
            for kind in LEFT_S:
                store(bucket, f"{name}/{kind}", kind, siblings)
        advance(ELAPSED_S - 0.5)
        for name, (_, rewrite) in REWRITES.items():
            for kind, expected in LEFT_S.items():
                key = f"{name}/{kind}"
                rewrite(bucket, key)
                assert sorted(bucket.read(key).value) == ["a", "b"]
                assert (key, bucket.ttl(key)) == (key, expected and pytest.approx(expected, abs=2))


@pytest.mark.parametrize("backend", ["ring", "fake"])
@pytest.mark.parametrize("conflicts", ["siblings", "newest"])
def test_modify_keeps_the_expiry_in_a_group_and_with_last_write_wins(backend, conflicts):
    with bucket_on(backend, conflicts=conflicts) as (bucket, advance):
        group = bucket.group("g")
        for kind in LEFT_S:
            store(group, kind, kind, False)
        advance(ELAPSED_S)
        for kind in [*LEFT_S] * 2:
            group.modify(kind, lambda old: [*old, "b"])
        assert {kind: left(group, kind) for kind in LEFT_S} == LEFT_S


@pytest.mark.parametrize("backend", ["ring", "fake"])
def test_a_new_key_or_an_explicit_ttl_overrides_what_modify_keeps(backend):
    with bucket_on(backend) as (bucket, _):
        bucket.modify("new", list, default=[])
        store(bucket, "old", "permanent", False)
        bucket.modify("old", list, ttl=7)
        assert (left(bucket, "new"), left(bucket, "old")) == (DEFAULT_S, 7)


@pytest.mark.parametrize("backend", ["ring", "fake"])
@pytest.mark.parametrize("ttl", [None, EXPLICIT_S, DEFAULT_S])
def test_a_crdt_update_keeps_the_expiry_even_if_it_equals_the_default(backend, ttl):
    with bucket_on(backend) as (bucket, advance):
        bucket.counter("counter", ttl=ttl or 5).increment()
        bucket.set("set", ttl=ttl or 5).add("a", "b")
        if ttl is None:
            assert bucket.touch("counter", None)
            assert bucket.touch("set", None)
        advance(ELAPSED_S)
        bucket.counter("counter").increment()
        bucket.set("set").discard("a")
        assert (bucket.counter("counter").value, bucket.set("set").value) == (2, {"b"})
        assert [left(bucket, "counter"), left(bucket, "set")] == [ttl and ttl - ELAPSED_S] * 2


def test_a_hot_last_write_wins_key_keeps_renewing_its_default_ttl():
    """Writes in one millisecond advance the timestamp, which must not hide the expiry's origin."""
    with bucket_on("ring", conflicts="newest") as (bucket, advance):
        ring = advance.__self__
        ring.run(*[lambda kv: kv.bucket("b").put("hot", 0)] * 20)
        entry = bucket.read("hot")
        assert entry.expires_at - entry.stamps[0] < DEFAULT_S
        advance(ELAPSED_S)
        bucket.modify("hot", lambda count: count + 1)
        assert left(bucket, "hot") == DEFAULT_S


@pytest.mark.parametrize("has_touch", [True, False], ids=["held", "limit: not received"])
def test_modify_follows_a_concurrent_touch_that_its_coordinator_holds(has_touch):
    with dynamo.sim.Ring(nodes=3, partitions=4, exchange_ms=100_000) as ring:
        here, there = (ring.client(via=name, r=1).bucket("b") for name in ("n1", "n2"))
        here.put("k", ["a"], ttl=EXPLICIT_S, w="all")

        def change(old):
            if there.ttl("k") is not None:
                if not has_touch:
                    ring.partition(["n1"])
                there.touch("k", None, w="all" if has_touch else 2)
                ring.heal()
            return [*old, "b"]

        here.modify("k", change, merge=merge.union, w="all")
        assert sorted(here.read("k", r="all").value) == ["a", "b"]
        assert (here.ttl("k") is None) == has_touch


def test_resolving_ignores_the_expiry_of_a_sibling_that_it_does_not_replace():
    with bucket_on("ring") as (bucket, advance):
        store(bucket, "k", "explicit", True)
        with pytest.raises(dynamo.ConflictError) as conflict:
            bucket["k"]
        advance(ELAPSED_S)
        bucket.put("k", ["later"], context=None, ttl=1_000)
        conflict.value.resolve(["a", "b"])
        advance(EXPLICIT_S - ELAPSED_S + 1)
        assert bucket["k"] == ["later"]
