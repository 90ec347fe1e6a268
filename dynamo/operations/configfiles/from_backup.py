"""Writes the files of a separate ring for a backup, for `dynamo config init --from-backup`."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

from dynamo.admin.connection import AdminConnection
from dynamo.admin.errors import Refused
from dynamo.client.formatting import join_words, plural
from dynamo.core.cluster.hosts import host_zone
from dynamo.net.addresses import Address
from dynamo.operations.backups.layout import BackupLayout, read_layout
from dynamo.operations.configfiles.addresses import (
    DEFAULT_PEER_PORT,
    DEFAULT_PORT,
    HOST,
    Files,
    MemberAddresses,
    PlacementError,
    new_members,
)
from dynamo.operations.configfiles.inheritance import (
    Inherited,
    for_copy,
    inheritance_notes,
    is_taken,
)
from dynamo.operations.configfiles.new_ring import write_ring
from dynamo.operations.configfiles.templates import NewRing
from dynamo.server.config import parse_address
from dynamo.server.security.initial_keys import is_loopback
from dynamo.server.security.key_generation import SECRET
from dynamo.server.security.keyring import read_ring_file

PORT_STEP, PORT_STEPS_MAX = 1_000, 50


class RingCopy(NamedTuple):
    """The files that were written, and how their ring differs from the backup's."""

    files: Files
    layout: BackupLayout
    has_keys: bool
    notes: list[str]


def write_copy(
    connection: AdminConnection,
    directory: Path,
    backup: Path,
    force: bool,
    hosts: list[str],
    auth: bool | None,
    name: str,
    client_port: int | None,
    peer_port: int | None,
    **chosen: str | None,
) -> RingCopy:
    """Write and validate the files. `hosts` is empty, or has the host of each node."""
    layout = read_layout(backup)
    if hosts and len(hosts) != len(layout.names):
        raise PlacementError(
            f"--hosts places {plural(len(hosts), 'node')}, but the ring of {backup} has "
            f"{join_words(layout.names)}: list a host for each. A host can be repeated"
        )
    _refuse_original_secret(directory, layout)
    taken = [*_original_addresses(layout)]
    members = _members(layout, hosts or [HOST] * len(layout.names), client_port, peer_port, taken)
    inherited, sections = {}, {}
    for member in members:
        saved = _saved_file(layout, member["name"])
        node = for_copy(saved["node"], member, directory, taken) if saved else Inherited({}, {})
        inherited[member["name"]] = node = node.overridden(chosen)
        sections[member["name"]] = saved | {"node": node.settings}
    weights = {x.name: x.weight for x in layout.members.values()}
    ring = NewRing(name, layout.n, layout.first_site, sections, layout.partitions, weights)
    files = {directory / f"{member['name']}.toml": member for member in members}
    settings = write_ring(connection, files, ring, force, auth, needs_permits=False).settings
    notes = [*inheritance_notes(inherited, "the backup"), *_layout_notes(layout, name)]
    if reused := [member["name"] for member in members if _has_taken_port(member, taken)]:
        notes.append(
            f"The original ring had the addresses that you gave for {join_words(reused)}. Use "
            "these files only if that ring is gone."
        )
    return RingCopy(files, layout, settings.key is not None, notes)


def _refuse_original_secret(directory: Path, layout: BackupLayout) -> None:
    """The files would be those of the original ring, with another list of initial members."""
    secret = directory / SECRET
    if secret.exists() and f"/{read_ring_file(secret, private=False).id}," in layout.label:
        raise Refused(
            f"{secret} is the secret of the backup's ring, so {directory} cannot hold another ring",
            hint="Choose another directory. To restore the original ring with its access keys, "
            "see `dynamo docs disaster-recovery#every-machine-is-lost`",
            code="already_exists",
        )


def _original_addresses(layout: BackupLayout) -> Iterator[Address]:
    for node in layout.members.values():
        yield from (Address(node.host, port) for port in (node.client_port, node.peer_port))
    for saved in layout.files.values():
        if metrics := saved["node"].get("metrics"):
            yield parse_address("node.metrics", metrics, advertised=False)


def _members(
    layout: BackupLayout,
    hosts: list[str],
    client_port: int | None,
    peer_port: int | None,
    taken: list[Address],
) -> list[MemberAddresses]:
    """On this machine, the default ports avoid those of the original ring."""
    for step in range(0, PORT_STEP * PORT_STEPS_MAX, PORT_STEP):
        ports = client_port or DEFAULT_PORT + step, peer_port or DEFAULT_PEER_PORT + step
        members = new_members(hosts, 1, *ports)
        is_local = all(is_loopback(host_zone(host)) for host in hosts)
        if not is_local or not any(_has_taken_port(member, taken) for member in members):
            break
    else:  # a port that was given is taken
        ports = client_port or DEFAULT_PORT, peer_port or DEFAULT_PEER_PORT
        members = new_members(hosts, 1, *ports)
    return [x | {"name": name} for x, name in zip(members, layout.names, strict=True)]


def _has_taken_port(member: MemberAddresses, taken: list[Address]) -> bool:
    return any(is_taken(parse_address(x, member[x]), member, taken) for x in ("client", "peer"))


def _saved_file(layout: BackupLayout, name: str) -> dict[str, Any]:
    """Return the sections of a node's saved file, or else those of another node, if any."""
    return layout.files.get(name) or next(iter(layout.files.values()), {})


def _layout_notes(layout: BackupLayout, name: str) -> Iterator[str]:
    if not layout.files:
        yield "The backup has no readable configuration file, so the settings are the defaults."
    if (original := layout.label.partition("/")[0]) != name:
        yield f"The original ring was named {original}. To keep that name, add --name."
    if zones := {x.zone for x in layout.members.values() if x.zone not in ("", host_zone(x.host))}:
        yield (
            f"The zones {join_words(sorted(zones))} were not copied. Before you restore, you can "
            "set the zones of the new hosts under [[members]] in every file."
        )
