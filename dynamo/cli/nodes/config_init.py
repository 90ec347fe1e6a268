"""Generate the configuration files of `dynamo config init`, for a new ring or joining nodes."""

from __future__ import annotations

import json
import os
import re
import shlex
import tomllib
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from dynamo.admin import suggest
from dynamo.admin.errors import Refused
from dynamo.admin.suggest import shell_word
from dynamo.cli.common.nearby import is_free
from dynamo.cli.common.shared import Shell
from dynamo.cli.nodes import config_overwrite
from dynamo.cli.nodes.host_zones import initial_zones, joining_zone, layout_warnings
from dynamo.cli.nodes.stored_settings import read_stored
from dynamo.client.formatting import join_words
from dynamo.core.base.config import DEFAULT_SITE
from dynamo.core.cluster.hosts import host_zone
from dynamo.fsync import make_directory
from dynamo.server.security.initial_keys import INITIAL_ADMIN, is_loopback
from dynamo.server.security.key_generation import join_keys, key_line, new_ring_keys
from dynamo.storage.engines import AUTO
from dynamo.textfile import EncodingError, read_text

if TYPE_CHECKING:
    from dynamo.backups.layout import BackupLayout
    from dynamo.core.cluster.ring import Member
    from dynamo.server.config import Settings

HOST = "127.0.0.1"
COPIES = 3
SCATTER_WIDTH = 4  # for --nodes-per-host; measured in docs/reference/performance.md
DEFAULT_PORT, DEFAULT_PEER_PORT = 7001, 7101

SEEDS = 5
SERVICE_DIRECTORY = "/var/lib/dynamo"  # where the systemd unit expects a node's files
ADMIN_FILE = f"{INITIAL_ADMIN}.key"
_SECRET_TO_BE = "shared by all nodes; generated on first start"
_ZONE_COMMENT = "replicas are spread across zones where possible"
_NO_METRICS = '# metrics = "127.0.0.1:9101"'
MemberAddresses = dict[str, str]  # name, client and peer of a node

_HEAD = """\
# Node {name} {what} the ring {cluster!r}; written by `dynamo config init`.
# Environment variables override any setting: DYNAMO_NODE_DURABILITY=interval, ...
# To list the effective settings: dynamo config show -c {file}

[node]
name = "{name}"
data_dir = "{name}"  # relative to this file
client = "{client}"
peer = "{peer}"
{metrics}  # /healthz and /metrics over HTTP; each node needs its own port
# When writes reach the disk. fsync: before the response; interval: within a second; memory: never.
durability = "{durability}"
{engine}{key}{zone}
[cluster]
name = "{cluster}"
"""
_FOUNDER = """\
secret_file = "cluster.secret"  # {secret}
{admin}{first_site}n = {n}  # initial replication factor; change it with `dynamo cluster replicas`
r = 0  # replicas that must respond to a read; 0 means a quorum
w = 0  # replicas that must acknowledge a write; 0 means a quorum
{partitions}
# The initial members. Use the same list in every file. To add nodes to the running ring:
# dynamo config init --join {file}
# Replicas are spread across zones. Set a member's zone = "a" only before the first start.
{members}"""
_JOINER = """\
secret_file = {secret}  # the ring's shared secret, required to connect to other nodes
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
{key}{zone}"""


def write(
    shell: Shell,
    directory: Path,
    force: bool,
    hosts: list[str],
    secure: bool,
    name: str,
    durability: str,
    client_port: int | None,
    peer_port: int | None,
    site: str | None = None,
    engine: str | None = None,
    limits_width: bool = False,
    layout: BackupLayout | None = None,
) -> None:
    """Write and validate the configuration of a new ring, then print the next steps."""
    members = _members(hosts, 1, client_port or DEFAULT_PORT, peer_port or DEFAULT_PEER_PORT)
    files = _files_of(directory, members, layout)
    members = [*files.values()]
    n = layout.n if layout else COPIES  # also where there are fewer nodes: the ring may grow
    _refuse_existing(list(files), force)
    make_directory(directory, 0o777)
    keys = None
    if secure or any(not host.startswith("127.") for host in hosts):
        keys = new_ring_keys(directory, [member["name"] for member in members])
    publics = keys.nodes if keys else {}
    zones = _previous_zones(files) or initial_zones(hosts)
    listed = "\n".join(
        _MEMBER.format(**member, key=_key_of(publics.get(member["name"])), zone=_zone_line(zone))
        for member, zone in zip(members, zones, strict=True)
    )
    texts = {}
    for file, member in files.items():
        texts[file] = (_HEAD + _FOUNDER).format(
            **member,
            what="of",
            file=file.name,
            cluster=name,
            durability=durability,
            engine=f'engine = "{engine}"\n' if engine else "",
            metrics=_NO_METRICS,
            zone="",
            key=key_line(member["name"]) if keys else "",
            secret="shared by all nodes" if keys else _SECRET_TO_BE,
            admin=f'admin_key = "{keys.admin}"  # {ADMIN_FILE} can issue other access keys\n'
            if keys
            else "",
            first_site=_first_site_line(layout.first_site if layout else site or DEFAULT_SITE),
            n=n,
            partitions=f"partitions = {layout.partitions}\n" if layout else "",
            members=listed,
        )
    settings = _save(shell, texts, keys.new_files if keys else [])
    if layout:
        _print_restore_step(shell, files)
    else:
        width = SCATTER_WIDTH if limits_width and len(hosts) > SCATTER_WIDTH + 1 else 0
        warnings = layout_warnings(settings.members, n)
        _print_result(shell, directory, files, keys is not None, width, warnings)
    _warn_of_ports(shell, members)


def _files_of(
    directory: Path, members: list[MemberAddresses], layout: BackupLayout | None
) -> dict[Path, MemberAddresses]:
    """Return the member for each file to write. A backup's layout determines their names."""
    if layout:
        members = [x | {"name": name} for x, name in zip(members, layout.names, strict=True)]
    elif len(members) == 1:
        return {directory / "dynamo.toml": members[0]}
    return {directory / f"{member['name']}.toml": member for member in members}


def _members(
    hosts: list[str], number: int, client_port: int, peer_port: int
) -> list[MemberAddresses]:
    """Number nodes from `number`, assigning consecutive ports on each host."""
    ranks = _ranks(hosts)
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


def _ranks(hosts: list[str]) -> list[int]:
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
    durability: str,
    client_port: int | None,
    peer_port: int | None,
    zone: str,
    site: str | None = None,
    engine: str | None = None,
) -> None:
    """Write configuration files for nodes that join the ring configured in `join`."""
    from dynamo.server.config import load

    known = load(join, {}, make=False)
    stored = read_stored(known)
    known = replace(known, config=stored.config)
    directory = directory or join.parent
    names, clients, peers = _taken(known, {join.parent, directory}, hosts)
    number = 1 + max((int(x[1:]) for x in names if re.fullmatch(r"n[0-9]{1,6}", x)), default=0)
    client_port = client_port or max(clients, default=_first_port(known, "client_port") - 1) + 1
    peer_port = peer_port or max(peers, default=_first_port(known, "peer_port") - 1) + 1
    engine = engine or (known.engine if known.engine != AUTO else None)
    members = _members(hosts, number, client_port, peer_port)
    files = {directory / f"{member['name']}.toml": member for member in members}
    _refuse_existing(list(files), force)
    joiners = [*_joiners_beside(join, known)]
    others = [*(str(x.peer) for x in joiners), *(member["peer"] for member in members)]
    neighbours = [
        *{x.name: x for x in (*known.members, *(x.me for x in (*joiners, known)))}.values()
    ]
    zones = {x["name"]: zone or joining_zone(_host(x["peer"]), neighbours) for x in members}
    make_directory(directory, 0o777)
    key_files = join_keys(directory, [member["name"] for member in members]) if known.key else []
    texts = {}
    for file, member in files.items():
        texts[file] = (_HEAD + _JOINER).format(
            **member,
            what="joining",
            file=file.name,
            cluster=known.cluster.name,
            durability=durability,
            engine=f'engine = "{engine}"\n' if engine else "",
            metrics=_metrics_line(known, join, member),
            zone=f"zone = {json.dumps(zones[member['name']])}  # {_ZONE_COMMENT}\n"
            + (f"# Its site is set when it joins: --site {site}\n" if site else ""),
            key=key_line(member["name"]) if known.key else "",
            **_of_ring(known, join, directory, [x for x in others if x != member["peer"]]),
        )
    _save(shell, texts, key_files)
    is_local = is_loopback(known.me.host)
    if is_local and known.members and known.key is None and not known.data_dir.exists():
        load(join, {})  # creates the secret, so that all nodes can start in any order
    url = _other_ring_url([known.me, *known.members, *(x.me for x in joiners)])
    changes = [suggest.command("cluster join", x["name"], site=site, url=url) for x in members]
    if site not in (None, known.config.first_site) and f"f/{site}".encode() not in stored.rows:
        changes.append(suggest.command("cluster replicas", f"{site}={known.config.n}", url=url))
    _print_joiners(shell, files, known.key is not None, changes, url)
    if site not in (None, known.config.first_site) and not is_local:
        shell.notify(
            "\nThen run `dynamo doctor`, and replace [[members]] in the first site's files as it "
            "shows. Otherwise, that site may start as an empty ring after losing its machines."
        )
    _warn_of_ports(shell, members)


def _other_ring_url(nodes: list[Member]) -> str | None:
    """Return the URL of these nodes if DYNAMO_URL names none of them, as for a staging ring."""
    addresses = dict.fromkeys(f"{x.host}:{x.client_port}" for x in nodes)
    named = os.environ.get("DYNAMO_URL", "").removeprefix("dynamo://")
    if not named or not addresses.keys().isdisjoint(re.split("[,/?]", named)):
        return None
    return f"dynamo://{','.join(addresses)}"


def _first_port(known: Settings, kind: str) -> int:
    """The lowest client or peer port on an existing node's host, where a new host starts too."""
    return min(int(getattr(x, kind)) for x in (known.me, *known.members) if x.host == known.me.host)


def _metrics_line(known: Settings, join: Path, member: MemberAddresses) -> str:
    """Give a joining node a metrics port at the same distance from its client port."""
    if known.metrics is None:
        return _NO_METRICS
    host, _, client_port = member["client"].rpartition(":")
    port = known.metrics.port - known.me.client_port + int(client_port)
    host = host if known.metrics.host == known.me.host else known.metrics.host
    is_open = tomllib.loads(read_text(join))["node"].get("open_metrics")
    return "open_metrics = true\n" * bool(is_open) + f'metrics = "{host}:{port}"'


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
    from dynamo.server.config import ConfigError, load

    for file in sorted(join.parent.glob("*.toml")):
        with suppress(ConfigError):
            other = load(file, {}, make=False)
            if other.cluster == known.cluster and not other.members:
                yield other


def _of_ring(known: Settings, join: Path, directory: Path, others: list[str]) -> dict[str, Any]:
    """Return the settings that a joining node inherits from an existing node."""
    raw = tomllib.loads(read_text(join))
    secret = join.parent / raw.get("cluster", {}).get("secret_file", "cluster.secret")
    pairs = [f"{key} = {value}" for key, value in raw.get("tuning", {}).items()]
    peers = list(dict.fromkeys([str(known.peer), *known.seeds, *others]))
    rank = dict(zip(peers, _ranks([*map(_host, peers)]), strict=True))
    return {
        "secret": json.dumps(os.path.relpath(secret, directory)),
        "seeds": json.dumps(sorted(peers, key=rank.__getitem__)[:SEEDS]),  # on different hosts
        "first_site": _first_site_line(known.config.first_site),
        "n": known.config.n,
        "r": known.config.r,
        "w": known.config.w,
        "partitions": known.config.partitions,
        "tuning": "\n".join(["", "[tuning]", *pairs, ""]) if pairs else "",
    }


def _print_joiners(
    shell: Shell,
    files: dict[Path, MemberAddresses],
    keys: bool,
    changes: list[str],
    url: str | None,
) -> None:
    commands = [suggest.command("keys admit", f.with_suffix(".key"), url=url) for f in files]
    commands = [*(commands if keys else []), *_starts(files)]
    commands += [*changes, *(suggest.command(f"cluster {x}", url=url) for x in ("plan", "commit"))]
    if shell.json:
        shell.emit({"files": [str(file) for file in files], "next": commands})
        return
    shell.print(f"Wrote {join_words(str(file) for file in files)}.")
    _print_steps(shell, "Next, with the ring running:", files, commands)


# --- both -----------------------------------------------------------------------------------------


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


def _print_result(
    shell: Shell,
    directory: Path,
    files: dict[Path, MemberAddresses],
    keys: bool,
    scatter_width: int,
    warnings: list[str],
) -> None:
    clients = [member["client"] for member in files.values()]
    commands = [*_starts(files)]
    if keys:
        commands.append(f"export DYNAMO_KEY={shell_word(str(directory / ADMIN_FILE))}")
    # Without a URL commands ask the first node alone, and look for others once it is down.
    url = f"dynamo://{','.join(clients)}"
    if clients != [f"{HOST}:{DEFAULT_PORT}"] or "DYNAMO_URL" in os.environ:
        commands.append(f"export DYNAMO_URL={shell_word(url)}")
    commands.append("dynamo health --wait 30s")
    if scatter_width:
        commands.append(f"dynamo cluster scatter-width {scatter_width}")
        commands.append("dynamo cluster commit --yes --wait")
    commands += ["dynamo put greeting hello", "dynamo explain greeting"]
    if shell.json:
        result = {"files": [str(file) for file in files], "url": url, "next": commands}
        shell.emit(result | ({"warnings": warnings} if warnings else {}))
        return
    shell.print(f"Wrote {join_words(str(file) for file in files)}.")
    if keys:
        shell.print(f"{directory / ADMIN_FILE} grants full access to the ring: keep it private.")
    _print_steps(shell, "Next:", files, commands)
    for warning in warnings:
        shell.notify(f"\nWarning: {warning}")


def _print_restore_step(shell: Shell, files: dict[Path, MemberAddresses]) -> None:
    """Print no command that starts a node, which would create an empty ring before the restore."""
    from dynamo.backups.restore_job import COPY_PROCEDURE

    url = f"dynamo://{','.join(member['client'] for member in files.values())}"
    runbook = f"dynamo docs {COPY_PROCEDURE}"
    if shell.json:
        shell.emit({"files": [str(file) for file in files], "url": url, "next": [runbook]})
        return
    shell.print(f"Wrote {join_words(str(file) for file in files)}.")
    shell.print(f"The new ring's URL is {url}")
    shell.print(f"\nNext, restore every node before you start any of them:\n  {runbook}")


def _starts(files: dict[Path, MemberAddresses]) -> Iterator[str]:
    """Yield the commands that start each node: by hand here, or under systemd on its host."""
    for file, member in files.items():
        if host := _remote_host(member):
            yield from _start_on_host(file, host)
        else:
            start = suggest.command("node start", c=None if str(file) == "dynamo.toml" else file)
            yield f"{start} 2> {shell_word(str(file.with_suffix('.log')))} &"


def _remote_host(member: MemberAddresses) -> str | None:
    host = member["client"].rpartition(":")[0]
    return None if host.startswith("127.") or host == "localhost" else host


def _start_on_host(file: Path, host: str) -> Iterator[str]:
    """Yield the commands of the three-host guide, which copy a node's files and enable its unit."""
    settings = tomllib.loads(read_text(file))
    secret = Path(settings["cluster"]["secret_file"])
    needed = (file.name, settings["node"].get("key_file"), secret)
    paths = [os.path.normpath(file.parent / name) for name in needed if name]
    # scp would take a relative path with a colon for a host, or with a leading dash for an option.
    paths = [os.path.join(".", x) if ":" in x or x.startswith("-") else x for x in paths]
    login = f"root@{host}"
    yield shlex.join(["scp", "-p", *paths, f"{login}:{SERVICE_DIRECTORY}"])
    steps = [f"chown -R dynamo: {SERVICE_DIRECTORY}", f"systemctl enable --now dynamo@{file.stem}"]
    if secret.parent != Path():  # on the host, it is next to the configuration file
        edit = r's|^(secret_file = ")[^"]*/|\1|'
        steps.insert(0, shlex.join(["sed", "-Ei", edit, f"{SERVICE_DIRECTORY}/{file.name}"]))
    yield shlex.join(["ssh", login, " && ".join(steps)])


def _print_steps(
    shell: Shell, heading: str, files: dict[Path, MemberAddresses], commands: list[str]
) -> None:
    if any(map(_remote_host, files.values())):
        shell.print(
            "\nFirst install dynamo and its systemd unit on each host: dynamo docs three-hosts\n"
            "To run the nodes in containers instead: dynamo docs containers"
        )
    shell.print(f"\n{heading}")
    for line in commands:
        shell.print(f"  {line}")


def _warn_of_ports(shell: Shell, members: list[MemberAddresses]) -> None:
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
