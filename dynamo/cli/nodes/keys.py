"""`dynamo keys`: manage access keys and permissions."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import click

from dynamo.admin import suggest
from dynamo.admin.access_keys import (
    change_grants,
    grants_text,
    list_access_keys,
    register_key,
    require_key,
    revoke_key,
)
from dynamo.admin.changes import choose_contact
from dynamo.admin.errors import Refused
from dynamo.cli.common import show
from dynamo.cli.common.changing import YES
from dynamo.cli.common.shared import NO_RING, Shell, command, group
from dynamo.client.formatting import escaped, join_words
from dynamo.core.base import reports

NAME = click.argument("name", metavar="NAME")
ALLOW = click.option(
    "--allow",
    multiple=True,
    required=True,
    metavar="ROLES[:BUCKET[:PREFIX]]",
    help="Roles to grant: read, write, delete, metrics or admin. The first three can be limited "
    "to a bucket and key prefix. Can be repeated.",
)
OUT = click.option(
    "--out",
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="File for the private key. Default: NAME.key.",
)


@group(
    examples="""
    dynamo keys init secrets           the secrets for a ring of containers
    dynamo keys new shop --allow write:carts --allow read:catalog
    dynamo keys change shop --allow write:carts    replace its permissions
    dynamo keys list
    dynamo keys rotate shop            add a new key; the old one works until revoked
    dynamo keys revoke shop --old
    dynamo keys admit ring/n4.key      authorise a joining node
    dynamo keys update ring/cluster.secret spare.key    after a rotation of the secret
    """
)
def keys() -> None:
    """Create, change, rotate and revoke access keys for clients and nodes.

    Requires a ring with authentication, which `dynamo config init` enables. A private key is a file
    readable only by its owner. The ring stores the public key and its permissions. To list the keys
    of a bucket instead, use `dynamo scan`.
    """


@command(examples="dynamo keys init secrets", common_help=NO_RING)
@click.argument("directory", type=click.Path(path_type=Path, file_okay=False), metavar="DIR")
def init(shell: Shell, directory: Path) -> None:
    """Generate the secrets for nodes that have no configuration file.

    Writes to DIR the files cluster.secret and nodes.key, which every node needs, and admin.key for
    operators. Keeps existing files, so it is safe to run again.
    """
    from dynamo.server.security.key_generation import shared_secrets

    files = [str(file) for file in shared_secrets(directory)]
    if shell.json:
        shell.emit({"files": files})
    elif files:
        shell.print(f"Wrote {join_words(files)}.")
        shell.print("Mount them at /run/secrets on every node. admin.key grants full access.")
    else:
        shell.print(f"{directory} already has the secrets: nothing was changed.")


# --- new, admit -----------------------------------------------------------------------------------


@command(
    examples="""
    dynamo keys new shop --allow write:carts --allow read:catalog
    dynamo keys new import --allow write,delete:carts:2026-
    dynamo keys new monitor --allow metrics
    dynamo keys new backup --allow read --out /etc/dynamo/backup.key
    """
)
@NAME
@ALLOW
@OUT
def new(shell: Shell, name: str, allow: tuple[str, ...], out: Path | None) -> None:
    """Create an access key for the client NAME.

    The write and delete roles include read, and admin includes metrics. No other role implies
    another.
    """
    from dynamo.admin.key_changes import check_new_name

    grants = [grant for text in allow for grant in _grants(text)]
    require_key(shell.connection)
    check_new_name(shell.connection, name, grants)
    _create_key(shell, name, out, grants)


@command(examples="dynamo keys change shop --allow write:carts --allow write:wishes")
@NAME
@ALLOW
@YES
def change(shell: Shell, name: str, allow: tuple[str, ...], yes: bool) -> None:
    """Replace the permissions of the client NAME.

    List all permissions, including those that it keeps. Its key files stay valid, and running
    clients need no restart. The last admin key keeps that role, and a node's key cannot be changed.
    """
    from dynamo.admin.key_changes import check_own_admin_role

    grants = [grant for text in allow for grant in _grants(text)]
    require_key(shell.connection)
    before = {key["name"]: key["allow"] for key in list_access_keys(shell.connection)}
    check_own_admin_role(shell.connection, name, grants)
    access_key = change_grants(shell.connection, name, grants, shell.warn)
    if shell.json:
        shell.emit(access_key)
        return
    shell.print(escaped(f"{name} now has these permissions: {grants_text(access_key['allow'])}"))
    if removed := [grant for grant in before.get(name, ()) if grant not in access_key["allow"]]:
        shell.print(escaped(f"Removed: {grants_text(removed)}"))


def _grants(text: str) -> list[list[str]]:
    """[role, bucket, prefix] of each role; a prefix may contain colons."""
    roles, _, scope = text.partition(":")
    bucket, _, prefix = scope.partition(":")
    return [[role.strip(), bucket, prefix] for role in roles.split(",")]


def _create_key(
    shell: Shell,
    name: str,
    out: Path | None,
    grants: list[list[str]] | None,
    keep_old: bool = False,
) -> None:
    """Save a new key before registering it, so that no registered key lacks a file."""
    from dynamo.admin.key_changes import rotation_keeps_old
    from dynamo.server.security.keyring import new_pair, write_key

    path = out or Path(f"{name}.key")
    own = require_key(shell.connection)
    contact = choose_contact(shell.connection)
    if grants is None and not path.exists():  # `write_key` refuses an existing file
        keep_old = rotation_keeps_old(shell.connection, name, keep_old)
    pair = new_pair()
    # During a rotation, the operator's own key file may lack the server key of the new secret.
    node, timeout = {contact.name: contact.address}, shell.connection.query_timeout
    state = shell.connection.transport.status(node, reports.SECRET, timeout).get(contact.name)
    servers = state["server_keys"] if state else []
    server, other = servers if len(servers) == 2 else (own.server, own.other_server)
    write_key(path, name, pair, server, other, own.ring)
    try:
        access_key = register_key(
            shell.connection, contact, name, pair.public, grants, shell.warn, keep_old
        )
    except Refused:
        path.unlink()
        raise
    if shell.json:
        shell.emit({"file": str(path), **access_key})
        return
    if any(role == "node" for role, *_ in access_key["allow"]):
        shell.print(f"Wrote {path}. Replace node.key_file with it, and restart one node at a time.")
        return
    shell.print(f"Wrote {path}. Share it only with {name}, and set DYNAMO_KEY to its path there.")


@command(
    examples="""
    dynamo keys admit ring/n4.key
    dynamo keys admit ring/n4.key ring/n5.key
    """
)
@click.argument("file", type=click.Path(path_type=Path), metavar="FILE")
@click.argument("others", nargs=-1, type=click.Path(path_type=Path), metavar="[FILE]...")
@click.option(
    "--if-needed",
    is_flag=True,
    help="Skip a key that is already admitted. This is the default for several files.",
)
@YES
def admit(shell: Shell, file: Path, others: tuple[Path, ...], if_needed: bool, yes: bool) -> None:
    """Authorise the node whose key is in each FILE.

    `dynamo config init --join` generates the key files. The nodes can then connect to the ring; use
    `dynamo cluster join` to assign partitions to them. All files are checked first.

    The ring remembers only the names of revoked keys. If FILE has a revoked key, every copy of it
    works again. For such a name, the command therefore warns, and asks at a terminal.
    """
    from dynamo.admin.key_changes import check_admission
    from dynamo.server.security.keyring import read_key as read_node_key

    nodes = [(name, pair.public) for name, pair in map(read_node_key, (file, *others))]
    contact = choose_contact(shell.connection)
    admitted = check_admission(shell.connection, nodes)
    if admitted and not others and not if_needed:
        raise Refused(
            f"the access key of {nodes[0][0]} is already admitted",
            hint="With --if-needed, this is not an error",
            code="already_exists",
        )
    access_keys = []
    for name, public in dict(nodes).items():
        access_keys.append(
            admitted.get(name)
            or register_key(shell.connection, contact, name, public, [["node", "", ""]], shell.warn)
        )
        if not shell.json:
            when = "already" if name in admitted else "now"
            shell.print(f"{escaped(name)} is {when} authorised to connect to the ring.")
    if shell.json:
        shell.emit({"keys": access_keys} if others else access_keys[0])


# --- list -----------------------------------------------------------------------------------------


@command(examples="dynamo keys list")
def list_(shell: Shell) -> None:
    """List access keys and their permissions, including revoked keys.

    To list the keys of a bucket instead, use `dynamo scan`.
    """
    access_keys = list_access_keys(shell.connection)
    if shell.json:
        shell.emit({"keys": access_keys})
        return
    if not access_keys:
        shell.print("No access keys: any client that can reach a node has full access.")
        shell.notify(f"To list the keys of a bucket: {suggest.command('scan')}")
        return
    rows = [
        (escaped(x["name"]), _key_state(x), escaped(grants_text(x["allow"]))) for x in access_keys
    ]
    shell.print(show.table(("NAME", "STATUS", "PERMISSIONS"), rows))


def _key_state(key: reports.AccessKey) -> Any:
    if not key["publics"]:
        return show.text(("revoked", "red"))
    if len(key["publics"]) > 1:
        return show.text(("rotating: the old key is still valid", "yellow"))
    return "valid"


# --- rotate, revoke -------------------------------------------------------------------------------


@command(
    examples="""
    dynamo keys rotate shop --out shop-2.key
    dynamo keys revoke shop --old
    """
)
@NAME
@click.option(
    "--out",
    type=click.Path(path_type=Path),
    metavar="FILE",
    help="File for the new private key. Default: NAME.new.key.",
)
@click.option(
    "--keep-old", is_flag=True, help="If NAME already has two keys, replace the newer one."
)
@YES
def rotate(
    shell: Shell, name: str, out: Path | None, keep_old: bool = False, yes: bool = False
) -> None:
    """Create a second key for NAME with the same permissions.

    Both keys are valid until `revoke --old`, so you can deploy the new one without downtime.
    Before you revoke the old key, restart every client or node that uses it, because a running
    process keeps the key with which it connected. A node loads its key from node.key_file.

    If NAME already has two keys, one is revoked, after a warning. That is the older one, unless it
    is the only one that the nodes have seen in use. A key that a running member uses is kept.
    """
    _create_key(shell, name, out or Path(f"{name}.new.key"), None, keep_old)


@command(
    examples="""
    dynamo keys revoke shop            immediately, including open connections
    dynamo keys revoke shop --old      only the key replaced by `rotate`
    """
)
@NAME
@click.option("--old", is_flag=True, help="Revoke only the key replaced by `rotate`.")
@YES
def revoke(shell: Shell, name: str, old: bool, yes: bool = False) -> None:
    """Revoke the access key of NAME.

    A node removed from the ring keeps its key so that its quarantined keys can be restored. Use
    this command to revoke that access too. The node then cannot report writes that only it has, so
    run `dynamo quarantine` first if its disk may return.

    Refuses to lock out every member. If keys would lose their quorum, it warns, and asks at a
    terminal.
    """
    from dynamo.admin.key_changes import check_revocation

    check_revocation(shell.connection, name, old)
    access_key = revoke_key(shell.connection, name, old)
    if shell.json:
        shell.emit(access_key)
    else:
        what = "The old key" if old else "The key"
        shell.print(f"{what} of {escaped(name)} has been revoked.")


# --- update, renew --------------------------------------------------------------------------------


@command(examples="dynamo keys update ring/cluster.secret spare.key", common_help=NO_RING)
@click.argument("secret", type=click.Path(path_type=Path), metavar="SECRET")
@click.argument(
    "clients", nargs=-1, required=True, type=click.Path(path_type=Path), metavar="KEY..."
)
def update(shell: Shell, secret: Path, clients: tuple[Path, ...]) -> None:
    """Update client key files that missed a rotation of the ring's secret.

    SECRET is the ring's current secret file, in any phase of a rotation. Changes only the files
    given as KEY, which keep their permissions, and needs no running node.
    """
    from dynamo.server.security.keyring import check_same_ring, read_ring_file, update_client_keys

    ring_secret = read_ring_file(secret)
    check_same_ring(clients, ring_secret)
    updated = update_client_keys(clients, ring_secret)
    if shell.json:
        shell.emit({"updated": [str(file) for file in updated]})
        return
    for file in clients:
        shell.print(f"Updated {file}." if file in updated else f"{file} already matches {secret}.")
    shell.notify(f"{secret} was not compared with the nodes. If it is outdated, so are these keys.")


@command(
    examples="""
    dynamo keys renew ring/cluster.secret ring/admin.key shop.key    with all nodes stopped
    """,
    short_help="Replace the secret of a stopped ring (if it is running, use `dynamo secret`)",
    common_help=NO_RING,
)
@click.argument("secret", type=click.Path(path_type=Path), metavar="SECRET")
@click.argument("clients", nargs=-1, type=click.Path(path_type=Path), metavar="[KEY]...")
def renew(shell: Shell, secret: Path, clients: tuple[Path, ...]) -> None:
    """Replace the secret of a stopped ring. For a running ring, use `dynamo secret`.

    Writes a new secret to the file SECRET, for example after a compromise. Stop all nodes first,
    and copy the new file to each before restarting them. The client key files given as KEY are
    updated; all other client key files stop working.

    This replaces no access key. To do that, use `dynamo keys rotate`.
    """
    from dynamo.server.security.keyring import replace_ring_secret

    replace_ring_secret(secret, clients)
    if shell.json:
        shell.emit({"secret": str(secret), "clients": [str(file) for file in clients]})
        return
    shell.print(f"Replaced {secret}: copy it to every node, then start the nodes.")
    for file in clients:
        shell.print(f"Updated {file}: redeploy it to its client.")
    update_others = suggest.command("keys update", secret, "KEY")
    shell.notify(f"Any other client key file stops working until you run: {update_others}")


list_.name = "list"
for verb in (init, new, change, admit, list_, rotate, revoke, update, renew):
    keys.add_command(verb)
