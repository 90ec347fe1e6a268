"""Peers of the previous release keep the gate closed, and earlier ones are locked out."""

import msgspec
import pytest
from msgspec.structs import replace

from dynamo.core.base import frames, groups, sort_keys
from dynamo.core.base import messages as m
from tests.support.rings.manual.base import ManualRing
from tests.support.rings.manual.ring_changes import commit, stage

LEVELS = {"0.1.0": 0, "0.7.0": 6, "0.8.0": 7, "0.9.0": 7, "0.10.0": 7}
UNSUPPORTED = ["0.1.0", "0.7.0", "0.8.0", "0.9.0"]


class MixedReleaseManualRing(ManualRing):
    """The nodes in `releases` report another feature level and version."""

    def __init__(self, nodes=4):
        self.releases = {}
        super().__init__(nodes, gossip_ms=50)
        self.run(300)

    def _send(self, src, dst, message):
        if release := self.releases.get(src):
            if hasattr(message, "level"):
                message = replace(message, level=LEVELS[release])
            elif type(message) is m.RelayedScan:
                body = msgspec.json.encode({"version": release})
                message = replace(message, answer=frames.pack(m.StatusIs(req=0, body=body)))
        super()._send(src, dst, message)

    def restart(self, name, release=""):
        self.kill(name)
        self.releases[name] = release
        self.start(name)
        self.run(1_000)

    def others(self, name):
        return [node for node in self.nodes.values() if node.name != name]

    def states(self, name):
        return {node.detector.state(name) for node in self.others(name)}

    def gates(self, *, without=""):
        return {node.components.releases.is_gate_open for node in self.others(without)}

    def listing(self, via):
        self._req += 1
        ring = self._ask(via, m.Ring(req=self._req, timeout_ms=100, known_version=0), 3)
        return ring.older, ring.locked_out

    def status_requests(self):
        return [(src, dst) for src, dst, message in self.sent if type(message) is m.RelayScan]


@pytest.mark.invariant("I39")
@pytest.mark.parametrize("release", UNSUPPORTED)
@pytest.mark.parametrize("upgrade", ["0.10.0", ""])
def test_an_unsupported_peer_is_down_until_it_is_upgraded(release, upgrade):
    manual_ring = MixedReleaseManualRing()
    first, _, old = manual_ring.owners()
    manual_ring.restart(old, release)
    assert manual_ring.states(old) == {"down"}
    assert set(manual_ring.nodes[old].detector.states().values()) == {"down"}
    assert manual_ring.listing(first) == ([old], [old])
    assert manual_ring.nodes[first].events.count(("too old", old)) == 1
    response = manual_ring.put(first, w=m.ALL)
    assert [hint_target for _, hint_target in response.stand_ins] == [old]
    manual_ring.settle()
    assert manual_ring.values(old) == []

    manual_ring.restart(old, upgrade)
    assert manual_ring.states(old) == {"up"}
    assert manual_ring.values(old) == ["v"]
    assert manual_ring.listing(first) == ([old] if upgrade else [], [])
    assert [node.detector.peers_not_up for node in manual_ring.nodes.values()] == [0] * 4


def test_a_removed_node_notices_the_upgrade_of_a_peer():
    manual_ring = MixedReleaseManualRing(5)
    manual_ring.restart("n2", "0.9.0")
    manual_ring.isolate("n1")
    manual_ring.run(1_000)
    stage(manual_ring, "n3", "remove", "n1")
    commit(manual_ring, "n3")
    manual_ring.heal()
    manual_ring.run(1_000)
    removed = manual_ring.nodes["n1"]
    assert removed.cluster.has_departed("n1")
    assert removed.detector.locked_out == {"n2"}

    manual_ring.isolate("n1")  # or the starting node would contact it
    manual_ring.restart("n2")
    manual_ring.heal()
    manual_ring.run(2_000)
    assert not removed.detector.locked_out


def test_the_rows_of_an_unsupported_peer_are_not_accepted():
    manual_ring = MixedReleaseManualRing(3)
    first, second, old = manual_ring.owners()
    manual_ring.restart(old, "0.9.0")
    manual_ring.put(old, w=1)
    obj = manual_ring.nodes[old].replica.obj(manual_ring.storage_key())
    fields = {"ver": 0, "phase": 0, "home": "", "needed": 0, "durable": 0, "actor": b"", "dead": []}
    row = m.Replicate(req=0, timeout_ms=100, key=manual_ring.full(), obj=obj, **fields)
    for sender, stored in (old, []), (second, ["v"]):
        manual_ring.flying.append((sender, first, row))
        manual_ring.run(2)
        assert manual_ring.values(first) == stored


def test_each_run_of_the_previous_release_is_asked_for_its_version_once():
    manual_ring = MixedReleaseManualRing(3)
    assert manual_ring.status_requests() == []
    manual_ring.restart("n3", "0.10.0")
    assert sorted(manual_ring.status_requests()) == [("n1", "n3"), ("n2", "n3")]
    assert manual_ring.states("n3") == {"up"}


def test_a_lost_request_for_the_version_is_repeated():
    manual_ring = MixedReleaseManualRing(3)
    manual_ring.lose = lambda src, dst, message: type(message) is m.RelayScan
    manual_ring.restart("n3", "0.9.0")
    assert manual_ring.states("n3") == {"up"}
    manual_ring.settle()
    assert manual_ring.states("n3") == {"down"}


@pytest.mark.invariant("I39")
def test_the_gate_is_open_only_while_every_member_runs_this_release():
    manual_ring = MixedReleaseManualRing()
    assert manual_ring.gates() == {True}
    manual_ring.restart("n4", "0.10.0")
    assert manual_ring.gates(without="n4") == {False}

    manual_ring.kill("n4")
    manual_ring.restart("n1")
    assert manual_ring.gates() == {False}, "its level is stored"

    manual_ring.releases.clear()
    manual_ring.start("n4")
    manual_ring.run(1_000)
    manual_ring.kill("n4")
    manual_ring.restart("n1")
    assert manual_ring.gates() == {True}


def test_a_member_that_was_never_met_keeps_the_gate_closed_but_not_groups():
    manual_ring = MixedReleaseManualRing(3)
    for name in manual_ring.names:
        manual_ring.kill(name)
        manual_ring.wipe(name)
    manual_ring.start("n1")
    manual_ring.start("n2")
    manual_ring.run(3_000)
    assert manual_ring.gates() == {False}
    manual_ring.full = lambda key="k": groups.prefix(b"default", b"orders") + sort_keys.encode(1)
    assert isinstance(manual_ring.put("n1"), m.PutOk)
