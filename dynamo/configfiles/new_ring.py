"""Writes the configuration files and access keys of a new ring's initial members."""

from __future__ import annotations

import tomllib
from contextlib import suppress
from pathlib import Path

from dynamo.admin.connection import AdminConnection
from dynamo.configfiles import overwrite
from dynamo.configfiles.addresses import (
    DEFAULT_PEER_PORT,
    DEFAULT_PORT,
    Files,
    host_of,
    new_members,
)
from dynamo.configfiles.host_zones import initial_zones
from dynamo.configfiles.templates import NewRing, NodeFile, founder_text, member_entry
from dynamo.core.base.config import DEFAULT_SITE
from dynamo.osutil.fsync import make_directory
from dynamo.osutil.textfile import EncodingError, read_text
from dynamo.server.config import Settings
from dynamo.server.security.key_generation import new_ring_keys
from dynamo.server.startup import permit

COPIES = 3


def write_new_ring(
    connection: AdminConnection,
    directory: Path,
    force: bool,
    hosts: list[str],
    secure: bool,
    name: str,
    durability: str | None,
    client_port: int | None,
    peer_port: int | None,
    site: str | None = None,
    engine: str | None = None,
) -> tuple[Files, Settings]:
    """Write and validate the files. Return them, and the first one's settings."""
    members = new_members(hosts, 1, client_port or DEFAULT_PORT, peer_port or DEFAULT_PEER_PORT)
    stems = [member["name"] for member in members] if len(members) > 1 else ["dynamo"]
    files = {directory / f"{stem}.toml": x for stem, x in zip(stems, members, strict=True)}
    chosen = {x: value for x, value in (("durability", durability), ("engine", engine)) if value}
    # n is COPIES even if there are fewer nodes, because the ring may grow.
    ring = NewRing(
        name, COPIES, site or DEFAULT_SITE, {x["name"]: {"node": chosen} for x in members}
    )
    is_new = not any(file.exists() for file in files)
    settings = write_ring(connection, files, ring, force, secure)
    if is_new:
        permit.issue(files)
    return files, settings


def write_ring(
    connection: AdminConnection, files: Files, ring: NewRing, force: bool, secure: bool
) -> Settings:
    """Write the files of a ring's initial members, and return the first one's settings."""
    members, directory = [*files.values()], next(iter(files)).parent
    hosts = [host_of(member["client"]) for member in members]
    overwrite.refuse_existing(list(files), force)
    make_directory(directory, 0o777)
    keys = None
    if secure or any(not host.startswith("127.") for host in hosts):
        keys = new_ring_keys(directory, [member["name"] for member in members])
    publics = keys.nodes if keys else {}
    zones = _previous_zones(files) or initial_zones(hosts)
    entries = [
        member_entry(member, publics.get(member["name"]), zone, ring.weights.get(member["name"], 1))
        for member, zone in zip(members, zones, strict=True)
    ]
    texts = {}
    for file, member in files.items():
        name = member["name"]
        node = NodeFile(file, member, ring.sections[name]["node"], f"{name}.key" if keys else "")
        texts[file] = founder_text(node, ring, entries, keys.admin if keys else None)
    return overwrite.save(connection, texts, keys.new_files if keys else [])


def _previous_zones(files: Files) -> list[str]:
    """Return the zones in a file that is being overwritten, if it lists the same members.

    The ring may exist. A member that loses its disk computes the first ownership table again, and
    would compute a different one from other zones.
    """
    addresses = [(member["name"], member["peer"]) for member in files.values()]
    for file in files:
        with suppress(OSError, tomllib.TOMLDecodeError, EncodingError, KeyError, TypeError):
            listed = tomllib.loads(read_text(file))["members"]
            if [(member["name"], member["peer"]) for member in listed] == addresses:
                return [str(member.get("zone", "")) for member in listed]
    return []
