"""Health, predictions and the stop guard count only the replicas that a read counts."""

from __future__ import annotations

import pytest

import dynamo
import dynamo.admin
import dynamo.sim
from dynamo.admin.connection import Topology
from dynamo.admin.drain import check_safe_to_stop
from dynamo.admin.errors import Refused
from dynamo.admin.health.findings import CheckInput
from dynamo.admin.health.verdict import verdict
from dynamo.admin.membership import Membership
from dynamo.admin.survey import Survey
from dynamo.cli.main import main
from dynamo.core.base.messages import SERVING, Site
from dynamo.core.base.trust import Partition
from dynamo.core.cluster.membership_ops import Refusal
from dynamo.net.addresses import Address
from dynamo.storage.runs import FAILURE_MARKER
from tests.support.waiting import until

pytestmark = pytest.mark.thorough


def survey_of(ring):
    hosts = ring.world.hosts
    replies = {name: x.node.components.inspection.status() for name, x in hosts.items() if x.node}
    addresses = {name: Address("127.0.0.1", at) for at, name in enumerate(hosts, 1)}
    owners = [ring.world.table.owners(partition) for partition in range(4)]
    config = ring.world.config
    sites = tuple(Site(x, config.n, SERVING, tuple(names)) for x, names in ring.sites.items())
    topology = Topology("sim", 2, config.n, 4, config.r, config.w, addresses, owners)
    return Survey(topology._replace(sites=sites if len(sites) > 1 else ()), replies)


def health_of(ring):
    return verdict(CheckInput(survey_of(ring), Membership({}, {}, [])))


@pytest.fixture
def ring():
    """A ring in which n2 has lost its disk, and cannot sync because it cannot reach n1."""
    with dynamo.sim.Ring(nodes=3, partitions=4) as ring:
        ring.client()["k"] = 1
        ring.wait_converged()
        ring.cut_one_way("n1", "n2")
        ring.cut_one_way("n2", "n1")
        ring.wipe("n2")
        ring.start("n2")
        yield ring


@pytest.mark.invariant("I29")
@pytest.mark.quick
def test_health_says_that_keys_are_unreadable_exactly_while_reads_fail(ring):
    kv = ring.client()
    assert kv["k"] == 1
    assert survey_of(ring).unreadable_partitions(0) == []
    ring.kill("n1")
    ring.advance(4)
    with pytest.raises(dynamo.OperationError):
        kv["k"]
    health = health_of(ring)
    assert health.level == "critical"
    assert "100 % of the keys have fewer than R=2 synced replicas, because n2" in health.sentence
    assert health.fix.startswith("bring back n1")
    assert not [each for each in health.findings if "all keys are readable" in each.effect]
    ring.heal()
    ring.start("n1")
    ring.wait_converged()
    assert survey_of(ring).unreadable_partitions(0) == []


def test_only_the_unsynced_replica_is_safe_to_stop(ring):
    survey = survey_of(ring)
    check_safe_to_stop(survey, "n2")
    with pytest.raises(Refused, match="R=2 synced replicas, because n2 is still syncing"):
        check_safe_to_stop(survey, "n3")


def test_no_node_is_safe_to_stop_if_reads_need_every_replica():
    with dynamo.sim.Ring(nodes=3, partitions=4, r=3, w=1) as ring:
        ring.wait_converged()
        with pytest.raises(Refused, match="fewer than R=3 synced replicas"):
            check_safe_to_stop(survey_of(ring), "n1")


def test_a_full_disk_does_not_count_for_the_stop_guard():
    with dynamo.sim.Ring(nodes=3, partitions=4) as ring:
        ring.wait_converged()
        ring.world.hosts["n2"].disk.disk_full = True
        with pytest.raises(Refused, match="W=2 live replicas, because n2 is rejecting writes"):
            check_safe_to_stop(survey_of(ring), "n1")


def test_keys_are_unwritable_if_all_their_replicas_are_full():
    with dynamo.sim.Ring(nodes=2, partitions=4, n=1) as ring:
        ring.wait_converged()
        ring.world.hosts["n2"].disk.disk_full = True
        assert health_of(ring).sentence.startswith("50 % of the keys cannot be written")


@pytest.fixture
def sites():
    """Two sites with interval durability, of which us is cut off."""
    with dynamo.sim.Ring(sites={"eu": 3, "us": 3}, partitions=4) as ring:
        for host in ring.world.hosts.values():
            host.disk.durability = "interval"
        ring.client(site="us").put("k", 1, sites=2, durable=True)
        ring.wait_converged()
        ring.cut_off("us")
        yield ring


def restart_us(ring, fault):
    for name in ring.sites["us"]:
        fault(name)
    for name in ring.sites["us"]:
        ring.start(name)
    ring.advance(5)
    return [ring.world.hosts[name].node for name in ring.sites["us"]]


def crash_us(ring):
    ring.client(site="us")["unsynced"] = 1
    return restart_us(ring, lambda name: ring.world.lose_power(name, 0))


def test_always_available_serves_a_crashed_site_as_degraded(sites):
    crash_us(sites)
    with pytest.raises(dynamo.OperationError):
        sites.client(site="us")["k"]
    kv = sites.client(site="us", always_available=True)
    entry = kv.read("k")
    assert (entry.value, entry.degraded) == (1, True)
    assert kv.modify("k", lambda value: value + 1) == 2


def test_the_advice_for_a_crashed_site_resumes_reads_until_it_has_synced(sites):
    nodes, kv = crash_us(sites), sites.client(site="us")
    health = health_of(sites)
    assert 'with durability = "interval", a crash can lose' in health.sentence
    assert health.fix.endswith("dynamo repair serve-unsynced")
    for node in nodes:
        node.components.changes.handlers["repair"]({"do": "serve-unsynced"})
    assert (kv["k"], kv.get("absent"), "k" in [x.key for x in kv.scan()]) == (1, None, True)
    assert health_of(sites).level == "degraded"
    assert "us" not in sites.status()["lag"]["eu"]
    assert not any(node.trust.counts_toward_r(0) for node in nodes)  # no votes or purges
    del kv["k"]
    sites.heal()
    sites.wait_converged()
    assert "k" not in sites.client(site="eu")
    assert not any(Partition.OVERRIDDEN in node.trust.partitions for node in nodes)


def test_a_site_that_lost_its_disks_while_cut_off_is_reported_and_cannot_be_overridden(sites):
    nodes = restart_us(sites, sites.wipe)
    assert "site us: 100 % of the keys are unavailable" in health_of(sites).sentence
    assert not any(sites.status()["lag"].values())
    with pytest.raises(Refusal, match="started empty"):
        nodes[0].components.changes.handlers["repair"]({"do": "serve-unsynced"})


@pytest.mark.heavy
def test_the_lag_is_unknown_while_the_target_site_refills():
    with dynamo.sim.Ring(
        sites={"eu": 3, "us": 3}, partitions=4, exchange_bytes_per_s=5_000
    ) as ring:
        ring.client(site="eu").put_many({f"k{number}": "x" * 1000 for number in range(100)})
        ring.wait_converged()
        restart_us(ring, ring.wipe)
        assert survey_of(ring).unsynced()
        assert "us" not in ring.status()["lag"]["eu"]
        assert "us" not in ring.world.hosts["n1"].node.components.site_lag.report()["sites"]["eu"]
        ring.wait_converged(600)
        ring.advance(5)
        assert ring.status()["lag"]["eu"]["us"] < 5


def test_keys_with_a_ttl_count_as_tombstones_only_after_they_expire():
    with dynamo.sim.Ring(nodes=4, partitions=4) as ring:
        kv = ring.client()
        for number in range(40):
            kv.put(f"long{number}", 1, ttl=3_600)
            kv.put(f"short{number}", 1, ttl=3_600)
        ring.wait_converged()
        assert survey_of(ring).tombstones()[0] == 0
        ring.cut_one_way("n1", "n2")  # nothing is purged from now on
        ring.cut_one_way("n3", "n4")
        for number in range(40):
            kv.put(f"short{number}", 2, ttl=20)
        del kv["long0"]
        ring.advance(10)
        assert survey_of(ring).tombstones()[0] == 1
        ring.advance(15)
        assert survey_of(ring).tombstones()[0] == 41


@pytest.mark.heavy
@pytest.mark.timeout(300)
def test_serve_unsynced_on_real_processes(capsys):
    with dynamo.local(sites={"eu": 2, "us": 3}, partitions=4, durability="interval") as ring:
        values = {f"k{number}": number for number in range(20)}
        with ring.client(site="us", timeout=30) as kv:
            kv.put_many(values, durable=True)
        ring.wait_converged()
        ring.cut_off("us")
        for name in ring.sites["us"]:
            ring.kill(name)
            (ring.path / name / "data" / FAILURE_MARKER).touch()  # as after a power failure
        for name in ring.sites["us"]:
            ring.start(name)
        url = ring.url_of(ring.sites["us"][0])
        with dynamo.admin.connect(url) as admin:
            until(lambda: any("serve-unsynced" in x.fix for x in admin.health().findings), 60)
        until(lambda: main(["repair", "serve-unsynced", "--url", url]) == 0, 60)
        assert "Reads now count" in capsys.readouterr().out
        with ring.client(site="us", timeout=30) as kv:
            assert {key: kv[key] for key in values} == values


def test_health_names_a_bucket_whose_own_levels_cannot_be_met():
    with dynamo.local(nodes=3, partitions=4) as ring, dynamo.admin.connect(ring.url) as admin:
        with ring.client(bucket="strict") as kv:
            kv.set_properties(r="all")
        ring.wait_converged()
        ring.kill("n3")
        until(lambda: admin.health().level == "critical")
        health = admin.health()
        assert "100 % of the keys in bucket strict cannot be read at r=3" in health.summary
        assert "all keys are readable" not in str(health)
        with ring.client(bucket="strict") as kv, pytest.raises(dynamo.OperationError):
            kv.get("k")


@pytest.mark.timeout(300)
def test_removed_replicas_do_not_count_even_if_they_are_started_again():
    with dynamo.local(nodes=3, partitions=4) as ring:
        with ring.client(timeout=30) as kv:
            kv.put("k", 1, w="all")
        with dynamo.admin.connect(ring.url_of("n1")) as admin:
            new = {"n2": ring.add_node(), "n3": ring.add_node()}
            for name in new:
                ring.kill(name)
            until(lambda: [x.state for x in admin.status().nodes[1:3]] == ["down", "down"])
            for name, by in new.items():
                admin.replace(name, by)
            admin.commit(admin.plan())
            assert "dynamo tasks" in admin.health().findings[0].fix
            for name in new:
                ring.start(name)
            until(lambda: admin.availability().down == ())
            assert "after the removal of n2 and n3" in admin.health().summary
            until(lambda: admin.availability().buckets[0].unreadable == 1)
        with ring.client() as kv, pytest.raises(dynamo.OperationError):
            kv.get("k")
