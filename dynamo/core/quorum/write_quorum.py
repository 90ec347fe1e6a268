"""The acknowledgements that a write needs from each replica set."""

from __future__ import annotations

from collections.abc import Container, Iterable, Mapping
from functools import lru_cache

from dynamo.core.quorum.levels import level


class WriteQuorum:
    """What a write must reach before it is acknowledged, and whether it has.

    `lists`: the owners now and, while the arc moves, those to be. Each needs W disks that have the
    write, and PW of them the owners' own. `w` and `pw` are the most that any list needs.
    """

    __slots__ = ("is_simple", "lists", "pw", "w")

    def __init__(self, lists: Iterable[tuple[tuple[str, ...], int, int]]) -> None:
        self.lists = tuple(lists)
        self.w = max([w for _, w, _ in self.lists])
        self.pw = max([pw for _, _, pw in self.lists])
        self.is_simple = len(self.lists) == 1 and not self.pw  # then W nodes are enough

    def met(self, homes: Mapping[str, str]) -> bool:
        """Whether that is so. `homes`: owner -> the node that has the write, for itself or for it.

        A disk counts once in a list, also where it stands for two owners (C2).
        """
        for names, w, pw in self.lists:
            disks = {homes[name] for name in names if name in homes}
            if len(disks) < w or sum([homes.get(name) == name for name in names]) < pw:
                return False
        return True

    def within(self, nodes: Container[str]) -> bool:
        """Whether it would be met if all owners among these had the write."""
        return all(sum([name in nodes for name in names]) >= w for names, w, _ in self.lists)


@lru_cache(maxsize=8192)
def of_write(own: int, lists: tuple[tuple[str, ...], ...], w: int, pw: int) -> WriteQuorum:
    """What a write needs of these lists; `w` and `pw` as its client gave them, `own` as in `level`.

    Kept, as nearly every put of an arc asks for the same.
    """
    return WriteQuorum(
        (names, level(w, own, len(names)), level(pw, own, len(names)) if pw else 0)
        for names in lists
    )
