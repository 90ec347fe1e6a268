"""A disk belongs to the first ring that it hears from, and accepts only that ring's frames (G6)."""

from __future__ import annotations

import random

import pytest

from dynamo.core.base import messages as m
from dynamo.core.cluster import fixed_settings
from dynamo.core.cluster.items import GENERATION_SHIFT, IN, DesiredStatus
from dynamo.core.cluster.lineage import FOREIGN_MS, FRESH, new_disk_id
from tests.support.rings.manual.base import ManualRing


@pytest.mark.invariant("G6")
def test_frames_are_accepted_only_from_a_ring_that_shares_a_disk_id() -> None:
    manual_ring = ManualRing()
    manual_ring.nodes["n1"].lineage.adopt((1, 2, 3))
    manual_ring.run()
    manual_ring.kill("n1")
    lineage = manual_ring.start("n1").lineage
    ping = next(message for _, _, message in manual_ring.sent if isinstance(message, m.Ping))

    def admitted(ring: tuple[int, ...]) -> list[m.Message]:
        return lineage.admit("n2", [m.Origin(ring, 0), ping], manual_ring.now)

    assert admitted((1, 2, 3)) == admitted((3, 4, 5)) == [ping]
    assert admitted((4, 5, 6)) == []
    assert lineage.origin.ring == (1, 2, 3)


def test_a_request_of_an_earlier_release_to_merge_is_ignored() -> None:
    manual_ring = ManualRing()
    node = manual_ring.nodes["n1"]
    node.lineage.adopt((1, 2, 3))
    members = [*manual_ring.nodes, "n9"]
    settings = fixed_settings.shared(node.config)
    recall = m.FounderIs(round=0, disk=0, founders=members, settings=settings)
    assert node.lineage.admit("n9", [m.Origin((4, 5, 6), 0), recall], manual_ring.now) == []
    assert node.lineage.origin.ring == (1, 2, 3)


def ring_of(*years: int) -> tuple[int, ...]:
    """Return the id of a ring whose founders' disks are from these years."""
    return tuple(new_disk_id((x - 1970) * 365 * 86_400_000, random.Random(x)) for x in years)


@pytest.mark.invariant("G8")
@pytest.mark.parametrize(
    ("own", "other", "senders", "survivors"),
    [
        pytest.param(ring_of(2027), ring_of(2026), {"n9": 0}, ["n9"], id="older"),
        pytest.param(ring_of(2027), ring_of(2028), {"n9": 0}, [], id="newer"),
        pytest.param(ring_of(2027), ring_of(2026, 2040), {"n9": 0}, ["n9"], id="one wrong clock"),
        pytest.param(ring_of(2027), (5,), {"n9": 0}, ["n9"], id="other undated"),
        pytest.param((5,), ring_of(2027), {"n9": 0}, [], id="own undated"),
        pytest.param((5,), (6,), {"n9": 0}, ["n9"], id="both undated"),
        pytest.param((5,), (6,), {"n9": 0, "n2": 0}, [], id="has a founder"),
        pytest.param((5,), (6,), {"n9": FRESH}, [], id="not a member"),
    ],
)
def test_another_ring_may_be_the_original_only_if_it_is_not_newer_and_has_no_founder(
    own: tuple[int, ...], other: tuple[int, ...], senders: dict[str, int], survivors: list[str]
) -> None:
    manual_ring = ManualRing()
    lineage = manual_ring.nodes["n1"].lineage
    lineage.adopt(own)
    for name, generation in senders.items():
        lineage.admit(name, [m.Origin(other, generation), m.Ping(1)], manual_ring.now)
    lineage.admit(
        "n2", [m.Origin(own, 0), m.Ping(1)], manual_ring.now
    )  # the same name, in this ring
    assert lineage.foreign(manual_ring.now) == sorted(senders)
    assert lineage.survivors(manual_ring.now) == survivors
    assert lineage.survivors(manual_ring.now + FOREIGN_MS) == []


@pytest.mark.invariant("G7")
def test_frames_of_an_earlier_holder_of_a_name_are_dropped() -> None:
    """Invariant G7."""
    manual_ring = ManualRing()
    node, ping = manual_ring.nodes["n1"], m.Ping(1)

    def admitted(generation: int) -> list[m.Message]:
        origin = m.Origin(node.lineage.origin.ring, generation)
        return node.lineage.admit("n2", [origin, ping], manual_ring.now)

    assert admitted(0) == [ping]
    node.cluster.merge("w/n2", DesiredStatus(2, IN, 1, 1 << GENERATION_SHIFT))
    assert admitted(0) == []
    assert admitted(1) == [ping]
