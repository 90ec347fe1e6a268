"""Keeps the nodes that created a ring from creating it again after they lose their disks (G9).

An empty data directory looks like a first start. Once other nodes have joined, each founder or
initial member therefore lists them in a file outside its data directory. The file is next to the
secret file or, if that directory is read-only, next to the data directory. While the list exists,
the node is configured as a joining node with those seeds.

The file cannot help if it is not writable, or is lost with its machine. The nodes may then create
the ring again (see `bootstrap`). Because a whole site can be lost at once, `dynamo doctor` suggests
that a ring with several sites make the same change to the configuration.
"""

from __future__ import annotations

import logging
import os
from contextlib import suppress
from pathlib import Path

import msgspec

from dynamo.core.cluster.bootstrap import later_member_seeds, other_site_seeds
from dynamo.core.node import Node
from dynamo.osutil.fsync import update_synced
from dynamo.server.config import ConfigError, Settings, parse_address
from dynamo.server.security.initial_keys import is_loopback

log = logging.getLogger("dynamo.server")

SEEDS_SHOWN = 3


class SeedsFile(msgspec.Struct):
    """The contents of one of `Settings.seeds_files`."""

    ring: str  # `Settings.label`
    seeds: list[str]


def _read(settings: Settings, file: Path) -> list[str]:
    """Return the seeds in a file. A corrupt file still shows that the ring exists."""
    if not os.path.exists(file):
        return []
    try:
        recorded = msgspec.json.decode(file.read_bytes(), type=SeedsFile)
    except OSError, UnicodeError, msgspec.MsgspecError:
        return settings.seeds or [str(settings.peer)]
    if recorded.ring != settings.label:
        return []
    return [*filter(_is_address, recorded.seeds)] or settings.seeds or [str(settings.peer)]


def _is_address(text: str) -> bool:
    try:
        parse_address("a seed", text)
    except ConfigError:
        return False
    return True


def _recorded(settings: Settings) -> list[str]:
    return [seed for file in settings.seeds_files for seed in _read(settings, file)]


def _write(settings: Settings, seeds: list[str]) -> bool:
    """Record the seeds in the first file that is writable. Return False if none is."""
    for file in settings.seeds_files:
        with suppress(OSError):
            update_synced(file, msgspec.json.encode(SeedsFile(settings.label, seeds)))
            return True
    return False


def _delete(settings: Settings) -> None:
    for file in settings.seeds_files:
        with suppress(OSError):
            file.unlink()


def effective_settings(settings: Settings) -> Settings:
    """Return the settings with which to run: those of a joining node if seeds are recorded."""
    seeds = _recorded(settings)
    return settings.as_joining(seeds) if seeds else settings


class SiteSeedsRecorder:
    """Keeps the file current, and reports whether the node could still create a new ring."""

    def __init__(self, settings: Settings, node: Node) -> None:
        self._settings = settings
        self._node = node
        self._seeds: list[str] | None = None
        self._version = (-1, 0)
        if not node.cluster.confirmed and (seeds := _recorded(settings)):
            files = " and ".join(str(x) for x in settings.seeds_files if _read(settings, x))
            awaited = (
                f"its ring, which also has nodes at {', '.join(seeds[:SEEDS_SHOWN])} (recorded in "
                f"{files}). Start or reconnect one, then run `dynamo health --wait 60s`. To start "
                "an empty ring instead, give it a new secret: see "
                "`dynamo docs disaster-recovery#reset-a-ring`"
            )
            node.cluster.wait_for(awaited)
            log.warning(f"the data directory is empty: waiting for {awaited}")

    def poll(self) -> None:
        """Rewrite the file if the later members have changed. Call this between steps."""
        cluster, settings = self._node.cluster, self._settings
        version = cluster.membership_version, len(cluster.tasks)
        if version == self._version or not settings.seeds_files or not cluster.confirmed:
            return
        self._version = version
        seeds = later_member_seeds(cluster, settings.initial_names)
        if seeds is None or seeds == self._seeds:
            return
        needed: list[str] = []
        if not seeds:
            _delete(settings)
        elif not _write(settings, seeds):
            needed = seeds
        elif not is_loopback(settings.me.host):  # the file may be lost with its site
            needed = other_site_seeds(cluster)
        self._seeds = seeds
        if needed and not self._node.configured.get("site_seeds_needed"):
            log.warning(
                "this node may create an empty ring if it loses its disk: replace [[members]] or "
                "the founders in its configuration with seeds, as `dynamo doctor` shows"
            )
        self._node.configured["site_seeds_needed"] = needed[:SEEDS_SHOWN]
