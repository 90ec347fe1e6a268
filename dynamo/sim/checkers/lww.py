"""Checks the weaker guarantees of last-write-wins buckets.

By design, only one of several concurrent writes survives. These guarantees remain:

- A read returns at most one value, which was written to that key.
- It never returns a value that an acknowledged write observed and replaced (I4).
- Nor does it return one that was stored well before an acknowledged write began (I4).
- An expiry change does not make a value newer: it counts as stored when that value was (I4).
- A key is absent only if a delete or an expired put may be its last write (I1).
- All nodes return the same value after convergence (I5).

A node that lost its disk and has contacted only other such nodes does not know the bucket's
properties, so it keeps siblings and returns CONFLICT. That loses nothing and is excused until it
receives the properties.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any

from dynamo.core.cluster import ring
from dynamo.core.cluster.items import NEWEST, NO_PROPERTIES, Properties
from dynamo.sim.checkers.checker import Checker
from dynamo.sim.checkers.exemptions import Exemption
from dynamo.sim.checkers.history import LOCAL, OK, Scope, Seen, Write
from dynamo.sim.checkers.world_view import WorldView
from dynamo.sim.hardware.machine import Host

BUCKET = b"last"
PREFIX = ring.full_key(BUCKET, b"")
LAST_WRITE_WINS = NO_PROPERTIES._replace(ver=1, conflicts=NEWEST)


def install_lww(world: WorldView) -> None:
    """Make the bucket last-write-wins."""
    install(world, BUCKET, LAST_WRITE_WINS)


def install(world: WorldView, bucket: bytes, properties: Properties) -> None:
    """Install a bucket's properties on all running nodes."""
    world.oracle.buckets[ring.full_key(bucket, b"")] = properties
    for host in world.hosts.values():
        if host.node is not None:
            host.node.cluster.merge(f"p/{bucket.hex()}", properties)
            # Otherwise the properties would be lost if all nodes crashed before their first write.
            host.disk.commit(sync=True)


class LwwChecker(Checker):
    """Checks reads from the last-write-wins bucket."""

    numbers = ("I1", "I4", "I5")

    def __init__(self, world: WorldView) -> None:
        super().__init__(world)
        self._properties_missing_ms = -1  # when a node was last seen serving without the properties

    def started(self, host: Host) -> None:
        """Note a node that starts without the properties, before it can learn them."""
        self.look([host])

    def look(self, hosts: Iterable[Host] = ()) -> None:
        """Record whether any node lacks the bucket's properties. Call this before each request."""
        for host in hosts or self.world.hosts.values():
            if host.node is not None and BUCKET.hex() not in host.node.cluster.properties:
                self._properties_missing_ms = self.world.now_ms

    def excuses(self, begun_ms: int) -> bool:
        """Whether a request begun at `begun_ms` may have reached a recreated ring."""
        self.look()
        return self.world.census.is_recreatable and self._properties_missing_ms >= begun_ms

    def read(
        self, key: bytes, values: list[Any], begun_ms: int, strict: bool, scope: Scope = LOCAL
    ) -> Seen:
        """Check a read's values, and return what its context covers as far as its client knows.

        `strict` means that R replicas overlap with W.
        """

        def sure(write: Write) -> bool:
            return strict and self.oracle.must_see(write, scope, begun_ms)

        where = f"in a read from {begun_ms} to {self.world.now_ms}"
        uids = self.oracle.payloads(key, values, where)
        self.oracle.unexpired(key, uids, begun_ms)
        self._check(key, uids, sure, where, Exemption.RECREATED_RING.when(self.excuses(begun_ms)))
        return self.oracle.shown(key, uids, self.world.now_ms)

    def judge(self, key: bytes, answers: Iterable[tuple[str, list[Any]]]) -> None:
        """Check the values that each node returned at rest."""
        oracle = self.oracle
        views: dict[str, list[str]] = {}
        for node, values in answers:
            views[node] = oracle.payloads(key, values, f"to {node} at rest")
            self._check(
                key, views[node], lambda x: x.status == OK, f"at rest, to {node}", at_rest=True
            )
            oracle.shown(key, views[node], self.world.now_ms)
        uids = dict.fromkeys(uid for view in views.values() for uid in view)
        # Nodes are not read at the same moment, so the last write may expire in between.
        expired = {write.uid for write in oracle.removals(key)}
        if len({tuple(x for x in view if x not in expired) for view in views.values()}) > 1:
            exemptions = filter(None, map(oracle.disagreement_exemption, uids))
            text = f"nodes do not agree on the last write: {views}"
            oracle.accuse("I5", key, text, unless=next(exemptions, None))

    def _check(
        self,
        key: bytes,
        uids: Sequence[str],
        sure: Callable[[Write], bool],
        where: str,
        exemption: Exemption | None = None,
        at_rest: bool = False,
    ) -> None:
        oracle = self.oracle

        def all_lost(writes: list[Write]) -> Exemption | None:
            exemptions = [oracle.loss_exemption(write) for write in writes]
            return exemptions[0] if at_rest and all(exemptions) else None

        if len(uids) > 1:
            oracle.accuse("I4", key, f"{uids} are returned as siblings {where}", unless=exemption)
        known = [write for write in oracle.writes_of(key) if sure(write)]
        if not uids and (due := oracle.requiring_a_value(key, known)):
            text = f"no value is returned {where}, but {due[-1]} was acknowledged"
            oracle.accuse("I1", key, text, unless=exemption or all_lost(due))
        for uid in uids:
            returned = oracle.writes.get(uid)
            if returned is None:
                continue
            if later := [x for x in known if returned.bit & x.past or oracle.is_later(x, returned)]:
                resent = Exemption.RESENT_PUT.when(oracle.may_return(uid, at_rest))
                text = f"{returned} is returned {where}, but {later[0]} had replaced it"
                oracle.accuse("I4", key, text, unless=exemption or all_lost(later) or resent)


def lww_checker(world: WorldView) -> LwwChecker:
    """Return a world's last-write-wins checker."""
    return next(checker for checker in world.judges if isinstance(checker, LwwChecker))
