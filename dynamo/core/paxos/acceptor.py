"""A replica's stored promises and votes, and its responses to proposers. See `rules`."""

from __future__ import annotations

import msgspec

from dynamo.core.base import messages as m
from dynamo.core.base.messages import Malformed
from dynamo.core.base.node_context import NodeContext
from dynamo.core.base.spaces import RING
from dynamo.core.cluster import ring
from dynamo.core.cluster.cluster_state import ClusterState
from dynamo.core.cluster.items import JUMP_MAX, parse_ownership
from dynamo.core.cluster.ring import COPYING, Ownership
from dynamo.core.paxos import rules
from dynamo.core.paxos.rules import (
    ABSTAIN_MS,
    AHEAD,
    NO,
    NOTHING,
    UNSYNCED,
    YES,
    AcceptorState,
    merged,
)
from dynamo.core.rows.replica import Replica

_encode = msgspec.msgpack.Encoder().encode
_decode = msgspec.msgpack.Decoder(tuple[int, int, int, int]).decode


class Ballots:
    """This node's promises and votes. Callers must sync them before responding (V2)."""

    def __init__(self, context: NodeContext) -> None:
        self._me = context.name
        self._store = context.store
        self._cluster = context.component(ClusterState)
        self._replica = context.component(Replica)
        self._new_ms = self.now_ms = context.started_ms
        partitions = self._cluster.table.partitions
        # Partitions for which this store may have lost its promises (V7).
        self._unsure = bytes(
            0 if self._replica.trust.synced(partition) else 1 for partition in range(partitions)
        )
        self._held: dict[int, AcceptorState] = {}
        for key, value in list(context.store.scan(RING, b"b/", b"b0")):
            self._held[int(key[2:])] = AcceptorState(*_decode(value))

    def forget(self, now_ms: int) -> None:
        """Abstain after a rollback, because promises may have been lost (V7)."""
        self._new_ms = now_ms
        self._unsure = b"\1" * len(self._unsure)

    def held(self, partition: int) -> AcceptorState:
        return self._held.get(partition, NOTHING)

    def _hold(self, partition: int, held: AcceptorState) -> None:
        if held != self.held(partition):
            self._held[partition] = held
            self._store.put(RING, b"b/%d" % partition, _encode(held))

    def is_force_removed(self, name: str) -> bool:
        """Return whether an operator has written off a node's replicas."""
        return self._cluster.is_force_removed(name)

    def confirmed_under(self, partition: int) -> int:
        """The promised ballot to send with a confirmation, or -1 if it must not count."""
        return -1 if self.abstains(partition) else self.held(partition).promised

    def learn(self, partition: int, held: AcceptorState) -> None:
        """Merge another replica's promise and vote."""
        self._hold(partition, merged(self.held(partition), held))

    def abstains(self, partition: int) -> bool:
        """Return whether this node must currently abstain for the partition (V7)."""
        owners = self._cluster.table.ownerships[partition].current
        if self._me not in owners or not self._replica.trust.counts_toward_r(partition):
            return True
        return bool(self._unsure[partition]) and self.now_ms < self._new_ms + ABSTAIN_MS

    def promise(
        self, partition: int, ballot: int, ver: int, phase: int
    ) -> tuple[int, int, int, int]:
        """Handle PROMISE. Return the status, highest ballot, and last vote's version and ballot.

        A vote to abort is reported as version 0.
        """
        ownership = self._cluster.table.ownerships[partition]
        self._check(ownership, ballot)
        before = self.held(partition)
        code, held = rules.on_promise(before, ownership, ballot, ver, phase)
        if code in (YES, NO) and self.abstains(partition):
            return UNSYNCED, 0, 0, 0
        self._hold(partition, held)
        voted = held.ballot if held.about == ver else 0
        return code, max(held.promised, ownership.ver), 0 if held.abort else held.about, voted

    def vote(self, partition: int, ver: int, ballot: int, abort: int) -> tuple[int, int]:
        """Handle VOTE. Return the status and the highest promised ballot."""
        ownership = self._cluster.table.ownerships[partition]
        self._check(ownership, ballot)
        code, held = rules.on_vote(self.held(partition), ownership, ver, ballot, abort)
        if code in (YES, NO) and self.abstains(partition) and ownership.phase == COPYING:
            return UNSYNCED, 0
        self._hold(partition, held)
        return code, max(held.promised, ownership.ver)

    @staticmethod
    def _check(ownership: Ownership, ballot: int) -> None:
        if not 0 < ballot >> ring.BALLOT_BITS <= ownership.round + JUMP_MAX:
            raise Malformed("the ballot is too far ahead")


# --- message handling


class Acceptor:
    """The Paxos acceptor. It responds only after its state is on disk (V2)."""

    def __init__(self, context: NodeContext) -> None:
        self._outbox = context.outbox
        self._cluster = context.component(ClusterState)
        self.ballots = context.component(Ballots)

    def on_register(self, sender: str, message: m.Register, sent_at_ms: int) -> None:
        """Adopt an ownership record and report the current one once it is on disk."""
        ownership = ownership_in(self._cluster, message)
        partition = message.arc
        self._cluster.adopt(partition, ownership)
        if message.req:
            held = self._cluster.table.ownerships[partition].fields
            promised = self.ballots.confirmed_under(partition)
            reply = m.Registered(message.req, partition, promised=promised, **held)
            self._outbox.append((sender, reply))
            self._cluster.turn.sync = True

    def on_promise(self, sender: str, message: m.Promise, sent_at_ms: int) -> None:
        self._reply(sender, self.promise(message))

    def on_vote(self, sender: str, message: m.Vote, sent_at_ms: int) -> None:
        self._reply(sender, self.vote(message))

    def _reply(self, sender: str, reply: m.Promised | m.Voted) -> None:
        if reply.code == AHEAD:
            held = self._cluster.table.ownerships[reply.arc].fields
            self._outbox.append((sender, m.Register(0, reply.arc, **held)))
        self._outbox.append((sender, reply))

    def promise(self, request: m.Promise) -> m.Promised:
        self._cluster.turn.sync = True
        partition = _checked_partition(self._cluster, request.arc)
        code, ballot, voted_ver, voted_ballot = self.ballots.promise(
            partition, request.ballot, request.ver, request.phase
        )
        return m.Promised(
            req=request.req,
            arc=partition,
            code=code,
            ballot=ballot,
            voted_ver=voted_ver,
            voted_ballot=voted_ballot,
        )

    def vote(self, request: m.Vote) -> m.Voted:
        self._cluster.turn.sync = True
        partition = _checked_partition(self._cluster, request.arc)
        code, ballot = self.ballots.vote(
            partition, request.ver, request.ballot, int(bool(request.kill))
        )
        return m.Voted(req=request.req, arc=partition, code=code, ballot=ballot)


def _checked_partition(cluster: ClusterState, partition: int) -> int:
    if not 0 <= partition < cluster.table.partitions:
        raise Malformed("unknown partition")
    return partition


def ownership_in(cluster: ClusterState, message: m.WithRegister) -> Ownership:
    """The ownership record in a message."""
    partition = _checked_partition(cluster, message.arc)
    try:
        ownership = parse_ownership(message.ownership_fields)
    except TypeError, ValueError:
        raise Malformed("invalid ownership record") from None
    if ownership.round > cluster.table.ownerships[partition].round + JUMP_MAX:
        raise Malformed("the ownership record's round is too far ahead")
    return ownership
