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


def check_startable(settings: Settings) -> None:
    """Raise ConfigError if this installation cannot open or create the node's store."""
    from dynamo.core.base.spaces import RING
    from dynamo.server.config import ConfigError
    from dynamo.server.snapshots.manifest import BackupError, refuse_inside_backup
    from dynamo.storage import StoreError, StoreMismatch
    from dynamo.storage.engines import EngineMissing, choose_engine, engine_of

    if settings.durability == "memory":
        return
    with suppress(StoreError):  # the node repairs any other fault when it starts
        try:
            refuse_inside_backup(settings.data_dir)
            choose_engine(settings.data_dir, settings.engine)
            if engine_of(settings.data_dir):
                from dynamo.storage.offline import read_space  # unavailable on Windows

                read_space(settings.data_dir, RING)  # checks the format
        except (BackupError, EngineMissing, StoreMismatch) as error:
            raise ConfigError(str(error)) from None
