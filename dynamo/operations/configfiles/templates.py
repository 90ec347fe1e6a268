"""Renders the configuration file of an initial member or a joining node as TOML."""

from __future__ import annotations

import json
from collections.abc import Mapping
from pathlib import Path
from typing import Any, NamedTuple

from dynamo.core.base.config import DEFAULT_SITE
from dynamo.operations.configfiles.addresses import MemberAddresses, host_of, host_ranks
from dynamo.operations.configfiles.inheritance import setting_line
from dynamo.server.config import Settings
from dynamo.server.security.initial_keys import INITIAL_ADMIN
from dynamo.server.security.key_generation import key_line

ADMIN_FILE = f"{INITIAL_ADMIN}.key"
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
# The initial members. Use the same list in every file. After the first start, it only supplies
# seeds. To add nodes to the running ring:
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


class NewRing(NamedTuple):
    """The settings of a ring that its initial members create."""

    name: str
    n: int
    first_site: str
    sections: Mapping[str, Mapping[str, Any]]  # each member's further settings
    partitions: int = 0  # 0 for the default
    weights: Mapping[str, int] = {}


def founder_text(node: NodeFile, ring: NewRing, entries: list[str], admin_key: str | None) -> str:
    """Return the file of an initial member, given the `member_entry` of every member."""
    sections = ring.sections[node.addresses["name"]]
    admin = f'admin_key = "{admin_key}"  # {ADMIN_FILE} can issue other access keys\n'
    return _head(node, "of", ring.name) + _FOUNDER.format(
        file=node.path.name,
        secret="shared by all nodes" if admin_key else _SECRET_TO_BE,
        admin=admin if admin_key else "",
        first_site=_first_site_line(ring.first_site),
        n=ring.n,
        r=sections.get("cluster", {}).get("r", 0),
        w=sections.get("cluster", {}).get("w", 0),
        partitions=f"partitions = {ring.partitions}\n" if ring.partitions else "",
        members="\n".join(entries),
        tuning=_tuning(sections),
    )


def member_entry(member: MemberAddresses, public_key: str | None, zone: str, weight: int) -> str:
    """Return a `[[members]]` table without the settings that have their defaults."""
    return _MEMBER.format(
        **member,
        key=f'key = "{public_key}"\n' if public_key else "",
        zone=f"zone = {json.dumps(zone)}\n" if zone else "",
        weight=f"weight = {weight}\n" if weight != 1 else "",
    )


def joiner_text(
    node: NodeFile,
    known: Settings,
    sections: Mapping[str, Any],
    seeds: list[str],
    site: str | None = None,
) -> str:
    """Return a file for the ring of `known`, with the secret file and tuning of `sections`."""
    seeds = list(dict.fromkeys(seeds))
    rank = dict(zip(seeds, host_ranks([*map(host_of, seeds)]), strict=True))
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


def _first_site_line(site: str) -> str:
    """Return the setting, unless it has its default value."""
    if site == DEFAULT_SITE:
        return ""
    return f'first_site = "{site}"  # where the ring was created; the same on nodes of every site\n'


def _tuning(sections: Mapping[str, Any]) -> str:
    lines = [setting_line(*setting) for setting in sections.get("tuning", {}).items()]
    return "\n".join(["", "[tuning]", *lines, ""]) if lines else ""
