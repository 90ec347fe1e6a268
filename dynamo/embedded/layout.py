"""Validates the options of `dynamo.local` and stores the ring's layout.

`ring.json` records the node count, replication factor and partition count, so that the ring cannot
be reopened with values that would misplace its keys. It also records each node's name, zone and
ports, and whether it is an initial member. Ports are reused because nodes store their peers'
addresses; if one is taken, new ports are chosen. Sites and authentication are recorded only if
they are used.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import fields
from pathlib import Path
from typing import Any, NamedTuple
from urllib.parse import quote

from dynamo.client.errors import ConfigurationError
from dynamo.core.base.config import SITES_MAX, Config, check_site_name
from dynamo.embedded.pidfile import namespace
from dynamo.osutil.fsync import update_synced
from dynamo.server.config import unknown_name_error
from dynamo.storage import DURABILITIES, ENGINES
from dynamo.storage.engines import AUTO, engine_of

# The settings in which `local` differs from a node's defaults. Options override them.
LOCAL = {
    "partitions": 64,
    # Probes and gossip account for most of the CPU time of an idle ring.
    "probe_ms": 400,
    "gossip_ms": 400,
    "probe_timeout_ms": 400,
    "suspicion_ms": 1_500,
    "exchange_ms": 1_000,
    # A hint or repair that is lost in transit is sent again after this long.
    "background_timeout_ms": 2_000,
}
IN_CLUSTER = ("n", "r", "w", "partitions", "first_site")
AUTH = "auth"  # in the options of an open ring only if it is true
IN_NODE = ("engine", "interval_ms", "cache_bytes", "requests_per_s", "log", "log_level")
CORE_DEFAULTS = {item.name: item.default for item in fields(Config)}
NODES_MAX = 100
HOST = "127.0.0.1"
CLUSTER = "local"


class InUse(ConfigurationError):
    """The ring at this path is already running with other settings, or in another container."""


class NodeEntry(NamedTuple):
    """A node's entry in `ring.json`. A port of 0 is not assigned yet."""

    name: str
    zone: str = ""
    founder: bool = True
    client_port: int = 0
    peer_port: int = 0
    site: str = ""  # the site that the node has joined or is to join, if it was named

    def to_json(self) -> Sequence[object]:
        return self if self.site else self[:-1]


NODES = 3  # default size of a new ring


def check(nodes: object, durability: object, options: dict[str, Any]) -> None:
    """Raise ConfigurationError if the options are invalid."""
    if type(nodes) is not int or not 1 <= nodes <= NODES_MAX:
        is_path = isinstance(nodes, str | Path) and not str(nodes).isdecimal()
        hint = f"To keep the data in a directory, pass path={str(nodes)!r}" if is_path else None
        raise ConfigurationError(f"nodes must be 1 to {NODES_MAX}, not {nodes!r}", hint=hint)
    if durability not in DURABILITIES:
        raise ConfigurationError(
            f"durability must be one of {', '.join(DURABILITIES)}, not {durability!r}"
        )
    if (engine := options.get("engine", ENGINES[0])) not in ENGINES:
        raise ConfigurationError(f"engine must be one of {', '.join(ENGINES)}, not {engine!r}")
    for name in options:
        if name not in (known := [*CORE_DEFAULTS, *IN_NODE, AUTH]):
            raise ConfigurationError(unknown_name_error("option", name, known))
    if type(options.get(AUTH, False)) is not bool:
        raise ConfigurationError(f"auth must be True or False, not {options[AUTH]!r:.40}")
    try:
        config = Config(**{k: v for k, v in with_defaults(options).items() if k in CORE_DEFAULTS})
    except ValueError as error:
        raise ConfigurationError(str(error)) from None
    for level in ("r", "w"):
        if getattr(config, level) > nodes:
            raise ConfigurationError(
                f"{level}={getattr(config, level)} can never be met by {nodes} nodes"
            )


def check_sites(sites: object, nodes: int | None, options: dict[str, Any]) -> dict[str, int]:
    """Return the node count of each site. Raises ConfigurationError."""
    if not isinstance(sites, Mapping) or not 1 <= len(sites) <= SITES_MAX:
        raise ConfigurationError(
            f'sites must map 1 to {SITES_MAX} names to node counts, such as {{"eu": 3, "us": 3}}, '
            f"not {sites!r:.100}"
        )
    for site, count in sites.items():
        try:
            check_site_name(site)
            check(count, "memory", options)
        except (ValueError, ConfigurationError) as error:
            raise ConfigurationError(f"site {site!r:.50}: {error}") from None
    if nodes not in (None, sum(sites.values())) or "first_site" in options:
        raise ConfigurationError("sites determines nodes and first_site: omit them")
    return dict(sites)


def with_defaults(options: dict[str, Any]) -> dict[str, Any]:
    defaults = dict(LOCAL)
    if type(suspicion_ms := options.get("suspicion_ms")) is int:
        # Lower the defaults, so that setting only a short `suspicion_ms` still works.
        defaults["probe_timeout_ms"] = max(1, min(LOCAL["probe_timeout_ms"], suspicion_ms // 2))
        if suspicion_ms < LOCAL["suspicion_ms"]:
            defaults["probe_ms"] //= 2
    return defaults | options


def sections(durability: str, options: dict[str, Any]) -> dict[str, dict[str, Any]]:
    """Return the configuration sections that all nodes share."""
    tuning = {name: options[name] for name in CORE_DEFAULTS if name in options}
    return {
        "node": {
            "durability": durability,
            "faults": True,
            **({"key_file": "../nodes.key"} if options.get(AUTH) else {}),
            **{name: options[name] for name in IN_NODE if name in options},
        },
        "cluster": {
            "name": CLUSTER,
            "secret_file": "../cluster.secret",
            **{name: tuning.pop(name) for name in IN_CLUSTER if name in tuning},
        },
        "tuning": tuning,
    }


def resolve_path(path: str | Path) -> Path:
    """Resolve `path`, expanding `~` unless a ring exists at the literal path.

    Release 0.1.0 did not expand it, and its rings must still open.
    """
    literal = Path(path).resolve()
    if (literal / "ring.json").exists():
        return literal
    try:
        return Path(path).expanduser().resolve()
    except RuntimeError as error:
        raise ConfigurationError(f"path {str(path)!r}: {error}") from None


def initial_members(
    nodes: int, zones: Sequence[str], sites: Mapping[str, int] | None = None
) -> list[NodeEntry]:
    """The nodes of a new ring. Those of the first site create it."""
    entries: list[NodeEntry] = []
    for number, (site, count) in enumerate((sites or {"": nodes}).items()):
        for at in range(count):
            zone = zones[at % len(zones)] if zones else ""
            entries.append(NodeEntry(f"n{len(entries) + 1}", zone, number == 0, site=site))
    return entries


def adopt_first_site(options: dict[str, Any], existing: Mapping[str, Any]) -> None:
    """Set the first site in `options` to that of an existing ring, even if it was removed."""
    options.pop("first_site", None)
    if "first_site" in existing:
        options["first_site"] = existing["first_site"]


def read_saved(path: Path) -> dict[str, Any] | None:
    """Return the contents of `ring.json`, or None if it is missing. Raises ConfigurationError."""
    file = path / "ring.json"
    try:
        saved = dict(json.loads(file.read_bytes()))
        if saved.keys() >= {"nodes", "n", "partitions"}:
            return saved
    except FileNotFoundError:
        return None
    except ValueError, TypeError:
        pass
    raise ConfigurationError(
        f"{file} is corrupt",
        hint="Restore it from a backup. Or delete it, and open the ring with the arguments that "
        "created it, including the number of nodes",
    )


def check_site_sizes(path: Path, sites: Mapping[str, list[str]], wanted: Mapping[str, int]) -> None:
    """Raise ConfigurationError unless the ring's sites have the wanted numbers of nodes."""
    actual = {site: len(names) for site, names in sites.items()}
    if actual != wanted:
        raise ConfigurationError(
            f"{path} holds a ring with sites={actual}, not sites={wanted}: use the same sites, "
            "omit them, or use another path"
        )


def load_layout(
    path: Path, new: list[NodeEntry], options: dict[str, Any], has_fixed_size: bool
) -> list[NodeEntry]:
    """Return the nodes of the ring at `path`, or `new` if there is none.

    Raises ConfigurationError if the layout differs. The node count matters only if
    `has_fixed_size`. `options` gets the ring's first site.
    """
    if (saved := read_saved(path)) is None:
        return new
    entries = [NodeEntry(*entry) for entry in saved.pop("places", ())] or new
    adopt_first_site(options, saved)
    saved.pop(AUTH, None)
    shape = _dimensions(len(new) if has_fixed_size else saved["nodes"], options)
    if saved != shape:
        raise ConfigurationError(
            f"{path} holds a ring with {_settings_text(saved)}, not {_settings_text(shape)}: use "
            "the same settings or another path. To resize a ring, open it and call `add_node` and "
            "`change`. To change its replication factor, call `set_replicas`"
        )
    return entries


def check_network(path: Path, running: Mapping[str, Any]) -> None:
    """Raise InUse if the ring running at `path` has another loopback interface."""
    if running["network"] != namespace("net"):
        raise InUse(
            f"{path} is in use in another container, whose ports cannot be reached from here: run "
            "a node that both can reach (`dynamo config init`), and connect to that"
        )


def check_running(path: Path, running: Mapping[str, Any], wanted: Mapping[str, Any]) -> None:
    """Raise InUse if the ring running at `path` is unreachable or has other settings."""
    check_network(path, running)
    actual = {
        "nodes": len(running["nodes"]),
        "durability": running["durability"],
        AUTH: False,
        **running["options"],
    }
    ignored = ["log", "log_level"]
    actual["engine"] = engine_of(path / running["nodes"][0] / "data")
    if wanted.get("engine", AUTO) == AUTO or actual["engine"] is None:
        ignored.append("engine")
    names = [name for name in {**wanted, **actual} if name not in ignored]
    mine, theirs = ({x: y.get(x, CORE_DEFAULTS.get(x)) for x in names} for y in (wanted, actual))
    other = [name for name in names if mine[name] != theirs[name]]
    if other:
        entries = [NodeEntry(*entry) for entry in running["places"]]
        ports = {entry.name: entry.client_port for entry in entries}
        seeds = ",".join(f"{HOST}:{ports[name]}" for name in running["nodes"])
        seeds += f"?key={quote(str(path / 'admin.key'))}" if actual.get(AUTH) else ""
        raise InUse(
            f"{path} is in use as a ring with {_settings_text({x: theirs[x] for x in other})}, not "
            f"{_settings_text({x: mine[x] for x in other})}: use the same settings, or call "
            f'dynamo.connect("dynamo://{seeds}"). To change the settings, first close the ring '
            "in every process, including this one"
        )


def save_layout(path: Path, entries: Iterable[NodeEntry], options: dict[str, Any]) -> None:
    """Save the layout for `load_layout`."""
    listed = list(entries)
    shape = _dimensions(len(listed), options) | {"places": [x.to_json() for x in listed]}
    shape |= {AUTH: True} if options.get(AUTH) else {}
    update_synced(path / "ring.json", json.dumps(shape) + "\n")


def _dimensions(nodes: int, options: dict[str, Any]) -> dict[str, Any]:
    return {
        "nodes": nodes,
        "n": options.get("n", CORE_DEFAULTS["n"]),
        "partitions": options["partitions"],
        **({"first_site": options["first_site"]} if options.get("first_site") else {}),
    }


def _settings_text(shape: dict[str, Any]) -> str:
    return ", ".join(f"{name}={value}" for name, value in shape.items())
