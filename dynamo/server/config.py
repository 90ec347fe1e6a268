"""Node settings: a TOML file with environment overrides, validated before use.

    [node]      name data_dir client peer metrics key_file zone engine durability interval_ms
                cache_bytes requests_per_s faults log log_level listen drain_ms
    [cluster]   name secret_file admin_key seeds founders bootstrap_expect n r w partitions
                first_site
    [tuning]    any other field of `dynamo.core.base.config.Config`
    [[members]] name client peer key zone weight; each initial member, including this node

A node finds its ring through the seeds or the listed members. The members or `founders` can also
create a ring, but only at an operator's request (see `permit`). After that, only `dynamo cluster`
changes the membership.

The file is optional if the environment has seeds. Host names are not resolved here (`discovery`).

`DYNAMO_<SECTION>_<KEY>`, such as DYNAMO_NODE_DURABILITY=interval, overrides the file. Lists are
comma-separated, and members cannot be overridden. Paths are relative to the file. An unknown
setting in the file or the environment is rejected with a suggestion, so that a misspelled limit is
not silently ignored.

Any invalid setting raises `ConfigError` with a message that says what is allowed.

The first initial member to start creates the secret file, readable only by its owner. All members
need the same secret, so it must be copied to a joining node. It never appears in a log or repr.

`node.key_file` enables encryption and authentication on both ports (see `dynamo docs security`).
Without it, a node listens only on loopback unless started with --insecure.
"""

from __future__ import annotations

import ipaddress
import os
import re
import socket
import tomllib
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, fields, replace
from difflib import get_close_matches
from pathlib import Path
from typing import Any

import msgspec

from dynamo.core.base.config import DEFAULT_SITE, Config
from dynamo.core.base.credentials import NOT_SHOWN, looks_like_a_secret
from dynamo.core.cluster.bootstrap import FOUNDERS_MAX
from dynamo.core.cluster.cluster_identity import ClusterIdentity
from dynamo.core.cluster.items import AccessKeyRecord
from dynamo.core.cluster.ring import Member
from dynamo.net.addresses import Address
from dynamo.net.key_files import KeyPair, SecretFileError
from dynamo.net.launch import Launch
from dynamo.osutil.textfile import EncodingError, read_text
from dynamo.server.security.initial_keys import (
    ALL_NODES,
    check_loopback,
    initial_ring_keys,
    is_loopback,
    read_node_key,
    shared_keys,
)
from dynamo.server.security.keyring import RingSecret, make_ring_secret, read_ring_file
from dynamo.storage import DURABILITIES, ENGINES
from dynamo.storage.contract import CACHE_BYTES
from dynamo.storage.engines import engine_of

LOG_FORMATS = ("text", "json")
LOG_LEVELS = ("debug", "info", "warning", "error")
MEMBERS_MAX = 1_000
CACHE_BYTES_MIN, CACHE_BYTES_MAX = 64 << 10, 1 << 40
DEFAULT_FILE = Path("dynamo.toml")
AUTO = "auto"  # as a host: the node detects its IP address
ANY = "0.0.0.0"
CLIENT_PORT, PEER_PORT = 7001, 7101
MOUNTED_SECRETS = Path("/run/secrets")
_LABEL = r"[A-Za-z0-9_]([A-Za-z0-9_-]{0,61}[A-Za-z0-9_])?"
# The last label is not a number, which resolvers would read as part of an IP address.
_HOST = re.compile(rf"(?=.{{1,253}}$)({_LABEL}\.)*(?!(\d+|0[xX][0-9a-fA-F]*)\.?$){_LABEL}\.?")
_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,63}")
NO_SECRET = RingSecret("", "")

COLD_START_VARIABLE = "DYNAMO_COLD_START"  # set by `dynamo.local` (see `cold_start`)
# Set by the systemd unit. Unlike DYNAMO_NODE_DRAIN_MS, it does not override the file.
DEFAULT_DRAIN_VARIABLE = "DYNAMO_DEFAULT_DRAIN_MS"


class ConfigError(Exception):
    """A setting is invalid. The message names it and says what is allowed."""


class NodeSection(msgspec.Struct, forbid_unknown_fields=True):
    name: str = ""
    # The store's directory. The default is named after the node and is next to this file.
    data_dir: str = ""
    client: str = "127.0.0.1:7001"
    peer: str = "127.0.0.1:7101"
    # The HTTP address of /healthz and /metrics, which has no authentication; "" disables it.
    metrics: str = ""
    # Whether that address may be non-loopback, which exposes node names and metrics.
    open_metrics: bool = False
    # The node's access key. If set, both ports accept only keys that the ring knows.
    key_file: str = ""
    # Replicas of a key go to different zones where possible. (A joining node's weight is not a node
    # setting: use `dynamo cluster join --weight`.)
    zone: str = ""
    # The storage engine: "rocksdb", "sqlite", or "auto" for that of the data directory. For a new
    # directory, "auto" is RocksDB if it is installed.
    engine: str = "auto"
    # "fsync": synced before any acknowledgement. "interval": synced every interval_ms, so a power
    # failure may lose that much on this replica. "memory": lost when the process exits.
    durability: str = "fsync"
    interval_ms: int = 1_000
    # Client requests admitted per second. The rest are rejected immediately with OVERLOADED. 0
    # means as many as the node can handle.
    requests_per_s: int = 0
    # Whether a client may cut this node off from its peers (`ring.partition` of `local`).
    faults: bool = False
    log: str = "text"
    log_level: str = "info"
    # The IP address to bind, if it is not that of the advertised host.
    listen: str = ""
    # The longest time for finishing requests and delivering hints after a stop signal.
    drain_ms: int = 0
    # The size of the storage engine's cache.
    cache_bytes: int = CACHE_BYTES


class ClusterSection(msgspec.Struct, forbid_unknown_fields=True):
    name: str = "dynamo"
    secret_file: str = "cluster.secret"
    # The initial admin key's public key, used when bootstrapping a ring with authentication.
    admin_key: str = ""
    # Peer addresses (host:port) of nodes in the ring to join. One reachable seed is enough.
    seeds: list[str] = []
    n: int = 3
    r: int = 0
    w: int = 0
    partitions: int = 1024
    # The nodes that create the ring together after `dynamo node bootstrap`.
    founders: list[str] = []
    # Short for the founders NAME-0, NAME-1 and so on, where NAME is the cluster's name.
    bootstrap_expect: int = 0
    # The site in which the ring was created. Other sites are named by `dynamo cluster join --site`.
    first_site: str = DEFAULT_SITE


class MemberSection(msgspec.Struct, forbid_unknown_fields=True):
    name: str
    client: str
    peer: str
    key: str = ""  # the node's public key
    zone: str = ""
    weight: int = 1


_TUNING_DEFAULTS = {item.name: item.default for item in fields(Config)}
_IN_CLUSTER = ("n", "r", "w", "partitions", "first_site")
TuningSection = msgspec.defstruct(
    "TuningSection",
    [(name, int, default) for name, default in _TUNING_DEFAULTS.items() if name not in _IN_CLUSTER],
    forbid_unknown_fields=True,
)
_SECTIONS: dict[str, Any] = {
    "node": NodeSection,
    "cluster": ClusterSection,
    "tuning": TuningSection,
}


@dataclass(frozen=True, slots=True)
class Settings:
    """The validated result of `load`."""

    name: str
    data_dir: Path
    client: Address
    peer: Address
    metrics: Address | None  # the HTTP port
    durability: str
    interval_ms: int
    requests_per_s: int
    faults: bool
    log: str
    log_level: str
    # This node's identity, the ring's initial members (empty for a joining node), and the peer
    # addresses of other nodes.
    me: Member
    members: list[Member]
    seeds: list[str]
    config: Config
    cluster: ClusterIdentity
    # This node's access key (None without authentication), and a new ring's initial keys.
    key: KeyPair | None
    ring_keys: dict[str, AccessKeyRecord]
    # The ring's name, id and partition count. The data directory must match, because all three
    # determine where a key is stored.
    label: str = field(repr=False)
    founders: tuple[str, ...] = ()
    listen: str = ""
    drain_ms: int = 0
    engine: str = "auto"
    secret_file: Path = Path("cluster.secret")
    ring_secret: RingSecret = NO_SECRET  # the contents of that file
    launch: Launch = field(default_factory=Launch, compare=False)  # set in a node's own process
    cache_bytes: int = CACHE_BYTES

    def with_seeds(self, seeds: Sequence[str]) -> Settings:
        """Return these settings with further seeds."""
        return replace(self, seeds=list(dict.fromkeys([*self.seeds, *seeds])))

    def bound(self, advertised: Address) -> Address:
        """The address to bind for the client or peer port."""
        return Address(self.listen or advertised.host, advertised.port)

    @property
    def auth_mode(self) -> str:
        """The access mode: "keys" (authenticated), "loopback" (any local process) or "open"."""
        if self.key is not None:
            return "keys"
        return "loopback" if is_loopback(self.bound(self.client).host) else "open"


def load(
    path: Path,
    environ: Mapping[str, str],
    make: bool = True,
    join: Sequence[str] = (),
    insecure: bool = False,
    open_metrics: bool = False,
) -> Settings:
    """Load and validate the settings, and create the secret file if it is missing.

    `join` replaces the seeds in the file. If `make` is false, nothing is written and a missing
    secret is left empty, so the result can be inspected but not run. `insecure` allows non-loopback
    addresses without authentication. `open_metrics` allows that for the HTTP port only.
    """
    parsed, listed = _sections(_with_default_drain(read_file(path, environ), environ), environ)
    node, cluster = parsed["node"], parsed["cluster"]
    cluster.seeds = list(join) or cluster.seeds
    ring = _members(listed, cluster.seeds)
    client, peer = _own_addresses(node, ring)
    me = _check_node(node, client, peer, ring)
    config = _core_config(cluster, parsed["tuning"], len(ring))
    founders = _founders(cluster, node.name)
    seeds = _seeds(cluster.seeds, ring, me, bool(founders))
    _check_hosts(me.host, [seed.rpartition(":")[0] for seed in seeds])
    base = path.resolve().parent
    try:
        key = read_node_key(node.name, base / node.key_file) if node.key_file else None
        if key is None and not insecure:
            _check_unauthenticated(node, cluster, me, ring)
        ring_keys = _ring_keys(listed, cluster.admin_key, node.name, key, base / node.key_file)
    except ValueError as error:
        raise ConfigError(str(error)) from error
    # With authentication, the secret must be copied. Otherwise each machine would create its own.
    data_dir, may_make = base / (node.data_dir or node.name), make and bool(ring) and key is None
    identity, label, secret = _identity(cluster, base / cluster.secret_file, data_dir, may_make)
    if make and not identity.secret:
        raise _missing_secret(base / cluster.secret_file, bool(founders))
    return Settings(
        name=node.name,
        data_dir=data_dir,
        client=client,
        peer=peer,
        metrics=_metrics_address(node, (client, peer), insecure or open_metrics),
        durability=node.durability,
        interval_ms=node.interval_ms,
        requests_per_s=node.requests_per_s,
        faults=node.faults,
        log=node.log,
        log_level=node.log_level,
        me=me,
        members=ring,
        seeds=seeds,
        config=config,
        cluster=identity,
        key=key,
        ring_keys=ring_keys,
        label=f"{label}, {config.partitions} partitions",
        founders=founders,
        listen=node.listen,
        drain_ms=node.drain_ms,
        engine=node.engine,
        cache_bytes=node.cache_bytes,
        secret_file=base / cluster.secret_file,
        ring_secret=secret,
    )


# --- Reading -------------------------------------------------------------------------------------


def is_fileless(path: Path, environ: Mapping[str, str]) -> bool:
    """Whether the node is configured by the environment alone."""
    wanted = ("SEEDS", "FOUNDERS", "BOOTSTRAP_EXPECT")
    configured = any(environ.get(f"DYNAMO_CLUSTER_{name}") for name in wanted)
    return configured and path == DEFAULT_FILE and not path.exists()


def read_file(path: Path, environ: Mapping[str, str]) -> dict[str, Any]:
    """Return the sections of a configuration file, or the defaults of a node that has none."""
    if not is_fileless(path, environ):
        return _parse(path)
    given = environ.get("DYNAMO_NODE_CLIENT") or environ.get("DYNAMO_NODE_PEER", "")
    seeds = {
        x.partition(":")[0].strip() for x in environ.get("DYNAMO_CLUSTER_SEEDS", "").split(",")
    }
    local = all(seed == "localhost" or is_loopback(seed) for seed in seeds)
    host = given.rpartition(":")[0] or ("127.0.0.1" if local else AUTO)
    name = socket.gethostname().partition(".")[0]
    node = {"name": name, "client": f"{host}:{CLIENT_PORT}", "peer": f"{host}:{PEER_PORT}"}
    secret = Path(environ.get("DYNAMO_CLUSTER_SECRET_FILE") or MOUNTED_SECRETS / "cluster.secret")
    if os.path.exists(key := secret.parent / f"{ALL_NODES}.key"):
        node["key_file"] = str(key)
    return {"node": node, "cluster": {"secret_file": str(secret)}}


def _with_default_drain(raw: dict[str, Any], environ: Mapping[str, str]) -> dict[str, Any]:
    text, node = environ.get(DEFAULT_DRAIN_VARIABLE), raw.get("node", {})
    if not text or not isinstance(node, dict):
        return raw
    default = _from_text(DEFAULT_DRAIN_VARIABLE, text, NodeSection, "drain_ms")
    return raw | {"node": {"drain_ms": default} | node}


def read_sections(path: Path) -> dict[str, Any]:
    """Return a valid file's settings as written, without reading its access key or secret."""
    raw: dict[str, Any] = {name: {} for name in _SECTIONS} | _parse(path)
    parsed, listed = _sections(raw, {})
    ring = _members(listed, parsed["cluster"].seeds)
    _check_node(parsed["node"], *_own_addresses(parsed["node"], ring), ring)
    _metrics_address(parsed["node"], (), True)
    _core_config(parsed["cluster"], parsed["tuning"], len(ring))
    return raw


def _sections(
    raw: dict[str, Any], environ: Mapping[str, str]
) -> tuple[dict[str, Any], list[MemberSection]]:
    sections = {name: raw.get(name, {}) for name in _SECTIONS}
    members = raw.get("members", [])
    _check_keys(raw, sections, members)
    _override(sections, environ)
    parsed = {name: _convert(name, sections[name], kind) for name, kind in _SECTIONS.items()}
    return parsed, [
        _convert(f"members[{at}]", entry, MemberSection) for at, entry in enumerate(members, 1)
    ]


def _parse(path: Path) -> dict[str, Any]:
    try:
        return tomllib.loads(read_text(path))
    except FileNotFoundError:
        raise ConfigError(f"there is no configuration file {path}") from None
    except OSError as error:
        raise ConfigError(f"cannot read {path}: {error.strerror}") from None
    except (tomllib.TOMLDecodeError, EncodingError) as error:
        raise ConfigError(f"{path} is not TOML: {error}") from None


def unknown_name_error(what: str, name: str, known: Iterable[str]) -> str:
    """The error message for an unknown name, suggesting the closest known one."""
    known = list(known)
    close = get_close_matches(name, known, 1)
    guess = f"did you mean {close[0]!r}?" if close else f"known: {', '.join(sorted(known))}."
    return f"unknown {what} {name!r}; {guess}"


def _check_keys(raw: dict[str, Any], sections: dict[str, Any], members: Any) -> None:
    for name in raw:
        if name not in _SECTIONS and name != "members":
            raise ConfigError(unknown_name_error("section", name, [*_SECTIONS, "members"]))
    for name, values in sections.items():
        if not isinstance(values, dict):
            raise ConfigError(f"[{name}] must be a section, not {values!r}")
        _check_section(f"[{name}]", values, _SECTIONS[name])
    if not isinstance(members, list) or not all(isinstance(entry, dict) for entry in members):
        raise ConfigError("members must be written as [[members]] sections, one per node")
    for entry in members:
        _check_section("[[members]]", entry, MemberSection)


def _check_section(title: str, values: dict[str, Any], kind: Any) -> None:
    for key in values:
        if key == "site":
            raise ConfigError(
                f"unknown key in {title} 'site'; name a new ring's site with cluster.first_site, "
                "and the site of a joining node with: dynamo cluster join NODE --site SITE"
            )
        if key not in kind.__struct_fields__:
            raise ConfigError(unknown_name_error(f"key in {title}", key, kind.__struct_fields__))


_SERVICE_LINK_SUFFIX = re.compile(
    r"_(?=(SERVICE_HOST|SERVICE_PORT(_\w+)?|PORT(_\d+_(TCP|UDP|SCTP)(_PROTO|_PORT|_ADDR)?)?)$)"
)


def _override(sections: dict[str, Any], environ: Mapping[str, str]) -> None:
    for variable, text in sorted(environ.items()):
        for section, kind in _SECTIONS.items():
            prefix = f"DYNAMO_{section.upper()}_"
            if variable.startswith(prefix) and not _is_service_link(variable, environ):
                key = variable[len(prefix) :].lower()
                if key not in kind.__struct_fields__:
                    names = [prefix + known.upper() for known in kind.__struct_fields__]
                    raise ConfigError(unknown_name_error("environment variable", variable, names))
                sections[section][key] = _from_text(variable, text, kind, key)


def _is_service_link(variable: str, environ: Mapping[str, str]) -> bool:
    """Whether Kubernetes has set a variable for a Service, such as one named `dynamo-node`."""
    return any(
        f"{variable[: match.start()]}_SERVICE_HOST" in environ
        for match in _SERVICE_LINK_SUFFIX.finditer(variable)
    )


def _from_text(variable: str, text: str, kind: Any, key: str) -> Any:
    wanted = {item.name: item.type for item in msgspec.structs.fields(kind)}[key]
    if wanted is int:
        try:
            return int(text)
        except ValueError:
            raise ConfigError(f"{variable} must be a whole number, not {text!r}") from None
    if wanted is bool:
        if text not in ("true", "false"):
            raise ConfigError(f"{variable} must be true or false, not {text!r}")
        return text == "true"
    if wanted == list[str]:
        return [part.strip() for part in text.split(",") if part.strip()]
    return text


_TYPE_DESCRIPTIONS = {
    "str": "text in quotes",
    "int": "a whole number",
    "bool": "true or false",
    "array": 'a list, such as ["127.0.0.1:7101"]',
}


def _convert(section: str, values: dict[str, Any], kind: Any) -> Any:
    try:
        return msgspec.convert(values, kind, strict=True)
    except msgspec.ValidationError as error:
        raise ConfigError(_validation_message(section, values, str(error))) from None


def _validation_message(section: str, values: dict[str, Any], error: str) -> str:
    """Rephrase msgspec's "Expected `int`, got `str` - at `$.n`" in terms of the file."""
    missing = re.search(r"missing required field `(\w+)`", error)
    if missing:
        return f"{section} lacks {missing[1]!r}"
    where = re.search(r"`\$\.(\w+)", error)
    wanted = re.match(r"Expected `(\w+)`", error)
    if not where or not wanted:
        return f"{section}: {error}"
    allowed = _TYPE_DESCRIPTIONS.get(wanted[1], wanted[1])
    return f"{section}.{where[1]} must be {allowed}, not {values.get(where[1])!r}"


# --- Checking ------------------------------------------------------------------------------------


def _check_node(node: NodeSection, client: Address, peer: Address, ring: list[Member]) -> Member:
    """Validate the [node] section, and return this node as its peers will see it."""
    choices = (
        ("engine", ENGINES),
        ("durability", DURABILITIES),
        ("log", LOG_FORMATS),
        ("log_level", LOG_LEVELS),
    )
    for key, allowed in choices:
        value = getattr(node, key)
        if value not in allowed:
            raise ConfigError(f"node.{key} must be one of {', '.join(allowed)}, not {value!r}")
    if node.interval_ms < 1:
        raise ConfigError(f"node.interval_ms must be at least 1, not {node.interval_ms}")
    if not CACHE_BYTES_MIN <= node.cache_bytes <= CACHE_BYTES_MAX:
        raise ConfigError(
            f"node.cache_bytes must be from {CACHE_BYTES_MIN} (64 KiB) to {CACHE_BYTES_MAX} "
            f"(1 TiB), not {node.cache_bytes}"
        )
    if node.drain_ms < 0:
        raise ConfigError(f"node.drain_ms must be 0 or more, not {node.drain_ms}")
    if node.listen and not _is_ipv4(node.listen):
        raise ConfigError(
            f"node.listen must be an IPv4 address, such as {ANY}, not {node.listen!r}"
        )
    if node.requests_per_s < 0:
        raise ConfigError(
            f"node.requests_per_s must be 0 (no limit) or more, not {node.requests_per_s}"
        )
    listed = next((member for member in ring if member.name == node.name), None)
    if listed is None:
        return Member(node.name, client.host, client.port, peer.port, node.zone)
    if node.zone not in ("", listed.zone):
        raise ConfigError(
            f"node.zone is {node.zone!r}, but [[members]] says {listed.zone!r} for {node.name}: "
            "set the zone only in [[members]]"
        )
    return listed


def _check_unauthenticated(
    node: NodeSection, cluster: ClusterSection, me: Member, ring: list[Member]
) -> None:
    host = node.listen or me.host
    if (host == AUTO or cluster.founders or cluster.bootstrap_expect) and not is_loopback(host):
        raise ConfigError(
            f"{me.name} has no authentication, so other machines could read and change all data. "
            f"Run dynamo keys init DIR, and mount DIR at {MOUNTED_SECRETS} on every node, or set "
            "DYNAMO_CLUSTER_SECRET_FILE and DYNAMO_NODE_KEY_FILE. If the network is fully trusted, "
            "add --insecure to dynamo node start"
        )
    check_loopback(me._replace(host=host), ring)


def _founders(cluster: ClusterSection, me: str) -> tuple[str, ...]:
    """The names of the nodes that may create the ring. Every node derives the same list."""
    names, count = cluster.founders, cluster.bootstrap_expect or len(cluster.founders)
    if not count:
        return ()
    if not 1 <= count <= FOUNDERS_MAX:
        raise ConfigError(
            f"a ring needs 1 to {FOUNDERS_MAX} founders, not {count}: other nodes can join later"
        )
    if not cluster.seeds:
        raise ConfigError("founders find each other through cluster.seeds: remove [[members]]")
    if not names:
        names = [f"{cluster.name}-{number}" for number in range(count)]
        if not re.fullmatch(rf"{re.escape(cluster.name)}-[0-9]+", me):
            raise ConfigError(
                f"bootstrap_expect = {count} means the founders {', '.join(names)}, but this node "
                f"is named {me}. List the founders' names in DYNAMO_CLUSTER_FOUNDERS or "
                "cluster.founders: with only a count, extra nodes could form a second ring"
            )
    for name in names:
        _check_name("a founder's name", name)
    if not len(set(names)) == len(names) == count:
        raise ConfigError(f"cluster.founders must be {count} distinct names, not {names}")
    if min(cluster.n, count) < (needed := max(cluster.r, cluster.w)):
        raise ConfigError(f"r and w need at least {needed} founders, not {count}")
    return tuple(sorted(names))


def _is_ipv4(host: str) -> bool:
    try:
        return not ipaddress.IPv4Address(host).is_multicast
    except ValueError:
        return False


def _check_name(what: str, name: str) -> None:
    if not _NAME.fullmatch(name):
        raise ConfigError(
            f"{what} must be 1 to 64 letters, digits, '.', '_' or '-', not {name!r}"
            if name
            else f"{what} is missing: set it to 1 to 64 letters, digits, '.', '_' or '-'"
        )


def parse_address(what: str, text: str, advertised: bool = True) -> Address:
    """Parse host:port, with a host name or an IPv4 address. 0.0.0.0 cannot be advertised."""
    host, colon, port = text.rpartition(":")
    if not colon or not host or not port.isascii() or not port.isdigit():
        raise ConfigError(f"{what} must be host:port, such as 127.0.0.1:7001, not {text!r}")
    if not 1 <= int(port) <= 65535:
        raise ConfigError(f"{what} needs a port from 1 to 65535, not {port}")
    host = "127.0.0.1" if host == "localhost" else host
    if not (_is_ipv4(host) or _HOST.fullmatch(host)) or (advertised and host == ANY):
        raise ConfigError(
            f"{what}={text!r}: use the IPv4 address at which other nodes and clients reach the "
            "node, such as 10.0.0.1, or a host name"
        )
    return Address(host, int(port))


def _check_hosts(mine: str, others: Iterable[str]) -> None:
    """Reject a mix of loopback and other addresses: remote machines cannot reach loopback."""
    for other in others:
        if _is_ipv4(mine) and _is_ipv4(other) and is_loopback(mine) != is_loopback(other):
            raise ConfigError(
                f"{mine} and {other} are in the same ring, but other machines cannot reach a "
                "loopback address: give all nodes loopback addresses, or none"
            )


def _members(listed: list[MemberSection], seeds: list[str]) -> list[Member]:
    if not listed and not seeds:
        raise ConfigError(
            "no [[members]] and no seeds. To create a ring, list all its nodes in [[members]], "
            'including this one. To join a running ring, set cluster.seeds = ["host:peer-port"] '
            "or pass --join host:peer-port"
        )
    if listed and seeds:
        raise ConfigError(
            "both [[members]] and seeds are set: keep [[members]] to create a new ring, or the "
            "seeds to join a running one"
        )
    if len(listed) > MEMBERS_MAX:
        raise ConfigError(f"{len(listed)} members; at most {MEMBERS_MAX} are supported")
    members: list[Member] = []
    taken: dict[object, str] = {}
    for entry in listed:
        _check_name("members.name", entry.name)
        client = parse_address(f"client of member {entry.name}", entry.client)
        peer = parse_address(f"peer of member {entry.name}", entry.peer)
        if client.host != peer.host:
            raise ConfigError(f"client and peer of member {entry.name} must be on the same host")
        if client.host == AUTO:
            raise ConfigError(f"member {entry.name} needs a host name or address, not {AUTO!r}")
        if entry.weight < 1:
            raise ConfigError(f"weight of member {entry.name} must be at least 1")
        for thing in (entry.name, client, peer):
            if thing in taken:
                raise ConfigError(
                    f"members {taken[thing]!r} and {entry.name!r} both claim {thing}: names and "
                    "addresses must differ"
                )
            taken[thing] = entry.name
        members.append(
            Member(entry.name, client.host, client.port, peer.port, entry.zone, entry.weight)
        )
    return members


def _own_addresses(node: NodeSection, members: list[Member]) -> tuple[Address, Address]:
    _check_name("node.name", node.name)
    client = parse_address("node.client", node.client)
    peer = parse_address("node.peer", node.peer)
    if not members:
        if client.host != peer.host or client == peer:
            raise ConfigError("node.client and node.peer must be two ports of the same host")
        return client, peer
    mine = next((member for member in members if member.name == node.name), None)
    if mine is None:
        names = [member.name for member in members]
        raise ConfigError(unknown_name_error("member in node.name", node.name, names))
    for key, here, port in (("client", client, mine.client_port), ("peer", peer, mine.peer_port)):
        if here != (mine.host, port):
            raise ConfigError(
                f"node.{key} is {here}, but [[members]] says {mine.host}:{port} for {node.name}: "
                "the other nodes would not find it"
            )
    return client, peer


def _metrics_address(node: NodeSection, taken: Sequence[Address], opened: bool) -> Address | None:
    if not node.metrics:
        return None
    address = parse_address("node.metrics", node.metrics, advertised=False)
    if address in taken:
        raise ConfigError(
            f"node.metrics is {address}, which is already the node's client or peer address: "
            "choose another port"
        )
    if not (opened or node.open_metrics or is_loopback(address.host)):
        raise ConfigError(
            f"node.metrics is {address}, which lets other machines read node names, addresses and "
            "metrics (but no stored data) without authentication. To allow that, set "
            "open_metrics = true in [node] or start with --open-metrics. Otherwise, use "
            f"127.0.0.1:{address.port} behind an authenticating proxy"
        )
    return address


def _seeds(given: list[str], members: list[Member], me: Member, bootstraps: bool) -> list[str]:
    """Return the peer addresses to contact: the given seeds, or the other initial members."""
    seeds = [parse_address("a seed", x if ":" in x else f"{x}:{PEER_PORT}") for x in given]
    seeds += [Address(m.host, m.peer_port) for m in members if m.name != me.name]
    if len(seeds) > MEMBERS_MAX:
        raise ConfigError(f"{len(seeds)} seeds; at most {MEMBERS_MAX} are supported")
    mine = Address(me.host, me.peer_port)
    if given and seeds == [mine] and not bootstraps:
        raise ConfigError(
            f"the only seed is this node itself, {mine}: use the peer address of another node"
        )
    return [str(seed) for seed in dict.fromkeys(seeds) if seed != mine]


def _core_config(cluster: ClusterSection, tuning: Any, members: int) -> Config:
    values = {name: getattr(cluster, name) for name in _IN_CLUSTER}
    values |= {name: getattr(tuning, name) for name in tuning.__struct_fields__}
    try:
        config = Config(**values)
    except ValueError as error:
        raise ConfigError(str(error)) from None
    if config.n > 255:
        raise ConfigError(f"n must be at most 255, not {config.n}")
    for key in ("r", "w"):
        if getattr(config, key) > members > 0:
            raise ConfigError(
                f"{key}={getattr(config, key)} can never be met by {members} members: "
                f"choose 1 to {min(config.n, members)}, or 0 for a quorum"
            )
    return config


# --- Secrets and keys ----------------------------------------------------------------------------


def _ring_keys(
    listed: list[MemberSection], admin_key: str, name: str, key: KeyPair | None, key_file: Path
) -> dict[str, AccessKeyRecord]:
    """Return the access keys of a new ring. Raises ValueError."""
    publics = {member.name: member.key for member in listed}
    may_be_shared = key is not None and not any(publics.values())
    shared = shared_keys(key_file) if may_be_shared else {}
    return shared or initial_ring_keys(publics, admin_key, name, key)


def _identity(
    cluster: ClusterSection, path: Path, data_dir: Path, make: bool
) -> tuple[ClusterIdentity, str, RingSecret]:
    """Return the cluster's identity, a label that omits the secret, and the secret file."""
    _check_name("cluster.name", cluster.name)
    try:
        if not path.exists():
            if not make or engine_of(data_dir):  # a new secret cannot open existing data
                return ClusterIdentity(cluster.name, b""), cluster.name, NO_SECRET
            make_ring_secret(path)
        secret = read_ring_file(path)
    except SecretFileError as error:
        raise ConfigError(str(error)) from None
    return identity_of(cluster.name, secret), f"{cluster.name}/{secret.id}", secret


def _missing_secret(path: Path, is_founder: bool) -> ConfigError:
    if looks_like_a_secret(str(path)):
        return ConfigError(f"there is no secret file. {NOT_SHOWN}")
    return ConfigError(
        f"there is no secret file {path}: copy it from a node of the ring, or set "
        "cluster.secret_file to its path. All nodes of a ring must share the same secret"
        + (". For a new ring, run: dynamo keys init DIR" if is_founder else "")
    )


def identity_of(name: str, secret: RingSecret) -> ClusterIdentity:
    """Return the identity of the cluster that has this name and secret file."""
    used, *others = secret.keys()
    tag, context_key = bytes.fromhex(secret.tag), bytes.fromhex(secret.context_key)
    return ClusterIdentity(name, used, b"".join(others), tag, context_key)
