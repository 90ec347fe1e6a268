"""Writes the files of existing members again, for `dynamo config init --join FILE --members`.

A member keeps its name, access key and settings. It gets seeds instead of an initial member list,
so that the other members' files need not list its new address.
"""

from __future__ import annotations

import tomllib
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

from dynamo.admin.errors import Refused
from dynamo.operations.configfiles import overwrite
from dynamo.operations.configfiles.addresses import (
    Files,
    MemberAddresses,
    PlacementError,
    host_ranks,
)
from dynamo.operations.configfiles.inheritance import (
    Inherited,
    for_new_node,
    for_same_node,
    inheritance_notes,
)
from dynamo.operations.configfiles.joining import admin_key_to_export, known_peers, other_ring_url
from dynamo.operations.configfiles.stored_settings import read_stored
from dynamo.operations.configfiles.templates import NodeFile, joiner_text
from dynamo.osutil.textfile import read_text
from dynamo.server.config import ConfigError, NodeSection, Settings, load, read_sections
from dynamo.server.security.initial_keys import ALL_NODES
from dynamo.server.startup.permit import permit_file


class RewrittenMembers(NamedTuple):
    """The members' files, and what the operator needs to start from them."""

    files: Files
    url: str | None  # see `other_ring_url`
    notes: list[str]
    key: Path | None  # see `admin_key_to_export`


class _Member(NamedTuple):
    """What the existing files say about a member."""

    file: Path
    sections: dict[str, Any]  # of its own file, or else of the given one
    addresses: MemberAddresses
    zone: str
    key_file: str


def write_members(
    join: Path,
    names: list[str],
    hosts: list[str],
    zone: str,
    client_port: int | None,
    peer_port: int | None,
    **chosen: str | None,
) -> RewrittenMembers:
    """Write the files next to `join`. `hosts` is empty, or has the new host of each member."""
    known = load(join, {}, make=False)
    known = replace(known, config=read_stored(known).config)
    members = [_find_member(name, join, known) for name in names]
    moved = _new_addresses(members, hosts, client_port, peer_port)
    used = [x[kind] for x in moved for kind in ("client", "peer")]
    used += [] if known.name in names else [str(known.client), str(known.peer)]
    if len({*used}) < len(used):
        raise PlacementError("two members would share a port: add --client-port and --peer-port")
    former = {member.addresses["peer"] for member in members}
    former |= {f"{x.host}:{x.peer_port}" for x in known.members if x.name in names}
    peers = [x for x in known_peers(join, known) if x not in former]
    peers += [addresses["peer"] for addresses in moved]
    texts, inherited = {}, {}
    for member, addresses in zip(members, moved, strict=True):
        name = addresses["name"]
        inherited[name] = _settings_of(member, addresses).overridden(chosen)
        node = NodeFile(
            member.file, addresses, inherited[name].settings, member.key_file, zone or member.zone
        )
        if not (seeds := [x for x in peers if x != addresses["peer"]]):
            raise Refused(f"{name} is the only node that {join} names, so it has no seeds")
        texts[member.file] = joiner_text(node, known, member.sections, seeds)
    overwrite.validate(texts)
    kept = overwrite.write_all_and_keep(
        {file: text for file, text in texts.items() if not _is_unchanged(file, text)}
    )
    for file in texts:
        permit_file(file).unlink(missing_ok=True)  # it must not create a ring any more
    notes = [f"The previous file was kept as {file}." for file in kept]
    notes += inheritance_notes(inherited, join)
    if any(x.settings.get("durability") == "memory" for x in inherited.values()):
        notes.append("A ring in memory cannot form again from these files after all nodes stop.")
    files = {member.file: addresses for member, addresses in zip(members, moved, strict=True)}
    url, key = other_ring_url(join, known), admin_key_to_export(join, known)
    return RewrittenMembers(files, url, notes, key)


def _find_member(name: str, join: Path, known: Settings) -> _Member:
    """Read a member's own file if there is one, and otherwise its entry in `[[members]]`."""
    file = join if name == known.name else join.with_name(f"{name}.toml")
    sections = read_sections(file if file.exists() else join)
    entry: dict[str, Any] = next((x for x in sections.get("members", ()) if x["name"] == name), {})
    if file.exists():
        cluster = sections["cluster"].get("name", "dynamo")
        if (sections["node"]["name"], cluster) != (name, known.cluster.name):
            raise ConfigError(f"{file} is not the file of {name} in the ring of {join}")
        entry = (
            entry | sections["node"] | {"zone": entry.get("zone") or sections["node"].get("zone")}
        )
    elif not entry:
        raise Refused(
            f"there is no file {file}, and {join} does not list {name}",
            hint="Copy the file from the node's host, or node.toml from its part of a backup. For "
            "a new node, omit --members",
            code="not_found",
        )
    key_file = sections["node"].get("key_file", "")
    if key_file and not file.exists() and Path(key_file).stem != ALL_NODES:
        key_file = f"{name}.key"
    if key_file and not (join.parent / key_file).exists():
        raise Refused(
            f"{name} cannot rejoin the ring without its access key, {join.parent / key_file}",
            hint="Put that file back. Or omit --members, and replace the member with a new node",
            code="not_found",
        )
    ports = {x: entry.get(x, getattr(NodeSection(), x)) for x in ("client", "peer")}
    return _Member(file, sections, {"name": name, **ports}, entry.get("zone") or "", key_file)


def _new_addresses(
    members: list[_Member], hosts: list[str], client_port: int | None, peer_port: int | None
) -> list[MemberAddresses]:
    """A member keeps its host and its ports, unless others are given."""
    hosts = hosts or [member.addresses["client"].rpartition(":")[0] for member in members]
    moved = []
    for member, host, rank in zip(members, hosts, host_ranks(hosts), strict=True):
        addresses = dict(member.addresses)
        for kind, first in ("client", client_port), ("peer", peer_port):
            port = first + rank if first else addresses[kind].rpartition(":")[2]
            addresses[kind] = f"{host}:{port}"
        moved.append(addresses)
    return moved


def _settings_of(member: _Member, addresses: MemberAddresses) -> Inherited:
    source = member.sections["node"]
    return (for_same_node if source["name"] == addresses["name"] else for_new_node)(
        source, addresses
    )


def _is_unchanged(file: Path, text: str) -> bool:
    return file.exists() and tomllib.loads(read_text(file)) == tomllib.loads(text)
