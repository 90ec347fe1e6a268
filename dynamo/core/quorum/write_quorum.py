"""The acknowledgements that a write needs from each replica set."""

from __future__ import annotations

from collections.abc import Container, Iterable, Mapping
from functools import lru_cache

from dynamo.core.quorum.levels import resolve_level


class WriteQuorum:
    """The acknowledgements that a write needs.

    `replica_sets` holds the current replica set and, during a move, the next. Each needs W disks,
    of which PW must be replicas rather than fallbacks. `w` and `pw` are the maximums over the sets.
    """

    __slots__ = ("is_simple", "pw", "replica_sets", "w")

    def __init__(self, replica_sets: Iterable[tuple[tuple[str, ...], int, int]]) -> None:
        self.replica_sets = tuple(replica_sets)
        self.w = max([w for _, w, _ in self.replica_sets])
        self.pw = max([pw for _, _, pw in self.replica_sets])
        self.is_simple = len(self.replica_sets) == 1 and not self.pw  # any W nodes are enough

    def is_met(self, acked_by: Mapping[str, str]) -> bool:
        """Return whether the quorum is met. `acked_by` maps each replica to the node that
        acknowledged.

        A disk counts once per set, even if it acts for two replicas (C2).
        """
        for names, w, pw in self.replica_sets:
            disks = {acked_by[name] for name in names if name in acked_by}
            if len(disks) < w or sum([acked_by.get(name) == name for name in names]) < pw:
                return False
        return True

    def is_pw_met(self, acked_by: Mapping[str, str]) -> bool:
        """Like `is_met`, but ignore W."""
        return all(
            sum([acked_by.get(name) == name for name in names]) >= pw
            for names, _, pw in self.replica_sets
        )

    def is_met_by(self, nodes: Container[str]) -> bool:
        """Return whether acknowledgements for these replicas would meet the quorum."""
        return all(sum([name in nodes for name in names]) >= w for names, w, _ in self.replica_sets)


@lru_cache(maxsize=8192)
def quorum_for_write(
    default: int, replica_sets: tuple[tuple[str, ...], ...], w: int, pw: int
) -> WriteQuorum:
    """The cached quorum for these replica sets and the client's `w` and `pw`.

    `default` is the cluster default, as in `resolve_level`.
    """
    return WriteQuorum(
        (
            names,
            resolve_level(w, default, len(names)),
            resolve_level(pw, default, len(names)) if pw else 0,
        )
        for names in replica_sets
    )
