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

pytestmark = pytest.mark.thorough

RESTORE = "dynamo quarantine --restore"


def remove(hand: ManualRing, *names: str, **flags: Any) -> None:
    for name in names:
        down(hand, name)
        stage(hand, "n1", "remove", name, **flags)


def warning(hand: ManualRing, via: str = "n1") -> str:
    texts = [text for text in done(hand, via, "plan")["warnings"] if "only copies" in text]
    assert len(texts) <= 1
    return "".join(texts)


@pytest.mark.parametrize("force", [False, True])
def test_removing_two_nodes_that_share_no_partition_warns(force: bool) -> None:
    hand = ManualRing(8)
    table = current_owners(hand.nodes["n1"].cluster)
    pairs = combinations(hand.names[1:], 2)
    first, second = next(x for x in pairs if not any({*x} <= {*owners} for owners in table))
    remove(hand, first, force=force)
    assert not warning(hand)
    remove(hand, second, force=force)
    assert warning(hand).startswith(f"{first} and {second} ")
    assert RESTORE in warning(hand)
    loss = done(hand, "n1", "plan")["loss"]
    assert bool(loss) == force, "a loss needs confirmation, and the warning does not"
    assert "no acknowledged writes" not in loss
    commit(hand, "n1")


@pytest.mark.parametrize("is_name_reused", [False, True])
def test_a_node_that_was_removed_earlier_counts(is_name_reused: bool) -> None:
    hand = ManualRing(6)
    remove(hand, "n2")
    commit(hand, "n1")
    if is_name_reused:
        cluster = hand.nodes["n1"].cluster
        cluster.change("w/n2", cluster.desired_statuses["n2"].reused().changed(IN, 1))
    stage(hand, "n1", "reweight", "n3", weight=2)
    assert not warning(hand)
    remove(hand, "n4")
    assert "n2 (removed earlier)" in warning(hand)


def test_a_replaced_node_counts_only_if_it_is_down() -> None:
    hand = ManualRing(5)
    introduce(hand, "n6")
    remove(hand, "n2")
    stage(hand, "n1", "replace", "n3", by="n6")
    assert not warning(hand)
    down(hand, "n3")
    stage(hand, "n1", "replace", "n3", by="n6")
    assert warning(hand).startswith("n2 and n3 ")


@pytest.mark.parametrize(("config", "count"), [({"w": 1}, 1), ({"n": 1}, 1), ({"w": 3}, 3)])
def test_the_warning_needs_w_removed_nodes(config: dict[str, int], count: int) -> None:
    hand = ManualRing(6, **config)
    for removed, name in enumerate(hand.names[1 : count + 1], 1):
        remove(hand, name)
        assert bool(warning(hand)) == (removed == count)


def test_a_bucket_with_a_lower_w_is_named() -> None:
    hand = ManualRing(5)
    for bucket, w in (b"fast", 1), (b"safe", "all"):
        done(hand, "n1", "bucket", bucket=bucket.hex(), set={"w": w})
    remove(hand, "n2")
    assert "the bucket 'fast'," in warning(hand)


def test_writes_cannot_be_restored_from_discarded_nodes() -> None:
    hand = ManualRing(6)
    remove(hand, "n2", "n3", discard=True)
    assert "--discard" in warning(hand)
    assert RESTORE not in warning(hand)
    remove(hand, "n4")
    assert f"start n4 again and run {RESTORE}" in warning(hand)
    assert "only n2 and n3 are discarded" in warning(hand)


def test_only_nodes_of_one_site_form_a_write_quorum() -> None:
    hand = SiteManualRing()
    names = hand.add_site("us")
    remove(hand, "n2", "u1")
    assert not warning(hand)
    done(hand, "n1", "clear")
    for name in names[1:]:
        down(hand, name)
    done(hand, "n1", "stage", verb="remove", site="us", force=True)
    assert warning(hand).startswith("u1, u2 and u3 ")
