"""Lists, registers and revokes the public access keys that a ring stores."""

from __future__ import annotations

import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from contextlib import suppress
from difflib import get_close_matches

from dynamo.admin import suggest
from dynamo.admin.changes import DISCOVERY_S, ContactNode, choose_contact, send_change
from dynamo.admin.connection import AdminConnection
from dynamo.admin.consequences import Risk
from dynamo.admin.errors import Refused, Unhealthy
from dynamo.admin.progress import wait_until
from dynamo.client.access_key import key_path, read_key
from dynamo.client.errors import AccessDenied
from dynamo.client.formatting import join_words
from dynamo.core.base import reports
from dynamo.net.addresses import Address
from dynamo.net.key_files import ClientKey

KEY_POLL_S = 0.05


def require_key(connection: AdminConnection) -> ClientKey:
    """Return the connection's own access key. Raises Refused if it has none."""
    key = read_key(connection.options().key)
    if key is None:
        raise Refused(
            "managing access keys requires an admin key: set DYNAMO_KEY to its file, or add "
            "?key=FILE to the URL. A ring created with authentication has an admin.key",
            then="dynamo docs security#enable-authentication",
            code="needs_key",
        )
    return key


def list_access_keys(connection: AdminConnection) -> list[reports.AccessKey]:
    """Return all access keys, including revoked ones."""
    contact = choose_contact(connection)
    reply = connection.transport.status(
        {contact.name: contact.address}, reports.ACCESS_KEYS, connection.query_timeout
    ).get(contact.name)
    if reply is None:
        raise Unhealthy(f"{contact.name} did not list the access keys in time", hint="Try again")
    return reply["keys"]


def revoked_names(connection: AdminConnection) -> set[str]:
    """Return the names whose access keys are revoked."""
    return {key["name"] for key in list_access_keys(connection) if not key["publics"]}


def missing_admission(
    connection: AdminConnection, contact: ContactNode, names: Iterable[str]
) -> Refused | None:
    """Return the error for those of these nodes that are unknown because they have no valid key."""
    unjoined = [name for name, member in contact.members.items() if member["status"] == "out"]
    # The contact itself corrects a misspelled name.
    unknown = [x for x in names if x not in contact.members and not get_close_matches(x, unjoined)]
    if not unknown:
        return None
    from dynamo.core.cluster.access import ANY_NODE

    try:
        keys = {x["name"]: x["allow"] for x in list_access_keys(connection) if x["publics"]}
    except AccessDenied, Unhealthy:
        return None
    missing = [name for name in unknown if name not in keys]
    if not keys or not missing or any([*ANY_NODE] in allow for allow in keys.values()):
        return None
    directory = os.path.dirname(key_path(connection.options().key))
    files = [os.path.join(directory, f"{name}.key") for name in missing]
    files = [file if os.path.exists(file) else os.path.basename(file) for file in files]
    listed = join_words(map(repr, missing))
    return Refused(
        f"unknown node {listed}: its access key has not been admitted"
        if len(missing) == 1
        else f"unknown nodes {listed}: their access keys have not been admitted",
        then=suggest.command("keys admit", *files),
        code="not_found",
    )


def register_key(
    connection: AdminConnection,
    contact: ContactNode,
    name: str,
    public: str,
    grants: list[list[str]] | None,
    warn: Callable[[Risk], None],
    keeps_old: bool = False,
) -> reports.AccessKey:
    """Register a public key. Without `grants`, it becomes the second key of an existing name.

    If that has two keys, it replaces the older one, or with `keeps_old` the newer one.
    """
    rotation = {"do": "replace new" if keeps_old else "rotate"}
    action = rotation if grants is None else {"do": "new", "allow": grants}
    body = {"name": name, "public": public, **action}
    nodes = contact.up_among(connection.nodes())
    access_key = send_change(connection, contact, reports.CHANGE_KEY, body)
    if missing := _await_key(connection, nodes, lambda key: public in key["publics"]):
        effect = f"the new key of {name} has not reached {join_words(missing)}"
        warn(Risk(effect, f"Do not use it until this succeeds: {suggest.command('health')}"))
    return access_key


def change_grants(
    connection: AdminConnection, name: str, grants: list[list[str]], warn: Callable[[Risk], None]
) -> reports.AccessKey:
    """Replace the permissions of a name's keys."""
    contact = choose_contact(connection)
    nodes, body = (
        contact.up_among(connection.nodes()),
        {"name": name, "do": "allow", "allow": grants},
    )
    access_key = send_change(connection, contact, reports.CHANGE_KEY, body)
    if missing := _await_key(connection, nodes, lambda key: key == access_key):
        effect = f"{name} still has its old permissions on {join_words(missing)}"
        warn(Risk(effect, f"That ends once this succeeds: {suggest.command('health')}"))
    return access_key


def _await_key(
    connection: AdminConnection,
    nodes: Mapping[str, Address],
    is_new: Callable[[reports.AccessKey], bool],
) -> list[str]:
    """Wait up to DISCOVERY_S for the responding nodes to accept a key. Return those that do not.

    A node that restarts with a key that only it knows is rejected, and cannot gossip that key.
    """
    missing: list[str] = []

    def is_accepted() -> bool:
        replies = connection.transport.status(nodes, reports.ACCESS_KEYS, connection.first_timeout)
        missing[:] = sorted(
            name for name, reply in replies.items() if not any(map(is_new, reply["keys"]))
        )
        return not missing

    with suppress(AccessDenied):  # the change may have affected the connection's own key
        wait_until(is_accepted, DISCOVERY_S, KEY_POLL_S)
    return missing


def revoke_key(connection: AdminConnection, name: str, only_old: bool) -> reports.AccessKey:
    """Revoke a name's keys, or only the one that a rotation has replaced."""
    body = {"name": name, "do": "revoke old" if only_old else "revoke"}
    contact = choose_contact(connection, avoid=name)  # a stolen node could discard the request
    return send_change(connection, contact, reports.CHANGE_KEY, body)


def grants_text(allow: Iterable[Sequence[str]]) -> str:
    """Format grants in --allow syntax, such as "read, write:carts:2026-"."""
    return ", ".join(":".join(part for part in grant if part) for grant in allow)
