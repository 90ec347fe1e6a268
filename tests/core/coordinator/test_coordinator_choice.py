"""A key has one coordinator for all kinds of calls, even while nodes disagree on which is slow."""

import pickle

import pytest

import dynamo.sim
from dynamo.core.cluster.outliers import HANDOVER_MS_MAX, Outliers
from dynamo.core.cluster.peer_history import STALLS
from dynamo.core.coordinator.fanout import Fanout
from dynamo.integrations.cache import Cache, pickled_integer
from dynamo.sim.hardware.network import Network

PROBE_S = 0.25


def add_one(data):
    return pickled_integer(pickle.loads(data) + 1)


class Case:
    """A ring with one partition, whose nodes hear the opinions that the test chooses."""

    def __init__(self, ring, monkeypatch):
        self.ring = ring
        self.primary, self.second, self.third = owners = ring.world.table.owners(0)
        (self.other,) = set(ring.nodes) - set(owners)
        self.caches = {name: Cache(ring.client(via=name), "") for name in ring.nodes}
        self.caches[self.primary].set("n", pickled_integer(0), None)
        self.coordinators = []
        self._informed = ()
        hear, begin = Outliers._hear, Fanout.begin

        def hear_of_primary(outliers, sender, slow):
            is_informed = outliers._me in self._informed and sender != self.primary
            hear(outliers, sender, {self.primary: (STALLS, 300)} if is_informed else {})

        def record(fanout, op):
            self.coordinators.append(fanout._me)
            begin(fanout, op)

        monkeypatch.setattr(Outliers, "_hear", hear_of_primary)
        monkeypatch.setattr(Fanout, "begin", record)

    def node(self, name):
        return self.ring.world.hosts[name].node

    def inform(self, *names):
        """Make the primary an outlier for these nodes only, from their next probes."""
        self._informed = names

    def coordinators_of_all_calls(self):
        self.coordinators.clear()
        for cache in [*self.caches.values(), Cache(self.ring.client(), "")]:
            cache.increment("n", 1, add_one)
            cache.update("n", add_one)
            cache.touch("n", 60)
            cache.set("n", pickled_integer(0), None)
        for name in self.primary, self.other:
            self.ring.client(via=name).put("k", 0)
            self.ring.client(via=name).modify("k", lambda number: number + 1)
        return set(self.coordinators)


@pytest.fixture
def case(monkeypatch):
    with dynamo.sim.Ring(nodes=4, partitions=1) as ring:
        yield Case(ring, monkeypatch)


def test_an_outlier_leaves_all_calls_before_its_peers_announce_it(case):
    assert case.coordinators_of_all_calls() == {case.primary}
    case.inform(case.primary)
    case.ring.advance(PROBE_S)
    assert case.coordinators_of_all_calls() == {case.second}


def test_an_outlier_takes_its_keys_back_only_after_its_peers_know_of_its_recovery(case):
    case.inform(*case.ring.nodes)
    case.ring.advance(2 * PROBE_S)
    case.inform(case.second)
    case.ring.advance(PROBE_S)
    assert not case.node(case.primary).detector.outliers
    assert case.coordinators_of_all_calls() == {case.second}
    case.inform()
    case.ring.advance(HANDOVER_MS_MAX / 1000)
    assert case.coordinators_of_all_calls() == {case.primary}


@pytest.mark.parametrize("role", ["third", "other"])
def test_the_opinion_of_one_node_does_not_change_the_coordinator(case, role):
    node = case.node(getattr(case, role))
    node.outliers._peers[case.primary].reason = STALLS, 300
    node.outliers.follow()
    assert case.coordinators_of_all_calls() == {case.primary}
    assert node.detector.slow == {case.primary}


def test_an_increment_that_waits_while_its_node_becomes_an_outlier_is_passed_on(case, monkeypatch):
    case.ring.advance(PROBE_S)  # the row is no longer recent, so the primary asks the others first
    node = case.node(case.primary)

    def become_outlier(_):
        while not node.operations.pending:
            case.ring.advance(0.001)
        case.inform(case.primary)
        for name in case.second, case.third:
            node.outliers._hear(name, {})

    case.ring.run(lambda _: case.caches[case.primary].increment("n", 1, add_one), become_outlier)
    assert case.coordinators == [case.second]


def test_an_outlier_with_a_slow_link_waits_for_the_replica_that_it_has_asked(case, monkeypatch):
    case.inform(*case.ring.nodes)
    case.ring.advance(2 * PROBE_S)

    def delay_ms(network, source, target):
        return 350 if target == case.primary and source in case.ring.nodes else 1

    monkeypatch.setattr(Network, "_delay_ms", delay_ms)
    monkeypatch.setattr(Network, "plain_delay_ms", lambda *_: -1)
    data = case.caches[case.primary].increment("n", 1, add_one)
    assert pickle.loads(data) == 1
    assert not case.node(case.primary).stats["forwarded_again"]


def test_an_outlier_coordinates_if_no_other_replica_is_up(case):
    case.inform(case.primary)
    case.ring.advance(PROBE_S)
    case.ring.kill(case.second)
    case.ring.kill(case.third)
    case.ring.advance(0.7)
    assert case.caches[case.other].increment("n", 1, add_one) == pickled_integer(1)
    assert case.coordinators == [case.primary]


def test_an_outlier_applies_a_counter_update_that_is_sent_only_to_it(case):
    case.inform(case.primary)
    case.ring.advance(PROBE_S)
    case.ring.client(via=case.primary).counter("c").increment()
    assert case.coordinators == [case.primary]
