"""Reads the ring settings in a node's data directory, which override its configuration file."""

from __future__ import annotations

from contextlib import suppress
from typing import TYPE_CHECKING, NamedTuple

if TYPE_CHECKING:
    from dynamo.core.base.config import Config
    from dynamo.server.config import Settings


class StoredRing(NamedTuple):
    """The ring's label and settings, and the rows of the RING space."""

    label: str
    config: Config
    rows: dict[bytes, bytes]


def read_stored(settings: Settings) -> StoredRing:
    """Return the ring as stored, or as configured if the node has no data on this machine."""
    from dynamo.storage.engines import engine_of

    if settings.durability != "memory" and engine_of(settings.data_dir):
        from dynamo.core.base.spaces import RING
        from dynamo.core.cluster import fixed_settings
        from dynamo.storage import StoreError
        from dynamo.storage.offline import read_space

        with suppress(StoreError):  # the node repairs or reports this when it starts
            label, rows = read_space(settings.data_dir, RING)
            return StoredRing(label, fixed_settings.with_stored_n(settings.config, rows), rows)
    return StoredRing(settings.label, settings.config, {})
