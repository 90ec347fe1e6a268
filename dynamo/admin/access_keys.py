"""Lists, registers and revokes the public access keys that a ring stores."""

from __future__ import annotations

from dynamo.admin.changes import ContactNode, choose_contact, send_change
from dynamo.admin.connection import AdminConnection
from dynamo.admin.errors import Refused, Unhealthy
from dynamo.client.drivers.sockets import read_key
from dynamo.core.base import reports
from dynamo.net.key_files import ClientKey


def require_key(connection: AdminConnection) -> ClientKey:
    """Return the connection's own access key. Raises Refused if it has none."""
    key = read_key(connection.options().key)
    if key is None:
        raise Refused(
            "managing access keys requires an admin key: set DYNAMO_KEY to its file, or add "
            "?key=FILE to the URL. A ring created with authentication has an admin.key",
            then="dynamo config init DIR --secure",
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
    return reply["keys"] if reply else []


def revoked_names(connection: AdminConnection) -> set[str]:
    """Return the names whose access keys are revoked."""
    return {key["name"] for key in list_access_keys(connection) if not key["publics"]}


def register_key(
    connection: AdminConnection,
    contact: ContactNode,
    name: str,
    public: str,
    grants: list[list[str]] | None,
    keeps_old: bool = False,
) -> reports.AccessKey:
    """Register a public key. Without `grants`, it becomes the second key of an existing name.

    If that has two keys, it replaces the older one, or with `keeps_old` the newer one.
    """
    rotation = {"do": "replace new" if keeps_old else "rotate"}
    action = rotation if grants is None else {"do": "new", "allow": grants}
    body = {"name": name, "public": public, **action}
    try:
        return send_change(connection, contact, reports.CHANGE_KEY, body)
    except Refused as refusal:
        if "'replace new'" not in str(refusal):
            raise
        raise Refused(
            f"{contact.name} would revoke the older key of {name}: first upgrade it to 0.9.0",
            code="old_version",
        ) from None


def revoke_key(connection: AdminConnection, name: str, only_old: bool) -> reports.AccessKey:
    """Revoke a name's keys, or only the one that a rotation has replaced."""
    body = {"name": name, "do": "revoke old" if only_old else "revoke"}
    return send_change(connection, choose_contact(connection), reports.CHANGE_KEY, body)
