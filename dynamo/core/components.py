"""Builds the components of a node. The main ones are:

    Dispatch, Operations   admission and deadlines
    Writes, Fanout, Reads  coordination of puts and gets
    ReadShortcuts          direct reads that skip a step, or share its checks
    Batches                ordinary puts, as one operation for many
    SharedReplication      one REPLICATE for the siblings that a step adds to a key
    Reservations           concurrent overwrites of one key
    Shutdown, Failback     one coordinator for overwrites during a restart
    Serving, Scanning      requests from other coordinators; key listing
    Watching               change notifications for clients
    EpochCheck, Moves      partition moves
    HintDelivery           hinted handoff
    Exchange               anti-entropy
    BackgroundSender       flow control of hints, anti-entropy, moves and handovers
    Streams                large messages between nodes
    FailureDetector        peer reachability
    StartupClock           ring time before the first response of a peer
    Outliers, BusyNodes    slow nodes
    ReadAhead              pages of scans and background work on a slow disk
    Gossip                 cluster state
    Releases               rolling upgrades
    Bootstrap, Lineage     creating a ring; rejecting other rings and former members
    RollbackDetector       detection of outdated disks
    SweepMarks, RowGate    detection of missed purges
    WritePause             a disk without any free space
    DuplicateDetector      detection of cloned nodes
    RowHandover            rows left on former replicas
    ReturnCheck            the quarantine of a removed node
    ReturnedNodes          the removed nodes that are running
    TombstoneGC            garbage collection
    ValueRelease           the space of expired values that cannot be purged yet
    Scrub, LostRows        corruption and lost rows
    LossOutcomes           whether lost rows came back
    ChangeHandler          operator commands
    Inspection             status queries
    RingListing            the ring as clients see it
    SiteLag                replication lag between sites

Each component is built after those that it uses. Some constructors draw random numbers, so the
order also determines the history of a simulator seed.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence

from dynamo.core.admin.changes import ChangeHandler, Handlers
from dynamo.core.admin.identity_report import IdentityReport
from dynamo.core.admin.inspection import Inspection, StatusCallbacks
from dynamo.core.admin.repair import RepairControl
from dynamo.core.admin.ring_listing import RingListing
from dynamo.core.admin.site_lag import SiteLag
from dynamo.core.antientropy.exchange import Exchange
from dynamo.core.antientropy.exchange_replies import ExchangeReplies
from dynamo.core.antientropy.loss_outcome import LossOutcomes
from dynamo.core.antientropy.lost_rows import LostRows
from dynamo.core.antientropy.scrub import Scrub
from dynamo.core.base.background_requests import REQUEST_ID_BITS
from dynamo.core.base.frames import IDENT_BITS
from dynamo.core.base.node_context import NodeContext
from dynamo.core.base.read_ahead import ReadAhead
from dynamo.core.base.sync_queue import SyncQueue
from dynamo.core.base.throttle import RepairThrottle
from dynamo.core.cluster.bootstrap import Bootstrap
from dynamo.core.cluster.busy_nodes import BusyNodes
from dynamo.core.cluster.cluster_identity import ClusterIdentity
from dynamo.core.cluster.cluster_state import ClusterState
from dynamo.core.cluster.failure_detector import FailureDetector
from dynamo.core.cluster.flow_control import BackgroundSender
from dynamo.core.cluster.gossip import Gossip
from dynamo.core.cluster.items import AccessKeyRecord
from dynamo.core.cluster.lineage import Lineage
from dynamo.core.cluster.outliers import Outliers
from dynamo.core.cluster.releases import Releases
from dynamo.core.cluster.ring import Member
from dynamo.core.cluster.speed import StepTimes
from dynamo.core.cluster.startup_clock import StartupClock
from dynamo.core.cluster.streams import Streams
from dynamo.core.coordinator.batches import Batches
from dynamo.core.coordinator.dispatch import Dispatch
from dynamo.core.coordinator.epoch_check import EpochCheck
from dynamo.core.coordinator.failback import Failback
from dynamo.core.coordinator.fanout import Fanout
from dynamo.core.coordinator.forwarding import Forwarding
from dynamo.core.coordinator.group_pages import GroupPages
from dynamo.core.coordinator.local_copy import LocalCopy
from dynamo.core.coordinator.pacing import CrdtPacer
from dynamo.core.coordinator.ranges import Ranges
from dynamo.core.coordinator.read_shortcuts import ReadShortcuts
from dynamo.core.coordinator.reads import Reads
from dynamo.core.coordinator.relay import Relay
from dynamo.core.coordinator.replies import Replies
from dynamo.core.coordinator.requests import Operations
from dynamo.core.coordinator.reservations import Reservations
from dynamo.core.coordinator.routing import Routing
from dynamo.core.coordinator.scanning import Scanning
from dynamo.core.coordinator.serving import Serving
from dynamo.core.coordinator.shared_replication import SharedReplication
from dynamo.core.coordinator.shutdown import Shutdown
from dynamo.core.coordinator.visibility import Visibility
from dynamo.core.coordinator.watching import Watching
from dynamo.core.coordinator.writes import Writes
from dynamo.core.hints.hint_delivery import HintDelivery
from dynamo.core.hints.hints import Hints
from dynamo.core.paxos.acceptor import Acceptor, Ballots
from dynamo.core.rebalancing.moves import Moves
from dynamo.core.rebalancing.row_handover import RowHandover
from dynamo.core.recovery.duplicates import DuplicateDetector
from dynamo.core.recovery.marks import SweepMarks
from dynamo.core.recovery.quarantined_keys import QuarantinedKeys
from dynamo.core.recovery.returned_nodes import ReturnedNodes
from dynamo.core.recovery.returning import ReturnCheck
from dynamo.core.recovery.rollback import RollbackDetector
from dynamo.core.recovery.row_gate import RowGate
from dynamo.core.rows import old_formats
from dynamo.core.rows.expiry_rebuild import ExpiryRebuilder
from dynamo.core.rows.replica import Replica
from dynamo.core.rows.tree_rebuild import TreeRebuilder
from dynamo.core.tombstones.collection import TombstoneGC
from dynamo.core.tombstones.release import ValueRelease
from dynamo.core.write_pause import WritePause


class Components:
    """The components of one node, by name. The arguments are described in `Node`."""

    def __init__(
        self,
        context: NodeContext,
        me: Member,
        initial_members: Sequence[Member],
        cluster: ClusterIdentity,
        seeds: Sequence[str],
        keys: Mapping[str, AccessKeyRecord] | None,
        bootstrap: Sequence[str],
        ring: tuple[int, ...] | None,
    ) -> None:
        old_formats.convert(context.store, context.name)
        self.syncs = context.add(SyncQueue(context))
        self.cluster = context.add(ClusterState(context, me, initial_members, keys))
        self.table = context.add(self.cluster.table)
        self._build_rows(context)
        # Request numbers start at a random value in every boot, so that a late acknowledgement for
        # an earlier boot cannot count for another put, even after a disk was wiped.
        ident = context.rng.getrandbits(IDENT_BITS)
        context.request_id_base = ident << REQUEST_ID_BITS
        self._build_peers(context, seeds)
        self.hints = context.add(Hints(context))
        self.hint_delivery = context.add(HintDelivery(context))
        self.scrub = context.add(Scrub(context))
        has_data = not self.replica.empty or not self.hints.empty
        self.lineage = context.add(Lineage(context, has_data, ring))
        self.bootstrap = context.add(Bootstrap(context, bootstrap))
        self._build_coordinator(context, cluster)
        self._build_background(context, ident)
        self._build_admin(context, cluster.name)

    def _build_rows(self, context: NodeContext) -> None:
        """Create the components that keep the rows and their indexes."""
        config, now_ms, cold_start = context.config, context.started_ms, context.cold_start
        self.read_ahead = context.add(ReadAhead(context))
        self.replica = context.add(Replica(context))
        self.replica.ids.load_ids(now_ms)
        self.replica.expiry_index.begin(now_ms - config.quiet_ms if cold_start else now_ms)
        self.throttle = context.add(RepairThrottle(config.exchange_bytes_per_s, now_ms))
        self.tree_rebuilder = context.add(TreeRebuilder(context))
        self.expiry_rebuilder = context.add(ExpiryRebuilder(context))

    def _build_peers(self, context: NodeContext, seeds: Sequence[str]) -> None:
        """Create the components that monitor the other nodes and send to them."""
        self.detector = context.add(FailureDetector(context, self.cluster.peers()))
        self.step_times = context.add(StepTimes())
        self.busy_nodes = context.add(BusyNodes(context))
        self.outliers = context.add(Outliers(context))
        self.releases = context.add(Releases(context))
        self.gossip = context.add(Gossip(context, list(seeds)))
        self.streams = context.add(Streams(context))
        self.sender = context.add(BackgroundSender(context))

    def _build_coordinator(self, context: NodeContext, cluster: ClusterIdentity) -> None:
        """Create the components that handle client requests, here and for other coordinators."""
        self.startup_clock = StartupClock(context)
        self.operations = context.add(Operations(context))
        self.replies = context.add(Replies(context))
        self.routing = context.add(Routing(context))
        self.visibility = context.add(Visibility(context, *cluster.sealing_keys()))
        context.add(LocalCopy(context))
        self.epoch_check = context.add(EpochCheck(context))
        context.add(Failback(context))
        self.serving = context.add(Serving(context))
        self.forwarding = context.add(Forwarding(context))
        self.fanout = context.add(Fanout(context))
        self.shared_replication = context.add(SharedReplication(context))
        self.reservations = context.add(Reservations(context))
        self.shutdown = context.add(Shutdown(context))
        self.writes = context.add(Writes(context))
        self.reads = context.add(Reads(context))
        context.add(CrdtPacer(context))
        self.dispatch = context.add(Dispatch(context))
        self.read_shortcuts = ReadShortcuts(context)
        self.batches = context.add(Batches(context))
        self.relay = context.add(Relay(context))
        self.scanning = context.add(Scanning(context))
        context.add(GroupPages(context))
        self.ranges = context.add(Ranges(context))
        self.watching = context.add(Watching(context))

    def _build_background(self, context: NodeContext, ident: int) -> None:
        """Create the background components for rows and for the ring."""
        context.add(Ballots(context))
        self.acceptor = context.add(Acceptor(context))
        self.row_gate = context.add(RowGate(context))
        self.returned_nodes = context.add(ReturnedNodes(context))
        self.marks = context.add(SweepMarks(context))
        self.write_pause = WritePause(context)
        self.duplicates = context.add(DuplicateDetector(context, ident))
        self.duplicates.seeds = self.gossip.unreached_seeds
        self.rollback = context.add(RollbackDetector(context, ident))
        self.exchange = context.add(Exchange(context))
        self.replica.ids.is_syncing = self.exchange.is_repairing
        self.exchange_replies = context.add(ExchangeReplies(context))
        self.moves = context.add(Moves(context))
        self.row_handover = context.add(RowHandover(context))
        self.value_release = context.add(ValueRelease(context))
        self.tombstone_gc = context.add(TombstoneGC(context))
        self.returning = context.add(ReturnCheck(context, self.exchange.is_repairing))
        self.quarantined_keys = context.add(QuarantinedKeys(context))

    def _build_admin(self, context: NodeContext, ring_name: str) -> None:
        """Create the administrative components."""
        self.replica.begin_step(context.started_ms)
        self.loss_outcomes = context.add(LossOutcomes(context))
        self.lost_rows = context.add(LostRows(context))
        repair = context.add(RepairControl(context))
        handlers: Handlers = {"repair": repair.change, "aside": self.quarantined_keys.change}
        self.changes = context.add(ChangeHandler(context, handlers))
        views = StatusCallbacks(
            identity=IdentityReport(context).report,
            gossip=self.gossip.report,
            repair=repair.view,
            lost_rows=self.loss_outcomes.view,
            deleted=self.tombstone_gc.view,
            deleted_key=self.tombstone_gc.key,
            quarantined_keys=self.quarantined_keys.page,
            transfer_views=(self.moves.view, self.row_handover.view),
            rate=self.sender.received_per_second,
        )
        self.site_lag = context.add(SiteLag(context))
        self.ring_listing = context.add(RingListing(context, ring_name))
        self.inspection = context.add(Inspection(context, ring_name, views))
