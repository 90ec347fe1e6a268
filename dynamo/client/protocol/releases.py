"""Keeps writes away from nodes before 0.10.0, which would ignore some of their conditions.

A write waits until there is evidence for the release of its node:

    evidence                                          `NodeState.release`
    the node's own RING response has `older`          CURRENT
    another node's has it, and omits this node there  REPORTED, which is enough too
    another node's lists it in `locked_out`           UNSUPPORTED
    its response to a get has `expiry_origin`         SUPPORTED, and otherwise UNSUPPORTED

A ring of this release thus needs no additional request, except after a broken connection. The get
is needed because 0.9.0 and 0.10.0 send the same RING response, and a status needs another role.

An unsupported node is avoided. A write fails only if it has no other node to use, and only after a
check of its own, because the node may have been upgraded.

An idle blocking client does not notice a reconnection. If a node is replaced with an older release
meanwhile, one write can reach it before its response shows that. `Expiry.of` therefore also refuses
to base a write on such a node's response.
"""

from __future__ import annotations

from dynamo.client.protocol import outcomes
from dynamo.client.protocol.discovery import RingDiscovery
from dynamo.client.protocol.op import (
    CLIENT,
    CURRENT,
    DISCONNECTED,
    REPORTED,
    SUPPORTED,
    UNKNOWN,
    UNREPORTED,
    UNSUPPORTED,
    NodeState,
    Op,
)
from dynamo.client.protocol.operations import OperationTable
from dynamo.client.protocol.outbox import Outbox
from dynamo.client.protocol.params import GetParams
from dynamo.client.protocol.wheel import TimerQueue
from dynamo.core.base import groups
from dynamo.core.base import messages as m
from dynamo.core.cluster.ring import partition_of

_CHECK_PARAMS = GetParams(r=1, flags=m.DIRECT | m.BRIEF | m.ALLOW_LOST)


class NodeReleases:
    """Collects the evidence, and holds the writes that need more."""

    def __init__(
        self,
        operations: OperationTable,
        discovery: RingDiscovery,
        outbox: Outbox,
        timers: TimerQueue,
    ) -> None:
        self._operations = operations
        self._discovery = discovery
        self._outbox = outbox
        self._timers = timers

    def hold(self, now_ms: int, op: Op, node: NodeState) -> bool:
        """Check a node's release for a write, or fail it. Return False if a check timed out."""
        if node.release == UNSUPPORTED and node.release_ms >= op.started_ms:
            self._operations.end(now_ms, op, error=outcomes.unsupported(op, node))
            return True
        has_via = bool(self._discovery.via)
        wait_ms = node.attempt_timeout_ms(op.deadline_ms - op.started_ms, op.tries, has_via)
        if 0 <= node.checked_ms <= now_ms - wait_ms:
            node.checked_ms = -1
            if not node.avoided:
                node.silent(now_ms)
                return False
        if node.release != DISCONNECTED:
            read = Op(m.Get, self._local_key(op, node), op.deadline_ms, _CHECK_PARAMS)
            self._outbox.add_check(read, op, node)
        elif node.checked_ms < 0:
            self._discovery.probe(now_ms, node)
        if node.checked_ms < 0:
            node.checked_ms = now_ms
        op.note(now_ms, CLIENT, f"checks the release of {node.shown}")
        op.blocked_on = node
        node.blocked_ops[op] = None
        self._timers.add(op, min(node.checked_ms + wait_ms, op.deadline_ms))
        return True

    def _local_key(self, op: Op, node: NodeState) -> bytes:
        """Return a key that the writer may read, and that the node can read without its peers."""
        ring, key = self._discovery.ring, groups.as_plain(op.key)
        assert ring is not None, "operations wait until the ring is known"
        longer = (key + bytes([x]) for x in range(256) if len(key) < ring.key_bytes_max)
        for candidate in key, *longer:
            replicas = ring.owners[partition_of(candidate, ring.partitions)]
            if any(replica.name == node.name for replica in replicas):
                return candidate
        return key

    def on_read(self, now_ms: int, node: NodeState, response: m.GetOk) -> list[Op]:
        """Process the response to a check. Return the operations to route again."""
        node.release_ms, node.checked_ms = now_ms, -1
        node.set_release(now_ms, UNSUPPORTED if response.expiry_origin is None else SUPPORTED)
        return list(node.blocked_ops)

    def on_ring(self, now_ms: int, node: NodeState, response: m.Message) -> list[Op]:
        """Apply what a response to RING shows about its sender. Return as `on_read` does."""
        if not isinstance(response, m.RingIs):
            return node.set_release(now_ms, UNREPORTED) if node.release == DISCONNECTED else []
        if response.older is None:
            is_outdated = node.release in (DISCONNECTED, REPORTED, CURRENT)
            return node.set_release(now_ms, UNREPORTED) if is_outdated else []
        return node.set_release(now_ms, CURRENT)

    def on_members(self, now_ms: int, response: m.RingIs) -> list[Op]:
        """Apply what it shows about the other members, once the ring has been updated."""
        ops: list[Op] = []
        if self._discovery.ring is None or response.older is None:
            return ops
        for name, member in self._discovery.ring.by_name.items():
            if name in response.locked_out:
                ops += member.set_release(now_ms, UNSUPPORTED)
            elif member.release == SUPPORTED:
                continue
            elif name in response.older or member.release == UNSUPPORTED:
                ops += member.set_release(now_ms, UNREPORTED)
            elif member.release == UNKNOWN and _is_listed(name, response):
                ops += member.set_release(now_ms, REPORTED)
        return ops


def _is_listed(name: str, ring: m.RingIs) -> bool:
    """Whether a response has this member. That of an outdated node may not."""
    return any(isinstance(member, list) and member[:1] == [name] for member in ring.members)
