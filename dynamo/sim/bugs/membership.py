"""Injected membership bugs: node records, status, gossip, access keys, releases and hints."""

from __future__ import annotations

from dynamo.client.protocol.op import SUPPORTED, NodeState, Op
from dynamo.core.cluster import access
from dynamo.core.cluster.access import Access
from dynamo.core.cluster.cluster_state import ClusterState
from dynamo.core.cluster.gossip import Gossip
from dynamo.core.cluster.items import IN, LEFT, NodeRecord
from dynamo.core.cluster.releases import Releases
from dynamo.core.cluster.ring import Ownership
from dynamo.core.hints.hint_delivery import HintDelivery
from dynamo.core.values.records import HintRow
from dynamo.sim.bugs.registry import BugRegistry, Patcher
from dynamo.sim.bugs.triggers import (
    CONTESTED,
    FORCE_REMOVED,
    LEAVING,
    NEW_ADDRESS,
    RACES,
    moving,
    scenario_with,
)
from dynamo.sim.cluster.world import WALL_ORIGIN_MS, World

bug = BugRegistry("membership")


# --- Cluster state --------------------------------------------------------------------------------


@bug(
    "Demers et al. 1987: rumours alone leave some out",
    "I10",
    "I5",
    "I13",
    trigger=CONTESTED,
    rare=True,
)
def news_never_compared(patcher: Patcher) -> None:
    """Gossip pushes each change once and never compares state."""
    patcher.set(Gossip, "_start_exchange", lambda self, receiver: None)


@bug("G1, R3", "N0", "I10", "I6", "I11", trigger=moving("kill"))
def register_adopted_and_not_written_down(patcher: Patcher) -> None:
    """An ownership record received by gossip is not persisted."""
    real = ClusterState.adopt

    def adopt(self: ClusterState, partition: int, ownership: Ownership) -> bool:
        put = ClusterState._set
        try:
            ClusterState._set = lambda s, key, item: put(s, key, item, stored=True)  # type: ignore
            return real(self, partition, ownership)
        finally:
            ClusterState._set = put  # type: ignore

    patcher.set(ClusterState, "adopt", adopt)


@bug("G4, Das et al.: SWIM", "I13", "I10", "I5", trigger=NEW_ADDRESS, rare=True)
def own_record_not_refuted(patcher: Patcher) -> None:
    """A node that has moved does not refute an equally recent record of its old address."""
    patcher.set(ClusterState, "_refute", lambda self, claimed: False)
    patcher.set(ClusterState, "raise_incarnation", lambda self, incarnation: None)


@bug(
    "Cassandra: generations from the wall clock, CASSANDRA-10969",
    "I11",
    "I10",
    trigger=scenario_with("skew", "kill", every_ms=50, clients=1, lanes=1, think_ms=50),
    rare=True,
)
def incarnation_from_the_clock(patcher: Patcher) -> None:
    """A node's incarnation is its wall clock time at startup."""
    start, introduce = World.start, ClusterState._write_own_record
    at_ms = [0]

    def started(self: World, name: str) -> None:
        at_ms[0] = max(1, self.now_ms + self.hosts[name].wall_ms - WALL_ORIGIN_MS + 10_000)
        start(self, name)

    def introduced(self: ClusterState) -> None:
        me = self.me
        record = NodeRecord(at_ms[0], me.host, me.client_port, me.peer_port, me.zone)
        if self.name not in self.records:
            introduce(self)
        self._set("n/" + self.name, record)

    patcher.set(World, "start", started)
    patcher.set(ClusterState, "_write_own_record", introduced)


@bug("G2; SWIM: a node refutes that it is dead", "I11", "I10", trigger=LEAVING)
def removed_node_admitted_again(patcher: Patcher) -> None:
    """A removed node refutes its removal with a higher version."""
    real = Gossip._round

    def send_gossip(self: Gossip, now_ms: int) -> None:
        cluster = self._cluster
        desired = cluster.desired_statuses.get(cluster.name)
        if desired is not None and desired.status >= LEFT:
            cluster._set("w/" + cluster.name, desired._replace(ver=desired.ver + 1, status=IN))
            cluster._update_members()
        real(self, now_ms)

    patcher.set(Gossip, "_round", send_gossip)


# --- Authorization --------------------------------------------------------------------------------


@bug("A3", "I10", trigger=RACES)
def last_key_revoked(patcher: Patcher) -> None:
    """The last admin key can be revoked."""
    patcher.set(access, "_check_last_admin", lambda cluster, name: None)


@bug("A1", "I10", trigger=RACES)
def any_key_speaks_for_any_node(patcher: Patcher) -> None:
    """An access key can be used under any node name."""

    def speaks_for(self: Access, public: str, sender: str) -> bool:
        return self.holder(public) is not None

    patcher.set(Access, "speaks_for", speaks_for)


# --- Earlier releases -----------------------------------------------------------------------------

DOWNGRADES = scenario_with("downgrade", load_ms=3_000, notice_lost=True)


@bug("0.8.0, 0.9.0 and 0.10.0 report the same level", "I39", trigger=DOWNGRADES, rare=True)
def release_inferred_from_level(patcher: Patcher) -> None:
    """A peer at the previous feature level is never asked for its version."""
    patcher.set(Releases, "_request_status", lambda self, name, run: None)


@bug("a node before 0.10.0 revives expired values", "I39", trigger=DOWNGRADES, rare=True)
def put_sent_to_an_unsupported_node(patcher: Patcher) -> None:
    """A client takes the response of any node as evidence for a supported release."""
    real = NodeState.set_release

    def set_release(self: NodeState, now_ms: int, release: int) -> list[Op]:
        return real(self, now_ms, SUPPORTED)

    patcher.set(NodeState, "set_release", set_release)


@bug("0.10.0 would misread new messages", "I39", trigger=DOWNGRADES, rare=True)
def gate_open_during_an_upgrade(patcher: Patcher) -> None:
    """The gate is open although a member runs an earlier release."""
    patcher.set(Releases, "is_gate_open", True)


# --- Pending hints --------------------------------------------------------------------------------


@bug("H5, CASSANDRA-21217", "I9", trigger=FORCE_REMOVED)
def hints_of_a_moved_home_dropped(patcher: Patcher) -> None:
    """A hint is deleted if its target has stopped owning the key."""
    patcher.set(HintDelivery, "_targets", lambda self, partition: [])


@bug("H5, riak_core#154", "I9", trigger=FORCE_REMOVED)
def hints_of_a_removed_home_kept_for_it(patcher: Patcher) -> None:
    """A hint stays addressed to a node that has permanently left the ring."""
    real = HintDelivery._reroute_hint

    def pass_on(self: HintDelivery, partition: int, storage_key: bytes, row: HintRow) -> None:
        if not any(map(self._cluster.has_departed, row.hint_targets)):
            real(self, partition, storage_key, row)

    patcher.set(HintDelivery, "_reroute_hint", pass_on)
