"""Generate the configuration files of `dynamo config init`, for a new ring or joining nodes."""

from __future__ import annotations

import json
import os
import re
import tomllib
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

import click

from dynamo.admin import suggest
from dynamo.admin.errors import Refused
from dynamo.cli.common.nearby import is_free
from dynamo.cli.common.shared import Shell
from dynamo.cli.nodes import config_overwrite, config_steps
from dynamo.cli.nodes.config_inheritance import for_new_node, setting_line
from dynamo.cli.nodes.config_steps import ADMIN_FILE, MemberAddresses
from dynamo.cli.nodes.host_zones import initial_zones, joining_zone, layout_warnings
from dynamo.cli.nodes.stored_settings import read_stored
from dynamo.client.formatting import join_words
from dynamo.core.base.config import DEFAULT_SITE
from dynamo.core.cluster.hosts import host_zone
from dynamo.fsync import make_directory
from dynamo.server.config import ConfigError, Settings, load, read_sections
from dynamo.server.security.initial_keys import is_loopback
from dynamo.server.security.key_generation import join_keys, key_line, new_ring_keys
from dynamo.textfile import EncodingError, read_text

HOST = "127.0.0.1"
COPIES = 3
SCATTER_WIDTH = 4  # for --nodes-per-host; measured in docs/reference/performance.md
DEFAULT_PORT, DEFAULT_PEER_PORT = 7001, 7101

SEEDS = 5
_SECRET_TO_BE = "shared by all nodes; generated on first start"
_ZONE_COMMENT = "replicas are spread across zones where possible"
_NO_METRICS = '# metrics = "127.0.0.1:9101"'

_HEAD = """\
# Node {name} {what} the ring {cluster!r}; written by `dynamo config init`.
# Environment variables override any setting: DYNAMO_NODE_DURABILITY=interval, ...
# To list the effective settings: dynamo config show -c {file}

[node]
name = "{name}"
{data_dir}  # absolute, or relative to this file
client = "{client}"
peer = "{peer}"
{metrics}  # /healthz and /metrics over HTTP; each node needs its own port
# When writes reach the disk. fsync: before the response; interval: within a second; memory: never.
durability = "{durability}"
{others}{key}{zone}
[cluster]
name = "{cluster}"
"""
_FOUNDER = """\
secret_file = "cluster.secret"  # {secret}
{admin}{first_site}n = {n}  # initial replication factor; change it with `dynamo cluster replicas`
r = {r}  # replicas that must respond to a read; 0 means a quorum
w = {w}  # replicas that must acknowledge a write; 0 means a quorum
{partitions}
# The initial members. Use the same list in every file. To add nodes to the running ring:
# dynamo config init --join {file}
# Replicas are spread across zones. Set a member's zone = "a" only before the first start.
{members}{tuning}"""
_JOINER = """\
{secret}  # the ring's shared secret, required to connect to other nodes
# Peer addresses used to discover the ring. One reachable seed is enough.
seeds = {seeds}
# These settings must match the rest of the ring.
{first_site}n = {n}  # the initial replication factor, even if the current one differs
r = {r}
w = {w}
partitions = {partitions}
{tuning}"""
_MEMBER = """\
[[members]]
name = "{name}"
client = "{client}"
peer = "{peer}"
{key}{zone}{weight}"""


class NodeFile(NamedTuple):
    """A file to write, and its `[node]` section."""

    path: Path
    addresses: MemberAddresses
    settings: Mapping[str, Any]  # those that differ between rings, such as data_dir
    key_file: str
    zone: str = ""


def write(
    shell: Shell,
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
    limits_width: bool = False,
) -> None:
    """Write and validate the configuration of a new ring, then print the next steps."""
    members = new_members(hosts, 1, client_port or DEFAULT_PORT, peer_port or DEFAULT_PEER_PORT)
    stems = [member["name"] for member in members] if len(members) > 1 else ["dynamo"]
    files = {directory / f"{stem}.toml": x for stem, x in zip(stems, members, strict=True)}
    chosen = {x: value for x, value in (("durability", durability), ("engine", engine)) if value}
    # n is COPIES even if there are fewer nodes, because the ring may grow.
    ring = NewRing(
        name, COPIES, site or DEFAULT_SITE, {x["name"]: {"node": chosen} for x in members}
    )
    settings = write_ring(shell, files, ring, force, secure)
    width = SCATTER_WIDTH if limits_width and len(hosts) > SCATTER_WIDTH + 1 else 0
    warnings = layout_warnings(settings.members, ring.n)
    config_steps.print_new_ring(shell, directory, files, bool(settings.key), width, warnings)
    warn_of_ports(shell, members)


class NewRing(NamedTuple):
    """The settings of a ring that its initial members create."""

    name: str
    n: int
    first_site: str
    sections: Mapping[str, Mapping[str, Any]]  # each member's further settings
    partitions: int = 0  # 0 for the default
    weights: Mapping[str, int] = {}


def write_ring(
    shell: Shell, files: dict[Path, MemberAddresses], ring: NewRing, force: bool, secure: bool
) -> Settings:
    """Write the files of a ring's initial members, and return the first one's settings."""
    members, directory = [*files.values()], next(iter(files)).parent
    hosts = [_host(member["client"]) for member in members]
    _refuse_existing(list(files), force)
    make_directory(directory, 0o777)
    keys = None
    if secure or any(not host.startswith("127.") for host in hosts):
        keys = new_ring_keys(directory, [member["name"] for member in members])
    publics = keys.nodes if keys else {}
    zones = _previous_zones(files) or initial_zones(hosts)
    listed = "\n".join(
        _MEMBER.format(
            **member,
            key=_key_of(publics.get(member["name"])),
            zone=_zone_line(zone),
            weight=f"weight = {x}\n" if (x := ring.weights.get(member["name"], 1)) != 1 else "",
        )
        for member, zone in zip(members, zones, strict=True)
    )
    texts = {}
    for file, member in files.items():
        sections = ring.sections[member["name"]]
        node = NodeFile(file, member, sections["node"], f"{member['name']}.key" if keys else "")
        texts[file] = _head(node, "of", ring.name) + _FOUNDER.format(
            file=file.name,
            secret="shared by all nodes" if keys else _SECRET_TO_BE,
            admin=f'admin_key = "{keys.admin}"  # {ADMIN_FILE} can issue other access keys\n'
            if keys
            else "",
            first_site=_first_site_line(ring.first_site),
            n=ring.n,
            r=sections.get("cluster", {}).get("r", 0),
            w=sections.get("cluster", {}).get("w", 0),
            partitions=f"partitions = {ring.partitions}\n" if ring.partitions else "",
            members=listed,
            tuning=_tuning(sections),
        )
    return _save(shell, texts, keys.new_files if keys else [])


def new_members(
    hosts: list[str], number: int, client_port: int, peer_port: int
) -> list[MemberAddresses]:
    """Number nodes from `number`, assigning consecutive ports on each host."""
    ranks = host_ranks(hosts)
    if abs(client_port - peer_port) <= max(ranks):
        raise click.UsageError(
            f"{len(hosts)} client ports starting at {client_port} overlap {len(hosts)} peer ports "
            f"starting at {peer_port}: choose ports further apart"
        )
    return [
        {
            "name": f"n{number + at}",
            "client": f"{host}:{client_port + ranks[at]}",
            "peer": f"{host}:{peer_port + ranks[at]}",
        }
        for at, host in enumerate(hosts)
    ]


def host_ranks(hosts: list[str]) -> list[int]:
    """Count the earlier occurrences of each host, in any spelling."""
    names = [host_zone(host) for host in hosts]
    return [names[:at].count(name) for at, name in enumerate(names)]


def _previous_zones(files: dict[Path, MemberAddresses]) -> list[str]:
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


def _zone_line(zone: str) -> str:
    return f"zone = {json.dumps(zone)}\n" if zone else ""


def _key_of(public: str | None) -> str:
    return f'key = "{public}"\n' if public else ""


def _first_site_line(site: str) -> str:
    """The default is omitted, because releases before 0.5.0 reject the setting."""
    if site == DEFAULT_SITE:
        return ""
    return f'first_site = "{site}"  # where the ring was created; the same on nodes of every site\n'


# --- nodes that join ------------------------------------------------------------------------------


def write_joiners(
    shell: Shell,
    directory: Path | None,
    join: Path,
    force: bool,
    hosts: list[str],
    client_port: int | None,
    peer_port: int | None,
    zone: str,
    site: str | None = None,
    **chosen: str | None,
) -> None:
    """Write configuration files for nodes that join the ring configured in `join`."""
    known = load(join, {}, make=False)
    stored, sections = read_stored(known), read_sections(join)
    known = replace(known, config=stored.config)
    directory = directory or join.parent
    names, clients, peers = _taken(known, {join.parent, directory}, hosts)
    number = 1 + max((int(x[1:]) for x in names if re.fullmatch(r"n[0-9]{1,6}", x)), default=0)
    client_port = client_port or max(clients, default=_first_port(known, "client_port") - 1) + 1
    peer_port = peer_port or max(peers, default=_first_port(known, "peer_port") - 1) + 1
    members = new_members(hosts, number, client_port, peer_port)
    files = {directory / f"{member['name']}.toml": member for member in members}
    _refuse_existing(list(files), force)
    nodes = (*known.members, *(x.me for x in (*_joiners_beside(join, known), known)))
    neighbours = [*{x.name: x for x in nodes}.values()]
    seeds = [*known_peers(join, known), *(member["peer"] for member in members)]
    secret = join.parent / sections["cluster"].get("secret_file", "cluster.secret")
    sections["cluster"]["secret_file"] = os.path.relpath(secret, directory)
    inherited = {x["name"]: for_new_node(sections["node"], x).overridden(chosen) for x in members}
    texts = {}
    for file, member in files.items():
        name, peer = member["name"], member["peer"]
        own_zone = zone or joining_zone(_host(peer), neighbours)
        key_file = f"{name}.key" if known.key else ""
        node = NodeFile(file, member, inherited[name].settings, key_file, own_zone)
        texts[file] = joiner_text(node, known, sections, [x for x in seeds if x != peer], site)
    url = other_ring_url(join, known)
    make_directory(directory, 0o777)
    _save(shell, texts, join_keys(directory, [*inherited]) if known.key else [])
    is_local = is_loopback(known.me.host)
    if is_local and known.members and known.key is None and not known.data_dir.exists():
        load(join, {})  # creates the secret, so that all nodes can start in any order
    changes = [suggest.command("cluster join", *inherited, site=site, url=url)]
    if site not in (None, known.config.first_site) and f"f/{site}".encode() not in stored.rows:
        changes.append(suggest.command("cluster replicas", f"{site}={known.config.n}", url=url))
    notes = config_steps.inheritance_notes(inherited, join)
    config_steps.print_joiners(shell, files, known.key is not None, changes, url, notes)
    if site not in (None, known.config.first_site) and not is_local:
        shell.notify(
            "\nThen run `dynamo doctor`, and change the first site's files as it shows. Otherwise, "
            "that site may start as an empty ring after losing its machines."
        )
    warn_of_ports(shell, members)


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
    return f"dynamo://{','.join(addresses)}"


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
            if host_zone(_host(section.get(key))) in wanted
            and (text := _port(section.get(key))).isdecimal()
        ]
        for key in ("client", "peer")
    ]
    return names, ports[0], ports[1]


def _host(address: object) -> str:
    return str(address).rpartition(":")[0]


def _port(address: object) -> str:
    return str(address).rpartition(":")[2][:5]


def _joiners_beside(join: Path, known: Settings) -> Iterator[Settings]:
    """Yield the settings of the same ring's joining nodes that are configured nearby."""
    for file in sorted(join.parent.glob("*.toml")):
        with suppress(ConfigError):
            other = load(file, {}, make=False)
            if other.cluster == known.cluster and not other.members:
                yield other


def joiner_text(
    node: NodeFile,
    known: Settings,
    sections: Mapping[str, Any],
    seeds: list[str],
    site: str | None = None,
) -> str:
    """Return a file for the ring of `known`, with the secret file and tuning of `sections`."""
    seeds = list(dict.fromkeys(seeds))
    rank = dict(zip(seeds, host_ranks([*map(_host, seeds)]), strict=True))
    zone = f"{setting_line('zone', node.zone)}  # {_ZONE_COMMENT}\n"
    zone += f"# Its site is set when it joins: --site {site}\n" if site else ""
    return _head(node, "joining", known.cluster.name, zone) + _JOINER.format(
        secret=setting_line(
            "secret_file", sections["cluster"].get("secret_file", "cluster.secret")
        ),
        seeds=json.dumps(sorted(seeds, key=rank.__getitem__)[:SEEDS]),  # on different hosts
        first_site=_first_site_line(known.config.first_site),
        n=known.config.n,
        r=known.config.r,
        w=known.config.w,
        partitions=known.config.partitions,
        tuning=_tuning(sections),
    )


# --- both -----------------------------------------------------------------------------------------


def _head(node: NodeFile, what: str, cluster: str, zone: str = "") -> str:
    others = dict(node.settings)
    metrics = others.pop("metrics", "")
    return _HEAD.format(
        **node.addresses,
        what=what,
        file=node.path.name,
        cluster=cluster,
        data_dir=setting_line("data_dir", others.pop("data_dir", node.addresses["name"])),
        metrics=setting_line("metrics", metrics) if metrics else _NO_METRICS,
        durability=others.pop("durability", "fsync"),
        others="".join(f"{setting_line(*setting)}\n" for setting in others.items()),
        key=key_line(node.addresses["name"], node.key_file) if node.key_file else "",
        zone=zone,
    )


def _tuning(sections: Mapping[str, Any]) -> str:
    lines = [setting_line(*setting) for setting in sections.get("tuning", {}).items()]
    return "\n".join(["", "[tuning]", *lines, ""]) if lines else ""


def _refuse_existing(files: list[Path], force: bool) -> None:
    there = [str(file) for file in files if file.exists()]
    if there and not force:
        verb = "exists" if len(there) == 1 else "exist"
        raise Refused(
            f"{join_words(there)} already {verb} and may belong to a node with data",
            hint="Choose another directory, or overwrite with --force",
            code="already_exists",
        )


def _save(shell: Shell, texts: dict[Path, str], key_files: list[Path]) -> Settings:
    """Write all files or none, and return the first one's settings."""
    with config_overwrite.removing_on_failure(next(iter(texts)).parent, key_files):
        settings = config_overwrite.validate(texts)
        config_overwrite.check_existing_ring(shell.connection, texts, settings)
        config_overwrite.write_all(texts)
    return settings


def warn_of_ports(shell: Shell, members: list[MemberAddresses]) -> None:
    addresses = [member[port] for port in ("client", "peer") for member in members]
    ports = [int(_port(address)) for address in addresses if address.startswith("127.")]
    taken = [port for port in ports if not is_free(port)]
    if taken:
        several = len(taken) > 1
        shell.notify(
            "\n"
            f"Already in use: port{'s' if several else ''} {join_words(map(str, taken))}. If "
            "another ring is running, choose different ports with --client-port and --peer-port."
        )
