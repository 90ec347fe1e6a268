"""Authorization: access keys and the roles that they grant.

Operators create, rotate and revoke access keys. Each is an item of the cluster state
(`items.AccessKeyRecord`) and spreads by gossip. `server.guard` authenticates connections; this
module decides what an authenticated key may do.

    read      GET, SCAN, RANGE; STATUS of a data key, of top keys and of quarantined data
    write     PUT; includes read, because the response to a write contains its siblings
    delete    PUT of a tombstone; includes read, for the same reason
    metrics   STATUS of nodes and the ring, without data keys or values
    admin     CHANGE, FAULTS, listing access keys; includes metrics, but no access to data
    node      node-to-node traffic under the key's name; includes no other role

The first three can be granted globally, for a bucket, or for a key prefix in a bucket. The prefix
applies to the names of groups, not to their sort keys. Anything not granted is denied.
Fetching a backup needs admin and a global read. A ring without authentication performs no checks.

Invariants
  A1  Each access key has one holder, whose name no other key can use. The exception is a key
      that all nodes share (`ANY_NODE`).
  A2  A denied request has no effect.
  A3  At least one admin key always exists, and so does a key for at least one member.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from dynamo.core.base import groups, reports
from dynamo.core.base import messages as m
from dynamo.core.base.messages import DELETE as TOMBSTONE
from dynamo.core.base.messages import Message
from dynamo.core.cluster.cluster_state import ClusterState
from dynamo.core.cluster.items import (
    ADMIN,
    DELETE,
    GRANTS_MAX,
    METRICS,
    NAME,
    NODE,
    NODES_MAX,
    PUBLIC_CHARS,
    READ,
    ROLES,
    SCOPED,
    WRITE,
    AccessKeyRecord,
)
from dynamo.core.cluster.membership_ops import Refusal
from dynamo.core.cluster.ring import BUCKET_BYTES_MAX, full_key

Body = dict[str, Any]
Grant = tuple[str, str, str]

# The grant of a key that all nodes share. Only a ring's initial keys can have it.
ANY_NODE: Grant = (NODE, "*", "")

_INCLUDED = {READ: (READ, WRITE, DELETE), METRICS: (METRICS, ADMIN)}
_ADMIN_QUERIES = ("keys", "exchange", "compact", "secret")
_BACKUP_ON_NODE = ("", reports.PREPARE, reports.CANCEL, reports.SUCCEEDED)  # these fetch nothing


class Rights:
    """The permissions of an access key. Data roles are lists of full-key prefixes."""

    __slots__ = ("_prefixes", "_roles", "is_node", "key", "name", "shared")

    def __init__(self, name: str, key: AccessKeyRecord) -> None:
        self.name = name
        self.key = key
        self.shared = ANY_NODE in key.allow
        self._roles = frozenset(role for role, _, _ in key.allow)
        self.is_node = self.may(NODE)
        self._prefixes = {
            role: tuple(
                [_key_prefix(b, prefix) for r, b, prefix in key.allow if r in _includers(role)]
            )
            for role in SCOPED
        }

    def may(self, role: str) -> bool:
        """Return whether a non-data role was granted, directly or through another role."""
        return not self._roles.isdisjoint(_includers(role))

    def covers(self, role: str, full: bytes) -> bool:
        """Return whether a data role was granted for a full key, or for all keys with a prefix."""
        prefixes = self._prefixes[role]
        return b"" in prefixes or groups.as_plain(full).startswith(prefixes)

    def covers_part(self, role: str, prefix: bytes) -> bool:
        """Return whether a data role was granted for some of the plain keys with a prefix."""
        return any(begin.startswith(prefix) for begin in self._prefixes[role])

    def denial(self, role: str) -> str:
        """Return the error message for a request that needs this role."""
        text = f"the access key of {self.name} does not permit this request"
        scopes = {
            f"the bucket {bucket!r}" + (f" with the prefix {prefix!r}" if prefix else "")
            for granted, bucket, prefix in self.key.allow
            if bucket and granted in _includers(role)
        }
        if scopes:
            return f"{text}: it has the role {role!r} only for {', '.join(sorted(scopes))}"
        return f"{text}: it needs the role {role!r}"

    @property
    def is_client(self) -> bool:
        """Return whether the key permits any client request."""
        return any(role != NODE for role in self._roles)

    def missing_role(self, message: Message) -> str:
        """Return the missing role for a client request, or "" if it is allowed."""
        if type(message) is m.Get:
            return "" if self.covers(READ, message.key) else READ
        if type(message) is m.Put:
            role = DELETE if message.flags & TOMBSTONE else WRITE
            return "" if self.covers(role, message.key) else role
        asked = message.what if isinstance(message, m.Status) else ""
        if isinstance(message, (m.Range, m.Wait)):
            role, full = READ, message.key
        elif isinstance(message, m.Scan):
            role, full = READ, message.match
        elif isinstance(message, m.Ring) or asked in (reports.BUCKETS, reports.RIGHTS):
            return ""  # every client may read bucket properties and its own rights
        elif asked.startswith("key "):
            role, full = READ, _from_hex(asked[4:])
        elif asked.partition(" ")[0] in ("top", "hot"):
            role, full = READ, _from_hex(asked[4:].partition(" ")[0])
        elif isinstance(message, m.Backup) and message.action not in _BACKUP_ON_NODE:
            if not self.may(ADMIN):
                return ADMIN
            role, full = READ, b""
        elif asked.startswith(("aside", "groups named")):
            role, full = READ, b""
        else:
            status = isinstance(message, m.Status)
            role = METRICS if status and asked not in _ADMIN_QUERIES else ADMIN
            return "" if self.may(role) else role
        return "" if self.covers(role, full) else role


class Access:
    """An index of access keys by public key, kept in step with the cluster state."""

    def __init__(
        self, cluster: ClusterState, initial_keys: Mapping[str, AccessKeyRecord] | None = None
    ) -> None:
        """`initial_keys` let operators examine an empty node, until its state has keys."""
        self._cluster = cluster
        self._initial_keys = initial_keys or {}
        self._seen = -1
        self._holders: dict[str, Rights] = {}

    def holder(self, public: str) -> Rights | None:
        """Look up the holder of a key. Return None if it is unknown or revoked."""
        if self._seen != self._cluster.keys_version:
            self._seen = self._cluster.keys_version
            self._holders = {}
            keys = self._cluster.keys or self._initial_keys
            for name, key in sorted(keys.items(), reverse=True):
                rights = Rights(name, key)
                self._holders.update(dict.fromkeys(key.publics, rights))
        return self._holders.get(public)

    def is_node(self, public: str) -> bool:
        """Return whether the key belongs to a current or former node.

        A node that has no cluster state yet trusts any holder of the ring secret (see G5).
        """
        holder = self.holder(public)
        return not self._cluster.confirmed or (holder is not None and holder.may(NODE))

    def speaks_for(self, public: str, sender: str) -> bool:
        """Return whether the holder of a key may send messages as the node `sender` (A1)."""
        holder = self.holder(public) if self._cluster.keys else None
        if holder is None:
            return not self._cluster.confirmed
        return (holder.name == sender or holder.shared) and holder.is_node


def _includers(role: str) -> tuple[str, ...]:
    return _INCLUDED.get(role, (role,))


def _key_prefix(bucket: str, prefix: str) -> bytes:
    return full_key(bucket.encode(), prefix.encode()) if bucket else b""


def _from_hex(text: str) -> bytes:
    try:
        return bytes.fromhex(text)
    except ValueError:
        return b""


# --- Changes --------------------------------------------------------------------------------------


def list_keys(cluster: ClusterState) -> list[reports.AccessKey]:
    """List all access keys for display, including revoked ones."""
    return [key_report(name, key) for name, key in sorted(cluster.keys.items())]


def key_report(name: str, key: AccessKeyRecord) -> reports.AccessKey:
    """Return the report of one access key."""
    return {"name": name, "publics": list(key.publics), "allow": [list(x) for x in key.allow]}


def change_key(cluster: ClusterState, body: Body) -> reports.AccessKey:
    """Apply "new", "allow", "rotate", "replace new", "revoke" or "revoke old" to an access key."""
    name, action, public = body.get("name"), body.get("do"), body.get("public", "")
    if type(name) is not str or not NAME.fullmatch(name):
        raise Refusal(
            "the name of an access key must consist of letters, digits, '.', '_' or '-', not "
            f"{name!r}"
        )
    # The first keys must be in every node's configuration file, or all access would be denied.
    if not cluster.keys:
        raise Refusal(
            "this ring does not use authentication",
            "dynamo docs security#enable-authentication",
            code="wrong_state",
        )
    held = cluster.keys.get(name)
    publics: tuple[str, ...]
    allow: tuple[Grant, ...]
    if action == "new":
        _check_new(cluster, name, held)
        publics, allow = (_unused(cluster, public),), _grants(body.get("allow"))
        _check_name(cluster, name, allow)
    elif held is None or not held.publics:
        raise Refusal(f"{name} has no access key", "dynamo keys list", code="not_found")
    elif action == "allow":
        publics, allow = held.publics, _grants(body.get("allow"))
        _check_new_grants(cluster, name, held, allow)
    elif action == "rotate":
        publics, allow = (_unused(cluster, public), held.publics[0]), held.allow
    elif action == "replace new":
        publics, allow = (_unused(cluster, public), held.publics[-1]), held.allow
    elif action == "revoke old":
        publics, allow = held.publics[:1], held.allow
    elif action == "revoke":
        _check_last_admin(cluster, name)
        _check_last_member_key(cluster, name)
        publics, allow = (), ()
    else:
        raise Refusal(f"unknown access key operation {action!r}")
    key_item = AccessKeyRecord(held.ver + 1 if held else 1, publics, allow)
    cluster.change(f"k/{name}", key_item)
    return key_report(name, key_item)


def _check_new(cluster: ClusterState, name: str, held: AccessKeyRecord | None) -> None:
    if held is not None and held.publics:
        raise Refusal(
            f"{name} already has an access key", f"dynamo keys rotate {name}", code="already_exists"
        )
    if held is None and len(cluster.keys) >= NODES_MAX:  # revoked keys are kept
        raise Refusal(
            f"the limit of {NODES_MAX:,} access key names has been reached: reuse the name of a "
            "revoked key",
            "dynamo keys list",
        )


def _check_new_grants(
    cluster: ClusterState, name: str, held: AccessKeyRecord, allow: tuple[Grant, ...]
) -> None:
    """Keep a node's key a node's, a client's key a client's, and the last admin (A3)."""
    if any(role == NODE for role, _, _ in (*held.allow, *allow)):
        raise Refusal(f"the role {NODE!r} cannot be given or taken away", code="unsafe")
    if all(role != ADMIN for role, _, _ in allow):
        _check_last_admin(cluster, name)


def _check_name(cluster: ClusterState, name: str, allow: tuple[Grant, ...]) -> None:
    """Reject a client key that has a node's name, and a node key that has other roles."""
    is_node = any(role == NODE for role, _, _ in allow)
    if is_node and len(allow) > 1:
        raise Refusal(
            "a node's access key cannot have other roles: create separate keys for clients"
        )
    if not is_node and name in cluster.records:
        raise Refusal(f"{name} is a node: choose another name for the access key")


def _unused(cluster: ClusterState, public: Any) -> str:
    if type(public) is not str or len(public) != PUBLIC_CHARS or not public.isprintable():
        raise Refusal(f"a public key must have {PUBLIC_CHARS} characters")
    for name, key in sorted(cluster.keys.items()):
        if public in key.publics:
            raise Refusal(
                f"{name} already has this access key: each holder needs its own",
                code="already_exists",
            )
    return public


def _grants(allow: Any) -> tuple[Grant, ...]:
    if type(allow) is not list or not 1 <= len(allow) <= GRANTS_MAX:
        raise Refusal(f"an access key must have 1 to {GRANTS_MAX} grants")
    grants = []
    for grant in allow:
        if type(grant) is not list or len(grant) != 3 or any(type(x) is not str for x in grant):
            raise Refusal("each grant must consist of a role, a bucket and a key prefix")
        role, bucket, prefix = grant
        if role not in ROLES:
            raise Refusal(f"unknown role {role!r}: choose from {', '.join(ROLES)}")
        if (bucket and role not in SCOPED) or (prefix and not bucket):
            raise Refusal(f"the {role} role cannot be restricted to {bucket or prefix!r}")
        if len(bucket.encode()) > BUCKET_BYTES_MAX or len(prefix) > 256:
            raise Refusal(
                f"the bucket name or key prefix is too long in the grant for {bucket[:20]!r}"
            )
        if not (bucket + prefix).isprintable():
            raise Refusal("bucket names and key prefixes in a grant must be printable")
        grants.append((role, bucket, prefix))
    return tuple(grants)


def _check_last_admin(cluster: ClusterState, name: str) -> None:
    """Protect the last admin key (A3)."""
    admins = [
        other
        for other, key in sorted(cluster.keys.items())
        if key.publics and any(role == ADMIN for role, _, _ in key.allow)
    ]
    if admins == [name]:
        raise Refusal(
            f"{name} has the last admin key: create another one first",
            "dynamo keys new NAME --allow admin",
            code="unsafe",
        )


def _check_last_member_key(cluster: ClusterState, name: str) -> None:
    """Keep a key for a member, because no other node could admit one again (A3)."""
    member_keys = [
        other
        for other, key in cluster.keys.items()
        if key.publics and (other in cluster.member_names or ANY_NODE in key.allow)
    ]
    if member_keys == [name]:
        raise Refusal(
            f"revoking the key of {name} would lock out every member: rotate it instead",
            "dynamo docs security",
            code="unsafe",
        )
