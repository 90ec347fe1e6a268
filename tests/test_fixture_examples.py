"""One short test for each fixture in the table of `contributing.md`. Copy one to start a test."""

import pytest

import dynamo
import dynamo.sim
from dynamo.cli.common import exits
from dynamo.core.base import messages as m
from dynamo.core.base.spaces import OBJECTS
from dynamo.storage import open_store
from tests.support.commands import run_json
from tests.support.fakes.admin_ring import AdminFakeRing
from tests.support.fakes.scripted_client import ScriptedClient, put_ok
from tests.support.plugins.engines import on_each_engine
from tests.support.rings.manual.base import ManualRing
from tests.support.rings.manual.moving import MovingManualRing
from tests.support.rings.manual.sites import SiteManualRing
from tests.support.servers.gateway import Api, gateway_for, running

pytestmark = pytest.mark.thorough


def test_a_lost_write_is_repaired():
    manual_ring = ManualRing(nodes=3)
    first, _, last = manual_ring.owners("k")
    manual_ring.lose = lambda source, target, message: target == last
    assert isinstance(manual_ring.put(first, "v", key="k"), m.PutOk)
    assert manual_ring.values(last, "k") == []

    manual_ring.settle()  # heals the network, and runs handoff and anti-entropy
    assert manual_ring.values(last, "k") == ["v"]


def test_a_new_replica_receives_the_rows():
    manual_ring = MovingManualRing(nodes=5)  # "k" already has the value "v"
    first, second, _ = manual_ring.owners("k")
    new = manual_ring.spare[0]
    assert manual_ring.values(new, "k") == []

    manual_ring.go(first, second, new)
    manual_ring.until_done(first, second, new)
    assert manual_ring.values(new, "k") == ["v"]


def test_a_write_reaches_the_other_site():
    manual_ring = SiteManualRing(3)  # n1, n2 and n3, in the site "eu"
    manual_ring.add_site("us", nodes=3)  # u1, u2 and u3
    manual_ring.put("n1", "v", key="k")
    manual_ring.run(100)
    assert manual_ring.values("u1", "k") == ["v"]


def test_a_value_expires_while_a_node_is_down():
    with dynamo.sim.Ring(nodes=3, seed=1) as ring, ring.client() as kv:
        kv.put("k", "v", ttl=10)
        ring.kill("n1")
        ring.advance(5)  # virtual seconds
        assert kv.get("k") == "v"
        ring.advance(6)
        assert kv.get("k") is None


def test_a_put_sends_the_context_of_the_previous_response():
    client = ScriptedClient()
    client.put("first", put_ok(b"context 1"))
    client.put("second", put_ok(b"context 2"))
    assert client.last == (m.AUTO, b"context 1", "second")


def test_health_fails_if_a_node_is_down(monkeypatch, capsys):
    ring = AdminFakeRing({"n1": "", "n2": "", "n3": ""})  # names and zones
    monkeypatch.setattr("dynamo.admin.transport.AdminTransport", lambda key=None: ring)
    assert run_json(capsys, "health")["healthy"]

    ring.nodes["n3"].state = "down"
    assert not run_json(capsys, "health", code=exits.UNHEALTHY)["healthy"]


@on_each_engine
def test_only_committed_rows_survive_a_crash(tmp_path):
    store = open_store(tmp_path / "n1", "fsync", "ring", "n1")
    store.put(OBJECTS, b"committed", b"1")
    store.commit()
    store.put(OBJECTS, b"pending", b"2")
    store.close(clean=False)
    store = open_store(tmp_path / "n1", "fsync", "ring", "n1")
    assert [store.get(OBJECTS, key) for key in (b"committed", b"pending")] == [b"1", None]
    store.close()


@pytest.mark.net
def test_a_value_outlives_a_killed_process():
    with dynamo.local(nodes=3, partitions=8) as ring, ring.client(timeout=30) as kv:
        kv.put("k", "v", w="all")
        ring.kill("n1")
        assert kv.get("k") == "v"


@pytest.mark.net
def test_a_value_that_is_put_over_http_can_be_read():
    with dynamo.local(nodes=1, partitions=8) as ring, running(gateway_for(ring.url)) as url:
        api = Api(url, "default")
        api.put("/keys/k", {"name": "Ada"})
        assert api.get("/keys/k").json() == {"name": "Ada"}
