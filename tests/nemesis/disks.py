"""Checks of the stores that a converged ring leaves behind after it has stopped."""

from __future__ import annotations

import tempfile
from collections.abc import Sequence
from pathlib import Path

from dynamo.core.base.spaces import OBJECTS
from dynamo.core.values import dvv
from dynamo.core.values.records import CHECKSUM_BYTES, intact
from dynamo.sim.checkers.oracle import Oracle
from dynamo.storage.offline import open_salvage_reader

Rows = dict[bytes, bytes]  # storage key -> record


def compare(oracle: Oracle, ring: Path, owners: Sequence[Sequence[str]]) -> None:
    """Check that replicas are equal, no other node has rows, and none is corrupt (I5, I14).

    Tombstone-only rows are skipped, because collection continues while the ring is idle.
    """
    names = sorted({name for those in owners for name in those})
    held = {}
    for name in names:
        with (
            tempfile.TemporaryDirectory(dir=ring.parent) as folder,
            open_salvage_reader(ring / name / "data", Path(folder, "draft")) as store,
        ):
            held[name] = dict(store.rows(OBJECTS))
            for gap in store.gaps:
                oracle.accuse("I14", gap.start[5:], f"{name} has corruption that it did not detect")
    owned: dict[str, dict[str, Rows]] = {
        str(partition): {name: {} for name in those} for partition, those in enumerate(owners)
    }
    strays: dict[str, list[bytes]] = {}
    for name, rows in held.items():
        for storage_key, record in rows.items():
            if not intact(storage_key, record):
                oracle.accuse("I14", storage_key[4:], f"the row on {name} is corrupt on disk")
            elif _shows(record):
                partition = owned[str(int.from_bytes(storage_key[:2], "big"))]
                if name in partition:
                    partition[name][storage_key[4:]] = record
                else:
                    strays.setdefault(name, []).append(storage_key[4:])
    oracle.rows_at_rest(owned)
    oracle.strays_at_rest(strays)


def _shows(record: bytes) -> bool:
    values = dvv.values_of(dvv.decode(record[CHECKSUM_BYTES:]))
    return any(not value[1] & dvv.TOMBSTONE for value in values)
