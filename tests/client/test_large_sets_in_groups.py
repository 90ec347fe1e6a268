"""What the manual says about keeping a large set in groups, with one key for each element."""

from __future__ import annotations

import zlib

import pytest

from dynamo.sim import Ring

pytestmark = pytest.mark.thorough

GROUPS = 16


def group_of(bucket, name, element):
    return bucket.group(f"{name}/{zlib.crc32(element.encode()) % GROUPS}")


def elements(bucket, name):
    for number in range(GROUPS):
        for entry in bucket.group(f"{name}/{number}").range():
            yield entry.key


def test_an_addition_to_a_group_sends_a_fraction_of_the_bytes_of_one_to_a_set():
    names = [f"user:{number}" for number in range(1_000)]
    with Ring(nodes=3, seed=1) as ring:
        kv = ring.client()
        crdt, group = kv.set("followers"), kv.group("followers")
        crdt.add(*names)
        group.put_many(dict.fromkeys(names, True), raise_on_error=True)
        ring.wait_converged()
        ring.limit_bandwidth("n1", mbit=1_000)  # only a limited link counts its bytes
        sizes = []
        for add in (crdt.add, lambda name: group.put(name, True)):
            before = ring.world.network.counts["bytes"]
            add("ada")
            ring.advance(0.05)
            sizes.append(ring.world.network.counts["bytes"] - before)
        assert 0 < 10 * sizes[1] < sizes[0]


def test_an_addition_wins_over_a_concurrent_removal_in_another_site():
    with Ring(sites={"eu": 3, "us": 3}, seed=1, partitions=8) as ring:
        eu, us = (ring.client(site=site).bucket("followers") for site in ("eu", "us"))
        for name in ("bob", "eve"):
            group_of(eu, "ada", name)[name] = True
        ring.wait_converged()
        ring.cut_off("us")
        for name in ("bob", "eve", "never added"):
            group_of(eu, "ada", name).delete(name)
        for bucket, name in ((us, "bob"), (us, "joe"), (eu, "joe")):
            group_of(bucket, "ada", name)[name] = True
        ring.heal()
        ring.wait_converged()
        for bucket in (eu, us):
            assert sorted(elements(bucket, "ada")) == ["bob", "joe"]
            assert "joe" in group_of(bucket, "ada", "joe")
            assert "eve" not in group_of(bucket, "ada", "eve")
        for name in ("bob", "joe"):  # one removal covers all the additions
            group_of(eu, "ada", name).delete(name)
        assert list(elements(eu, "ada")) == []
