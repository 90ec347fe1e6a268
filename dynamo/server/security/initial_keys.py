"""Startup checks of access keys: the node's key, the ring's initial keys, and running without.

An invalid setup raises ValueError with a message for the operator.
"""

from __future__ import annotations

from collections.abc import Mapping
from ipaddress import IPv4Address
from pathlib import Path

from dynamo.core.base.credentials import looks_like_a_secret
from dynamo.core.cluster.access import ANY_NODE
from dynamo.core.cluster.items import ADMIN, DELETE, NODE, PUBLIC_CHARS, WRITE, AccessKeyRecord
from dynamo.core.cluster.ring import Member
from dynamo.net.key_files import KeyPair, read_secret
from dynamo.server.security.keyring import check_library, read_key

INITIAL_ADMIN = "admin"  # the name of a ring's initial admin key
ALL_NODES = "nodes"  # the name of the key that `dynamo keys init` creates for all nodes
_ALL_ROLES = tuple((role, "", "") for role in (ADMIN, WRITE, DELETE))


class MissingNodeKey(ValueError):
    """The file that `node.key_file` names does not exist."""


def is_loopback(host: str) -> bool:
    """Whether a host is a loopback address. A name never is, because its address can change."""
    try:
        return IPv4Address(host).is_loopback
    except ValueError:
        return False


def read_node_key(me: str, path: Path) -> KeyPair:
    """Read a node's key file and check that it belongs to that node."""
    check_library()
    if _is_missing(path) and not looks_like_a_secret(str(path)):
        raise MissingNodeKey(f"cannot read the access key of {me}: there is no file {path}")
    name, key = read_key(path)
    if name not in (me, ALL_NODES):
        raise ValueError(
            f"{path} is the key of {name}, but this node is {me}: each node needs its own access "
            "key"
        )
    return key


def _is_missing(path: Path) -> bool:
    try:
        path.stat()
    except OSError as error:
        return isinstance(error, FileNotFoundError)
    return False


def shared_keys(path: Path) -> dict[str, AccessKeyRecord]:
    """The initial access keys in a file from `dynamo keys init`; none for any other key file."""
    fields = read_secret(path, ("public", "admin"))
    if fields is None:
        return {}
    if len(fields["admin"]) != PUBLIC_CHARS:
        raise ValueError(f"{path} is corrupt: copy it from another node")
    return {
        ALL_NODES: AccessKeyRecord(1, (fields["public"],), (ANY_NODE,)),
        INITIAL_ADMIN: AccessKeyRecord(1, (fields["admin"],), _ALL_ROLES),
    }


def check_loopback(me: Member, founders: list[Member]) -> None:
    """Require a loopback address, because an unauthenticated port gives full access to the data."""
    if is_loopback(me.host):
        return
    make = f"init --join FILE --hosts {me.host}"
    if founders:
        make = f"init secured --hosts {','.join(member.host for member in founders)}"
    raise ValueError(
        f"{me.name} has no authentication, and {me.host} can be reached from other machines, "
        "which could read and change all data. To create configuration files with access keys, "
        f"run:\n  dynamo config {make}\nIf the network is fully trusted, add --insecure to "
        "dynamo node start"
    )


def initial_ring_keys(
    nodes: Mapping[str, str], admin: str, me: str, own: KeyPair | None
) -> dict[str, AccessKeyRecord]:
    """The initial access keys of a ring: one per node, and an admin key that can add others.

    `nodes` maps each initial member to its public key, or to "" if it has none.
    """
    if not any(nodes.values()) and (own is None or not nodes):
        return {}
    if own is None:
        raise ValueError("[[members]] lists access keys: set node.key_file to this node's key file")
    given = {f"key of member {name}": public for name, public in nodes.items()}
    given["cluster.admin_key"] = admin
    for what, public in given.items():
        if len(public) != PUBLIC_CHARS:
            raise ValueError(f"{what} must be a public key, {PUBLIC_CHARS} characters long")
    if len(dict.fromkeys(given.values())) < len(given) or INITIAL_ADMIN in nodes:
        raise ValueError(
            f"each member needs a key of its own, and no member may be named {INITIAL_ADMIN}"
        )
    if own.public != nodes[me]:
        raise ValueError(f"the key in node.key_file does not match the key of {me} in [[members]]")
    keys = {
        name: AccessKeyRecord(1, (public,), ((NODE, "", ""),)) for name, public in nodes.items()
    }
    return keys | {INITIAL_ADMIN: AccessKeyRecord(1, (admin,), _ALL_ROLES)}
