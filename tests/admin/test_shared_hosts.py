"""`doctor` and `cluster plan` report replicas that share a host, and zones that overload a node."""

from __future__ import annotations

import pytest

from dynamo.admin.connection import AdminConnection
from dynamo.admin.health.checks import replication
from dynamo.admin.health.collect import collect_basic
from dynamo.core.cluster.goals import current_owners
from dynamo.core.cluster.hosts import find_shared_hosts
from dynamo.core.cluster.ring import Member
from tests.support.commands import run_json
from tests.support.rings.manual.ring_changes import done, stage
from tests.support.rings.manual.sites import SiteManualRing
from tests.support.rings.manual.transport import ManualTransport, use_transport

pytestmark = pytest.mark.thorough

SHARED = "two or more replicas share a host"
A, B, C = (f"127.0.0.{number}" for number in range(2, 5))


class SharedHostsManualRing(SiteManualRing):
    """The nodes n1, n2, ... are on `hosts`, and the first `founders` of them create the ring."""

    def __init__(self, hosts: list[str], founders: int, partitions: int = 8) -> None:
        self.hosts, self.zones = hosts, {}
        super().__init__(founders, partitions=partitions)

    def member(self, name: str) -> Member:
        number = int(name[1:])
        host = self.hosts[number - 1]
        return Member(name, host, 7000 + number, 8000 + number, self.zones.get(name, ""))

    def replica_sets(self) -> list[set[str]]:
        return [{*owners} for owners in current_owners(self.nodes["n2"].cluster)]


def doctor(monkeypatch, manual_ring):
    """Return the findings about replication."""
    use_transport(monkeypatch, ManualTransport(manual_ring))
    return [*replication(collect_basic(AdminConnection("dynamo://127.0.0.1:7001", None)))]


def test_the_reported_steps_separate_the_replicas(capsys, monkeypatch):
    manual_ring = SharedHostsManualRing([A, A, B, B, C, C], 6)
    keys = [f"k{number}" for number in range(8)]
    for key in keys:
        manual_ring.put("n1", key, key, ms=5)
    (finding,) = doctor(monkeypatch, manual_ring)
    assert finding.what.startswith(SHARED)
    assert f'zone = "{A}" for n1' in finding.fix
    assert f'[[members]] with seeds = ["{A}:8001", "{B}:8003", "{C}:8005"]' in finding.fix
    (warning,) = run_json(capsys, "cluster", "plan")["warnings"]
    assert finding.fix in warning

    before, manual_ring.members = manual_ring.replica_sets(), []
    for name in manual_ring.names:
        manual_ring.zones[name] = manual_ring.member(name).host
        manual_ring.kill(name)
        manual_ring.start(name)
        manual_ring.run(100)
    assert manual_ring.replica_sets() == before
    (finding,) = doctor(monkeypatch, manual_ring)
    assert finding.fix.startswith("run dynamo cluster plan")
    assert done(manual_ring, "n1", "plan")["warnings"] == []
    manual_ring.apply()
    assert all(
        len({manual_ring.zones[x] for x in owners}) == 3 for owners in manual_ring.replica_sets()
    )
    assert doctor(monkeypatch, manual_ring) == []
    assert [manual_ring.read("n2", key) for key in keys] == [[key] for key in keys]


def test_a_plan_reports_the_site_in_which_replicas_will_share_a_host():
    manual_ring = SharedHostsManualRing([A, A, A, B, B, C], 3)
    manual_ring.launch("n4", "n5", "n6")
    for name in ("n4", "n5", "n6"):
        stage(manual_ring, "n1", "join", name, site="us")
    manual_ring.stage_replicas(3, "us")
    (warning,) = done(manual_ring, "n1", "plan")["warnings"]
    assert warning.startswith(f"in us, {SHARED} in 8 of 8 partitions")
    assert "add nodes on 1 more host;" in warning


@pytest.mark.parametrize("zone", ["", "own"])
def test_a_plan_warns_of_a_node_that_its_zone_overloads(zone):
    manual_ring = SharedHostsManualRing([A] * 7, 6, partitions=32)
    manual_ring.zones["n7"] = zone
    manual_ring.launch("n7")
    stage(manual_ring, "n1", "join", "n7")
    warnings = [x for x in done(manual_ring, "n1", "plan")["warnings"] if "will store" in x]
    expected = ["n7 will store 32 partitions instead of 13"] if zone else []
    assert [text.partition(",")[0] for text in warnings] == expected


@pytest.mark.parametrize(
    ("addresses", "is_reported"),
    [
        (["db1:7101", "DB1.:7102", "db2:7101"], True),
        (["db1:7101", "db2:7101", "db3:7101"], False),
        (["localhost:7101", "127.0.0.1:7102", "127.0.0.1:7103"], False),  # a single host
        ([f"{A}:7101", f"{A}:7101", f"{B}:7101"], False),  # a pod has the address of a dead one
    ],
)
def test_which_addresses_count_as_a_shared_host(addresses, is_reported):
    peers = dict(zip(("n1", "n2", "n3"), addresses, strict=True))
    shared = find_shared_hosts([tuple(peers)], peers, dict.fromkeys(peers, ""))
    assert (shared and shared.nodes) == (("n1", "n2") if is_reported else None)
