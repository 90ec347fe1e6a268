"""Checks whom a change of access keys would lock out, or admit again.

Nodes report the key that they use, and those with which clients have connected. A node that does
not respond is left out.
"""

from __future__ import annotations

from collections.abc import Sequence

from dynamo.admin import suggest
from dynamo.admin.access_keys import grants_text, list_access_keys, require_key
from dynamo.admin.connection import AdminConnection
from dynamo.admin.consequences import Risk, unsafe
from dynamo.admin.drain import quorum_loss
from dynamo.admin.errors import Refused, Unhealthy
from dynamo.admin.health.collect import collect_basic
from dynamo.admin.survey import query_responding
from dynamo.client.formatting import join_words
from dynamo.core.base import reports
from dynamo.core.cluster.access import ANY_NODE
from dynamo.core.cluster.items import ADMIN, NAME, NODE


class _KeyUsage:
    """The public keys that the responding members and their clients use."""

    def __init__(self, connection: AdminConnection) -> None:
        self.survey = collect_basic(connection).survey
        states = query_responding(connection, self.survey, reports.SECRET)
        if not states:
            raise Unhealthy("no node reported which access keys are in use", hint="Try again")
        self.by_member = {name: state["public"] for name, state in states.items()}
        self.by_clients = {x for state in states.values() for x in state["client_keys"]}

    def members_using(self, publics: list[str]) -> list[str]:
        return [name for name, public in self.by_member.items() if public in publics]


def _valid_keys(connection: AdminConnection) -> dict[str, reports.AccessKey]:
    return {key["name"]: key for key in list_access_keys(connection) if key["publics"]}


def _has_role(key: reports.AccessKey, role: str) -> bool:
    return any(grant[0] == role for grant in key["allow"])


def check_admission(
    connection: AdminConnection, nodes: Sequence[tuple[str, str]]
) -> dict[str, reports.AccessKey]:
    """Check the names and public keys of nodes to admit, and return those already admitted."""
    keys = {key["name"]: key for key in list_access_keys(connection)}
    publics = {name: key["publics"] for name, key in keys.items() if key["publics"]}
    admitted = {}
    for name, public in nodes:
        if not NAME.fullmatch(name):
            raise Refused(f"{name!r} is not a valid name for an access key")
        if name in keys and public in keys[name]["publics"] and _has_role(keys[name], NODE):
            admitted[name] = keys[name]
        elif name in keys and keys[name]["publics"]:
            rotate = suggest.command("keys rotate", name)
            raise Refused(f"{name} already has an access key", then=rotate, code="already_exists")
        elif publics.setdefault(name, [public]) != [public]:
            raise Refused(f"two files have different keys for {name}", code="already_exists")
        elif holders := [x for x in publics if x != name and public in publics[x]]:
            raise Refused(
                f"{holders[0]} already has the access key of {name}: each holder needs its own",
                code="already_exists",
            )
    for name in dict(nodes):
        if name in keys and not keys[name]["publics"]:
            effect = f"a key of {name} was revoked. If this is that key, every copy will work again"
            undo = f"To undo it, run: {suggest.command('keys revoke', name)}"
            connection.accept_risk(Risk(effect, undo))
    return admitted


def check_revocation(connection: AdminConnection, name: str, only_old: bool) -> None:
    """State the consequences of revoking a name's keys, or only its old one."""
    keys = _valid_keys(connection)
    revoked = keys[name]["publics"][1 if only_old else 0 :] if name in keys else []
    if not revoked:
        return
    admins = [other for other, key in keys.items() if _has_role(key, ADMIN)]
    if _has_role(keys[name], NODE):
        _check_members(connection, keys, name, revoked)
    elif only_old and admins == [name] and require_key(connection).pair.public in revoked:
        effect = f"this revokes the key in use here, and the new key of {name} is the only other"
        connection.accept_risk(Risk(f"{effect} admin key", "Set DYNAMO_KEY to the new key's file"))


def _check_members(
    connection: AdminConnection, keys: dict[str, reports.AccessKey], name: str, revoked: list[str]
) -> None:
    usage, only_old = _KeyUsage(connection), revoked != keys[name]["publics"]
    members, is_shared = usage.survey.ring.nodes, [*ANY_NODE] in keys[name]["allow"]
    holders = [x for x in members if x == name or (is_shared and x not in keys)]
    locked_out = usage.members_using(revoked)
    if not only_old:
        locked_out += [x for x in holders if x not in usage.by_member]
    if not locked_out:
        return
    remaining = [x for key in keys.values() for x in key["publics"] if x not in revoked]
    silent = [x for x in members if x not in usage.by_member and x not in holders]
    has_other_key = any(x in keys for x in silent)
    restart = f"Restart {join_words(locked_out)} with the new key"
    if not usage.members_using(remaining) and not has_other_key:
        revoke_old = suggest.command("keys revoke", name, old=True)
        if len(keys[name]["publics"]) == 1:
            restart = f"To replace it, run `{suggest.command('keys rotate', name)}`. {restart}"
        raise unsafe(
            f"revoking the {'old ' * only_old}key of {name} would lock out every running member",
            f"{restart}, and then run `{revoke_old}`",
        )
    without_key = [x for x, public in usage.by_member.items() if public not in remaining + revoked]
    survey = usage.survey._replace(key_rejected=(*usage.survey.key_rejected, *without_key))
    if loss := quorum_loss(survey, locked_out):
        admit = suggest.command("keys admit", f"{name}.key")
        undo = f"To undo it, unless the key was stolen, run: {admit}"
        effect = f"locking out {join_words(locked_out)} would leave {loss.effect}"
        connection.accept_risk(Risk(effect, restart if only_old or is_shared else undo))


def rotation_keeps_old(connection: AdminConnection, name: str, keep_old: bool) -> bool:
    """Return whether a rotation must replace the newer of two keys, instead of the older one."""
    key = _valid_keys(connection).get(name)
    if key is None or len(key["publics"]) < 2:
        return False
    usage, (new, old) = _KeyUsage(connection), key["publics"]
    used = {*usage.by_member.values(), *usage.by_clients, require_key(connection).pair.public}
    keep_old = keep_old or (old in used and new not in used)
    which, dropped = ("newer", new) if keep_old else ("older", old)
    effect = f"{name} already has two keys, so this revokes the {which} one"
    if members := usage.members_using([dropped]):
        raise unsafe(
            f"{effect}, which is in use on {join_words(members)}",
            f"First restart {join_words(members)} with the other key. To lock out a stolen machine "
            f"that has the older key, run `{suggest.command('keys revoke', name, old=True)}`",
        )
    way_back = "Give the new key file to every process that has the revoked key"
    connection.accept_risk(Risk(effect, way_back))
    return keep_old


def check_new_name(connection: AdminConnection, name: str, grants: list[list[str]]) -> None:
    """Refuse a second key with other permissions, which a rotation would not give it."""
    key = _valid_keys(connection).get(name)
    if key and sorted(key["allow"]) != sorted(grants) and not _has_role(key, NODE):
        allow = tuple(grants_text([grant]) for grant in grants)
        raise Refused(
            f"{name} already has an access key, with the permissions {grants_text(key['allow'])}",
            then=suggest.command("keys change", name, allow=allow),
            code="already_exists",
        )


def check_own_admin_role(connection: AdminConnection, name: str, grants: list[list[str]]) -> None:
    """State the risk of taking the admin role from the key in use. Nodes protect the last one."""
    keys = _valid_keys(connection)
    others = [other for other, key in keys.items() if other != name and _has_role(key, ADMIN)]
    is_own = name in keys and require_key(connection).pair.public in keys[name]["publics"]
    if is_own and others and all(role != ADMIN for role, *_ in grants):
        effect = "this takes the admin role from the key in use here"
        connection.accept_risk(Risk(effect, f"Only {join_words(others, 'or')} can give it back"))
