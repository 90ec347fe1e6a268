"""Sites and changes of the replication factor, combined with the client's other features."""

from __future__ import annotations

from contextlib import contextmanager, suppress

import pytest

import dynamo
from dynamo.admin.ring_change import ChangeFailed
from dynamo.sim import Ring
from tests.support.repetitions import each_value_once

pytestmark = pytest.mark.thorough

RTT = 0.2
TWO = {"eu": 3, "us": 3}
DATA = {f"k{number}": number for number in range(30)}
NO_QUORUM = dynamo.QuorumUnavailable, dynamo.QuorumTimeout
QUICK_PURGE = {"timeout_ms_max": 1_000, "background_timeout_ms": 1_000}


def ring_of(sites=TWO, **options):
    return Ring(sites=sites, **{"rtt": RTT, "partitions": 4, "probe_ms": 400, **options})


@pytest.fixture
def ring():
    with ring_of() as ring:
        yield ring


def clients(ring, **options):
    return [ring.client(site=site, **options) for site in ring.sites]


def rows(ring):
    """The number of stored rows in each site."""
    hosts = ring.world.hosts
    return {
        site: sum(hosts[name].node.replica.keys for name in names)
        for site, names in ring.sites.items()
    }


def await_rows(ring, **expected):
    deadline = ring.now + 60
    while rows(ring) != expected and ring.now < deadline:
        ring.advance(0.25)
    assert rows(ring) == expected


def scanned(kv):
    return {entry.key: entry.value for entry in kv.scan()}


@contextmanager
def local_latency(ring):
    began = ring.now
    yield
    assert ring.now - began < RTT / 4


def replicas(**counts):
    return [{"verb": "replicas", "site": site, "replicas": n} for site, n in counts.items()]


def new_site(ring, site, nodes=3):
    """Start nodes, and return the changes that make them a site."""
    joins = [{"verb": "join", "node": ring.add_node(site=site)} for _ in range(nodes)]
    return joins + replicas(**{site: 3})


def under_load(ring, change, **options):
    """Run `change()` while a client modifies, reads and scans. No call may fail or be stale."""
    expected, finished = {}, []

    def load(kv):
        last_round = False
        while not last_round:
            last_round = bool(finished)
            for key in list(DATA)[:8]:
                expected[key] = expected.get(key, 0) + 1
                assert kv.modify(key, lambda n: n + 1, 0) == expected[key]
                assert kv[key] == expected[key]
                ring.advance(0.02)
            assert scanned(kv) == expected

    def operator(_):
        ring.advance(0.5)
        change()
        ring.advance(1.5)
        finished.append(True)

    ring.run(load, operator, timeout=3, **options)
    return expected


# --- Requests stay in their site ------------------------------------------------------------------

CALLS = {
    "put": lambda kv, key: kv.put(key, 1, w="all"),
    "get": lambda kv, key: kv.get(key, r="all"),
    "modify": lambda kv, key: kv.modify(key, lambda n: n + 1),
    "touch": lambda kv, key: kv.touch(key, 60),
    "delete": lambda kv, key: kv.delete(key),
    "add": lambda kv, key: kv.add(key, 1),
    "strict": lambda kv, key: kv.put(key, 2, pw="quorum", sloppy=False, durable=True),
    "counter": lambda kv, key: kv.counter(f"c{key}").increment(),
    "set": lambda kv, key: kv.set(f"s{key}").add(1),
    "group": lambda kv, key: kv.group(key).put("a", 1),
    "range": lambda kv, key: list(kv.group(key).range()),
    "session": lambda kv, key: kv.with_session(dynamo.Session()).setdefault(key, 1),
    "watch": lambda kv, key: next(kv.watch(key)),
    "missing": lambda kv, key: kv.get(f"no {key}"),
}


@pytest.mark.parametrize("cut", [False, True], ids=["connected", "cut off"])
@pytest.mark.parametrize("sites", [TWO, {"eu": 1, "us": 2, "ap": 5}], ids=["3+3", "1+2+5"])
def test_no_call_waits_for_another_site(sites, cut):
    with ring_of(sites) as ring:
        everyone = clients(ring) + [ring.client(via=names[-1]) for names in ring.sites.values()]
        for site in sites if cut else ():
            ring.cut_off(site)
        for number, kv in enumerate(everyone):
            kv.ping()
            for call in CALLS.values():
                with local_latency(ring):
                    call(kv, f"k{number}")
        ring.heal()
        ring.wait_converged()
        first, *others = map(scanned, everyone)
        assert len(first) >= 3 * len(everyone)
        assert others == [first] * len(others)


def test_fallback_nodes_are_in_the_local_site():
    with ring_of({"eu": 4, "us": 4}) as ring:
        us = ring.client(site="us")
        ring.kill("n5")
        ring.advance(3)
        us.ping()
        for key in DATA:
            with local_latency(ring):
                us.put(key, 1, w=3)


def test_scans_ranges_and_watches_show_only_the_local_site_until_it_heals(ring):
    eu, us = clients(ring)
    key, group = us.watch("k", from_now=True), us.group("g").watch(from_now=True)
    eu["k"] = eu.group("g")["a"] = 1
    assert (key.poll(RTT).value, group.poll(RTT).key) == (1, "a")
    ring.cut_off("us")
    eu["k"] = eu.group("g")["b"] = 2
    us.group("g")["c"] = 3
    assert (key.poll(3), group.poll(0).key) == (None, "c")
    assert [entry.key for entry in us.group("g").range()] == ["a", "c"]
    assert scanned(us)["k"] == 1
    ring.heal()
    assert (key.poll(5).value, group.poll(5).key) == (2, "b")
    ring.wait_converged()
    assert [entry.key for entry in eu.group("g").range(reverse=True)] == ["c", "b", "a"]


def test_writes_in_both_sites_merge_after_a_network_partition(ring):
    eu, us = clients(ring)
    eu.bucket("newest").set_properties(conflicts="newest")
    eu.set("tags").add("old")
    ring.wait_converged()
    ring.cut_off("us")
    for name, kv in ("us", us), ("eu", eu):
        kv["plain"] = kv.bucket("newest")["k"] = name
        kv.counter("visits").increment(2)
        kv.set("tags").add(name)
        with kv.map("profile") as profile:
            profile.register("site").set(name)
        ring.advance(1)
    us.set("tags").discard("old")
    ring.heal()
    ring.wait_converged()
    for kv in eu, us:
        assert sorted(kv.read("plain").siblings) == ["eu", "us"]
        assert (kv.bucket("newest")["k"], kv["profile"]) == ("eu", {"site": "eu"})
        assert (kv["visits"], kv["tags"]) == (4, {"eu", "us"})


def test_always_available_stays_in_its_site_and_sites_never_degrades(ring):
    eu, us = clients(ring, always_available=True)
    us.put("k", 1, sites=2)
    ring.kill("n4")
    ring.kill("n5")
    ring.advance(3)
    assert us.put("k", 2).degraded
    with local_latency(ring):
        assert us.read("k").degraded
    for kv in eu, us:
        with pytest.raises(NO_QUORUM):
            kv.put("other", 1, sites=2)
        with pytest.raises(NO_QUORUM):
            kv.get("k", sites="all")
    ring.kill("n6")
    for _ in range(3):
        with pytest.raises(dynamo.ConnectionFailed):
            us.get("k")
        ring.advance(1)


@pytest.mark.heavy
def test_200_callers_on_one_key_in_each_site(ring):
    async def caller(site):
        kv = ring.async_client(site=site)
        await kv.ping()
        with local_latency(ring):
            await kv.put("status", site)
        with local_latency(ring):
            await kv.counter("visits").increment()
        return await kv.modify(f"count {site}", lambda n: n + 1, 0, timeout=10)

    counts = ring.run_async(*(lambda _, site=site: caller(site) for site in [*TWO] * 200))
    assert sorted(counts[::2]) == sorted(counts[1::2]) == list(range(1, 201))
    ring.wait_converged()
    for kv in clients(ring):
        assert (kv["visits"], kv["count eu"], kv["count us"]) == (400, 200, 200)
        assert len(kv.read("status").siblings) <= 2


# --- sites=K --------------------------------------------------------------------------------------


def test_sites_applies_to_every_kind_of_read_and_write(ring):
    eu, us = ring.client(via="n2", sites=2), ring.client(site="us")
    writes = {
        "put": lambda key: eu.put(key, 5),
        "modify": lambda key: eu.modify(key, lambda _: 5, 0),
        "add": lambda key: eu.add(key, 5),
        "counter": lambda key: eu.counter(key).increment(5),
        "batch": lambda key: eu.put_many({key: 5}).check(),
    }
    for key, write in writes.items():
        began = ring.now
        write(key)
        assert ring.now - began > RTT
        assert us[key] == 5
    reads = {
        "get": lambda key: eu[key] == 7,
        "many": lambda key: eu.get_many([key]).found == {key: 7},
        "exists": lambda key: not eu.add(key, 1),
        "change": lambda key: eu.modify(key, lambda n: n + 1, 0) == 8,
    }
    for key, sees_the_write in reads.items():
        ring.cut_off("us")
        us[key] = 7
        ring.heal()
        assert sees_the_write(key)


@pytest.mark.heavy
def test_two_of_three_sites_overlap_while_any_one_is_cut_off():
    with ring_of({"eu": 3, "us": 3, "ap": 3}) as ring:
        eu, us, ap = clients(ring)
        ring.cut_off("ap")
        eu.put_many(DATA, sites=2).check()
        for kv, sites in (eu, "all"), (ap, 2):
            with pytest.raises(NO_QUORUM):
                kv.put("other", 1, sites=sites)
        ring.advance(3)
        for name in ring.sites["eu"]:  # and with them, the hints for ap
            ring.kill(name)
        ring.heal()
        ring.advance(2 * RTT)  # until ap finds us up
        assert ap.get_many(DATA, sites=2).found == DATA
        with pytest.raises(dynamo.ConfigurationError):
            us.get("k1", sites=4)


# --- Expiry and purging ---------------------------------------------------------------------------


def test_keys_expire_in_a_cut_off_site_and_are_purged_everywhere_after_it_heals():
    with ring_of(**QUICK_PURGE) as ring:
        eu, us = clients(ring)
        session = dynamo.Session()
        eu.with_session(session).put("expires", 1, ttl=2, sites=2)
        eu.put("deleted", 1, sites=2)
        old = us.read("deleted").context
        ring.cut_off("us")
        del eu["deleted"]
        ring.advance(15)
        assert (scanned(eu), scanned(us)) == ({}, {"deleted": 1})
        assert rows(ring) == {"eu": 6, "us": 6}
        ring.heal()
        await_rows(ring, eu=0, us=0)
        assert us.with_session(session).get("expires") is None
        eu.put("deleted", "new", sites=2)
        us.put("deleted", "old context", context=old, sites=2)
        assert sorted(eu.read("deleted").siblings) == ["new", "old context"]


@pytest.mark.parametrize("how", ["retired", "removed"])
def test_keys_are_purged_after_a_site_is_gone(how):
    with ring_of(**QUICK_PURGE) as ring:
        eu, us = clients(ring)
        session = dynamo.Session()
        eu.with_session(session).put_many(DATA, ttl=20, sites=2).check()
        if how == "retired":
            ring.set_replicas(0, "eu")
            ring.leave(*ring.sites["eu"])
        else:
            for name in ring.sites["eu"]:
                ring.kill(name)
            ring.remove_site("eu")
        assert 0 < us.ttl("k1") < 20
        await_rows(ring, us=0)
        assert us.with_session(session).get("k1") is None


# --- Failures in a site that is cut off -----------------------------------------------------------


@pytest.mark.parametrize("fault", ["kill", "stop", "wipe"])
def test_each_node_of_a_cut_off_site_recovers_from_its_neighbours(ring, fault):
    us = ring.client(site="us")
    ring.cut_off("us")
    us.put_many(DATA).check()
    for name in ring.sites["us"]:
        getattr(ring, fault)(name)
        assert us.get_many(DATA).found == DATA
        us[name] = name
        ring.start(name)
        ring.advance(3)
        assert us.get_many(DATA, r="all").found == DATA
    ring.heal()
    ring.wait_converged()
    assert scanned(ring.client(site="eu")) == DATA | {name: name for name in ring.sites["us"]}


@pytest.mark.parametrize("nodes", [1, 3])
@pytest.mark.parametrize("isolated", ["before the restart", "after the restart"])
def test_a_wiped_and_isolated_site_raises_errors_instead_of_reporting_missing_keys(nodes, isolated):
    with ring_of({"eu": 3, "us": nodes}) as ring:
        eu, us = clients(ring)
        us.put_many(DATA, sites=2).check()
        us.group("g").put("a", 1, sites=2)
        for name in ring.sites["us"]:
            ring.wipe(name)
        if isolated == "after the restart":  # the nodes learn the ring, but have no data yet
            for name in ring.sites["us"]:
                ring.world.held_down.pop(name)
                ring.world.start(name)
            ring.advance(1.5 * RTT)
        ring.cut_off("us")
        for name in ring.sites["us"]:
            ring.start(name)
        ring.advance(5)
        for kv in us, ring.client(site="us", always_available=True), ring.client(via="n4"):
            assert not kv.get_many(DATA, raise_on_error=False).missing
            with pytest.raises(dynamo.DynamoError):
                scanned(kv)
            with pytest.raises(dynamo.DynamoError):
                list(kv.group("g").range())
        assert eu.get_many(DATA).found == DATA
        ring.heal()
        ring.wait_converged()
        assert us.get_many(DATA, timeout=5).found == DATA


# --- Changes --------------------------------------------------------------------------------------


def test_calls_stay_correct_while_the_replication_factor_changes():
    def change():
        for count in 5, 2, 1, 4:
            ring.set_replicas(count)

    with Ring(nodes=5, partitions=8) as ring:
        expected = under_load(ring, change)
        await_rows(ring, default=4 * len(expected))


@pytest.mark.heavy
@pytest.mark.parametrize("client", [{"site": "eu"}, {"via": "n2"}], ids=str)
def test_calls_stay_correct_while_a_site_is_added_resized_and_retired(client):
    def change():
        ring.change(new_site(ring, "us"))
        ring.change([{"verb": "join", "node": ring.add_node(site="eu")}, *replicas(eu=4, us=1)])
        ring.set_replicas(0, "us")

    with ring_of({"eu": 3}) as ring:
        expected = under_load(ring, change, **client)
        await_rows(ring, eu=4 * len(expected), us=0)
        with pytest.raises(dynamo.ConfigurationError):
            ring.client(site="us").get("k1")


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("sites", "client"), each_value_once([TWO, {"eu": 3}], [{"via": "n2"}, {}]), ids=str
)
def test_a_client_without_a_site_follows_the_data_when_the_first_site_retires(sites, client):
    def change():
        ring.change(replicas(eu=0) + ([] if "us" in sites else new_site(ring, "us")))

    with ring_of(sites) as ring:
        idle = ring.client()
        watch = idle.watch("late", from_now=True)
        expected = under_load(ring, change, **client)
        await_rows(ring, eu=0, us=3 * len(expected))
        assert scanned(idle) == expected
        ring.leave(*ring.sites["eu"])
        assert ring.sites == {"us": ["n4", "n5", "n6"]}
        ring.client()["late"] = 1
        assert watch.poll(5).value == 1


def test_a_retired_site_hands_over_its_last_writes_and_can_be_filled_again():
    acknowledged = {}

    def write(kv):
        with suppress(dynamo.ConfigurationError):
            for number in range(1_000):
                kv[f"k{number}"] = number
                acknowledged[f"k{number}"] = number
                ring.advance(0.05)

    def retire(_):
        ring.advance(1)
        ring.set_replicas(0, "us")

    with ring_of(**QUICK_PURGE) as ring:
        ring.run(write, retire, site="us")
        eu = ring.client(site="eu")
        assert 10 < len(acknowledged) < 1_000
        assert eu.get_many(acknowledged).found == acknowledged
        eu.delete_all()
        await_rows(ring, eu=0, us=0)
        eu["new"] = 1
        ring.set_replicas(2, "us")
        assert scanned(ring.client(site="us")) == {"new": 1}


def test_a_site_that_returns_after_its_removal_does_not_restore_purged_keys():
    with ring_of(**QUICK_PURGE) as ring:
        eu, us = clients(ring)
        us.put_many(DATA, sites=2).check()
        ring.cut_off("us")
        us["unsent"] = 1
        ring.remove_site("us")
        eu.delete_all()
        await_rows(ring, eu=0)
        ring.heal()
        ring.advance(10)
        assert scanned(eu) == {}
        holder = ring.world.hosts["n4"]
        while holder.node.components.quarantined_keys.change({"do": "offer"})["more"]:
            ring.world.wants_turn(holder)
            ring.advance(0.5)
        assert eu["unsent"] == 1
        with pytest.raises(dynamo.ConfigurationError):
            us.put("late", 1)


@pytest.mark.heavy
@pytest.mark.parametrize(("change", "after"), each_value_once(["add", "retire"], [2.5, 0.3]))
def test_an_aborted_change_of_sites_restores_the_replicas(change, after):
    def start_and_abort():
        changes = new_site(ring, "ap") if change == "add" else replicas(eu=0)
        with suppress(ChangeFailed):
            ring.change(changes, timeout=after)
        latest = ring.world.hosts["n1"].node.components.inspection.handlers["tasks"]()["tasks"][0]
        ring.world.command("n1", "abort", {"task": latest["task"]})
        ring.advance(10)

    with ring_of(transfer_arcs=1, partitions=8) as ring:
        count = 3 * len(under_load(ring, start_and_abort))
        await_rows(ring, eu=count, us=count, **({"ap": 0} if change == "add" else {}))
        eu, us = clients(ring)[:2]
        us.put("k", 1, sites="all")
        assert eu["k"] == 1


@pytest.mark.heavy
@pytest.mark.parametrize("lost", ["eu", "us"])
def test_a_destroyed_site_is_removed_by_force_and_can_be_built_again(ring, lost):
    (kept,) = set(TWO) - {lost}
    default, survivor = ring.client(), ring.client(site=kept)
    default.ping()
    ring.client(site=lost).put_many(DATA, sites=2).check()
    for name in ring.sites[lost]:
        ring.wipe(name)
    ring.remove_site(lost)
    assert list(ring.sites) == [kept]
    assert scanned(survivor) == default.get_many(DATA, timeout=5).found == DATA
    survivor.put("k0", 0, sites="all")
    ring.wait_converged()
    ring.change(new_site(ring, lost))
    assert scanned(ring.client(site=lost)) == DATA
    assert len(default.read("k0", explain=True).trace.owners) >= 3


# --- Long runs ------------------------------------------------------------------------------------


@pytest.mark.slow
def test_clients_keep_local_latency_for_a_day_with_occasional_network_partitions():
    timers = {"probe_ms": 30_000, "suspicion_ms": 120_000, "gossip_ms": 5_000}
    with ring_of(partitions=2, exchange_ms=300_000, **timers) as ring:
        eu, us = clients(ring)
        watch = us.watch("round", from_now=True)
        for number in range(144):
            if number % 10 == 5:
                ring.cut_off("us")
            for key, kv in ("eu", eu), ("us", us):
                for call in CALLS.values():
                    with local_latency(ring):
                        call(kv, key)
            eu["round"] = number
            ring.advance(400)
            ring.heal()
            ring.advance(200)
            assert watch.poll(1).value == number
        assert eu["cus"] == us["ceu"] == 144
