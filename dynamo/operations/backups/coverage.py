"""Decides whether the backups of several nodes together have every acknowledged write.

They do if they are all the parts of one prepared run (see `admin/backup`). Other parts were taken
while data could move between nodes. A partition is then covered under the rule for reads: in every
site, the parts must include enough synced replicas to overlap any write quorum, and all of those
must have had the same replicas for it.
"""

from __future__ import annotations

import zlib
from base64 import b64decode, b64encode
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from typing import TYPE_CHECKING, Any, NamedTuple

import msgspec

from dynamo.client.formatting import join_words, natural_order, plural, time_text
from dynamo.core.base import reports, spaces
from dynamo.core.base.messages import Malformed
from dynamo.core.cluster.items import KINDS, DesiredStatus
from dynamo.core.cluster.ring import Ownership
from dynamo.core.rows.identity import BEGAN_EMPTY, Incarnation
from dynamo.server.snapshots.manifest import is_one_run, period_of

if TYPE_CHECKING:
    from dynamo.storage.salvage import SalvageReader


Rows = dict[bytes, bytes]

_META_KEYS = (b"synced", b"incarnation", b"former", b"boot")


def _state_rows(store: SalvageReader) -> tuple[Rows, Rows]:
    ring = {key: row for key, row in store.rows(spaces.RING) if key.startswith((b"r/", b"w/"))}
    meta = {key: store.get(spaces.META, key) for key in (*_META_KEYS, BEGAN_EMPTY)}
    return ring, {key: row for key, row in meta.items() if row is not None}


def pack_state(store: SalvageReader) -> str:
    """Return a store's `NodeState` as text, for machines that cannot open the store."""
    return b64encode(zlib.compress(msgspec.msgpack.encode(_state_rows(store)))).decode()


class NodeState(NamedTuple):
    """What a node's store records about the ring and about itself."""

    owners: dict[int, Ownership]  # by partition
    statuses: dict[str, DesiredStatus]  # by node
    synced: bytes  # a bitmap of partitions
    incarnations: list[bytes]  # the current one first (see `identity`)
    boot: int
    began_empty: bool = False  # the store replaced a member's lost one

    @classmethod
    def of(cls, store: SalvageReader) -> NodeState:
        """Read the state. What is unreadable is left out, and therefore covers nothing."""
        return cls._from_rows(*_state_rows(store))

    @classmethod
    def unpack(cls, text: str) -> NodeState:
        """Decode the result of `pack_state`. Raises ValueError."""
        try:
            rows = zlib.decompress(b64decode(text))
        except zlib.error as error:
            raise ValueError(error) from None
        return cls._from_rows(*msgspec.msgpack.decode(rows, type=tuple[Rows, Rows]))

    @classmethod
    def _from_rows(cls, ring: Rows, meta: Rows) -> NodeState:
        items: dict[str, dict[str, Any]] = {"r": {}, "w": {}}
        for key, row in ring.items():
            with suppress(Malformed, ValueError, msgspec.MsgspecError):
                kind, _, name = key.decode().partition("/")
                items[kind][name] = KINDS[kind].parse(msgspec.msgpack.decode(row))
        synced, incarnation, former, boot = (meta.get(key, b"") for key in _META_KEYS)
        incarnations = [incarnation]
        with suppress(msgspec.MsgspecError):
            incarnations += [x for x, _ in msgspec.msgpack.decode(former, type=list[Incarnation])]
        owners = {int(partition): ownership for partition, ownership in items["r"].items()}
        number = int.from_bytes(boot, "big")
        return cls(owners, items["w"], synced, incarnations, number, BEGAN_EMPTY in meta)

    def is_synced(self, partition: int) -> bool:
        """Whether the node's replica of a partition counted toward read quorums."""
        return bool(int.from_bytes(self.synced[partition >> 3 :][:1], "big") >> partition % 8 & 1)


States = Mapping[str, NodeState]  # by node


def latest(items: Iterable[Mapping[Any, Any]]) -> dict[Any, Any]:
    """Merge several nodes' ownership records or statuses, as gossip does."""
    merged: dict[Any, Any] = {}
    for known in items:
        for key, item in known.items():
            merged[key] = max(item, merged.get(key, item))
    return merged


def absent_members(notes: Sequence[reports.BackupNote]) -> list[str]:
    """The nodes that were members when some part was taken, and that have no part."""
    members = dict.fromkeys(name for note in notes for name in note.get("members", ()))
    return [name for name in members if all(note["node"] != name for note in notes)]


def is_prepared_run(notes: Sequence[reports.BackupNote]) -> bool:
    """Whether these are all the parts of one prepared run, which covers every partition."""
    return is_one_run(notes) and all(x.get("prepared") for x in notes) and not absent_members(notes)


def find_gaps(notes: Sequence[reports.BackupNote], states: States) -> list[str]:
    """Explain why the parts may lack acknowledged writes. `notes` is empty for data directories."""
    runs: dict[str, list[reports.BackupNote]] = {}
    for note in notes:
        # A part without "run" or "files" may have been added with --node, to complete a backup.
        if "run" in note or "files" in note:
            runs.setdefault(note.get("run", ""), []).append(note)
    if len(runs) > 1:
        listed = "; ".join(map(_describe_run, runs.values()))
        return [f"the backup mixes parts of {len(runs)} runs ({listed})"]
    # A fetch discards such a part, but a stored backup of an earlier release may have one.
    if late := [x["node"] for x in notes if x.get("prepared") is False and "files" not in x]:
        return [f"{join_words(late)} restarted or stalled during the run, so keys may be missing"]
    return [] if is_prepared_run(notes) and len(notes) == len(states) else _partition_gaps(states)


def _describe_run(notes: Sequence[reports.BackupNote]) -> str:
    names = join_words([note["node"] for note in notes])
    return f"{names} from {time_text(period_of(notes)[0] / 1000)}"


def _partition_gaps(states: States) -> list[str]:
    statuses = latest(state.statuses for state in states.values())
    sites = {name: status.site for name, status in statuses.items()}
    absent: set[str] = set()
    uncovered = 0
    for partition, newest in latest(state.owners for state in states.values()).items():
        known = {x.owners[partition] for x in states.values() if partition in x.owners}
        if any(not _lacking(x, _holders(states, partition, x), sites) for x in known):
            continue
        lacking = _lacking(newest, set(states), sites)
        absent |= lacking
        uncovered += not lacking
    gaps = []
    if absent:
        gaps.append(
            f"the backup lacks {join_words(sorted(absent, key=natural_order))}, so keys may be "
            "missing or stale (copy the backups of all nodes into one directory)"
        )
    if uncovered:
        gaps.append(
            f"the backup does not cover {plural(uncovered, 'partition')}, so keys may be missing "
            "or stale (their replicas were changing or had not synced)"
        )
    return gaps


def _holders(states: States, partition: int, ownership: Ownership) -> set[str]:
    """The nodes that were synced, and had the same replicas for a partition as `ownership`."""
    return {
        name
        for name, state in states.items()
        if partition in state.owners
        and set(state.owners[partition].readers) == set(ownership.readers)
        and state.is_synced(partition)
    }


def _lacking(ownership: Ownership, present: set[str], sites: Mapping[str, str]) -> set[str]:
    """The replicas outside `present` that could have formed a site's write quorum alone."""
    lacking: set[str] = set()
    for site in {sites.get(name, "") for name in ownership.readers}:
        replicas = {name for name in ownership.readers if sites.get(name, "") == site}
        if len(replicas - present) > len(replicas) // 2:
            lacking |= replicas - present
    return lacking
