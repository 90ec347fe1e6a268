"""Checks the weaker guarantees of last-write-wins buckets.

By design, only one of several concurrent writes survives. These guarantees remain:

- A read returns at most one value, which was written to that key.
- It never returns a value that an acknowledged write observed and replaced (I4).
- A key is absent only after a delete or a write with a ttl (I1).
- All nodes return the same value after convergence (I5).

A node that lost its disk and has contacted only other such nodes does not know the bucket's
properties, so it keeps siblings and returns CONFLICT. That loses nothing and is tolerated until it
receives the properties.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Sequence
from typing import Any

from dynamo.core.cluster import ring
from dynamo.core.cluster.items import NEWEST, NO_PROPERTIES, Properties
from dynamo.sim.checkers.checker import Checker
from dynamo.sim.checkers.history import LOCAL, OK, Scope, Seen, Write
from dynamo.sim.checkers.world_view import WorldView
from dynamo.sim.hardware.machine import Host

BUCKET = b"last"
PREFIX = ring.full_key(BUCKET, b"")
LAST_WRITE_WINS = NO_PROPERTIES._replace(ver=1, conflicts=NEWEST)


def establish(world: WorldView) -> None:
    """Make the bucket last-write-wins."""
    install(world, BUCKET, LAST_WRITE_WINS)


def install(world: WorldView, bucket: bytes, properties: Properties) -> None:
    """Install a bucket's properties on all running nodes."""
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
        self._unheard_ms = -1  # when a node was last seen serving without the properties

    def started(self, host: Host) -> None:
        """Note a node that starts without the properties, before it can learn them."""
        self.look([host])

    def look(self, hosts: Iterable[Host] = ()) -> None:
        """Record whether any node lacks the bucket's properties. Call this before each request."""
        for host in hosts or self.world.hosts.values():
            if host.node is not None and BUCKET.hex() not in host.node.cluster.properties:
                self._unheard_ms = self.world.now_ms

    def excuses(self, begun_ms: int) -> bool:
        """Whether a request begun at `begun_ms` may have reached a node without the properties."""
        self.look()
        return self._unheard_ms >= begun_ms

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
        if not self.excuses(begun_ms):
            self._check(key, uids, sure, where)
        return self.oracle.shown(key, uids, self.world.now_ms)

    def judge(self, key: bytes, answers: Iterable[tuple[str, list[Any]]]) -> None:
        """Check the values that each node returned at rest."""
        oracle, loss_ms = self.oracle, self.oracle.loss_ms

        def sure(write: Write) -> bool:
            return write.status == OK and (not write.frail or loss_ms < write.begun_ms)

        views: dict[str, list[str]] = {}
        for node, values in answers:
            views[node] = oracle.payloads(key, values, f"to {node} at rest")
            self._check(key, views[node], sure, f"at rest, to {node}")
            oracle.shown(key, views[node], self.world.now_ms)
        uids = dict.fromkeys(uid for view in views.values() for uid in view)
        # As elsewhere, some nodes know a put's second dot to be superseded and hide it, and a value
        # expires by the clock of the node that is asked.
        excused = any(map(oracle.may_return, uids)) or any(w.mortal for w in oracle.writes_of(key))
        if len(dict.fromkeys(map(tuple, views.values()))) > 1 and not excused:
            oracle.accuse("I5", key, f"nodes do not agree on the last write: {views}")

    def _check(
        self, key: bytes, uids: Sequence[str], sure: Callable[[Write], bool], where: str
    ) -> None:
        oracle = self.oracle
        if len(uids) > 1:
            oracle.accuse("I4", key, f"{uids} are returned as siblings {where}")
        known = [write for write in oracle.writes_of(key) if sure(write)]
        if known and not uids and not oracle.of(key).deleted:
            oracle.accuse(
                "I1", key, f"no value is returned {where}, but {known[-1]} was acknowledged"
            )
        for uid in uids:
            returned = oracle.writes.get(uid)
            later = next((write for write in known if returned and returned.bit & write.past), None)
            if later is None:
                continue
            if oracle.may_return(uid):
                oracle.retry_siblings += 1
            else:
                oracle.accuse(
                    "I4", key, f"{returned} is returned {where}, but {later} had replaced it"
                )


def lww_checker(world: WorldView) -> LwwChecker:
    """Return a world's last-write-wins checker."""
    return next(checker for checker in world.judges if isinstance(checker, LwwChecker))
