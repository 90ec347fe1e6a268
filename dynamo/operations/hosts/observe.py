"""Reads the state of a host, without changing it or running its installation of dynamo."""

from __future__ import annotations

import json
import posixpath
import re
from base64 import b64decode
from collections.abc import Mapping, Sequence
from shlex import quote

from packaging.utils import canonicalize_name

from dynamo.operations.hosts.model import (
    PACKAGES,
    RESTORING,
    STARTED_RINGS,
    STATE,
    UNFINISHED,
    UNITS,
    VENV,
    DataDirectory,
    HostState,
    NodeFiles,
    NodeState,
    Placement,
    permit_name,
)
from dynamo.operations.hosts.node_files import ConfigText, ring_identity
from dynamo.operations.hosts.ssh import Connection
from dynamo.server.snapshots.manifest import RESTORED
from dynamo.server.startup.bootstrap_request import NO_RING_FILE

LABEL = "dynamo-fact"  # a login script may print other lines
UNIT_STATES = "active,activating,deactivating"
PROBE_S = 3
HOST_FACTS = {
    "prepared": f"test -x {VENV}/bin/dynamo && test -f {UNITS}/dynamo@.service && echo yes",
    "unfinished": f"cat {UNFINISHED}",
    "rings": f"cat {STARTED_RINGS}",
    "packages": f"ls -d {PACKAGES}/*.dist-info",
    "origin": f"cat {PACKAGES}/dynamo*.dist-info/direct_url.json",
}


def observe_host(connection: Connection, names: Sequence[str]) -> HostState:
    """Return the state of a host and of some nodes, according to their files there."""
    return _observe(connection, dict.fromkeys(names))


def observe_placement(connection: Connection, files: NodeFiles) -> Placement:
    """Return the state of a host, with the data directory that these files configure."""
    return Placement(files, _observe(connection, {files.name: files}))


def is_any_listening(connection: Connection, addresses: Sequence[str]) -> bool:
    """Whether a host receives the first byte of ZeroMQ's greeting from one of these addresses."""
    read = quote('od -An -tx1 -N1 < "/dev/tcp/${0%:*}/${0##*:}"')
    probes = [f"timeout {PROBE_S} bash -c {read} {quote(address)} &" for address in addresses]
    return b"ff" in _read(connection, {"bytes": " ".join([*probes, "wait"])})["bytes"].split()


def _observe(connection: Connection, nodes: Mapping[str, NodeFiles | None]) -> HostState:
    commands = {f"config:{name}": f"cat {quote(f'{STATE}/{name}.toml')}" for name in nodes}
    commands |= {f"exists:{name}": f"ls {quote(f'{STATE}/{name}.toml')}" for name in nodes}
    # Unlike the other commands, this one must succeed.
    listing = f"systemctl list-units --plain --no-legend --state={UNIT_STATES} 'dynamo@*'"
    facts = _read(
        connection, HOST_FACTS | commands | {"units": 'echo "$units"'}, f"units=$({listing})"
    )
    units = dict(re.findall(r"(?m)^dynamo@(\S+)\.service +\S+ +(\S+)", facts["units"].decode()))
    packages = re.findall(r"(?m)([^/\n]+)-([^-/\n]+)\.dist-info$", facts["packages"].decode())
    checksum = re.search(r"sha256\W+([0-9a-f]{64})", facts["origin"].decode())
    return HostState(
        address=connection.host,
        nodes=tuple(
            _observe_node(
                connection,
                name,
                units.get(name, "inactive"),
                ConfigText(facts[f"config:{name}"]) if facts[f"exists:{name}"] else None,
                files,
            )
            for name, files in nodes.items()
        ),
        running=tuple(name for name, state in units.items() if state == "active"),
        is_prepared=bool(facts["prepared"]),
        unfinished=facts["unfinished"].decode().strip(),
        started_rings=tuple(facts["rings"].decode().split()),
        packages={canonicalize_name(name): version for name, version in packages},
        wheel_checksum=checksum[1] if checksum else "",
        login=connection.login,
        uses_sudo=connection.uses_sudo,
    )


def _observe_node(
    connection: Connection, name: str, unit: str, own: ConfigText | None, files: NodeFiles | None
) -> NodeState:
    config = own or ConfigText(b"")
    key = config.path("node", "key_file", files.key_name if files else f"{name}.key")
    secret = config.path("cluster", "secret_file", "cluster.secret")
    own_data_dir = config.path("node", "data_dir", name)
    data_dir = files.data_dir if files else own_data_dir
    if files is not None and not config.fixed_settings:  # the host has no readable configuration
        secret = f"{STATE}/{files.secret_name}"
    data, disk = quote(data_dir), quote(f"{posixpath.dirname(data_dir)}/")
    watched = " ".join(map(quote, (f"{STATE}/{name}.toml", key, secret)))
    commands = {
        "key": f"cat {quote(key)}",
        "secret": f"cat {quote(secret)}",
        "times": f"date +%s; stat -L -c %Z {watched}",
        "restoring": f"cat {quote(f'{STATE}/{name}{RESTORING}')}",
        "permit": f"ls {quote(f'{STATE}/{permit_name(name)}')}",
        "exists": f"test -d {data} && echo yes",
        "disk": f'test -d {disk} && test "$(findmnt -no TARGET -T {disk})" != / && echo yes',
        "data": f"ls -A {data} | head -n 1",
        "no-ring": f"ls {data}/{NO_RING_FILE}",
        "restored": f"cat {data}/{RESTORED}",
        "changed": f"find {data}/ -type f -newer {data}/{RESTORED} | head -n 1; ls {data}/pid",
    }
    facts = _read(connection, commands)
    now_s, *changed_s = map(int, facts["times"].split())
    return NodeState(
        name=name,
        data=DataDirectory(
            path=data_dir,
            exists=bool(facts["exists"]),
            has_disk=bool(facts["disk"]),
            has_data=bool(facts["data"]),
            lacks_ring=bool(facts["no-ring"]),
            restored_run=_restored_run(facts["restored"]),
            has_run=bool(facts["changed"]),
        ),
        unit=unit,
        has_config=own is not None,
        has_permit=bool(facts["permit"]),
        fixed_settings=config.fixed_settings,
        data_dir=own_data_dir,
        peers=config.peers,
        has_metrics=bool(config.get("node", "metrics", "")),
        key=facts["key"],
        secret=facts["secret"],
        secret_path=secret,
        ring=ring_identity(config.get("cluster", "name", "dynamo"), facts["secret"]),
        files_age_s=now_s - max(changed_s, default=0),
        restoring=facts["restoring"].decode().strip(),
    )


def _restored_run(contents: bytes) -> str | None:
    try:
        return str(json.loads(contents)["run"])
    except ValueError, KeyError, TypeError:
        return None


def _read(connection: Connection, commands: Mapping[str, str], first: str = "") -> dict[str, bytes]:
    """Return the output of each command, by name. One that fails just prints less."""
    lines = [
        f"printf '\\n{LABEL} %s ' {quote(name)}; {{ {command}; }} 2> /dev/null | base64 -w 0"
        for name, command in commands.items()
    ]
    output = connection.run("\n".join([first, *lines, "echo"]))
    return {name: b64decode(text) for name, text in re.findall(rf"{LABEL} (\S+) (\S*)", output)}
