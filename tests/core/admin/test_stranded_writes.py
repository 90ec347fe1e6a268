"""A plan warns if only removed nodes may hold an acknowledged write."""

from __future__ import annotations

from itertools import combinations
from typing import Any

import pytest

from dynamo.core.cluster.goals import current_owners
from dynamo.core.cluster.items import IN
from tests.core.admin.change_requests import down, introduce
from tests.support.rings.manual.base import ManualRing
from tests.support.rings.manual.ring_changes import commit, done, stage
from tests.support.rings.manual.sites import SiteManualRing

RESTORE = "dynamo quarantine --restore"


def remove(manual_ring: ManualRing, *names: str, **flags: Any) -> None:
    for name in names:
        down(manual_ring, name)
        stage(manual_ring, "n1", "remove", name, **flags)


def warning(manual_ring: ManualRing, via: str = "n1") -> str:
    texts = [text for text in done(manual_ring, via, "plan")["warnings"] if "only copies" in text]
    assert len(texts) <= 1
    return "".join(texts)


@pytest.mark.parametrize("force", [False, True])
def test_removing_two_nodes_that_share_no_partition_warns(force: bool) -> None:
    manual_ring = ManualRing(8)
    table = current_owners(manual_ring.nodes["n1"].cluster)
    pairs = combinations(manual_ring.names[1:], 2)
    first, second = next(x for x in pairs if not any({*x} <= {*owners} for owners in table))
    remove(manual_ring, first, force=force)
    assert not warning(manual_ring)
    remove(manual_ring, second, force=force)
    assert warning(manual_ring).startswith(f"{first} and {second} ")
    assert RESTORE in warning(manual_ring)
    loss = done(manual_ring, "n1", "plan")["loss"]
    assert bool(loss) == force, "a loss needs confirmation, and the warning does not"
    assert "no acknowledged writes" not in loss
    commit(manual_ring, "n1")


@pytest.mark.parametrize("is_name_reused", [False, True])
def test_a_node_that_was_removed_earlier_counts(is_name_reused: bool) -> None:
    manual_ring = ManualRing(6)
    remove(manual_ring, "n2")
    commit(manual_ring, "n1")
    if is_name_reused:
        cluster = manual_ring.nodes["n1"].cluster
        cluster.change("w/n2", cluster.desired_statuses["n2"].reused().changed(IN, 1))
    stage(manual_ring, "n1", "reweight", "n3", weight=2)
    assert not warning(manual_ring)
    remove(manual_ring, "n4")
    assert "n2 (removed earlier)" in warning(manual_ring)


def test_a_replaced_node_counts_only_if_it_is_down() -> None:
    manual_ring = ManualRing(5)
    introduce(manual_ring, "n6")
    remove(manual_ring, "n2")
    stage(manual_ring, "n1", "replace", "n3", by="n6")
    assert not warning(manual_ring)
    down(manual_ring, "n3")
    stage(manual_ring, "n1", "replace", "n3", by="n6")
    assert warning(manual_ring).startswith("n2 and n3 ")


@pytest.mark.parametrize(("config", "count"), [({"w": 1}, 1), ({"n": 1}, 1), ({"w": 3}, 3)])
def test_the_warning_needs_w_removed_nodes(config: dict[str, int], count: int) -> None:
    manual_ring = ManualRing(6, **config)
    for removed, name in enumerate(manual_ring.names[1 : count + 1], 1):
        remove(manual_ring, name)
        assert bool(warning(manual_ring)) == (removed == count)


def test_a_bucket_with_a_lower_w_is_named() -> None:
    manual_ring = ManualRing(5)
    for bucket, w in (b"fast", 1), (b"safe", "all"):
        done(manual_ring, "n1", "bucket", bucket=bucket.hex(), set={"w": w})
    remove(manual_ring, "n2")
    assert "the bucket 'fast'," in warning(manual_ring)


def test_writes_cannot_be_restored_from_discarded_nodes() -> None:
    manual_ring = ManualRing(6)
    remove(manual_ring, "n2", "n3", discard=True)
    assert "--discard" in warning(manual_ring)
    assert RESTORE not in warning(manual_ring)
    remove(manual_ring, "n4")
    assert f"start n4 again and run {RESTORE}" in warning(manual_ring)
    assert "only n2 and n3 are discarded" in warning(manual_ring)


def test_only_nodes_of_one_site_form_a_write_quorum() -> None:
    manual_ring = SiteManualRing()
    names = manual_ring.add_site("us")
    remove(manual_ring, "n2", "u1")
    assert not warning(manual_ring)
    done(manual_ring, "n1", "clear")
    for name in names[1:]:
        down(manual_ring, name)
    done(manual_ring, "n1", "stage", verb="remove", site="us", force=True)
    assert warning(manual_ring).startswith("u1, u2 and u3 ")
