"""`site=`, `sites=` and changes of the replication factor, on simulated rings."""

import asyncio
from collections.abc import Iterator
from contextlib import suppress

import pytest

import dynamo
from dynamo.client.options import parse_url
from dynamo.core.admin.ring_listing import RingListing
from dynamo.core.base import messages as m
from dynamo.core.coordinator.requests import Rejected
from dynamo.sim import Ring
from dynamo.testing import FakeClient

pytestmark = pytest.mark.thorough

RTT = 0.2
DETECTED_S = 10
EU, US = {"n1", "n2", "n3"}, {"n4", "n5", "n6"}


def two_sites(rtt: float = RTT) -> Ring:
    return Ring(sites={"eu": 3, "us": 3}, rtt=rtt, partitions=4, probe_ms=400)


@pytest.fixture
def ring() -> Iterator[Ring]:
    with two_sites() as ring:
        yield ring


def contacted(kv: dynamo.Client, monkeypatch: pytest.MonkeyPatch) -> set[str]:
    """Collect the nodes that are sent any operation from now on."""
    attempts, names = kv._driver.engine._attempts, set()
    add = attempts.add

    def add_attempt(now_ms, op, node, flags=0):
        names.add(node.name)
        add(now_ms, op, node, flags)

    monkeypatch.setattr(attempts, "add", add_attempt)
    return names


def lagging(monkeypatch: pytest.MonkeyPatch, name: str) -> None:
    """Make one node deny that any named site exists."""
    real = RingListing._requested_site

    def requested_site(self, wanted):
        if self._cluster.name == name:
            raise Rejected(m.INVALID, "the site does not exist")
        return real(self, wanted)

    monkeypatch.setattr(RingListing, "_requested_site", requested_site)


# --- options --------------------------------------------------------------------------------------


def test_a_url_has_a_site_and_a_number_of_sites():
    options = parse_url("dynamo://db?site=us&sites=all")
    assert (options.site, options.sites) == ("us", m.ALL)


@pytest.mark.parametrize("query", ["site=*", "site=@n1", "sites=0", "sites=17", "sites=quorum"])
def test_an_invalid_site_option_is_rejected(query):
    with pytest.raises(dynamo.ConfigurationError, match="site"):
        parse_url(f"dynamo://db?{query}")


@pytest.mark.parametrize("sites", [0, True, 2.0, "2", "us", ["eu", "us"]])
def test_an_invalid_number_of_sites_is_rejected(sites):
    kv = FakeClient()
    for call in lambda: kv.get("k", sites=sites), lambda: kv.put("k", 1, sites=sites):
        with pytest.raises(dynamo.ConfigurationError, match="sites"):
            call()


def test_a_fake_accepts_any_site_and_rejects_listings_of_several():
    kv = FakeClient(site="us", sites=2)
    kv.put("k", 1)
    assert kv.get("k", sites="all") == 1
    for call in kv.scan, kv.group("g").range, kv.group("g").watch, kv.delete_all:
        with pytest.raises(dynamo.ConfigurationError, match="sites=1"):
            call()
    assert [entry.key for entry in kv.with_options(sites=1).scan()] == ["k"]
    with pytest.raises(dynamo.ConfigurationError, match="when connecting"):
        kv.with_options(site="eu")


# --- sites= ---------------------------------------------------------------------------------------


def in_batch(kv, **options):
    with kv.batch() as changes:
        changes.put("k", 2, **options)


CALLS = {
    "get": lambda kv, **x: kv.get("k", **x),
    "read": lambda kv, **x: kv.read("k", **x),
    "ttl": lambda kv, **x: kv.ttl("k", **x),
    "put": lambda kv, **x: kv.put("k", 2, **x),
    "if_match": lambda kv, **x: kv.put("k", 2, if_match=kv.read("k", sites=1), **x),
    "add": lambda kv, **x: kv.add("k", 2, **x),
    "touch": lambda kv, **x: kv.touch("k", 600, **x),
    "modify": lambda kv, **x: kv.modify("k", lambda n: n + 1, **x),
    "get_many": lambda kv, **x: kv.get_many(["k"], **x).check(),
    "put_many": lambda kv, **x: kv.put_many({"k": 2}, **x).check(),
    "delete_many": lambda kv, **x: kv.delete_many(["other"], **x).check(),
    "delete": lambda kv, **x: kv.delete("other", **x),
    "batch": in_batch,
    "group": lambda kv, **x: kv.group("g").put(1, 1, **x),
    "counter": lambda kv, **x: kv.with_options(**x).counter("c").increment(),
}


def test_every_call_waits_for_the_sites_that_it_names_and_never_degrades(ring):
    kv = ring.client(site="us", always_available=True)
    kv["k"] = 1
    for name, call in CALLS.items():
        for view, options, is_remote in (
            (kv, {"sites": 2}, True),
            (kv.with_options(sites="all"), {}, True),
            (kv.with_options(sites="all"), {"sites": 1}, False),
        ):
            began = ring.now
            call(view, **options)
            assert (ring.now - began >= RTT) == is_remote, (name, options)
    ring.cut_off("us")
    ring.advance(DETECTED_S)
    for call in CALLS.values():
        with pytest.raises((dynamo.QuorumUnavailable, dynamo.BatchError), match="eu"):
            call(kv, sites=2)
        call(kv)
    assert not kv.metrics()["degraded"]


@pytest.mark.parametrize("via", [None, "n5"])
def test_waiting_for_a_distant_site_causes_no_retry(via):
    with two_sites(rtt=0.7) as ring:
        kv = ring.client(via, site="us")
        kv.ping(5)
        for number in range(5):
            kv.put("k", number, sites=2)
            assert kv.get("k", sites=2) == number
        assert (kv.metrics()["retries"], kv.metrics()["hedges"]) == (0, 0)
        assert not any(node.failures for node in kv._driver.engine.ring.nodes)


def test_a_request_for_several_sites_leaves_a_stalled_coordinator(ring):
    kv = ring.client(site="us", timeout=3)
    ring.pause(kv.put("k", 1, explain=True).trace.coordinator)
    kv.put("k", 2, sites=2)
    assert ring.client(site="eu")["k"] == 2


def test_a_timeout_names_the_silent_site(ring):
    kv = ring.client(site="us")
    kv.ping()
    ring.cut_off("eu")
    with pytest.raises(dynamo.QuorumTimeout, match="missing from eu") as caught:
        kv.put("k", 1, sites=2)
    assert caught.value.maybe_applied
    assert "w=1" not in str(caught.value)


def test_a_put_for_two_sites_is_not_acknowledged_by_a_queued_local_put(ring):
    async def write(kv):
        await kv.ping()
        ring.cut_off("us")
        puts = [kv.put("k", n, sites=sites) for n, sites in enumerate([1, 2, 1])]
        return await asyncio.gather(*puts, return_exceptions=True)

    (results,) = ring.run_async(write, site="us")
    assert [isinstance(x, dynamo.DynamoError) for x in results] == [False, True, False]


# --- site= ----------------------------------------------------------------------------------------


@pytest.mark.invariant("I25")
@pytest.mark.quick
def test_a_client_uses_only_its_site_even_when_that_is_down(ring, monkeypatch):
    kv = ring.client(site="us", always_available=True).with_session(dynamo.Session())
    names = contacted(kv, monkeypatch)
    kv.put_many(dict.fromkeys("abc", 1)).check()
    kv.group("g")[1] = 1
    watch = kv.watch("a")
    assert next(watch).value == 1
    ring.client(site="eu").put("a", 2, context=kv.read("a").context)
    assert next(watch).value == 2
    assert (len(list(kv.scan())), len(list(kv.group("g").range()))) == (4, 1)
    kv.set_properties(ttl=600)
    kv.wait_converged()
    for name in US:
        ring.kill(name)
    for _ in range(3):
        with pytest.raises((dynamo.ConnectionFailed, dynamo.QuorumTimeout), match="site us"):
            kv.put("a", 3)
    assert names == US


def test_an_unknown_site_fails_before_the_timeout(ring):
    for down in (), ("n1", "n5"):
        for name in down:
            ring.kill(name)
        kv, began = ring.client(site="asia", timeout=30), ring.now
        with pytest.raises(dynamo.ConfigurationError, match=r"asia.*eu, us"):
            kv.get("k")
        assert ring.now - began < 1.5


def test_one_node_that_denies_the_site_breaks_no_client(ring, monkeypatch):
    lagging(monkeypatch, "n4")
    for kv in [ring.client(site="us") for _ in range(6)]:
        for number in range(4):
            kv["k"] = number
            assert [entry.value for entry in kv.scan()] == [number]
            ring.advance(1.1)


def test_via_selects_its_site_and_must_agree_with_site(ring):
    kv = ring.client(via="n5")
    kv["k"] = 1
    began = ring.now
    assert [entry.key for entry in kv.scan()] == ["k"]
    assert ring.now - began < RTT
    kv.wait_converged()
    with pytest.raises(dynamo.ConfigurationError, match="via="):
        ring.client(via="n5", site="eu").get("k")


def test_a_client_of_a_filling_site_is_told_so_and_works_later():
    with Ring(nodes=3, partitions=4) as ring:
        ring.client().put("k", 1)
        ring.add_node(site="us")
        ring.advance(5)
        ring._commit(
            [{"verb": "join", "node": "n4"}, {"verb": "replicas", "site": "us", "replicas": 1}]
        )
        ring.pause("n4")
        kv = ring.client(site="us")
        ring.advance(2)
        with pytest.raises(dynamo.QuorumUnavailable, match="still receiving"):
            kv.get("k")
        ring.resume("n4")
        assert kv.get("k", timeout=60) == 1
        ring.advance(DETECTED_S)
        ring.set_replicas(0, "us")  # the seeds' earlier responses must not hide this
        with pytest.raises(dynamo.ConfigurationError, match="retired"):
            kv.get("k")


def test_a_client_fails_while_its_site_retires_and_recovers_after_an_abort(ring):
    kv = ring.client(site="us")
    kv["k"] = 1
    task, _ = ring._commit([{"verb": "replicas", "site": "us", "replicas": 0}])
    ring.advance(RTT)
    ring.cut_off("us")  # so that the change cannot finish
    ring.advance(2)
    with suppress(dynamo.ConfigurationError):
        kv.get("k")  # an idle client finds out during this call
    ring.advance(0.1)
    with pytest.raises(dynamo.ConfigurationError, match="retired"):
        kv.put("k", 2)
    ring.world.command("n1", "abort", {"task": task})
    ring.heal()
    ring.advance(DETECTED_S)
    assert kv["k"] == 1


@pytest.mark.parametrize("by_force", [False, True])
def test_a_client_without_a_site_follows_the_oldest_remaining_one(ring, monkeypatch, by_force):
    kv, named = ring.client(), ring.client(site="eu")
    named.put_many(dict.fromkeys(map(str, range(100)), 1), sites=2).check()
    scan, watch = kv.scan(), kv.watch("0", retry_for=30)
    assert next(watch).value == 1
    keys = [next(scan).key]
    if by_force:
        for name in EU:
            ring.kill(name)
        ring.remove_site("eu")
    else:
        ring.set_replicas(0, "eu")
    ring.client(site="us").put("0", 2)
    assert next(watch).value == 2
    assert len({*keys, *(entry.key for entry in scan)}) == 100
    names = contacted(kv, monkeypatch)
    assert len(kv.get_many(map(str, range(100))).found) == 100
    assert names <= US
    with pytest.raises(dynamo.ConfigurationError, match="eu"):
        named.get("0", timeout=5)


def test_wait_converged_covers_the_other_site(ring):
    kv = ring.client(site="us")
    kv.ping()
    ring.cut_off("us")
    ring.client(site="eu").put("k", 1)
    with pytest.raises(dynamo.NotConverged) as caught:
        kv.wait_converged(2)
    assert set(caught.value.nodes) >= EU
    ring.heal()
    kv.wait_converged()
    assert kv.get("k", r=1) == 1


def test_a_session_from_another_site_waits_for_its_write(ring):
    session = dynamo.Session()
    eu, us = (ring.client(site=site).with_session(session) for site in ("eu", "us"))
    us.ping()
    eu["k"], began = 1, ring.now
    assert us["k"] == 1
    assert ring.now - began < 2 * RTT
    ring.cut_off("us")
    eu["new"] = 1
    with pytest.raises(dynamo.StaleRead):  # no node in us has it, which is not a purge
        us.get("new")
    ring.heal()
    assert us.get("new", timeout=20) == 1


# --- the replication factor -----------------------------------------------------------------------


def test_an_idle_client_follows_the_replication_factor():
    with Ring(nodes=5, partitions=4) as ring:
        kv = ring.client()
        kv["k"] = 1
        with pytest.raises(dynamo.ConfigurationError, match="3 replicas"):
            kv.get("k", r=5)
        ring.set_replicas(5)
        assert len(kv.read("k", r=5).trace.answered) == 5
        ring.set_replicas(2)
        with pytest.raises(dynamo.ConfigurationError):
            kv.get("k", r=5)
        assert kv["k"] == 1


@pytest.mark.heavy
@pytest.mark.parametrize("r", [None, 1])
def test_reads_and_open_scans_are_complete_while_the_replication_factor_changes(r):
    keys = [str(number) for number in range(60)]
    with Ring(nodes=5, partitions=8) as ring:
        kv = ring.client()
        for count in 5, 2, 1, 3:
            kv.put_many(dict.fromkeys(keys, count), w="all").check()
            scan = kv.scan(r=r)
            scanned = [next(scan).key]
            ring._commit([{"verb": "replicas", "replicas": count}])
            for key in keys:
                assert kv[key] == count
                assert len(list(kv.scan(key, r=r))) >= 1
            assert sorted([*scanned, *(entry.key for entry in scan)]) == sorted(keys)
            ring.advance(DETECTED_S)
