"""Distinguishes a put whose coordinator was behind from one that meets a real conflict.

A put v replaces y on its coordinator, and then finds x on a replica. The merged row is [v, x] in
each of these cases, so only the replica can tell them apart, and only before it merges:

    the replica held    x is                           an overwrite
    [x], after y        the current value              must replace x too (see `calls.overwrite`)
    [x, y]              a sibling of y                 keeps x: the history has *forked*
    [x], without y      from across a partition        likewise

Replicas remember what they found, because any of them may coordinate a retry. One that first gets
the put in a row that is already merged can tell only if it lacked nothing else. Otherwise it
reports a fork, which loses nothing. The coordinator therefore disregards such reports if another
replica has all the values and found no fork.
"""

from __future__ import annotations

from collections import OrderedDict

from dynamo.core.values import dvv

PUTS_MAX = 4_096


class Forks:
    """Whether each of the latest puts that found other values replaced only one branch."""

    def __init__(self) -> None:
        self._is_fork: OrderedDict[bytes, bool] = OrderedDict()  # by put id

    def record(self, mine: dvv.Clock, theirs: dvv.Clock, actor: bytes, is_ahead: bool) -> None:
        """Examine the put that `actor` has just added to `theirs`, before the rows are merged.

        `is_ahead` means that this replica has already superseded all that the put replaced.
        """
        new = [values[0][dvv.PUT_ID] for name, _, values in theirs if name == actor and values]
        known = dvv.context_of(theirs)
        if not new or new[0] in self._is_fork or dvv.is_covered(mine, known):
            return
        known[actor] -= 1
        is_behind = any(dvv.counter(mine, name) < n for name, n in known.items())
        visible = [x for x in dvv.values_of(mine) if not x[dvv.FLAGS] & dvv.TOMBSTONE]
        has_branches = not is_ahead and (is_behind or len(visible) > 1)
        self.add(new[0], has_branches or dvv.has_id(mine, new[0]))

    def record_repair(self, mine: dvv.Clock, theirs: dvv.Clock) -> None:
        """Examine a row from a hint or a repair, if only one of its values is new here."""
        entries = [entry for entry in theirs if entry[dvv.VALUES]]
        if len(entries) == 1:
            actor, n, values = entries[0]
            if len(values) == 1 and dvv.counter(mine, actor) < n:
                self.record(mine, theirs, actor, False)
        elif len(entries) == 2 and len(held := dvv.ids_of(mine)) == 1:
            new = [x for x in dvv.ids_of(theirs) if x not in held]
            lacking = sum(max(0, n - dvv.counter(mine, actor)) for actor, n, _ in theirs)
            if len(new) == lacking == 1 and new[0] not in self._is_fork:
                self.add(new[0], False)

    def add(self, put_id: bytes, is_fork: bool = True) -> None:
        """Remember what a put has met, here or on another replica."""
        self._is_fork[put_id] = is_fork
        if len(self._is_fork) > PUTS_MAX:
            self._is_fork.popitem(last=False)

    def has_met(self, put_id: bytes) -> bool:
        """Whether a put has met a fork."""
        return self._is_fork.get(put_id, False)

    def include(self, obj: bytes) -> bool:
        """Whether any value of an object has met a fork here."""
        return any(map(self.has_met, dvv.ids_of(dvv.decode(obj))))
