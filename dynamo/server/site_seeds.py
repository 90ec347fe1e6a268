"""Keeps the first site from creating a new ring after it has lost all its disks (G9).

An empty data directory looks like a first start. Once the ring has another site, each founder or
initial member therefore lists that site's nodes in a file outside its data directory, next to the
secret file. While the list exists, the node is configured as a joining node with those seeds.

The file cannot help if it is not writable, or is lost with its machine. The node reports this, and
`dynamo doctor` then suggests the same change to the configuration itself.
"""

from __future__ import annotations

import logging

import msgspec

from dynamo.core.cluster.bootstrap import other_site_seeds
from dynamo.core.node import Node
from dynamo.fsync import write_synced
from dynamo.server.config import Settings
from dynamo.server.initial_keys import is_loopback

log = logging.getLogger("dynamo.server")

SEEDS_SHOWN = 3


class SeedsFile(msgspec.Struct):
    """The contents of `Settings.site_seeds_file`."""

    ring: str  # `Settings.label`
    seeds: list[str]


def _read(settings: Settings) -> list[str]:
    """Return the recorded seeds. A corrupt file still shows that the ring exists."""
    if settings.site_seeds_file is None:
        return []
    try:
        recorded = msgspec.json.decode(settings.site_seeds_file.read_bytes(), type=SeedsFile)
    except FileNotFoundError:
        return []
    except (OSError, msgspec.MsgspecError):
        return settings.seeds or [str(settings.peer)]
    is_valid = recorded.ring == settings.label
    return [x for x in recorded.seeds if is_valid and x.rpartition(":")[2].isdecimal()]


def effective_settings(settings: Settings) -> Settings:
    """Return the settings with which to run: those of a joining node if seeds are recorded."""
    seeds = _read(settings)
    return settings.as_joining(seeds) if seeds else settings


class SiteSeedsRecorder:
    """Keeps the file current, and reports whether the node could still create a new ring."""

    def __init__(self, settings: Settings, node: Node) -> None:
        self._settings = settings
        self._node = node
        self._seeds: list[str] | None = None
        self._version = -1
        if not node.cluster.confirmed and (seeds := _read(settings)):
            awaited = (
                f"its ring, which also has nodes at {', '.join(seeds[:SEEDS_SHOWN])}. Start or "
                "reconnect one, then run `dynamo health --wait 60s`. Only if all sites are lost, "
                f"delete {settings.site_seeds_file} and restart the node to create an empty ring"
            )
            node.cluster.wait_for(awaited)
            log.warning(f"the data directory is empty: waiting for {awaited}")

    def poll(self) -> None:
        """Rewrite the file if the other sites have changed. Call this between steps."""
        cluster, settings = self._node.cluster, self._settings
        if cluster.membership_version == self._version or settings.site_seeds_file is None:
            return
        self._version = cluster.membership_version
        if not cluster.confirmed or not cluster.turn.has_sites:
            return
        if (seeds := other_site_seeds(cluster)) == self._seeds:
            return
        self._seeds = seeds
        try:
            if seeds:
                contents = msgspec.json.encode(SeedsFile(settings.label, seeds))
                write_synced(settings.site_seeds_file, contents)
            else:
                settings.site_seeds_file.unlink(missing_ok=True)
            is_protected = is_loopback(settings.me.host)  # no machine is lost on its own
        except OSError:
            is_protected = False
        needed = [] if is_protected else seeds[:SEEDS_SHOWN]
        if needed and not self._node.configured.get("site_seeds_needed"):
            log.warning(
                "this node may create an empty ring if its site is lost: replace [[members]] or "
                "the founders in its configuration with seeds, as `dynamo doctor` shows"
            )
        self._node.configured["site_seeds_needed"] = needed
