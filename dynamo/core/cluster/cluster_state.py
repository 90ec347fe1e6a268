"""This node's view of the cluster state. Every change to that state passes through here.

The state is a set of items, each a key and a tuple of plain values. Items merge individually, by an
order defined for each kind (see `items`), so nodes that have received the same items in any order
have the same state (G1).

Each change is persisted in the step that makes it. Messages are handled in `gossip`, and partition
transfers in `moves`.

Invariants
  G1  Merging is commutative, associative and idempotent; an item never moves back in its order.
      R3 has one exception, on a node that does not serve yet.
  G2  Leaving and removal are permanent, whatever items or counters arrive later. Only an operator
      can give the name to a new node, as its next generation (see `lineage`). A node that has
      departed itself defers to the ring about the removal of an owner.
  G3  An item that is malformed, or whose counter jumps by more than JUMP_MAX, is neither accepted
      nor forwarded. (One flipped bit in a gossiped counter can stop a whole ring.)
  G4  Only the node itself writes its record. It refutes a different record with an equal or higher
      counter by raising its own.
  G5  A store does not serve until it has received the cluster state from another node, because the
      initial ownership table may be outdated. That node must have the whole state itself.

Sources: Das et al., SWIM, 2002 (incarnations); Dynamo §4.8.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from functools import cached_property
from typing import Any

import mmh3
import msgspec

from dynamo.core.base import messages as m
from dynamo.core.base.config import SITE_NAME
from dynamo.core.base.frames import IDENT_BITS, IDENT_MASK
from dynamo.core.base.messages import NOT_A_MEMBER, NOT_READY, Malformed
from dynamo.core.base.node_context import NodeContext
from dynamo.core.base.spaces import RING, SITES_IN_USE
from dynamo.core.cluster import fixed_settings
from dynamo.core.cluster.items import (
    BUCKET,
    COUNTER_MAX,
    IN,
    JUMP_MAX,
    KEY_MAX,
    KINDS,
    LEAVING,
    LEFT,
    NAME,
    NO_GOAL,
    NODES_MAX,
    OTHER_BUCKETS,
    OTHERS,
    OUT,
    PARTITIONS_PER_BUCKET,
    REMOVED,
    TASK_BYTES_MAX,
    TASKS_MAX,
    UNKNOWN,
    AccessKeyRecord,
    Boot,
    CollectionMark,
    DesiredStatus,
    Item,
    NodeRecord,
    Properties,
    ReplicationFactor,
    Staged,
    Task,
    bucket_of,
    merge_boots,
)
from dynamo.core.cluster.planner import tie_of
from dynamo.core.cluster.ring import (
    DONE,
    FIRST_VER,
    STABLE,
    Member,
    Ownership,
    OwnershipTable,
    first_replicas_differ,
    legacy_owners,
)
from dynamo.core.cluster.site_layout import factor_of, site_map
from dynamo.core.quorum.sites import SiteMap

# One or two conflicting claims can be old records from before this node lost its disk. Repeated
# claims come from another process, started from a copy of this node's configuration file.
DUPLICATE_CLAIMS = 4
CONFIRMED_KEY, JOINING_KEY = b"confirmed", b"joining"  # in RING

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(list[Any]).decode
_digest = mmh3.mmh3_x64_128_digest
_NAME_PATTERNS = {"p": BUCKET, "f": SITE_NAME}


def _fields(item: Any) -> Any:
    return item.fields if type(item) in (DesiredStatus, ReplicationFactor) else item


class ClusterState:
    """The items of the cluster state, and the ownership `table` derived from them."""

    def __init__(
        self,
        context: NodeContext,
        me: Member,
        initial_members: Sequence[Member],
        keys: Mapping[str, AccessKeyRecord] | None = None,
    ) -> None:
        """`initial_members` are the initial members of a new ring, and empty for a joining node.

        They apply only if the store has no ring, and `keys` only if it has no access keys.
        """
        self._config = config = context.config
        self.store = context.store
        self.turn = context.turn
        self._trust = context.trust
        self.events = context.events
        self.stats = context.stats
        self._initial_members = initial_members
        self.me = me
        self.name = me.name
        self.records: dict[str, NodeRecord] = {}
        self.desired_statuses: dict[str, DesiredStatus] = {}
        self.staged: dict[str, Staged] = {}
        self.keys: dict[str, AccessKeyRecord] = {}
        self.keys_version = 0  # incremented when an access key is created, changed or revoked
        self.boots: dict[str, Boot] = {}
        self.collected: dict[str, CollectionMark] = {}  # by partition number
        self.properties: dict[str, Properties] = {}  # by hex-encoded bucket name
        self.factors: dict[str, ReplicationFactor] = {}  # by site
        self._named: dict[str, dict[str, Any]] = {
            "n": self.records,
            "w": self.desired_statuses,
            "s": self.staged,
            "l": self.boots,
            "c": self.collected,
            "k": self.keys,
            "p": self.properties,
            "f": self.factors,
        }
        self.tasks: dict[int, Task] = {}
        self.joined_names: frozenset[str] = frozenset()  # the nodes that those tasks have added
        self.goals = [NO_GOAL] * config.partitions
        self.hash = 0
        self.stable_hash = 0  # without the items that writes and deletes routinely change
        self._buckets: dict[int, int] = {}
        self.changed_keys: dict[str, None] = {}  # keys of changed items; `gossip` clears it
        # Partitions whose ownership or goal changed; `moves` clears it.
        self.changed_partitions: dict[int, None] = {}
        self.newly_collected: dict[int, None] = {}  # newly collected partitions; `marks` clears it
        self.membership_version = 0  # incremented when a node joins, leaves or changes its address
        # Why requests are refused, as (code, text): None while this node serves.
        self.closed: tuple[int, str] | None = None
        self.draining = False  # an operator is about to stop this node
        # Why the ring rejects this process, by the component that found it (see `block_requests`).
        self.block_reasons: dict[str, str] = {}
        self.overtaken_boot = Boot(0, 0)  # the latest other run of this node to lose a merge
        self.table = OwnershipTable((), config.n, config.partitions, [UNKNOWN] * config.partitions)
        # A list longer than n suggests sites. It may also mean that this node's n is wrong.
        self._has_long_lists = False
        self._unknown_partitions = config.partitions
        self._owned: Counter[str] = Counter()  # current and future partitions per node
        # Non-members that still own partitions, because an aborted join is not fully undone.
        self._aborted_joiners: frozenset[str] = frozenset()
        self._members_stale = False  # such a node gained or lost a partition
        self.member_names: frozenset[str] = frozenset()  # the members of the ring
        # Departed names under which a node with an empty disk is running -> when it was last heard.
        self.applicants: dict[str, int] = {}
        self._awaited = ""
        self._initialize(initial_members, keys)

    def _initialize(
        self, initial_members: Sequence[Member], keys: Mapping[str, AccessKeyRecord] | None
    ) -> None:
        """Load the stored items, and add the configured ones that the store lacks."""
        self._load()
        if not self.keys:
            for name, key in sorted((keys or {}).items()):
                self._set(f"k/{name}", key)
        # Bootstrap only if the store has no ring state at all. Partial state means a ring exists.
        if not self.desired_statuses and self._unknown_partitions == self._config.partitions:
            if initial_members:
                self._bootstrap(initial_members)
            else:
                self.set_complete(False)
        self._write_own_record()
        self._update_members()

    # --- loading and bootstrapping ----------------------------------------------------------------

    def _load(self) -> None:
        self.confirmed = self.store.get(RING, CONFIRMED_KEY) is not None
        # Whether this node has created the ring or is confirmed. If not, it may lack any item.
        self.is_complete = self.confirmed or self.store.get(RING, JOINING_KEY) is None
        self.turn.has_sites = self.store.get(RING, SITES_IN_USE) is not None
        if self.confirmed and self.store.get(RING, fixed_settings.KEY) is None:
            fixed_settings.store(self.store, self._config)
        for key, value in list(self.store.scan(RING)):
            name = key.decode()
            if name[1:2] == "/" and name[0] in KINDS:
                self._set(name, KINDS[name[0]].parse(_decode(value)), stored=True)
        self.changed_partitions.clear()
        self.changed_keys.clear()

    def _bootstrap(self, initial_members: Sequence[Member]) -> None:
        for member in initial_members:
            name, host, client_port, peer_port, zone, weight = member
            if name != self.name:
                self._set("n/" + name, NodeRecord(0, host, client_port, peer_port, zone))
            self._set("w/" + name, DesiredStatus(1, IN, weight, 0))
        first = OwnershipTable(initial_members, self._config.n, self._config.partitions)
        for partition, ownership in enumerate(first.ownerships):
            self._set(f"r/{partition}", ownership)
        self.set_complete(True)
        self.changed_keys.clear()  # every initial member computes the same items
        if [member.name for member in initial_members] == [self.name]:
            self._confirm()  # there is no other node to hear from

    def bootstrap(
        self, initial_members: Sequence[Member], keys: Mapping[str, AccessKeyRecord]
    ) -> None:
        """Merge the initial state of a ring into a running node (see `bootstrap`)."""
        first = OwnershipTable(initial_members, self._config.n, self._config.partitions)
        items: dict[str, Item] = {f"k/{name}": key for name, key in sorted(keys.items())}
        for name, host, client_port, peer_port, zone, weight in initial_members:
            if name not in self.records:
                items["n/" + name] = NodeRecord(0, host, client_port, peer_port, zone)
            items["w/" + name] = DesiredStatus(1, IN, weight, 0)
        self.merge_all(items.items())
        for partition, ownership in enumerate(first.ownerships):
            self.adopt(partition, ownership)
        self.set_complete(True)
        if len(initial_members) == 1:
            self.confirm()

    def wait_for(self, what: str) -> None:
        """Set what a node without a ring reports that it is waiting for."""
        self._awaited = what
        self.closed = self._closed_reason()

    def _write_own_record(self) -> None:
        """Write this node's record, with a higher incarnation if it has changed."""
        known = self.previous_record = self.records.get(self.name)
        # This disk's previous peer address, in the format of `gossip`; "" if there is none.
        self.previous_address = f"@{known.host}:{known.peer_port}" if known is not None else ""
        mine = NodeRecord(0, self.me.host, self.me.client_port, self.me.peer_port, self.me.zone)
        if known is None:
            self._set("n/" + self.name, mine._replace(incarnation=1))
        elif known[1:] != mine[1:]:
            self._set("n/" + self.name, mine._replace(incarnation=known.incarnation + 1))

    def raise_incarnation(self, incarnation: int) -> None:
        """Supersede a record that another process gossiped under this node's name."""
        mine = self.records[self.name]
        if incarnation >= mine.incarnation:
            self._set("n/" + self.name, mine._replace(incarnation=incarnation + 1))

    @property
    def knows_all_partitions(self) -> bool:
        """Whether this node has an ownership record for every partition."""
        return not self._unknown_partitions

    def confirm(self) -> None:
        """Record that the cluster state has been received from another node (G5)."""
        if not self.confirmed:
            self._confirm()
            self.closed = self._closed_reason()

    def set_complete(self, is_complete: bool) -> None:
        """Record whether this node's state may confirm another node (G5)."""
        if is_complete and not self.is_complete:
            self.store.delete(RING, JOINING_KEY)
        elif self.is_complete and not is_complete:
            self.store.put(RING, JOINING_KEY, b"")
        self.is_complete = is_complete

    def _confirm(self) -> None:
        self.confirmed = True
        # Makes `moves` check all partitions again. A node that lost its disk learns of its
        # partitions before it is confirmed, and may be the only node that can drive them.
        self.membership_version += 1
        self.store.put(RING, CONFIRMED_KEY, b"")
        self.set_complete(True)
        fixed_settings.store(self.store, self._config)

    def use_sites(self) -> None:
        """Record permanently that the ring uses sites or has changed its replication factor.

        The mark spreads with every frame.
        """
        if not self.turn.has_sites:
            self.turn.has_sites = True
            self.store.put(RING, SITES_IN_USE, b"1")
            self._update_members()

    def drain(self, on: bool) -> None:
        """Start or stop rejecting client requests in preparation for a shutdown."""
        self.draining = on
        self._update_members()

    def block_requests(self, reason: str, text: str = "") -> None:
        """Reject client requests for a reason outside the cluster state; "" clears it."""
        if text:
            self.block_reasons[reason] = text
        else:
            self.block_reasons.pop(reason, None)
        self.closed = self._closed_reason()

    def on_trust_changed(self) -> None:
        """Start or stop rejecting requests, as the new state requires (see `trust`)."""
        self.closed = self._closed_reason()

    # --- derived state ----------------------------------------------------------------------------

    def status(self, name: str) -> int:
        """OUT, IN, LEAVING, LEFT or REMOVED."""
        desired = self.desired_statuses.get(name)
        return OUT if desired is None else desired.status

    def has_departed(self, name: str) -> bool:
        """Return whether a node has left or been removed."""
        return self.status(name) >= LEFT

    def generation(self, name: str) -> int:
        """Return how often a node name has been reused."""
        desired = self.desired_statuses.get(name)
        return 0 if desired is None else desired.generation

    def is_applicant(self, name: str) -> bool:
        """Return whether a node with an empty disk is running under a departed member's name."""
        heard_ms = self.applicants.get(name)
        if heard_ms is None or not self.has_departed(name):
            return False
        return self.turn.now_ms - heard_ms < self._config.suspicion_ms

    def is_member(self, name: str) -> bool:
        """Return whether a node is a member, including one that is leaving.

        A node whose join was aborted remains a member until it owns nothing. A partition that has
        switched to it can be read and moved back only if its responses count.
        """
        return self.status(name) in (IN, LEAVING) or name in self._aborted_joiners

    def is_force_removed(self, name: str) -> bool:
        """Return whether a node was force-removed, abandoning its replicas."""
        desired = self.desired_statuses.get(name)
        return desired is not None and desired.is_force_removed

    def has_later_boot(self, name: str, boot: int) -> bool:
        """Return whether the ring knows a later boot of a node than the `boot` in its frames.

        Such a process has exited, or started from an old or empty disk. It is informed when it
        asks.
        """
        latest = self.boots.get(name)
        return (
            latest is not None
            and latest.number > boot >> IDENT_BITS
            and latest.ident != boot & IDENT_MASK
        )

    def peers(self) -> list[str]:
        """Return all other nodes, members or not, that have not left or been removed."""
        return [
            name
            for name in sorted(self.records)
            if name != self.name and not self.has_departed(name)
        ]

    def member(self, name: str) -> Member | None:
        """Return a node's address, zone and weight, or None if the node is unknown."""
        record = self.records.get(name)
        if record is None:
            return None
        desired = self.desired_statuses.get(name)
        return Member(name, *record[1:4], record.zone, desired.weight if desired else 1)

    def target_members(self) -> dict[str, tuple[str, int]]:
        """Return name -> (zone, weight) for the nodes that may be assigned partitions."""
        return {
            name: (self.records[name].zone if name in self.records else "", desired.weight)
            for name, desired in sorted(self.desired_statuses.items())
            if desired.status == IN
        }

    @property
    def sites(self) -> SiteMap:
        """The site of each node."""
        return self.table.sites

    def factor(self, site: str) -> ReplicationFactor:
        """Return a site's replication factor."""
        return factor_of(self._config, self.factors, site)

    def site_list(self) -> list[m.Site]:
        """Return the sites that have members, replicas or a replication factor, oldest first."""
        members = self.sites.split(self.table.names)
        owning = self.sites.split([name for name, count in self._owned.items() if count])
        listed = []
        for site in self.sites.order:
            n = self.factor(site).n
            nodes = tuple(sorted({*members.get(site, ()), *owning.get(site, ())}))
            if n and site in members:
                state = m.FILLING if site in self.sites.filling else m.SERVING
            else:
                state = m.RETIRING if site in owning else m.EMPTY
            if n or nodes:
                listed.append(m.Site(site, n, state, nodes))
        return listed

    def _update_members(self) -> None:
        """Update the table's members, and whether this node serves requests, from the items."""
        self._members_stale = False
        self._aborted_joiners = frozenset(
            name
            for name, partition_ids in self._owned.items()
            if partition_ids and self.status(name) == OUT
        )
        names = [
            name
            for name in sorted({*self.desired_statuses, *self._aborted_joiners})
            if self.is_member(name)
        ]
        self.member_names = frozenset(names)
        members = [member for member in map(self.member, names) if member is not None]
        if members != list(self.table.members.values()):
            self.table.set_members(members)
        in_use = self.turn.has_sites or self._has_long_lists
        sites = site_map(self._config, self.desired_statuses, self.factors, in_use)
        counts = {site: self.factor(site).n for site in (sites.of(self.name), *sites.order)}
        self.table.set_sites(self._config, sites, self.name, counts)
        self.membership_version += 1
        self.closed = self._closed_reason()

    def _closed_reason(self) -> tuple[int, str] | None:
        status = self.status(self.name)
        if status >= LEFT and not self.confirmed:
            how = "has left" if status == LEFT else "was removed from"
            return NOT_A_MEMBER, (
                f"{self.name} {how} the ring: to add this empty node under the same name, run "
                f"`dynamo cluster join {self.name}`, then commit the change"
            )
        if status == LEFT:
            return NOT_A_MEMBER, f"{self.name} has left the ring: ask another node"
        if status == REMOVED:
            return NOT_A_MEMBER, f"{self.name} was removed from the ring: ask another node"
        for text in self.block_reasons.values():
            return NOT_A_MEMBER, text
        if self.draining:
            return NOT_READY, f"{self.name} is being drained: ask another node"
        if not self.confirmed and self._awaited:
            return NOT_READY, f"{self.name} is waiting for {self._awaited}"
        if not self.confirmed:
            return NOT_READY, f"{self.name} has not heard from another node of its ring yet"
        if not self.is_member(self.name):
            return NOT_A_MEMBER, (
                f"{self.name} does not belong to the ring yet: run `dynamo cluster join "
                f"{self.name}`, then commit the change"
            )
        if self._unknown_partitions:
            return NOT_READY, f"{self.name} is still receiving the partition ownership table"
        if not self._trust.confirmed:
            return NOT_READY, (
                f"{self.name} has just started and is checking its state with its peers"
            )
        return self.withdrawal

    @property
    def withdrawal(self) -> tuple[int, str] | None:
        """The rejection of a node that has withdrawn its rows (see `marks`), or None."""
        if not self._trust.is_withdrawn:
            return None
        if self.turn.is_paused:
            return NOT_READY, f"{self.name} has outdated rows, and no disk space to quarantine them"
        return NOT_READY, f"{self.name} is moving its outdated rows into quarantine"

    # --- changes ----------------------------------------------------------------------------------

    def merge(self, key: Any, item: Any) -> bool:
        """Merge a received item and return whether it was new. Raises `Malformed`."""
        is_new = self._merge(key, item)
        if is_new and (key[0] in "nwf" or self._members_stale):
            self._update_members()
        return is_new

    def merge_all(self, items: Iterable[Sequence[Any]]) -> tuple[int, int]:
        """Merge received (key, item) pairs. Return the numbers of new and rejected items.

        Items are rejected individually, so one bad item cannot block the rest of its message.
        """
        merged = refused = 0
        settled = True
        for key, item in items:
            try:
                if self._merge(key, item):
                    merged += 1
                    settled = settled and key[0] not in "nwf"
            except Malformed:
                refused += 1
        self.stats["ring_items_refused"] += refused
        if not settled or self._members_stale:
            self._update_members()
        return merged, refused

    def _merge(self, key: Any, item: Any) -> bool:
        new = self._parse_item(key, item)
        held = self._held(key)
        if key == "n/" + self.name:
            return self._refute(new)
        if key[0] == "r" and self._restore_legacy_order(int(key[2:]), new):
            return True
        if held is not None and key[0] == "l":
            if key[2:] == self.name and new.ident != held.ident and new.number < held.number:
                self.overtaken_boot = max(self.overtaken_boot, new)
            new = merge_boots(held, new)
        if held is not None and KINDS[key[0]].order(new) <= KINDS[key[0]].order(held):
            return False
        if held is None and not self._has_room(key):
            self.stats["ring_items_refused"] += 1
            return False
        self._set(key, new)
        if self.closed and key[0] == "r":
            self.closed = self._closed_reason()
        return True

    def _restore_legacy_order(self, partition: int, received: Ownership) -> bool:
        """Resolve two orders of the first table, and return whether that was necessary.

        An initial member in memory computes the first table again at every start, and
        a ring from before 0.4.0 has another order. Merging the two by tie-breaker would change
        primaries without changing the ring version, so clients would disagree indefinitely.
        Instead, the older order is reissued in phase DONE, which supersedes both. This needs no
        vote: the replicas are the same, and every proposal has a higher version.

        Only this partition is reissued. If the list of initial members was edited, the computed
        table may have the wrong replicas for the others.
        """
        first, held = (FIRST_VER, STABLE), self.table.ownerships[partition]
        if (
            not self._initial_members
            or held == received
            or not held.epoch == received.epoch == first
        ):
            return False
        if sorted(held.current) != sorted(received.current):
            return False
        owners = self._legacy_owners[partition]
        if owners not in (held.current, received.current):
            return False
        self._set(f"r/{partition}", Ownership(FIRST_VER, DONE, tie_of(owners, ()), owners, ()))
        return True

    @cached_property
    def _legacy_owners(self) -> list[tuple[str, ...]]:
        return legacy_owners(self._initial_members, self._config.n, self._config.partitions)

    def adopt(self, partition: int, ownership: Ownership) -> bool:
        """Adopt an ownership record if it is newer (R3), and return whether it was."""
        if ownership[:3] <= self.table.ownerships[partition][:3]:
            return False
        self._set(f"r/{partition}", ownership)
        if self._members_stale:
            self._update_members()
        elif self.closed:
            self.closed = self._closed_reason()
        return True

    def change(self, key: str, item: Item) -> None:
        """Store a locally created item, which must be newer than the current one."""
        taken = self.merge(key, item)
        assert taken, f"{key} must be newer than the stored item"

    def reinstate(self, name: str, desired: DesiredStatus | None) -> None:
        """On a departed node, take back the removal of an owner that the ring has as a member.

        A site can remove a node while it is cut off, and then be removed itself. The ring ignores
        its state, so it must accept that node again to compare and restore its rows.
        """
        is_removed_owner = self.status(name) == REMOVED and self._owned[name] > 0
        if is_removed_owner and name != self.name and desired and desired.status == IN:
            self._set("w/" + name, desired)
            self._update_members()

    def prefer_first_replicas(self, items: Iterable[Sequence[Any]]) -> None:
        """On a node that is not confirmed, take a peer's first records where the replicas differ.

        Its own come from a list of initial members, which a node in memory reads at every
        start, and which may have been edited. Confirmed nodes merge by tie-breaker.
        """
        for key, item in items:
            if str(key).startswith("r/"):
                with suppress(Malformed):  # `merge_all` counts it
                    received = self._parse_item(key, item)
                    if first_replicas_differ(self.table.ownerships[int(key[2:])], received):
                        self._set(key, received)

    def _refute(self, claimed: NodeRecord) -> bool:
        mine = self.records[self.name]
        if claimed.incarnation < mine.incarnation or claimed == mine:
            return False
        self.stats["claims_refuted"] += 1
        if self.stats["claims_refuted"] == DUPLICATE_CLAIMS:
            self.events.append(("namesake", f"{claimed.host}:{claimed.peer_port}"))
        self._set("n/" + self.name, mine._replace(incarnation=claimed.incarnation + 1))
        return True

    def _parse_item(self, key: Any, item: Any) -> Any:
        """Parse an item and validate every field (G3)."""
        if type(key) is not str or key[1:2] != "/" or key[0] not in KINDS or len(key) > KEY_MAX:
            raise Malformed("cluster state item has an unknown key")
        kind, rest = KINDS[key[0]], key[2:]
        if kind.per_partition:
            if not rest.isdecimal() or key != f"{key[0]}/{int(rest)}":
                raise Malformed("partition item has no partition number")
            if int(rest) >= self._config.partitions:
                raise Malformed("partition item is out of range for this ring")
        elif key[0] == "t":
            number = int(rest) if rest.isdecimal() else 0
            if key != f"t/{number}" or not 0 < number < COUNTER_MAX:
                raise Malformed("task item has no number")
        elif not _NAME_PATTERNS.get(key[0], NAME).fullmatch(rest):
            raise Malformed("cluster state item has an invalid name")
        held = self._held(key)
        try:
            if held is not None and _encode(item) == _encode(_fields(held)):
                return held  # the usual case while many partitions are moving
            new = kind.parse(item)
        except TypeError, ValueError, LookupError, AttributeError, OverflowError:
            raise Malformed(f"malformed cluster state item of kind {key[0]}") from None
        if key[0] == "t" and len(_encode(new)) > TASK_BYTES_MAX:
            raise Malformed("task exceeds the size limits")
        if kind.counter(new) - (kind.counter(held) if held is not None else 0) > JUMP_MAX:
            raise Malformed(f"the counter of an item of kind {key[0]} jumps too far")
        return new

    def _has_room(self, key: str) -> bool:
        if key[0] == "n":
            return len(self.records) < NODES_MAX
        if key[0] in "wslkpf":
            return len(self._named[key[0]]) < NODES_MAX
        if key[0] == "t":
            return len(self.tasks) < TASKS_MAX or int(key[2:]) > min(self.tasks)
        return True

    def _set(self, key: str, item: Any, stored: bool = False) -> None:
        """The only place where an item changes."""
        held = self.item(key)
        if held is not None:
            self._toggle_hash(key, _encode(held))
        value = _encode(_fields(item))
        self._toggle_hash(key, value)
        if not stored and not (self.turn.is_paused and self._is_heartbeat(key, item)):
            self.store.put(RING, key.encode(), value)
        self.changed_keys[key] = None
        kind, rest = key[0], key[2:]
        if kind == "r":
            self._put_ownership(int(rest), item)
        elif kind == "g":
            self.goals[int(rest)] = item
            self.changed_partitions[int(rest)] = None
            self.turn.awake = True
        elif kind == "t":
            self._put_task(int(rest), item)
        else:
            held_by_name: dict[str, Any] = self._named[kind]
            held_by_name[rest] = item
            if kind == "c":
                self.newly_collected[int(rest)] = None
            self.keys_version += kind == "k"
            if kind == "f" or (kind == "w" and item.site):
                self.use_sites()

    def _is_heartbeat(self, key: str, item: Any) -> bool:
        """Whether an item only raises the boot number of a peer's known run (see `rollback`)."""
        held = self.boots.get(key[2:]) if key[0] == "l" and key[2:] != self.name else None
        return held is not None and held.ident == item.ident

    def save_heartbeats(self) -> None:
        """Store the heartbeats that arrived while writes were paused."""
        for name in self.boots:
            key, value = f"l/{name}".encode(), _encode(self.item(f"l/{name}"))
            if self.store.get(RING, key) != value:
                self.store.put(RING, key, value)

    def _toggle_hash(self, key: str, value: bytes) -> None:
        digest = int.from_bytes(_digest(key.encode() + b"=" + value)[:8], "big") >> 1
        self.hash ^= digest
        if key[0] not in "lc":
            self.stable_hash ^= digest
        bucket = bucket_of(key)
        self._buckets[bucket] = self._buckets.get(bucket, 0) ^ digest

    def _put_ownership(self, partition: int, ownership: Ownership) -> None:
        if not self.table.ownerships[partition].ver:
            self._unknown_partitions -= 1
        before = self.table.writers(partition)
        self.table.replace(partition, ownership)
        after = self.table.writers(partition)
        self._owned.subtract(before)
        self._owned.update(after)
        if not self._has_long_lists and max(map(len, ownership.write_sets)) > self._config.n:
            self._has_long_lists = self._members_stale = True
        if any(self.status(name) == OUT for name in (*before, *after)):
            self._members_stale = True
        self.changed_partitions[partition] = None
        self.turn.awake = True

    def _put_task(self, number: int, task: Task) -> None:
        self.tasks[number] = task
        while len(self.tasks) > TASKS_MAX:
            oldest = min(self.tasks)
            self._toggle_hash(f"t/{oldest}", _encode(self.tasks.pop(oldest)))
            self.store.delete(RING, f"t/{oldest}".encode())
        self.joined_names = frozenset(x for each in self.tasks.values() for x in each.joined_names)

    # --- for gossip -------------------------------------------------------------------------------

    def item(self, key: str) -> Any:
        """Return the item under a key as it is stored and sent, or None."""
        return _fields(self._held(key))

    def _held(self, key: str) -> Any:
        rest = key[2:]
        if key[0] == "r":
            ownership = self.table.ownerships[int(rest)]
            return ownership if ownership.ver else None
        if key[0] == "g":
            goal = self.goals[int(rest)]
            return goal if goal.ver else None
        if key[0] == "t":
            return self.tasks.get(int(rest))
        return self._named[key[0]].get(rest)

    def buckets(self) -> list[list[int]]:
        """Return [bucket, hash] for every non-empty gossip bucket."""
        return [[bucket, digest] for bucket, digest in sorted(self._buckets.items()) if digest]

    def bucket_hashes(self) -> dict[int, int]:
        return {bucket: digest for bucket, digest in self._buckets.items() if digest}

    def bucket_hash(self, bucket: int) -> int:
        return self._buckets.get(bucket, 0)

    def has_bucket(self, bucket: int) -> bool:
        """Return whether a gossip bucket number is valid for this ring."""
        buckets = -(-self._config.partitions // PARTITIONS_PER_BUCKET)
        return 0 <= bucket < buckets or OTHERS <= bucket < OTHERS + OTHER_BUCKETS

    def keys_in(self, bucket: int) -> list[str]:
        """Return the keys of all items in a gossip bucket."""
        if bucket < OTHERS:
            first = bucket * PARTITIONS_PER_BUCKET
            partition_ids = range(
                first, min(first + PARTITIONS_PER_BUCKET, self._config.partitions)
            )
            keys = [f"{kind}/{partition}" for partition in partition_ids for kind in "rgc"]
            return [key for key in keys if self.item(key) is not None]
        keys = [f"{kind}/{x}" for kind in "nwslkpf" for x in sorted(self._named[kind])]
        keys += [f"t/{number}" for number in sorted(self.tasks)]
        return [key for key in keys if bucket_of(key) == bucket]

    def check(self) -> None:
        """Assert that the hashes and the table are consistent with the items (G1)."""
        self.table.check()
        owned = Counter(
            n for partition in range(self._config.partitions) for n in self.table.writers(partition)
        )
        assert +self._owned == owned, "ownership counts must match the table"
        total, rows = 0, dict(self.store.scan(RING))
        for bucket in [
            *range(-(-self._config.partitions // PARTITIONS_PER_BUCKET)),
            *range(OTHERS, OTHERS + OTHER_BUCKETS),
        ]:
            for key in self.keys_in(bucket):
                value = _encode(self.item(key))
                may_lag = self.turn.is_paused and key[0] == "l"  # see `save_heartbeats`
                assert may_lag or rows[key.encode()] == value, "the state must match the disk"
                total ^= int.from_bytes(_digest(key.encode() + b"=" + value)[:8], "big") >> 1
        assert total == self.hash, "G1: the hash must cover every item"
