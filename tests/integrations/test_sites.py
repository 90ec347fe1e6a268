"""Web sessions and caches on a simulated ring with two sites."""

from itertools import product

import pytest

import dynamo
from dynamo.integrations.django.cache import DynamoCache
from dynamo.integrations.sessions import SessionEnded
from dynamo.sim import Ring
from tests.support.web_sessions import ADA, Request

pytestmark = pytest.mark.thorough

RTT = 0.2
DETECTED_S = 10


@pytest.fixture(params=[3, 4], ids=["replicas", "with fallback nodes"])
def ring(request):
    sites = dict.fromkeys(("eu", "us"), request.param)
    with Ring(sites=sites, rtt=RTT, partitions=4, probe_ms=400) as ring:
        yield ring


@pytest.fixture(params=[False, True], ids=["quorum", "always_available"])
def clients(ring, request):
    return [ring.client(site=site, always_available=request.param) for site in ("eu", "us")]


def logged_in(ring, kv):
    key = Request(kv).save(**ADA)
    ring.wait_converged()
    return key


@pytest.mark.heavy
def test_a_logout_wins_over_a_rotation_in_a_site_that_is_cut_off(ring, clients):
    eu, us = clients
    for wait_s, logout_first in product([0, DETECTED_S], [False, True]):
        old = logged_in(ring, us)
        eu.ping()
        ring.cut_off("us")
        ring.advance(wait_s)
        if logout_first:
            Request(eu, old).logout()
        new = Request(us, old).rotate()
        assert Request(us, new) == ADA
        newer = Request(us, new).rotate()
        if not logout_first:
            Request(eu, old).logout()
        ring.heal()
        ring.wait_converged()
        sessions = [Request(kv, key) for kv in (us, eu) for key in (newer, new, old)]
        assert sessions == [{}] * 6, (wait_s, logout_first)


def test_a_logout_wins_over_a_simultaneous_rotation_in_another_site(ring, clients):
    def after(seconds, action):
        return lambda _: (ring.advance(RTT + seconds), action())

    eu, us = clients
    for delay in -RTT / 4, 0, RTT / 4:
        old = logged_in(ring, us)
        leaving, rotating = Request(eu, old), Request(us, old)
        ring.run(after(delay, leaving.logout), after(0, rotating.rotate))
        ring.wait_converged()
        assert [Request(kv, rotating.stored.key) for kv in clients] == [{}, {}], delay


def test_a_rotating_request_sees_a_late_logout_in_another_site(ring, clients):
    eu, us = clients
    old = logged_in(ring, us)
    eu.ping()
    request = Request(us, old)
    request.stored.run(request.stored.rotate(request))
    Request(eu, old).logout()
    with pytest.raises(SessionEnded):
        request.stored.run(request.stored.save(request))


def test_a_logout_on_a_fallback_node_of_another_site_keeps_a_rotation_unverified():
    with Ring(sites={"eu": 4, "us": 3}, rtt=RTT, partitions=1) as ring:
        us = ring.client(site="us", always_available=True)
        old = logged_in(ring, us)
        (fallback,) = {"n1", "n2", "n3", "n4"} - {*ring.world.table.owners(0)}
        eu = ring.client(via=fallback, always_available=True)
        leaving = Request(eu, old)
        ring.partition({fallback}, set(ring.nodes) - {fallback})
        ring.advance(DETECTED_S)
        leaving.logout()
        new = Request(us, old).rotate()
        ring.heal()
        ring.wait_converged()
        assert Request(us, new) == {}


@pytest.mark.heavy
def test_loads_and_saves_do_not_wait_for_the_other_site(ring, clients):
    _, us = clients
    verified = Request(us, logged_in(ring, us)).rotate()
    began = ring.now
    Request(us, verified).save(page=1)
    assert ring.now - began < RTT / 4
    ring.cut_off("us")
    ring.advance(DETECTED_S)
    unverified = Request(us, verified).rotate()
    began = ring.now
    Request(us, unverified).save(page=2)
    assert ring.now - began < RTT / 4
    ring.heal()
    ring.wait_converged()
    assert Request(us, unverified) == ADA | {"page": 2}  # this load verifies it
    began = ring.now
    Request(us, unverified)
    assert ring.now - began < RTT / 4


def test_a_cache_that_waits_for_two_sites_can_be_cleared(ring):
    cache = DynamoCache(ring.client(site="us"), {"OPTIONS": {"sites": 2}})
    cache.set("k", 1)
    assert DynamoCache(ring.client(site="eu"), {}).get("k") == 1
    cache.clear()
    assert cache.get("k") is None
    ring.cut_off("us")
    with pytest.raises(dynamo.QuorumTimeout):
        cache.set("k", 2)


@pytest.mark.heavy
def test_logins_work_while_a_site_is_retired_and_filled_again(ring):
    eu = ring.client(site="eu")
    key = logged_in(ring, eu)
    for count in 0, 3:
        ring._commit([{"verb": "replicas", "site": "us", "replicas": count}])
        until_s = ring.now + DETECTED_S
        while ring.now < until_s:
            key = Request(eu, key).rotate()
            assert Request(eu, key) == ADA
            ring.advance(0.2)
    assert not any(node.failures for node in eu._driver.engine.ring.nodes)
