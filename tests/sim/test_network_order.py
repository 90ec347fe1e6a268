"""A frame never arrives before it is sent, which is in the future if its node's step is slow."""

import random

import pytest

from dynamo.sim.hardware.network import Frame, Network, NetworkConditions

LINK = ("a", "b")
SENT_MS = 1_000
LATE = Frame("a", 1, SENT_MS, [])


def test_a_replayed_frame_does_not_precede_its_original():
    network = Network(random.Random(1), NetworkConditions(replay=1.0))
    deliveries = network.send(SENT_MS, *LINK, LATE)
    for _ in range(200):
        deliveries += network.send(0, "c", "b", Frame("c", 1, 0, []))
    original, replayed = [at_ms for at_ms, *_, frame in deliveries if frame == LATE]
    assert min(original, replayed) >= SENT_MS


@pytest.mark.parametrize("release", [lambda x: x.heal(0), lambda x: x.mend(0, [LINK], True)])
def test_a_held_frame_is_not_released_before_it_is_sent(release):
    network = Network(random.Random(1), NetworkConditions())
    network.cut([LINK], True)
    assert network.send(SENT_MS, *LINK, LATE) == []
    ((at_ms, *_),) = release(network)
    assert at_ms >= SENT_MS
