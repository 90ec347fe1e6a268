"""Scans and deletes of a prefix in all buckets."""

import pickle
import random
from itertools import islice

import pytest

import dynamo
from dynamo.core.base import messages as m
from dynamo.core.cluster.access import Rights
from dynamo.core.cluster.items import AccessKeyRecord
from dynamo.sim import Ring
from dynamo.testing import FakeClient


def fill(kv, rng):
    """Return the bucket, group and key of each entry."""
    stored = set()
    for _ in range(150):
        bucket = rng.choice(["a", "ab", "a" * 128, "default"])
        name = "".join(rng.choices("ab/", k=rng.randint(1, 4)))
        group, key = rng.choice([(None, name), (name, rng.choice(["a/", 7]))])
        view = kv.bucket(bucket)
        (view if group is None else view.group(group))[key] = 1
        stored.add((bucket, group, key))
    return stored


def listed(entries):
    return [(entry.bucket, entry.group, entry.key) for entry in entries]


@pytest.fixture(params=["fake", pytest.param("ring", marks=pytest.mark.thorough)])
def kv(request):
    if request.param == "fake":
        yield FakeClient()
        return
    with Ring(nodes=4, partitions=8) as ring:
        yield ring.client()


@pytest.mark.parametrize("prefix", ["a", "a/", "b/a"])
def test_a_prefix_selects_keys_and_groups_in_every_bucket(kv, prefix):
    stored = fill(kv, random.Random(prefix))
    selected = {entry for entry in stored if (entry[1] or entry[2]).startswith(prefix)}
    scan = kv.bucket("other").scan(prefix, all_buckets=True)
    found = listed(islice(scan, 2)) + listed(kv.scan(prefix, all_buckets=True, after=scan.cursor))
    assert (set(found), len(found)) == (selected, len(selected))
    assert kv.delete_all(prefix, all_buckets=True) == len(selected) > 2
    assert set(listed(kv.scan(all_buckets=True))) == stored - selected


def test_a_scan_of_all_buckets_is_explicit():
    kv = FakeClient()
    kv["a"] = 1
    for call in (
        lambda: kv.delete_all(all_buckets=True),
        lambda: kv.delete_all("a", all_buckets="no"),
        lambda: kv.group("g").delete_all("a", all_buckets=True),
        lambda: kv.scan("a", all_buckets=True, after=kv.scan("a").cursor),
    ):
        with pytest.raises(dynamo.ConfigurationError):
            call()
    assert pickle.loads(pickle.dumps(next(kv.scan()))).bucket == "default"


@pytest.mark.parametrize(("bucket", "missing"), [("", ""), ("carts", "read")])
def test_it_needs_read_access_to_all_buckets(bucket, missing):
    rights = Rights("shop", AccessKeyRecord(1, ("s" * 40,), (("read", bucket, ""),)))
    scan = m.Scan(1, 9, 0, 0, 0, b"", b"", 5, key_prefix=b"\x05carts")
    assert rights.missing_role(scan) == missing
    assert rights.missing_role(m.Status(1, 9, "top *056361727473 0000")) == missing


@pytest.mark.thorough
def test_a_prefix_is_modified_and_deleted_from_another_site():
    with Ring(sites={"eu": 3, "us": 3}, partitions=8) as ring:
        eu, us = ring.client(site="eu"), ring.client(site="us")
        eu.bucket("carts").put_many({"4/a": 1, "4/b": 2, "42/a": 3}, ttl=600)
        eu.bucket("visits").counter("4/n").increment()
        eu.bucket("cache").put("4/old", 1, ttl=1)
        ring.advance(2)
        ring.wait_converged()
        carts = us.bucket("carts")
        carts.modify_many(["4/a", "42/a"], lambda n: n * 10, must_exist=True, sites="all")
        assert 0 < eu.bucket("carts").ttl("42/a") < 600
        assert us.delete_all("4/", all_buckets=True) == 3
        ring.wait_converged()
        assert [(x.bucket, x.key, x.value) for x in eu.scan(all_buckets=True)] == [
            ("carts", "42/a", 30)
        ]
