"""The client's view of the ring and of each node's health.

Each client judges health independently. A node is *avoided* after an attempt times out, its
connection breaks or a send fails, until it responds to a probe or reconnects. This only changes the
order of preference: if all nodes are avoided, requests still go to the best of them.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from dynamo.client.errors import ConfigurationError
from dynamo.core.base import messages as m
from dynamo.core.base.messages import Malformed

if TYPE_CHECKING:
    from dynamo.client.protocol.op import Attempt, Op

NEVER_MS = 1 << 60
PROBE_MS_MIN = 100
PROBE_MS_MAX = 4_000
BLOCK_MS_MAX = 64
# The first connection to a node may take this long, so earlier send failures are ignored.
GRACE_MS = 150
# How long to avoid a node that reported that it is not a member, even if it responds.
OUTSIDE_MS = 1_000
_MEMBERS_MAX = 4_096


class Node:
    """One node address, with its pending requests and its health."""

    __slots__ = (
        "address",
        "answered_ms",
        "avoided",
        "blocked_ms",
        "cause",
        "denied",
        "failures",
        "first_probe_req",
        "latency_ms",
        "name",
        "note",
        "outbox",
        "outside_ms",
        "probe_ms",
        "probe_req",
        "reached",
        "refused_ms",
        "resting",
        "round_trip_ms",
        "silent_ms",
        "unknown",
        "waiting",
    )

    def __init__(self, address: str, name: str = "") -> None:
        self.address = address
        self.name = name
        self.outbox: list[Attempt] = []
        self.waiting: dict[int, Attempt] = {}  # by request number
        self.resting: dict[Op, None] = {}  # operations that wait for this node to be reachable
        self.latency_ms = 1.0  # moving average
        self.round_trip_ms = 0  # the shortest response time so far, or 0
        self.failures = 0  # in a row
        self.avoided = False
        self.probe_ms = 0  # the earliest time of the next probe
        self.probe_req = 0
        self.first_probe_req = 0  # of the oldest probe whose response is still awaited
        self.reached = False  # it has been connected at least once
        self.blocked_ms = 0  # no send is attempted before this time
        self.refused_ms = -1  # the first failed send since it was last reachable
        self.answered_ms = -1
        self.silent_ms = -1  # since when it has accepted requests without responding
        self.outside_ms = 0  # treated as a non-member until this time
        self.denied = False  # it rejected this client's access key
        self.note = "not tried"  # reported if no node can be reached
        self.cause = ""  # why there is no connection, if the driver knows
        self.unknown = False  # its host name does not resolve

    def __repr__(self) -> str:
        state = "avoided" if self.avoided else "ok"
        return f"<{self.shown} {state}, {len(self.waiting)} waiting>"

    @property
    def shown(self) -> str:
        """The node's name, or its address if the name is not known yet."""
        return self.name or self.address

    def patience_ms(self, left_ms: int, tries: int, is_pinned: bool) -> int:
        """How long to wait for a response when this much time and these attempts are left.

        A distant coordinator gets time for its own round trip to a replica, but no more than two
        thirds of the time. A pinned node may be close and still forward to distant replicas.
        """
        usual_ms = int(self.latency_ms) if is_pinned else self.round_trip_ms
        return max(1, left_ms // tries, min(usual_ms * 5 // 2, left_ms * 2 // 3))

    def failed(self, now_ms: int) -> None:
        """Avoid the node until it recovers, and schedule a probe."""
        self.failures += 1
        self.avoided = True
        self.probe_ms = now_ms + min(PROBE_MS_MIN << min(self.failures - 1, 10), PROBE_MS_MAX)

    def outside(self, now_ms: int) -> None:
        """Avoid a node that reports that it is not a member."""
        self.failed(now_ms)
        self.outside_ms = now_ms + OUTSIDE_MS
        self.note = "does not belong to the ring"

    def silent(self, now_ms: int) -> None:
        """Record that an attempt timed out without a response."""
        self.failed(now_ms)
        self.note = "silent"
        if self.silent_ms < 0:
            self.silent_ms = now_ms

    def answered(self, now_ms: int) -> None:
        """Record a response."""
        self.answered_ms = now_ms
        self.silent_ms = -1
        if self.failures and now_ms >= self.outside_ms:
            self.alive()

    def connected(self) -> bool:
        """Record a connection and return whether the node is healthy. A silent one must respond."""
        self.reached = True
        self.unknown = False
        self.cause = ""
        self.refused_ms = -1
        self.blocked_ms = 0
        if self.silent_ms < 0:
            self.alive()
        return not self.avoided

    def alive(self) -> None:
        """Mark the node as healthy."""
        self.failures = 0
        self.avoided = False
        self.denied = False

    def reset(self) -> None:
        """Forget the requests and the health of the node that had this address before."""
        self.waiting.clear()
        self.outbox.clear()
        self.outside_ms, self.silent_ms = 0, -1
        self.alive()

    def refused(self, now_ms: int, why: str = "", unknown: bool = False) -> bool:
        """Record a failed send. Return True if the first connection may still be in progress."""
        self.cause = why or self.cause
        self.unknown = unknown
        if self.refused_ms < 0:
            self.refused_ms = now_ms
        waited_ms = now_ms - self.refused_ms
        self.blocked_ms = now_ms + max(1, min(waited_ms, BLOCK_MS_MAX))
        waited = "" if unknown else f"no connection for {waited_ms:,} ms"
        self.note = ": ".join(filter(None, (waited, self.cause)))
        return not self.reached and waited_ms < GRACE_MS


class Ring:
    """The partition assignments from one RING_IS. Immutable, except for node health."""

    __slots__ = (
        "by_name",
        "cluster",
        "key_bytes_max",
        "locked_out",
        "n",
        "nodes",
        "owners",
        "partitions",
        "r",
        "readers",
        "timeout_ms_max",
        "value_bytes_max",
        "version",
        "w",
    )

    def __init__(self, said: m.RingIs, nodes: dict[str, Node], before: Ring | None = None) -> None:
        """Raises Malformed for an invalid ring. Existing entries of `nodes` keep their state.

        A response without replica lists reuses those of `before`, the ring of the same version.
        """
        members, n = said.members, said.n
        self.cluster = said.cluster
        self.version = version = said.version
        self.n = n
        self.partitions = partitions = said.partitions
        self.r = said.r or n // 2 + 1
        self.w = said.w or n // 2 + 1
        if not members:
            raise Malformed(
                "the node has no ring yet; `dynamo status` shows what it is waiting for"
            )
        if not 1 <= len(members) <= _MEMBERS_MAX or n < 1 or not 1 <= partitions <= 1 << 16:
            raise Malformed("a ring without members, replicas or partitions")
        if before is not None and before.partitions != partitions:
            raise Malformed("the ring's number of partitions has changed")
        listed = tuple(_node(member, nodes) for member in members)
        self.nodes = tuple(node for node in listed if node.address)
        if not self.nodes:
            raise Malformed("a ring in which no node has an address")
        self.by_name = {node.name: node for node in self.nodes}
        # The members that are too old for the ring's groups (see `server/locked_out`).
        self.locked_out = [name for name, host, port, *_ in members if host and not port]
        self.owners: list[tuple[Node, ...]]
        if not said.owners and before is not None and before.version == version:
            self.owners = _renamed(before.owners, {node.name: node for node in listed})
        else:
            self.owners = _unpack(said.owners, partitions, listed)
        self.readers = _spread(self.owners)  # the order of preference for reads
        known = [limit for limit in said.limits[:3] if type(limit) is int and limit > 0]
        if len(known) < 3:
            raise Malformed("a ring without limits")
        self.key_bytes_max, self.value_bytes_max, self.timeout_ms_max = known

    def __repr__(self) -> str:
        return f"<Ring {self.cluster!r} version {self.version}, {len(self.nodes)} nodes>"

    def beyond(self, partition: int, asked: list[Node]) -> Node:
        """The node to try when no replica is left: a healthy one, or else the best avoided one."""
        for node in self.nodes:
            if not node.avoided and node not in asked:
                return node
        candidates = [node for node in (*self.owners[partition], *self.nodes) if node.address]
        return min(candidates, key=lambda node: (node.avoided, asked.count(node), node.blocked_ms))

    def pinned(self, name: str, nodes: dict[str, Node]) -> Node:
        """The one node that may be asked, by its name or its address."""
        if name in self.locked_out:
            raise ConfigurationError(
                f"this ring has key groups, and {name} runs a version before 0.4.0: upgrade it"
            )
        node = self.by_name.get(name) or nodes.get(name)
        if node is None and ":" in name:
            node = nodes[name] = Node(name)
        if node is None:
            raise ConfigurationError(
                f"via={name!r} is not a node of the ring, which has {', '.join(self.by_name)}"
            )
        return node


def _spread(owners: list[tuple[Node, ...]]) -> list[tuple[Node, ...]]:
    """Rotate the lists if one node is the primary of every partition, to balance the reads."""
    primary = owners[0][0]
    for nodes in owners:
        if nodes[0] is not primary:
            return owners
    return [
        nodes[partition % len(nodes) :] + nodes[: partition % len(nodes)]
        for partition, nodes in enumerate(owners)
    ]


def _node(member: Any, nodes: dict[str, Node]) -> Node:
    if not isinstance(member, list | tuple) or len(member) < 3:
        raise Malformed("a member must be [name, host, port]")
    name, host, port = member[:3]
    if type(name) is not str or type(host) is not str or type(port) is not int:
        raise Malformed("a member must be [name, host, port]")
    if not host or not 0 < port < 1 << 16:
        return _nowhere(name)
    address = f"[{host}]:{port}" if ":" in host and host[0] != "[" else f"{host}:{port}"
    node = nodes.get(address)
    if node is None:
        node = nodes[address] = Node(address, name)
    node.name = name
    return node


def _nowhere(name: str) -> Node:
    """A replica with no known address. It counts as a replica but is never contacted."""
    node = Node("", name)
    node.avoided = True
    node.probe_ms = node.blocked_ms = NEVER_MS
    return node


def _renamed(owners: list[tuple[Node, ...]], by_name: dict[str, Node]) -> list[tuple[Node, ...]]:
    """Return the same replica lists with the nodes' current addresses."""
    shared: dict[tuple[Node, ...], tuple[Node, ...]] = {}
    try:
        for partition in owners:
            if partition not in shared:
                shared[partition] = tuple(by_name[node.name] for node in partition)
    except KeyError as missing:
        raise Malformed(f"a list of nodes without the replica {missing}") from None
    return [shared[partition] for partition in owners]


def _unpack(owners: bytes, partitions: int, nodes: tuple[Node, ...]) -> list[tuple[Node, ...]]:
    found = []
    at = 0
    shared: dict[bytes, tuple[Node, ...]] = {}  # many partitions have the same replicas
    try:
        for _ in range(partitions):
            end = at + 1 + 2 * owners[at]
            packed = owners[at + 1 : end]
            if end == at + 1 or end > len(owners):
                raise Malformed("a partition without replicas")
            partition = shared.get(packed)
            if partition is None:
                places = range(0, len(packed), 2)
                partition = tuple(nodes[packed[i] << 8 | packed[i + 1]] for i in places)
                shared[packed] = partition
            found.append(partition)
            at = end
    except IndexError:
        raise Malformed("partition assignments that do not match the ring") from None
    return found
