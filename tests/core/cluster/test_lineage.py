"""A disk belongs to the first ring that it hears from, and accepts only that ring's frames (G6)."""

from __future__ import annotations

from dynamo.core.base import messages as m
from tests.support.manual_ring import ManualRing


def test_frames_are_accepted_only_from_a_ring_that_shares_a_disk_id() -> None:
    hand = ManualRing()
    hand.nodes["n1"].lineage.adopt((1, 2, 3))
    hand.run()
    hand.kill("n1")
    lineage = hand.start("n1").lineage
    ping = next(message for _, _, message in hand.sent if isinstance(message, m.Ping))

    def admitted(ring: tuple[int, ...]) -> list[m.Message]:
        return lineage.admit("n2", [m.Origin(ring, 0), ping], hand.now)

    assert admitted((1, 2, 3)) == admitted((3, 4, 5)) == [ping]
    assert admitted((4, 5, 6)) == []
    assert lineage.origin.ring == (1, 2, 3)
