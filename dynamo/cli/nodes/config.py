"""`dynamo config`: create, validate and show node configuration files."""

from __future__ import annotations

import os
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any, NamedTuple

import click

from dynamo.cli.common import exits, show
from dynamo.cli.common.shared import NO_RING, Shell, command, error_json, group
from dynamo.cli.nodes.node import CONFIG
from dynamo.client.formatting import join_words, plural
from dynamo.core.base.credentials import looks_like_a_secret

if TYPE_CHECKING:
    from dynamo.server.config import Settings

MADE_MAX = 100
LOOPBACK = "127.0.0.1"


@group(
    examples="""
    dynamo config init                 one node: ./dynamo.toml
    dynamo config init ring --nodes 3  a ring: ring/n1.toml, ring/n2.toml, ring/n3.toml
    dynamo config show -c ring/n1.toml
    dynamo config check ring/*.toml
    """
)
def config() -> None:
    """Create, check and show node configuration files."""


# --- show -----------------------------------------------------------------------------------------


class Setting(NamedTuple):
    name: str
    value: Any
    source: str


@command(
    examples="""
    dynamo config show
    dynamo config show -c ring/n1.toml --json
    """,
    common_help=NO_RING,
)
@CONFIG
def show_(shell: Shell, config: Path) -> None:
    """Show a node's settings and their sources.

    Each setting comes from its default, the configuration file or the environment. The cluster
    secret is never shown.
    """
    from dynamo.server.config import load

    settings = load(config, os.environ, make=False, insecure=True)
    effective = list(_settings(config, settings))
    members = [
        {"name": member.name, "client": f"{member.host}:{member.client_port}"}
        | {"peer": f"{member.host}:{member.peer_port}", "zone": member.zone}
        | {"weight": member.weight}
        for member in settings.members
    ]
    if shell.json:
        values = {item.name: {"value": item.value, "source": item.source} for item in effective}
        shell.emit({"file": str(config), "settings": values, "members": members})
        return
    rows = [
        (item.name, _shown(item), show.text((item.source, _SOURCE_STYLES[item.source.split()[0]])))
        for item in effective
    ]
    shell.print(show.table(("SETTING", "VALUE", "FROM"), rows))
    shell.print()
    if not members:
        shell.print("No members listed: this node joins a ring through its seeds.")
        return
    columns = ("MEMBER", "CLIENT", "PEER", "ZONE", ">WEIGHT")
    shell.print(
        show.table(columns, ([str(item) or "–" for item in entry.values()] for entry in members))
    )


_SOURCE_STYLES = {"default": "dim", "file": "green", "environment": "yellow"}


def _settings(path: Path, settings: Settings) -> Iterator[Setting]:
    """Yield each setting of a validated file with its source."""
    from dynamo.server.config import ClusterSection, NodeSection, TuningSection, read_file

    raw = read_file(path, os.environ)
    kinds: dict[str, Any] = {"node": NodeSection, "cluster": ClusterSection}
    kinds["tuning"] = TuningSection
    for section, kind in kinds.items():
        defaults = kind()
        for field in kind.__struct_fields__:
            value = getattr(defaults, field)
            source = "default"
            if field in raw.get(section, {}):
                value, source = raw[section][field], "file" if path.exists() else "default"
            variable = f"DYNAMO_{section.upper()}_{field.upper()}"
            if variable in os.environ:
                value, source = _typed(os.environ[variable], value), f"environment {variable}"
            if (section, field) == ("node", "data_dir"):
                value = str(settings.data_dir)
            elif field == "secret_file" and not settings.cluster.secret:
                value = "(not shown)" if looks_like_a_secret(value) else value
            yield Setting(f"{section}.{field}", value, source)


def _typed(text: str, like: Any) -> Any:
    if isinstance(like, bool):
        return text == "true"
    if isinstance(like, list):
        return [part.strip() for part in text.split(",") if part.strip()]
    return int(text) if isinstance(like, int) else text


def _shown(item: Setting) -> str:
    if item.name in ("cluster.r", "cluster.w") and item.value == 0:
        return "0 (a quorum)"
    if isinstance(item.value, bool):
        return "true" if item.value else "false"
    if isinstance(item.value, int):
        return f"{item.value:,}"
    if isinstance(item.value, list):
        return ", ".join(item.value) or "–"
    return str(item.value) or "–"


# --- check ----------------------------------------------------------------------------------------


@command(
    examples="""
    dynamo config check
    dynamo config check ring/*.toml    also check that the files agree
    """,
    common_help=NO_RING,
)
@click.argument("files", nargs=-1, type=click.Path(path_type=Path), metavar="[FILE]...")
@click.option(
    "-c",
    "--config",
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="Configuration file to check, in addition to any FILE arguments.",
)
def check(shell: Shell, files: tuple[Path, ...], config: Path | None) -> int:
    """Validate configuration files without starting a node.

    Runs the startup checks and writes nothing. Several files are also compared: nodes of one ring
    must agree on the members, cluster name, secret, n, r, w, partitions and first site. If a node
    has a data directory, this Python must be able to open it, and its file must match the values
    stored there. The setting n stays that of the ring's creation, even after
    `dynamo cluster replicas`.

    Also warns if a node's settings need more memory than this machine or container has.

    FILE defaults to dynamo.toml. Exits with 2 if a file is invalid or the files disagree.
    """
    from dynamo.operations.configfiles.stored_settings import check_startable
    from dynamo.server.config import ConfigError, load
    from dynamo.server.startup.memory_check import memory_problem

    chosen = [*files, *([config] if config else [])] or [Path("dynamo.toml")]
    good: dict[Path, Settings] = {}
    bad: dict[Path, Exception] = {}
    for path in chosen:
        try:
            settings = load(path, os.environ, make=False)
            check_startable(settings)
            good[path] = settings
        except ConfigError as error:
            bad[path] = error
    differences = list(_differences(good))
    differences += [
        f"{_source(path)}: {text}" for path in good for text in _stored_differences(good[path])
    ]
    warnings = [f"{_source(path)}: {text}" for path in good if (text := memory_problem(good[path]))]
    if shell.json:
        results: list[dict[str, Any]] = [
            {"file": str(path), "ok": path in good}
            | ({"node": good[path].name} if path in good else error_json(bad[path]))
            for path in chosen
        ]
        shell.emit({"files": results, "differences": differences, "warnings": warnings})
    else:
        for path in chosen:
            _print_checked(shell, path, good.get(path), bad.get(path))
        for difference in differences:
            shell.print(show.text(("differs", "bold red"), f"  {difference}"))
        for warning in warnings:
            shell.print(show.text(("warning", "bold yellow"), f"  {warning}"))
    return exits.USAGE if bad or differences else exits.OK


def _source(path: Path) -> str:
    """Name the source of a node's settings."""
    from dynamo.server.config import is_fileless

    return "environment" if is_fileless(path, os.environ) else str(path)


def _print_checked(
    shell: Shell, path: Path, settings: Settings | None, error: Exception | None
) -> None:
    if settings is None:
        shell.print(show.text(("error", "bold red"), f"  {_source(path)}: {error}"))
        return
    node = f"{settings.name}, one of {plural(len(settings.members), 'member')}"
    if len(settings.members) == 1:
        node = f"{settings.name}, the only member"
    secret = "" if settings.cluster.secret else "; the secret is generated on first start"
    if not settings.members:
        node = f"{settings.name}, with seeds {join_words(settings.seeds)}, a joining node"
        if settings.name in settings.founders:
            node = f"{settings.name}, one of {plural(len(settings.founders), 'founder')}"
        secret = "" if settings.cluster.secret else "; it cannot start without the ring's secret"
    shell.print(
        show.text(
            ("ok", "bold green"),
            f"     {_source(path)}: {node} of {settings.cluster.name}; {settings.durability} in "
            f"{settings.data_dir}; clients at {settings.client}{secret}",
        )
    )


def _stored_differences(settings: Settings) -> list[str]:
    """Describe the settings that differ from those in the node's data directory."""
    from dynamo.core.cluster import fixed_settings
    from dynamo.operations.configfiles.stored_settings import read_stored

    label, stored, _ = read_stored(settings)
    if label != settings.label:
        return [
            f"{settings.data_dir} belongs to {label!r}, not to {settings.label!r}: the cluster "
            "name, secret file and partitions cannot be changed"
        ]
    return fixed_settings.mismatches(settings.config, stored)


def _differences(good: dict[Path, Settings]) -> Iterator[str]:
    """Describe the differences that prevent these nodes from forming one ring."""
    if len(good) < 2:
        return
    (first, one), *others = good.items()
    names: dict[str, Path] = {one.name: first}
    places: dict[Path, Path] = {one.data_dir: first}
    for path, other in others:
        for what, here, there in (
            # A node that joins lists none.
            ("members", sorted(one.members or other.members), sorted(other.members or one.members)),
            ("founders", one.founders or other.founders, other.founders or one.founders),
            ("cluster name", one.cluster.name, other.cluster.name),
            ("n", one.config.n, other.config.n),
            ("r", one.config.r, other.config.r),
            ("w", one.config.w, other.config.w),
            ("partitions", one.config.partitions, other.config.partitions),
            ("first site", one.config.first_site, other.config.first_site),
            ("secret", one.cluster.secret, other.cluster.secret),
        ):
            if here != there:
                yield f"{path} and {first} disagree on {what}, which must match across a ring"
        if other.name in names:
            yield f"{path} and {names[other.name]} both configure node {other.name}"
        if other.data_dir in places:
            yield f"{path} and {places[other.data_dir]} share the directory {other.data_dir}"
        names[other.name], places[other.data_dir] = path, path


# --- init -----------------------------------------------------------------------------------------


@command(
    examples="""
    dynamo config init                 one node: ./dynamo.toml
    dynamo config init ring --nodes 3  ring/n1.toml, ring/n2.toml, ring/n3.toml
    dynamo config init --nodes 5 --name shop --client-port 8001 --peer-port 8101
    dynamo config init ring --hosts 10.0.0.1,10.0.0.2,10.0.0.3   three machines
    dynamo config init ring --hosts db1,db2,db3 --nodes-per-host 4   three large machines
    dynamo config init --join ring/n1.toml   one more node: ring/n4.toml
    dynamo config init --join ring/n1.toml --nodes 3 --site us   three nodes for the site us
    dynamo config init --join ring/n1.toml --members n3 --hosts 10.0.0.4   rebuild n3 there
    dynamo config init staging --from-backup saved   a separate ring for restoring a backup
    """,
    common_help=NO_RING,
)
@click.argument("directory", type=click.Path(path_type=Path), required=False, metavar="[DIR]")
@click.option(
    "--join",
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="Configure new nodes for the ring of this existing configuration file. DIR defaults to "
    "the directory of FILE.",
)
@click.option(
    "--members",
    metavar="NODE,NODE",
    help="With --join, write the files of these existing members again, to rebuild or move them. "
    "They keep their access keys and settings, and get seeds instead of [[members]].",
)
@click.option(
    "--from-backup",
    type=click.Path(path_type=Path),
    metavar="BACKUP",
    help="Configure a separate ring into which this backup can be restored. It gets the backup's "
    "node names and settings, but a new secret, access keys, directories and addresses.",
)
@click.option(
    "--nodes",
    type=click.IntRange(1, MADE_MAX),
    help="Number of nodes. Default: 1, or one per host.",
)
@click.option(
    "--hosts",
    metavar="HOST,HOST",
    help="Host name or IPv4 address of each node. Default: 127.0.0.1.",
)
@click.option(
    "--nodes-per-host",
    type=click.IntRange(1, MADE_MAX),
    help="Number of nodes on each of the --hosts. A node uses about one core. Default: 1.",
)
@click.option(
    "--secure/--no-auth",
    "auth",
    default=None,
    help="Generate access keys for authentication and encryption, or let every account on this "
    "machine use a ring on loopback. Default: --secure, unless the ring exists without keys.",
)
@click.option("--name", default="dynamo", show_default=True, help="Name of the ring.")
@click.option(
    "--durability",
    type=click.Choice(["fsync", "interval", "memory"]),
    help="When writes reach the disk: before they are acknowledged (fsync), within a second "
    "(interval), or never (memory). Default: fsync.",
)
@click.option(
    "--engine",
    type=click.Choice(["rocksdb", "sqlite"]),
    help="Storage engine. Default: RocksDB if it is installed when a node first starts, or else "
    "SQLite.",
)
@click.option(
    "--zone",
    default="",
    help="Zone of the nodes; requires --join. Replicas are spread across zones where possible.",
)
@click.option(
    "--site",
    metavar="SITE",
    help="Name of a new ring's first site. With --join, the site that the printed next steps add "
    "the nodes to.",
)
@click.option(
    "--client-port",
    type=click.IntRange(1, 65_435),
    help="First client port. Default: 7001, or the ring's next port with --join.",
)
@click.option(
    "--peer-port",
    type=click.IntRange(1, 65_435),
    help="First peer port. Default: 7101, or the ring's next port with --join.",
)
@click.option("--force", is_flag=True, help="Overwrite existing files.")
@click.option("--yes", is_flag=True, help="Skip the confirmation prompt.")
def init(
    shell: Shell,
    directory: Path | None,
    join: Path | None,
    from_backup: Path | None,
    zone: str,
    force: bool,
    auth: bool | None,
    hosts: str | None,
    nodes: int | None,
    nodes_per_host: int | None,
    yes: bool = False,
    members: str | None = None,
    **wanted: Any,
) -> None:
    """Create configuration files for a new ring or for joining nodes.

    The files are written to DIR, by default the working directory. A single node gets dynamo.toml,
    which `dynamo node start` reads by default. Data directories are placed next to the files. The
    command starts no nodes and overwrites nothing without --force.

    A new ring also gets a secret, access keys, and a permit for each node, with which the node
    creates the ring at its first start. Rewriting the files of a ring that may have started issues
    no permits, and does not change its members.

    With --join or --from-backup, a node takes the existing settings, with its own directory and
    addresses. The output names those that it does not take, such as faults or a weaker durability.
    With --members, each previous file is kept under another name.

    If a new ring has several hosts and any of them has several nodes, each host becomes a zone, so
    that the replicas of a key are on different hosts. A joining node gets the zone of the other
    nodes on its host. A new host becomes a zone only if the ring's hosts are zones.
    """
    from dynamo.cli.nodes.config_init import write, write_copy, write_joiners, write_members
    from dynamo.core.base.config import check_site_name

    if wanted["site"] is not None:
        try:
            check_site_name(wanted["site"])
        except ValueError as error:
            raise click.BadParameter(str(error), param_hint="--site") from None
    places = _hosts(hosts, nodes, nodes_per_host)
    if from_backup is not None and (join or nodes or wanted["site"]):
        raise click.UsageError("--from-backup cannot be used with --join, --nodes or --site")
    _check_auth(auth, places, join)
    if join is not None:
        del wanted["name"]
        if members is None:
            write_joiners(shell, directory, join, force, places, zone=zone, **wanted)
        elif directory or nodes or wanted.pop("site"):
            raise click.UsageError("--members cannot be used with DIR, --nodes or --site")
        else:
            write_members(shell, join, members, places if hosts else [], zone=zone, **wanted)
    elif members is not None:
        raise click.UsageError("--members requires --join")
    elif zone:
        raise click.UsageError(
            '--zone requires --join. For initial members, add zone = "a" to their '
            "[[members]] entries in every configuration file before the first start"
        )
    elif from_backup is not None:
        del wanted["site"]
        wanted["hosts"] = places if hosts else []
        write_copy(shell, directory or Path("."), from_backup, force=force, auth=auth, **wanted)
    else:
        wanted["limits_width"] = (nodes_per_host or 1) > 1
        write(shell, directory or Path("."), force, places, auth, **wanted)


def _check_auth(auth: bool | None, hosts: list[str], join: Path | None) -> None:
    from dynamo.operations.configfiles.addresses import is_local_host

    if auth is not None and join is not None:
        raise click.UsageError(
            f"{'--secure' if auth else '--no-auth'} cannot be used with --join: a joining node "
            "inherits the ring's security settings"
        )
    if auth is False and (remote := [host for host in hosts if not is_local_host(host)]):
        raise click.UsageError(
            f"--no-auth requires loopback addresses, but other machines can reach {remote[0]}"
        )


def _hosts(hosts: str | None, nodes: int | None, per_host: int | None) -> list[str]:
    """The host of each node; this machine's own where none is named."""
    from dynamo.core.cluster.hosts import host_zone

    if per_host and (hosts is None or nodes):
        raise click.UsageError("--nodes-per-host requires --hosts, and cannot be used with --nodes")
    if hosts is None:
        return [LOOPBACK] * (nodes or 1)
    named = [host.strip() for host in hosts.split(",")]
    if per_host:
        if len({*map(host_zone, named)}) < len(named):
            raise click.UsageError("with --nodes-per-host, list each host only once")
        return [host for host in named for _ in range(per_host)]
    if nodes not in (None, len(named)):
        raise click.UsageError(
            f"--nodes {nodes} does not match the {len(named)} hosts: omit --nodes"
        )
    return named


show_.name = "show"
for verb in (init, check, show_):
    config.add_command(verb)
