"""The acknowledgements that a write needs from each replica set."""

from __future__ import annotations

from collections.abc import Container, Iterable, Mapping
from functools import lru_cache

from dynamo.core.quorum.levels import level


class WriteQuorum:
    """The acknowledgements that a write needs.

    `lists` holds the current replica set and, during a move, the next. Each needs W disks, of which
    PW must be replicas rather than fallbacks. `w` and `pw` are the maximums over the sets.
    """

    __slots__ = ("is_simple", "lists", "pw", "w")

    def __init__(self, lists: Iterable[tuple[tuple[str, ...], int, int]]) -> None:
        self.lists = tuple(lists)
        self.w = max([w for _, w, _ in self.lists])
        self.pw = max([pw for _, _, pw in self.lists])
        self.is_simple = len(self.lists) == 1 and not self.pw  # any W nodes are enough

    def met(self, hint_targets: Mapping[str, str]) -> bool:
        """Return whether the quorum is met. `hint_targets` maps each replica to the node that
        acknowledged.

        A disk counts once per set, even if it acts for two replicas (C2).
        """
        for names, w, pw in self.lists:
            disks = {hint_targets[name] for name in names if name in hint_targets}
            if len(disks) < w or sum([hint_targets.get(name) == name for name in names]) < pw:
                return False
        return True

    def within(self, nodes: Container[str]) -> bool:
        """Return whether acknowledgements for these replicas would meet the quorum."""
        return all(sum([name in nodes for name in names]) >= w for names, w, _ in self.lists)


@lru_cache(maxsize=8192)
def of_write(own: int, lists: tuple[tuple[str, ...], ...], w: int, pw: int) -> WriteQuorum:
    """The cached quorum for these replica sets and the client's `w` and `pw`.

    `own` is the cluster default, as in `level`.
    """
    return WriteQuorum(
        (names, level(w, own, len(names)), level(pw, own, len(names)) if pw else 0)
        for names in lists
    )
