"""A move respects the promises and votes of its replicas (V2, V6)."""

from __future__ import annotations

import pytest

from dynamo.core.base import messages as m
from dynamo.core.cluster import ring
from dynamo.core.paxos import rules as paxos
from tests.support.rings.manual.moving import STAGES, MovingManualRing


@pytest.mark.invariant("V2")
def test_promises_and_votes_survive_a_restart() -> None:
    """Invariant V2."""
    manual_ring = MovingManualRing()
    manual_ring.go(manual_ring.spare[0], manual_ring.b, manual_ring.c)
    manual_ring.until_sent("switch")
    held = manual_ring.nodes[manual_ring.a].components.acceptor.ballots.held(
        manual_ring.partition()
    )
    assert held.promised
    assert held.ballot
    manual_ring.kill(manual_ring.a)
    assert (
        manual_ring.start(manual_ring.a).components.acceptor.ballots.held(manual_ring.partition())
        == held
    )


@pytest.mark.invariant("V6")
@pytest.mark.parametrize("is_outbid", [False, True])
def test_a_confirmation_with_a_higher_promise_does_not_start_the_copy(is_outbid: bool) -> None:
    """Invariant V6."""
    manual_ring = MovingManualRing()
    new = manual_ring.spare[0]
    manual_ring.go(new, manual_ring.b, manual_ring.c)
    manual_ring.until_sent("confirm")
    for name in (manual_ring.a, manual_ring.b) if is_outbid else ():
        ballots, stable = (
            manual_ring.nodes[name].components.acceptor.ballots,
            manual_ring.ownership(name),
        )
        code, *_ = ballots.promise(manual_ring.partition(), 99 << ring.BALLOT_BITS, *stable.epoch)
        assert code == paxos.YES
    manual_ring.hold = lambda src, dst, message: isinstance(message, m.Promise)  # of a new proposal
    manual_ring.sent.clear()
    manual_ring.run(20)
    has_copied = any(STAGES["copy"](message) for src, _, message in manual_ring.sent if src == new)
    assert has_copied != is_outbid
