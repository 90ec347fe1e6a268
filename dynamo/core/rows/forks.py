"""Distinguishes a put whose coordinator was behind from one that meets a real conflict.

A put v replaces y on its coordinator, and then finds x on a replica. The merged row is [v, x] in
each of these cases, so only the replica can tell them apart, and only before it merges:

    the replica held    x is                           an overwrite
    [x], after y        the current value              must replace x too (see `calls.overwrite`)
    [x, y]              a sibling of y                 keeps x: the history has *forked*
    [x], without y      from across a partition        likewise

Replicas remember the puts that met a fork, because any of them may coordinate a retry.
"""

from __future__ import annotations

from collections import OrderedDict

from dynamo.core.values import dvv

PUTS_MAX = 4_096


class Forks:
    """The ids of the latest puts that replaced only one branch of their key's history."""

    def __init__(self) -> None:
        self.put_ids: OrderedDict[bytes, None] = OrderedDict()

    def record(self, mine: dvv.Clock, theirs: dvv.Clock, actor: bytes) -> None:
        """Examine the put that `actor` has just added to `theirs`, before the rows are merged."""
        new = [values[0] for name, _, values in theirs if name == actor and values]
        known = dvv.context_of(theirs)
        if not new or dvv.is_covered(mine, known) or dvv.has_id(mine, new[0][dvv.PUT_ID]):
            return
        known[actor] -= 1
        is_behind = any(dvv.counter(mine, name) < n for name, n in known.items())
        visible = [x for x in dvv.values_of(mine) if not x[dvv.FLAGS] & dvv.TOMBSTONE]
        if is_behind or len(visible) > 1:
            self.add(new[0][dvv.PUT_ID])

    def add(self, put_id: bytes) -> None:
        """Remember a put that has met a fork, here or on another replica."""
        self.put_ids[put_id] = None
        if len(self.put_ids) > PUTS_MAX:
            self.put_ids.popitem(last=False)

    def include(self, obj: bytes) -> bool:
        """Whether any value of an object has met a fork here."""
        return any(put_id in self.put_ids for put_id in dvv.ids_of(dvv.decode(obj)))
