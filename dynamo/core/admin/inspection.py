"""Handle STATUS requests, which report a node's own view as JSON.

Queries have no side effects (in riak#754, polling vnode status prevented handoff), and contact
another node only if they name it (see `relay`). STATUS.what is one of:

- "status": peers, hints by target replica, key count and counters.
- "roots": pending hints and the Merkle root of each non-empty partition, for `wait_converged`.
- "bucket HEX ARC,ARC": a checksum of one bucket per partition, omitting partitions over the row
  limit.
- "hints": the count, size and age of hints per target replica.
- "key HEX": a full key's partition and replicas, this node's row and hint for it, and the
  purged counters of STATUS.actors.
- "members": every known node and the staged changes.
- "tasks": committed changes, with their progress and blockers.
- "table": current and target ownership of every partition.
- "transfers": the transfers that this node drives, and their blockers.
- "gossip": recent gossip exchanges.
- "repair": anti-entropy and scrub progress, and keys with no intact replica.
- "keys": public access keys and their permissions.
- "buckets": bucket properties, and the ring time.
- "rights": the caller's own access key. `server/security/guard` responds, if the ring has
  authentication.
- "secret": the phase of a secret rotation (see `server/security/secret_rotation`).
- "groups", "groups named": oversized groups, without or with their names.
- "aside PLACE": a page of the keys held for operator review (see `quarantined_keys`).
- "metrics": all metrics (see `server/monitoring/metrics`).
- "usage", "names", "top", "hot": buckets and top keys (see `usage`, `server/monitoring/hot_keys`).
- "compaction": the state of compaction. "compact" also starts one (see `server/disk/reclaim`).
- "exchange": not a query; starts anti-entropy with all peers and returns {}.

Any other query returns {}. The reply types are in `base/reports`.
"""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Callable, Sequence
from functools import partial
from typing import Any, NamedTuple

import msgspec

from dynamo.core.admin.changes import ChangeHandler
from dynamo.core.admin.conflicts import count_conflicts
from dynamo.core.admin.large_groups import large_groups
from dynamo.core.admin.ringview import RingView
from dynamo.core.admin.site_lag import SiteLag
from dynamo.core.admin.usage import Usage
from dynamo.core.antientropy.exchange import Exchange
from dynamo.core.base import groups, reports
from dynamo.core.base import messages as m
from dynamo.core.base.node_context import NodeContext
from dynamo.core.base.read_ahead import NotLoaded, ReadAhead
from dynamo.core.base.spaces import CORRUPT, OBJECTS
from dynamo.core.base.storage_keys import full_key_of, partition_of_storage_key
from dynamo.core.cluster import ring
from dynamo.core.cluster.access import list_keys
from dynamo.core.cluster.buckets import bucket_report, list_buckets, properties_of
from dynamo.core.cluster.cluster_state import ClusterState
from dynamo.core.cluster.failure_detector import FailureDetector
from dynamo.core.cluster.lineage import Lineage
from dynamo.core.cluster.outliers import Outliers
from dynamo.core.cluster.ring import OwnershipTable
from dynamo.core.coordinator.relay import Relay
from dynamo.core.coordinator.requests import Operations
from dynamo.core.coordinator.visibility import Visibility
from dynamo.core.hints.hint_delivery import HintDelivery
from dynamo.core.hints.hints import Hints
from dynamo.core.quorum.levels import quorum
from dynamo.core.rows.bucket_summary import candidate_rows
from dynamo.core.rows.replica import HINT_PARTITION, Replica
from dynamo.core.values import dvv
from dynamo.core.values.records import CHECKSUM_BYTES, encode_record, intact, tree_hash
from dynamo.core.values.touches import is_extension
from dynamo.core.version import VERSION

BUCKET_ROWS_MAX = 20_000  # rows read per query: about 40 ms
# Client-visible settings that should match on all nodes.
LIMITS = ("partitions", "key_bytes_max", "value_bytes_max", "siblings_max", "timeout_ms_max")
PAYLOAD_BYTES_MAX = 4096  # longer values are truncated in replies


class StatusCallbacks(NamedTuple):
    """Status callbacks provided by other components."""

    identity: Callable[[], reports.Identity]
    gossip: Callable[[], reports.Gossip]
    repair: Callable[[], reports.Repair]
    lost_rows: Callable[[], reports.Losses]
    deleted: Callable[[], reports.Tombstones]
    deleted_key: Callable[[bytes], reports.KeyTombstone | None]
    quarantined_keys: Callable[[str], reports.AsidePage | reports.Error]  # takes a page cursor
    transfer_views: tuple[Callable[[], list[reports.Transfer]], ...]
    rate: Callable[[], int]  # bytes transferred in the last second


class Inspection:
    """Handles a node's STATUS requests."""

    def __init__(self, context: NodeContext, ring_name: str, others: StatusCallbacks) -> None:
        self._config = context.config
        self._name = context.name
        self._store = context.store
        self._turn = context.turn
        self._detector = context.component(FailureDetector)
        self._operations = context.component(Operations)
        self._relay = context.component(Relay)
        self._cluster = context.component(ClusterState)
        self._table = context.component(OwnershipTable)
        self._replica = context.component(Replica)
        self._hints = context.component(Hints)
        self._hint_delivery = context.component(HintDelivery)
        self._lineage = context.component(Lineage)
        self._outliers = context.component(Outliers)
        self._exchange = context.component(Exchange)
        changes = context.component(ChangeHandler)
        self._site_lag = context.component(SiteLag)
        self._relay.handlers[m.Status] = self.on_status
        self._read_ahead = context.component(ReadAhead)
        self._ring_name = ring_name
        self._began_ms = context.started_ms
        ringview = RingView(
            self._config, self._cluster, changes.state, self._exchange.awaited_down_nodes
        )
        self._callbacks = others
        self._auth_mode = context.process.auth_mode
        self._build = context.process.build
        self.disk: Callable[[], reports.Disk | None] = lambda: None  # set by the server
        self.process: Callable[[], reports.ProcessStatus] = reports.ProcessStatus  # likewise
        name, store, cluster, replica = self._name, self._store, self._cluster, self._replica
        usage = Usage(cluster, store, replica, context.component(Visibility), self._read_ahead)
        # Queries with an argument. They raise ValueError if it is malformed.
        self.queries: dict[str, Callable[[str], object]] = {
            "usage": usage.buckets,
            "names": usage.names,
            "top": usage.top,
        }
        self.handlers: dict[str, Callable[[], object]] = {
            "status": self.status,
            "roots": self.roots,
            "hints": self.hints,
            "members": ringview.members,
            "tasks": ringview.tasks,
            "table": ringview.table,
            "transfers": self.transfers,
            "gossip": self.gossip,
            "exchange": self._compare_now,
            "keys": lambda: reports.AccessKeys(node=name, keys=list_keys(cluster)),
            "buckets": lambda: reports.Buckets(
                node=name, buckets=list_buckets(cluster.properties), ring_ms=self._turn.wall_ms
            ),
            "groups": lambda: large_groups(store, replica.trees, named=False),
            "groups named": lambda: large_groups(store, replica.trees, named=True),
            "repair": others.repair,
        }

    def on_status(self, client: Any, message: m.Status, sent_at_ms: int) -> None:
        if self._relay.forward(client, message, sent_at_ms):
            return
        what = message.what
        reply: object
        name, _, argument = what.partition(" ")
        if name in self.queries:
            try:
                reply = self.queries[name](argument)
            except ValueError as error:
                reply = reports.Error(error=str(error))
            except NotLoaded:
                self._read_ahead.when_loaded(partial(self.on_status, client, message, sent_at_ms))
                return
        elif what.startswith("key "):
            reply = self._named_key(what[4:], message.actors)
        elif name == "aside":
            reply = self._callbacks.quarantined_keys(argument)
        elif what.startswith("bucket "):
            reply = self._bucket(*what.split(" ")[1:3])
        else:
            reply = self.handlers.get(what, dict)()
        body = msgspec.json.encode(reply)
        self._relay.respond(client, m.StatusIs(req=message.req, body=body, node=message.node))

    # --- replies ----------------------------------------------------------------------------------

    def status(self) -> reports.Status:
        """Return the node's overall status."""
        replica, sites = self._replica, self._cluster.sites
        return {
            "node": self._name,
            "site": sites.of(self._name),
            "first_site": sites.first,
            "cluster": self._ring_name,
            "version": VERSION,
            "build": self._build,
            "ready": self._exchange.ready and self._replica.trust.may_serve,
            "draining": self._cluster.draining,
            "door": self._auth_mode,
            "boot": replica.identity.boot,
            "up_ms": self._turn.now_ms - self._began_ms,
            "wall_ms": self._detector.wall_ms,
            "durability": self._store.durability,
            "engine": self._store.engine,
            "prevents_downgrade": self._store.is_format_raised,
            "ring": {
                "version": self._table.version,
                "partitions": self._table.partitions,
                "n": self._table.n,
                "copies": self._table.replicas,
            },
            "settings": self.settings(),
            "writable": self._store.has_free_space(),
            "directory_error": self._store.directory_error(),
            "disk": self.disk(),
            **self.process(),
            "peers": self._detector.states(),
            "silent_ms": self._detector.silent_ms(self._turn.now_ms),
            "links": self._detector.links.report(),
            "late_ms": self._detector.links.late_ms(),
            "outliers": self._outliers.report(),
            "hints_growing": self._hint_delivery.growing(),
            "hints": self._hints.counts(),
            "hint_bytes": self._hints.sizes(),
            "hints_uncounted": len(self._hints.uncounted),
            "keys": replica.keys,
            "counting": len(replica.trees.unknown),
            "conflicts": count_conflicts(
                self._store, replica, self._cluster.properties, self._turn.wall_ms
            ),
            "conflicts_uncounted": replica.trees.uncounted,
            "unsynced": self._unsynced(),
            "departed": self._cluster.has_departed(self._name),
            "survivors": self._lineage.survivors(self._turn.now_ms),
            "awaits_ring": not self._cluster.confirmed,
            "behind": self.behind(),
            "deleted": self._callbacks.deleted(),
            "pending": len(self._operations.pending),
            "corrupt": len(replica.missing),
            "gaps": self._callbacks.lost_rows(),
            **self._callbacks.identity(),
            "lag": self._site_lag.report(),
            "stats": dict(sorted(replica.stats.items())),
        }

    def _unsynced(self) -> list[int]:
        """Return the partitions that this node serves reads of, but without counting toward R."""
        trust = self._replica.trust
        if self._exchange.ready and trust.may_serve and not trust.has_work:
            return []
        return [
            partition
            for partition, ownership in enumerate(self._table.ownerships)
            if self._name in ownership.readers and not trust.serves_reads(partition)
        ]

    def settings(self) -> dict[str, int]:
        """Return the settings that should match on all nodes."""
        config = self._config
        quorums = {
            "n": config.n,
            "r": config.r or quorum(config.n),
            "w": config.w or quorum(config.n),
        }
        return quorums | {name: getattr(config, name) for name in LIMITS}

    def behind(self) -> reports.Behind:
        """Count this node's replicated partitions, and those that may lack writes here.

        A partition is behind if it is known to differ from a live replica, or has not been compared
        with one since startup or since the disk was full. A replica that has refilled must also be
        compared after a hint arrives, because its lost disk may have had the only other copy.
        Differences caused only by writes in flight are ignored, as they never cease under load.
        """
        exchange, open_ = self._exchange, dict[int, None]()
        shared = dict[int, None]()
        for name, peer in exchange.peer_progress.peers.items():
            shared.update(dict.fromkeys(peer.partition_ids))
            if not self._detector.usable(name):
                continue
            since_ms, hinted_ms = self._began_ms, self._replica.hinted_ms
            if exchange.peer_progress.has_refilled(name, hinted_ms):
                since_ms = max(since_ms, hinted_ms)
            late = [x for x, equal_ms in peer.partition_ids.items() if equal_ms <= since_ms]
            refused_ms = self._replica.refused_ms
            open_.update({x: None for x, ms in peer.partition_ids.items() if ms <= refused_ms})
            late += [partition for partition, immediate in peer.differing.items() if immediate]
            open_.update(
                {partition: None for partition in late if partition not in peer.skipped_rounds}
            )
        open_.update(
            {walk.partition: None for walk in exchange.schedule.repair_walks() if walk.immediate}
        )
        return {"arcs": len(open_), "of": len(shared)}

    def roots(self) -> reports.Roots:
        """Return pending hints, Merkle roots, and the partitions whose root is not yet known."""
        owed = self._hints.owed()
        trees = self._replica.trees
        return {
            "node": self._name,
            "ready": self._exchange.ready and self._replica.trust.may_serve,
            "hints": sum(owed.values()),
            "owed": owed,
            "roots": {str(partition): f"{root:016x}" for partition, root in trees.roots().items()},
            "unknown": sorted(trees.unknown),
        }

    def _bucket(self, prefix: str = "", partition_range: str = "") -> dict[str, str]:
        """Return, per partition, the XOR of the checksums of rows with this full-key prefix."""
        checksums: dict[str, str] = {}
        left = BUCKET_ROWS_MAX
        try:
            head, chosen = (
                bytes.fromhex(prefix),
                [int(partition) for partition in partition_range.split(",") if partition],
            )
        except ValueError:
            return checksums
        for partition in chosen:
            summary = self._replica.trees.buckets(partition)
            rows = None if summary is None else summary.rows(head)
            if rows is None:
                rows = self._replica.trees.rows_of(partition)
            if not 0 <= partition < self._config.partitions or rows > left:
                continue
            total, start = 0, ring.partition_range(partition)[0]
            for storage_key, record in candidate_rows(self._store, summary, start, head):
                left -= 1
                if groups.matches(full_key_of(storage_key), head):
                    total ^= tree_hash(record)
            checksums[str(partition)] = f"{total:016x}"
        return checksums

    def hints(self) -> reports.Hints:
        """Return pending hints by target replica, and hint counters since startup."""
        counts, sizes = self._hints.counts(), self._hints.sizes()
        since = self._hints.oldest()
        stats = self._replica.stats
        return {
            "node": self._name,
            "hints": [
                {
                    "home": hint_target,
                    "count": count,
                    "bytes": sizes[hint_target],
                    "oldest_wall_ms": since[hint_target],
                }
                for hint_target, count in counts.items()
            ],
            "created": stats["hints_created"],
            "delivered": stats["hints_delivered"],
            "refused": stats["hints_refused"],
            "rerouted": stats["hints_rerouted"],
        }

    def transfers(self) -> reports.Transfers:
        """Return the transfers driven by any component of this node."""
        return {
            "node": self._name,
            "transfers": [line for view in self._callbacks.transfer_views for line in view()],
            "rate_bytes_per_s": self._callbacks.rate(),
            "limit_bytes_per_s": self._config.transfer_bytes_per_s,
        }

    def gossip(self) -> reports.Gossip:
        """Return the ring state hash and recent gossip exchanges."""
        return {
            **self._callbacks.gossip(),
            "node": self._name,
            "hash": f"{self._cluster.hash:016x}",
        }

    def _compare_now(self) -> dict[str, str]:
        self._exchange.hurry_all()
        return {}

    # --- one key ----------------------------------------------------------------------------------

    def _named_key(self, text: str, actors: list[bytes]) -> reports.Key | reports.Error:
        try:
            full = bytes.fromhex(text)
            ring.split_key(full)
        except ValueError as error:
            return {"error": f"{text[:40]!r} is not a hex-encoded full key: {error}"}
        return self.key(full, actors)

    def key(self, full: bytes, actors: Sequence[bytes] = ()) -> reports.Key:
        """Return a key's placement, its row and hint here, and which of `actors` were purged."""
        storage_key = ring.storage_key(full, self._config.partitions)
        partition = partition_of_storage_key(storage_key)
        ownership = self._table.ownerships[partition]
        record: bytes = self._store.get(OBJECTS, storage_key) or b""
        # Do not quarantine a corrupt record here: queries have no side effects.
        corrupt = bool(record) and not intact(storage_key, record)
        held = properties_of(self._cluster.properties, full)
        clock = [] if corrupt else dvv.decode(record[CHECKSUM_BYTES:])
        return {
            "node": self._name,
            "arc": partition,
            "ver": ownership.ver,
            "phase": ownership.phase,
            "owners": list(ownership.current),
            "fallbacks": self._table.fallbacks(partition, lambda name: True),
            "owner": self._name in ownership.current,
            "synced": self._name in ownership.current and self._replica.trust.synced(partition),
            "corrupt": corrupt or self._store.get(CORRUPT, storage_key) is not None,
            "row": self._object(storage_key, record[CHECKSUM_BYTES:])
            if record and not corrupt
            else None,
            "hint": self._hint(storage_key),
            "deleted": self._callbacks.deleted_key(storage_key),
            "purged": {
                a.hex(): n for a, n in self._replica.purged(partition, clock, actors).items()
            },
            "bucket": bucket_report(ring.split_key(full)[0].hex(), held),
            "equal_ms": self._exchange.peer_progress.equal_ms(partition, self._turn.now_ms),
        }

    def _hint(self, storage_key: bytes) -> reports.KeyHint | None:
        row = self._hints.row(storage_key)
        if row is None:
            return None
        hint_targets, since_wall_ms, obj, _ = row
        shown = self._object(storage_key, obj) if obj else None  # None: the hint refers to the row
        return {"homes": hint_targets, "since_wall_ms": since_wall_ms, "obj": shown}

    def _object(self, storage_key: bytes, obj: bytes) -> reports.StoredObject:
        partition = partition_of_storage_key(storage_key)
        return {
            "digest": encode_record(storage_key, obj)[:CHECKSUM_BYTES].hex(),
            "entries": [
                {
                    "actor": actor.hex(),
                    "n": n,
                    "minted_here": self._is_own(partition, actor),
                    "values": [
                        _value(n - i, x) for i, x in enumerate(values) if not is_extension(x)
                    ],
                }
                for actor, n, values in dvv.decode(obj)
            ],
        }

    def _is_own(self, partition: int, actor: bytes) -> bool:
        replica = self._replica
        return replica.identity.is_own(partition, actor) or replica.identity.is_own(
            HINT_PARTITION, actor
        )


def _value(n: int, value: dvv.Value) -> reports.Value:
    put_id, flags, stamp_ms, expires_ms, payload = value
    is_deleted = flags & (dvv.TOMBSTONE | dvv.RELEASED) == dvv.TOMBSTONE
    payload = b"" if flags & dvv.RELEASED else payload  # it has at most tags
    return {
        "n": n,
        "put_id": put_id.hex(),
        "stamp_ms": stamp_ms,
        "written_ms": flags >> dvv.WRITTEN_SHIFT,
        "expires_ms": 0 if is_deleted else expires_ms,
        "tombstone": is_deleted,
        "bytes": len(payload),
        "payload": b64encode(payload[:PAYLOAD_BYTES_MAX]).decode("ascii"),
    }
