"""Only comparisons that began after a verification was restarted count toward it (Z4)."""

from types import SimpleNamespace

import pytest

from dynamo.core.base import messages as m
from tests.support.rings.manual.sites import SiteManualRing


@pytest.fixture(scope="module")
def manual_ring():
    manual_ring = SiteManualRing(1, partitions=1)
    manual_ring.put("n1")
    manual_ring.add_site("us", nodes=1, replicas=1)
    return manual_ring


@pytest.fixture
def verification(manual_ring):
    verification = manual_ring.nodes["n1"].components.exchange.verification
    manual_ring.until(lambda: not verification.unverified_sites())
    return verification


def latest_request(manual_ring):
    """Start a comparison of roots, and return its request number."""
    manual_ring.hold = lambda src, dst, message: dst == "n1" and isinstance(message, m.RootsAre)
    manual_ring.nodes["n1"].components.exchange.compare([0], manual_ring.now)
    manual_ring.until(lambda: manual_ring.held)
    return manual_ring.held[-1][2].req


def walk(first_req, unconfirmed):
    """A complete walk, with a replacement for `TreeWalk.unconfirmed`."""
    return SimpleNamespace(
        partition=0, peer="u1", first_req=first_req, peer_remains=True, unconfirmed=unconfirmed
    )


@pytest.mark.invariant("Z4")
def test_equal_roots_from_before_the_restart_do_not_count(manual_ring, verification):
    latest_request(manual_ring)
    verification.restart()
    manual_ring.release()
    manual_ring.run(1)
    assert verification.unverified_sites() == ["us"]
    latest_request(manual_ring)
    manual_ring.release()
    manual_ring.run(1)
    assert verification.unverified_sites() == []


def test_a_replica_that_was_verified_before_the_restart_is_verified_again(
    manual_ring, verification
):
    verification.restart()
    req = latest_request(manual_ring)
    manual_ring.release()
    verification.on_equal(0, "u1", req)
    assert not verification.needs(0, "u1")
    verification.restart()
    assert verification.needs(0, "u1")


@pytest.mark.parametrize("ends_before_restart", [True, False])
@pytest.mark.parametrize("pushed", [{}, {b"row": {}}])
def test_a_walk_from_before_the_restart_does_not_count(
    manual_ring, verification, ends_before_restart, pushed
):
    verification.restart()
    earlier = walk(latest_request(manual_ring), lambda _: pushed)
    manual_ring.release()
    if ends_before_restart:
        verification.on_walk(earlier)
    verification.restart()
    if not ends_before_restart:
        verification.on_walk(earlier)
    assert verification.needs(0, "u1")

    # A second walk needs to confirm only the rows that the first one pushed.
    later = walk(
        latest_request(manual_ring), lambda first: {b"new row": {}} if first is None else {}
    )
    manual_ring.release()
    verification.on_walk(later)
    assert verification.needs(0, "u1")
    verification.on_walk(later)
    assert not verification.needs(0, "u1")
