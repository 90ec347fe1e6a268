"""Chooses the `[node]` settings that a generated configuration file takes from an existing one.

A setting is copied unless it identifies the node, weakens a guarantee, or belongs to another
machine. Directories and addresses are adapted to the new node.
"""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Mapping
from pathlib import Path, PurePath
from typing import Any, NamedTuple

from dynamo.core.cluster.hosts import host_zone
from dynamo.net.addresses import Address
from dynamo.server.config import ANY, NodeSection, parse_address
from dynamo.server.security.initial_keys import is_loopback

Section = Mapping[str, Any]

IDENTITY = ("name", "client", "peer", "key_file", "zone")
WEAKENING = ("durability", "faults")  # any value but the default weakens a guarantee
OF_MACHINE = ("cache_bytes", "listen", "metrics")
COPY_SUFFIX = "-restored"  # of the data directories of a ring that is configured from a backup


class Inherited(NamedTuple):
    """The settings to write, and those of the source that were left at their defaults."""

    settings: dict[str, Any]
    omitted: dict[str, Any]

    def overridden(self, options: Mapping[str, Any]) -> Inherited:
        """Apply the settings that were chosen on the command line. The others are None."""
        chosen = {name: value for name, value in options.items() if value is not None}
        omitted = {name: value for name, value in self.omitted.items() if name not in chosen}
        return Inherited(self.settings | chosen, omitted)


def setting_line(name: str, value: object) -> str:
    """Return a setting as a line of TOML."""
    return f"{name} = {json.dumps(value, ensure_ascii=False)}"


def for_same_node(source: Section, member: Section) -> Inherited:
    """Return the settings of a node that keeps its name, and may have moved."""
    return _inherit(source, member, source.get("data_dir") or member["name"], ())


def for_new_node(source: Section, member: Section) -> Inherited:
    """Return the settings of another node of the same ring."""
    return _inherit(source, member, _own_directory(source, member, member["name"]), WEAKENING)


def for_copy(
    source: Section, member: Section, directory: Path, taken: Collection[Address]
) -> Inherited:
    """Return the settings of a node in a separate ring. `taken` has the original's addresses."""
    name, original = member["name"], source.get("data_dir", "")
    is_local = is_loopback(_address(member, "client").host)
    omitted = [*WEAKENING, *(["listen"] if is_local else [])]  # it may have no authentication
    if is_local and not _is_same_machine(source, member):
        omitted += OF_MACHINE
    if (metrics := _metrics_address(source, member)) and is_taken(metrics, member, taken):
        omitted.append("metrics")
    if PurePath(original).is_absolute() and not is_local:
        return _inherit(source, member, _own_directory(source, member, name + COPY_SUFFIX), omitted)
    is_original = PurePath(original).is_absolute() and (
        (directory / name).resolve() == Path(original).resolve()
    )
    inherited = _inherit(source, member, name + COPY_SUFFIX * is_original, omitted)
    if len(PurePath(original).parts) > 1:
        inherited.omitted["data_dir"] = original
    return inherited


def inheritance_notes(nodes: Mapping[str, Inherited], source: object) -> list[str]:
    """Describe the unusual data directories of some nodes, and the settings that they lack."""
    notes = [
        f"{name} keeps its data in {node.settings['data_dir']}."
        for name, node in nodes.items()
        if node.settings.get("data_dir", name) != name
    ]
    omitted = {setting_line(*x): None for node in nodes.values() for x in node.omitted.items()}
    if omitted:
        notes.append(f"Not copied from {source}: {', '.join(omitted)}.")
    return notes


def is_taken(address: Address, member: Section, taken: Collection[Address]) -> bool:
    """Whether a port of a new node is one of these addresses."""
    hosts = {host_zone(address.host), host_zone(_address(member, "client").host)}
    return any(x.port == address.port and host_zone(x.host) in {*hosts, ANY} for x in taken)


def _inherit(source: Section, member: Section, data_dir: str, omit: Collection[str]) -> Inherited:
    defaults = NodeSection()
    changed = {
        name: value
        for name, value in source.items()
        if name not in (*IDENTITY, "data_dir") and value != getattr(defaults, name)
    }
    metrics = _metrics_address(source, member)
    adapted = changed | {
        "listen": _host_for(source.get("listen", ""), source, member),
        "metrics": str(metrics) if metrics else "",
    }
    kept = {name: adapted[name] for name in changed if name not in omit and adapted[name] != ""}
    omitted = {name: changed[name] for name in changed if name not in (*kept, "open_metrics")}
    if "metrics" not in kept:
        kept.pop("open_metrics", None)
    return Inherited({"data_dir": data_dir, **kept}, omitted)


def _address(node: Section, port: str) -> Address:
    return parse_address(f"node.{port}", node.get(port, getattr(NodeSection(), port)))


def _is_same_machine(source: Section, member: Section) -> bool:
    old, new = (_address(x, "client").host for x in (source, member))
    return host_zone(old) == host_zone(new) or (is_loopback(old) and is_loopback(new))


def _own_directory(source: Section, member: Section, name: str) -> str:
    """Return a directory for `name` on the disk that the source's `data_dir` is on."""
    path = PurePath(source.get("data_dir", ""))
    if not path.is_absolute() and len(path.parts) < 2:
        return name
    last_name = rf"(.*(?<![A-Za-z0-9])){re.escape(source['name'])}(?![A-Za-z0-9])(.*)"
    if match := re.fullmatch(last_name, str(path)):
        return name.join(match.groups())
    # The path may be a mount point, but on the same machine it holds the source's data.
    return f"{path}-{name}" if _is_same_machine(source, member) else str(path / name)


def _host_for(host: str, source: Section, member: Section) -> str:
    """Return the new node's equivalent of a host to bind, or "" if it has none."""
    old, new = (_address(x, "client").host for x in (source, member))
    if host == old and (is_loopback(new) or not is_loopback(old)):
        return new
    return host if host == ANY or is_loopback(host) or _is_same_machine(source, member) else ""


def _metrics_address(source: Section, member: Section) -> Address | None:
    """Return a metrics port at the same distance from the client port, if that is usable."""
    if not source.get("metrics"):
        return None
    old = parse_address("node.metrics", source["metrics"], advertised=False)
    port = old.port - _address(source, "client").port + _address(member, "client").port
    host = _host_for(old.host, source, member)
    is_allowed = is_loopback(host) or (host and source.get("open_metrics"))
    is_usable = 0 < port < 1 << 16 and port != _address(member, "peer").port
    return Address(host, port) if is_allowed and is_usable else None
