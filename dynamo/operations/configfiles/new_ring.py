"""Writes the configuration files, access keys and permits of a ring's initial members.

Only a new ring gets permits. They are written before any other file, so that a command that was
killed leaves a directory in which the ring still counts as new (see `previous_ring`).
"""

from __future__ import annotations

import tomllib
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

from dynamo.admin.connection import AdminConnection
from dynamo.admin.errors import Refused
from dynamo.core.base.config import DEFAULT_SITE
from dynamo.operations.configfiles import overwrite
from dynamo.operations.configfiles.addresses import (
    DEFAULT_PEER_PORT,
    DEFAULT_PORT,
    Files,
    host_of,
    is_local_host,
    new_members,
)
from dynamo.operations.configfiles.host_zones import initial_zones
from dynamo.operations.configfiles.previous_ring import PreviousRing, key_files, read_previous
from dynamo.operations.configfiles.templates import (
    ADMIN_FILE,
    NewRing,
    NodeFile,
    founder_text,
    member_entry,
)
from dynamo.osutil.fsync import sync, write_synced
from dynamo.server.config import Settings
from dynamo.server.security.key_generation import SECRET, new_ring_keys
from dynamo.server.startup import permit

COPIES = 3


class WrittenRing(NamedTuple):
    """The files that were written, and what the directory held before."""

    files: Files
    settings: Settings  # of the first file
    previous: PreviousRing
    new_keys: list[Path]  # the secret and key files that were generated


def write_new_ring(
    connection: AdminConnection,
    directory: Path,
    force: bool,
    hosts: list[str],
    auth: bool | None,
    name: str,
    durability: str | None,
    client_port: int | None,
    peer_port: int | None,
    site: str | None = None,
    engine: str | None = None,
) -> WrittenRing:
    """Write and validate the files of a ring that starts empty."""
    members = new_members(hosts, 1, client_port or DEFAULT_PORT, peer_port or DEFAULT_PEER_PORT)
    stems = [member["name"] for member in members] if len(members) > 1 else ["dynamo"]
    files = {directory / f"{stem}.toml": x for stem, x in zip(stems, members, strict=True)}
    chosen = {x: value for x, value in (("durability", durability), ("engine", engine)) if value}
    # n is COPIES even if there are fewer nodes, because the ring may grow.
    ring = NewRing(
        name, COPIES, site or DEFAULT_SITE, {x["name"]: {"node": chosen} for x in members}
    )
    return write_ring(connection, files, ring, force, auth, needs_permits=True)


def write_ring(
    connection: AdminConnection,
    files: Files,
    ring: NewRing,
    force: bool,
    auth: bool | None,
    needs_permits: bool,
) -> WrittenRing:
    """Write all files of a ring's initial members, or none.

    If `auth` is None, the ring gets access keys unless it already exists on loopback without them.
    A ring that will be restored from a backup needs no permits.
    """
    directory, previous = next(iter(files)).parent, read_previous(files)
    is_new = previous.evidence is None
    if not is_new or all(map(Path.exists, files)):  # otherwise, it may have been interrupted
        overwrite.refuse_existing(sorted({*files, *(x.file for x in previous.nodes)}), force)
    if auth is None:
        is_local = all(is_local_host(host_of(member["client"])) for member in files.values())
        auth = not (previous.is_unauthenticated and is_local)
    if auth:
        _refuse_admin_key_without_secret(directory)
    permits = [*map(permit.permit_file, files)]
    keys = key_files(directory, [member["name"] for member in files.values()]) if auth else []
    new_keys = [file for file in keys if not file.exists()]
    with overwrite.undoing_on_failure(directory, [*permits, *keys]) as undo:
        for file in previous.permits:
            undo.callback(write_synced, file, file.read_bytes())
        if is_new and needs_permits and not _are_for_one_ring(permits):
            permit.issue(files)
        texts = _texts(files, ring, previous, auth)
        overwrite.refuse_existing([x for x in files if not _has_text(x, texts[x])], force)
        settings = overwrite.validate(texts)
        overwrite.report_changed_settings(connection, texts)
        if not needs_permits or not (is_new or _has_same_members(previous, texts)):
            _remove(previous.permits)  # they would create another ring
        overwrite.write_all(texts)
    if is_new:
        _remove({*previous.permits} - {*permits})
    return WrittenRing(files, settings, previous, new_keys)


def _refuse_admin_key_without_secret(directory: Path) -> None:
    """The admin key is kept, and would not work with a new secret."""
    key, secret = directory / ADMIN_FILE, directory / SECRET
    if key.exists() and not secret.exists():
        raise Refused(
            f"{key} belongs to a ring whose secret file, {secret}, is missing",
            hint="Copy that file from one of its nodes. For a new ring, choose another directory",
            code="already_exists",
        )


def _texts(files: Files, ring: NewRing, previous: PreviousRing, auth: bool) -> dict[Path, str]:
    """Return the text of each file, after generating the access keys that are missing."""
    members, directory = [*files.values()], next(iter(files)).parent
    keys = new_ring_keys(directory, [member["name"] for member in members]) if auth else None
    publics = keys.nodes if keys else {}
    zones = _previous_zones(files, previous) or initial_zones([host_of(x["peer"]) for x in members])
    entries = [
        member_entry(member, publics.get(member["name"]), zone, ring.weights.get(member["name"], 1))
        for member, zone in zip(members, zones, strict=True)
    ]
    texts = {}
    for file, member in files.items():
        name = member["name"]
        node = NodeFile(file, member, ring.sections[name]["node"], f"{name}.key" if keys else "")
        texts[file] = founder_text(node, ring, entries, keys.admin if keys else None)
    return texts


def _previous_zones(files: Files, previous: PreviousRing) -> list[str]:
    """Return the zones in an existing file that lists the same members, so that they stay."""
    addresses = [(member["name"], member["peer"]) for member in files.values()]
    for node in previous.nodes:
        if [(x["name"], x.get("peer")) for x in node.sections.get("members", [])] == addresses:
            return [*node.zones.values()]
    return []


def _has_text(file: Path, text: str) -> bool:
    return file.is_file() and file.read_bytes() == text.encode()


def _has_same_members(previous: PreviousRing, texts: dict[Path, str]) -> bool:
    members = tomllib.loads(next(iter(texts.values())))["members"]
    return any(node.sections.get("members") == members for node in previous.nodes)


def _are_for_one_ring(permits: list[Path]) -> bool:
    """Whether all these permits exist, and were issued together."""
    return all(map(Path.exists, permits)) and len({file.read_bytes() for file in permits}) == 1


def _remove(permits: Iterable[Path]) -> None:
    for file in permits:
        file.unlink(missing_ok=True)
        sync(file.parent)
