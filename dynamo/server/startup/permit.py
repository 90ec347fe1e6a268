"""Permits, the files with which an operator creates a ring (G9).

An empty data directory is no proof of a new ring, because an unmounted volume looks the same. A
node therefore creates a ring only if it has a permit. Otherwise, [[members]] is a list of seeds.

    n1.permit        `config init` writes one next to each configuration file. The node deletes it
                     once its store is synced.
    n1.permit-used   Another member has found that the ring exists, and renamed the file. It still
                     names the ring, so that a late starter joins no other one.

The ring's id is derived from the permit and the members' names. Rings that were created separately,
or from different lists, therefore never merge (G6).

A `memory` ring must form again after a full restart. Its nodes need no permit, and keep one.

For a ring without such files, see `bootstrap_request`.
"""

from __future__ import annotations

import random
import time
from collections.abc import Iterable
from contextlib import suppress
from pathlib import Path
from typing import NamedTuple

from dynamo.core.cluster.lineage import derive_ring_id, new_disk_id
from dynamo.osutil.fsync import sync, write_synced
from dynamo.osutil.textfile import read_text
from dynamo.server.config import ConfigError, Settings

SUFFIX, USED_SUFFIX = ".permit", ".permit-used"


class Permit(NamedTuple):
    """What an initial member may do if its store has no ring."""

    may_create: bool = False
    ring: tuple[int, ...] | None = None  # the ring's id, if it is known


def permit_file(config: Path) -> Path:
    """Return the path of the permit that belongs to a configuration file."""
    return config.with_suffix(SUFFIX)


def issue(configs: Iterable[Path]) -> None:
    """Write the permits of one new ring, given its configuration files."""
    number = new_disk_id(time.time_ns() // 1_000_000, random.SystemRandom())
    for config in configs:
        write_synced(permit_file(config), f"{number}\n")
        config.with_suffix(USED_SUFFIX).unlink(missing_ok=True)


def read(settings: Settings, config: Path) -> Permit:
    """Return a node's permit. Raises ConfigError if its file is unreadable or corrupt."""
    if not settings.members:
        return Permit()
    is_in_memory = settings.durability == "memory"
    for suffix in (SUFFIX, USED_SUFFIX):  # in this order, because the file can be renamed meanwhile
        with suppress(FileNotFoundError):
            ring = _ring_of(settings, config.with_suffix(suffix))
            return Permit(is_in_memory or suffix == SUFFIX, ring)
    return Permit(is_in_memory)


def _ring_of(settings: Settings, file: Path) -> tuple[int, ...]:
    try:
        number = int(read_text(file))
        if not 0 < number < 1 << 63:
            raise ValueError(number)
    except PermissionError as error:
        raise ConfigError(f"cannot read {file}: {error.strerror}") from None
    except ValueError:
        raise ConfigError(
            f"{file} is corrupt. Delete it, or replace it with the permit of another member"
        ) from None
    return derive_ring_id(number, [member.name for member in settings.members])


def consume(settings: Settings, config: Path) -> None:
    """Delete a node's permit. Call this once the store is synced, and before the node serves."""
    if settings.durability == "memory" or not settings.members:
        return
    for file in (permit_file(config), config.with_suffix(USED_SUFFIX)):
        if file.exists():
            try:
                file.unlink(missing_ok=True)
                sync(file.parent)
            except OSError as error:
                raise ConfigError(
                    f"cannot delete {file}: {error.strerror}. It could create the ring a second "
                    "time, so delete it yourself, and start the node again"
                ) from None


def mark_used(settings: Settings, config: Path, ring: tuple[int, ...] | None) -> None:
    """Rename the permits for a ring that exists, of members that have yet to start."""
    if settings.durability == "memory" or not settings.members:
        return
    for file in config.parent.glob(f"*{SUFFIX}"):
        with suppress(OSError, ConfigError):  # its node may have started meanwhile
            if _ring_of(settings, file) == ring:
                file.rename(file.with_suffix(USED_SUFFIX))
                sync(file.parent)
