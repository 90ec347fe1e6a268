"""Writes the files of nodes that join an existing ring, for `dynamo config init --join`."""

from __future__ import annotations

import os
import re
import tomllib
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import NamedTuple
from urllib.parse import quote

from dynamo.admin import suggest
from dynamo.admin.connection import AdminConnection
from dynamo.client.errors import ConfigurationError
from dynamo.client.options import resolve
from dynamo.core.cluster.hosts import host_zone
from dynamo.operations.configfiles import overwrite
from dynamo.operations.configfiles.addresses import (
    Files,
    MemberAddresses,
    host_of,
    new_members,
    port_of,
)
from dynamo.operations.configfiles.admin_key import find_admin_key, is_key_of
from dynamo.operations.configfiles.host_zones import joining_zone
from dynamo.operations.configfiles.inheritance import for_new_node, inheritance_notes
from dynamo.operations.configfiles.stored_settings import read_stored
from dynamo.operations.configfiles.templates import NodeFile, joiner_text
from dynamo.osutil.textfile import EncodingError, read_text
from dynamo.server.config import ConfigError, Settings, load, read_sections
from dynamo.server.security.initial_keys import is_loopback
from dynamo.server.security.key_generation import join_keys


class Joiners(NamedTuple):
    """The files that were written, and what the operator needs to add their nodes."""

    files: Files
    has_keys: bool
    changes: list[str]  # the commands that stage the join
    url: str | None  # see `other_ring_url`
    notes: list[str]
    key: Path | None  # see `admin_key_to_export`


def write_joiners(
    connection: AdminConnection,
    directory: Path | None,
    join: Path,
    force: bool,
    hosts: list[str],
    client_port: int | None,
    peer_port: int | None,
    zone: str,
    site: str | None = None,
    **chosen: str | None,
) -> Joiners:
    """Write configuration files for nodes that join the ring configured in `join`."""
    known = load(join, {}, make=False)
    stored, sections = read_stored(known), read_sections(join)
    known = replace(known, config=stored.config)
    directory = directory or join.parent
    members = _next_members(known, {join.parent, directory}, hosts, client_port, peer_port)
    files = {directory / f"{member['name']}.toml": member for member in members}
    overwrite.refuse_existing(list(files), force)
    nodes = (*known.members, *(x.me for x in (*_joiners_beside(join, known), known)))
    neighbours = [*{x.name: x for x in nodes}.values()]
    seeds = [*known_peers(join, known), *(member["peer"] for member in members)]
    secret = join.parent / sections["cluster"].get("secret_file", "cluster.secret")
    sections["cluster"]["secret_file"] = os.path.relpath(secret, directory)
    inherited = {x["name"]: for_new_node(sections["node"], x).overridden(chosen) for x in members}
    texts = {}
    for file, member in files.items():
        name, peer = member["name"], member["peer"]
        own_zone = zone or joining_zone(host_of(peer), neighbours)
        key_file = f"{name}.key" if known.key else ""
        node = NodeFile(file, member, inherited[name].settings, key_file, own_zone)
        texts[file] = joiner_text(node, known, sections, [x for x in seeds if x != peer], site)
    url, key = other_ring_url(join, known), admin_key_to_export(join, known)
    with overwrite.undoing_on_failure(directory, [file.with_suffix(".key") for file in files]):
        if known.key:
            join_keys(directory, [*inherited])
        overwrite.validate(texts)
        overwrite.report_changed_settings(connection, texts)
        overwrite.write_all(texts)
    is_local = is_loopback(known.me.host)
    if is_local and known.members and known.key is None and not known.data_dir.exists():
        load(join, {})  # creates the secret, so that all nodes can start in any order
    changes = [suggest.command("cluster join", *inherited, site=site, url=url)]
    is_other_site = site not in (None, known.config.first_site)
    if is_other_site and f"f/{site}".encode() not in stored.rows:
        changes.append(suggest.command("cluster replicas", f"{site}={known.config.n}", url=url))
    notes = inheritance_notes(inherited, join)
    return Joiners(files, known.key is not None, changes, url, notes, key)


def known_peers(join: Path, known: Settings) -> list[str]:
    """Return the peer addresses of the node of `join`, its seeds, and the joiners next to it."""
    return [str(known.peer), *known.seeds, *(str(x.peer) for x in _joiners_beside(join, known))]


def other_ring_url(join: Path, known: Settings) -> str | None:
    """Return the ring's URL if DYNAMO_URL names none of its nodes, as for a staging ring."""
    nodes = [known.me, *known.members, *(x.me for x in _joiners_beside(join, known))]
    addresses = dict.fromkeys(f"{x.host}:{x.client_port}" for x in nodes)
    named = os.environ.get("DYNAMO_URL", "").removeprefix("dynamo://")
    if not named or not addresses.keys().isdisjoint(re.split("[,/?]", named)):
        return None
    key = None if _has_own_key(known) else find_admin_key(known)
    return f"dynamo://{','.join(addresses)}{f'?key={quote(os.fsencode(key))}' if key else ''}"


def admin_key_to_export(join: Path, known: Settings) -> Path | None:
    """Return the ring's admin key file, if commands lack an access key for this ring."""
    return None if _has_own_key(known) or other_ring_url(join, known) else find_admin_key(known)


def _has_own_key(known: Settings) -> bool:
    """Whether DYNAMO_URL or DYNAMO_KEY names an access key of the ring."""
    with suppress(ConfigurationError):
        return is_key_of(known, Path(resolve(None, os.environ, {}).key))
    return False


def _next_members(
    known: Settings,
    directories: set[Path],
    hosts: list[str],
    client_port: int | None,
    peer_port: int | None,
) -> list[MemberAddresses]:
    """Continue the ring's node numbers, and its ports unless others are given."""
    names, clients, peers = _taken(known, directories, hosts)
    number = 1 + max((int(x[1:]) for x in names if re.fullmatch(r"n[0-9]{1,6}", x)), default=0)
    client_port = client_port or max(clients, default=_first_port(known, "client_port") - 1) + 1
    peer_port = peer_port or max(peers, default=_first_port(known, "peer_port") - 1) + 1
    return new_members(hosts, number, client_port, peer_port)


def _first_port(known: Settings, kind: str) -> int:
    """The lowest client or peer port on an existing node's host, where a new host starts too."""
    return min(int(getattr(x, kind)) for x in (known.me, *known.members) if x.host == known.me.host)


def _taken(
    known: Settings, directories: set[Path], hosts: list[str]
) -> tuple[list[str], list[int], list[int]]:
    """Names of nodes, and their client and peer ports on `hosts`, as far as files tell."""
    members = [known.me, *known.members]
    sections = [
        {"name": x.name, "client": f"{x.host}:{x.client_port}", "peer": f"{x.host}:{x.peer_port}"}
        for x in members
    ]
    for file in sorted(file for directory in directories for file in directory.glob("*.toml")):
        with suppress(OSError, tomllib.TOMLDecodeError, EncodingError):
            section = tomllib.loads(read_text(file)).get("node")
            if isinstance(section, dict):
                sections.append(section)
    names = [str(section.get("name", "")) for section in sections]
    wanted = {*map(host_zone, hosts)}
    ports = [
        [
            int(text)
            for section in sections
            if host_zone(host_of(section.get(key))) in wanted
            and (text := port_of(section.get(key))).isdecimal()
        ]
        for key in ("client", "peer")
    ]
    return names, ports[0], ports[1]


def _joiners_beside(join: Path, known: Settings) -> Iterator[Settings]:
    """Yield the settings of the same ring's joining nodes that are configured nearby."""
    for file in sorted(join.parent.glob("*.toml")):
        with suppress(ConfigError):
            other = load(file, {}, make=False)
            if other.cluster == known.cluster and not other.members:
                yield other
