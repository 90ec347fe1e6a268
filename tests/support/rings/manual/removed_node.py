"""A ring from which a node was removed during a network partition."""

from __future__ import annotations

from dynamo.core.base import messages as m
from dynamo.core.base.spaces import OBJECTS
from tests.support.rings.manual.base import ManualRing
from tests.support.rings.manual.ring_changes import commit, stage

BRIEF = {"timeout_ms_max": 200, "background_timeout_ms": 200, "exchange_ms": 200}


class RemovalManualRing(ManualRing):
    """A ring in which the `cut` nodes can be partitioned away, removed and then reconnected."""

    def __init__(self, *cut: str, nodes: int = 5, **config) -> None:
        super().__init__(nodes, **BRIEF | {"gossip_ms": 200} | config)
        self.cut = cut
        self.rest = [name for name in self.names if name not in cut]

    def part(self) -> None:
        self.isolate(*self.cut)
        self.run(600)

    def remove(self, *names: str, **how: bool) -> None:
        for name in names or self.cut:
            stage(self, self.rest[0], "remove", name, **how)
        commit(self, self.rest[0])
        self.run(1_500)

    def key_of(self, *names: str) -> str:
        """Return a key that has all of these nodes among its replicas."""
        return next(k for k in numbered("k", 999) if {*names} <= {*self.owners(k)})

    def write(self, key: str, value: str, via: str = "", **options) -> None:
        answer = self.put(via or self.rest[0], value, key=key, ms=6, **options)
        assert answer is not None
        assert isinstance(answer, m.PutOk)

    def end(self, key: str, via: str = "", context: bytes = b"") -> None:
        """Delete the key's current values, or those that `context` covers."""
        via = via or self.rest[0]
        context = context or self.context(via, key)
        answer = self.delete(via, f"end {self.now}", key=key, mode=m.CAUSAL, context=context)
        assert answer is not None
        assert isinstance(answer, m.PutOk)

    def collect(self) -> None:
        """Run long enough for tombstones to be collected, and check that some were."""
        self.run(3_500)
        assert sum(self.nodes[name].stats["rows_collected"] for name in self.rest)

    def reunite(self, ms: int = 2_500) -> None:
        self.heal()
        self.run(ms)
        for node in self.nodes.values():
            node.check_rows()

    def listed(self, name: str, outdated: bool = False) -> list[str]:
        """Return the quarantined keys that a node offers."""
        rows = self.nodes[name].components.quarantined_keys.page("all " * outdated)["rows"]
        return sorted(bytes.fromhex(row["key"])[8:].decode() for row in rows)

    def stored(self, name: str, keys: list[str]) -> list[str]:
        return [key for key in keys if self.stores[name].get(OBJECTS, self.storage_key(key))]

    def restore(self, name: str, **options: bool) -> int:
        """Restore a node's quarantined keys as the command does, and return their number."""
        keys = 0
        while True:
            result = self.nodes[name].components.quarantined_keys.change({"do": "offer", **options})
            keys += result["keys"]
            if not result["more"]:
                return keys
            self.run(50)


def numbered(prefix: str, count: int) -> list[str]:
    return [f"{prefix}{number}" for number in range(count)]


OLD, NEW = numbered("old", 16), numbered("new", 24)


def ring_with_removed(cut: tuple[str, ...], w: int, **config) -> RemovalManualRing:
    """Return a ring whose `cut` nodes accepted writes during a partition and were removed.

    The remaining nodes have since deleted all the OLD keys and collected tombstones.
    """
    manual_ring = RemovalManualRing(*cut, **config)
    for key in OLD:
        manual_ring.write(key, "old")
    manual_ring.run(1_500)  # so that they are not among the last writes
    manual_ring.part()
    for number, key in enumerate(NEW):
        manual_ring.write(key, "new", via=cut[number % len(cut)], w=w)
    manual_ring.remove(force=True)
    for key in OLD:
        manual_ring.end(key)
    manual_ring.collect()
    return manual_ring
