"""Predicts whether peers and clients can connect to a node that is restored into its own ring.

A backup has the secret and the access keys of its time. If the ring is running, a handshake shows
whether they are still good enough, and gossip then brings the access keys up to date. After a total
loss, they are compared with the key files that are at hand.
"""

from __future__ import annotations

import os
from contextlib import suppress
from itertools import islice
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from dynamo.admin import suggest
from dynamo.admin.transport import ACCEPTED, UNKNOWN_KEY, AdminTransport, Pin
from dynamo.client.errors import ConfigurationError
from dynamo.client.formatting import join_words
from dynamo.client.options import resolve
from dynamo.core.base import reports, spaces
from dynamo.core.base.messages import Malformed
from dynamo.core.cluster.items import KINDS
from dynamo.net.addresses import Address
from dynamo.net.key_files import ClientKey, KeyPair, SecretFileError, read_client_key
from dynamo.operations.backups.restore import has_moved, new_ring_advice, ring_label
from dynamo.server.config import Settings, identity_of, parse_address
from dynamo.server.disk import separate_ring
from dynamo.server.security.keyring import PEER, RingSecret, server_keys
from dynamo.server.snapshots.manifest import DATA, SECRET, BackupError
from dynamo.storage import StoreError
from dynamo.storage.offline import read_space

PROBE_TIMEOUT_S = 1.0
PEERS_MAX, KEY_FILES_MAX = 16, 100


class AccessFindings(NamedTuple):
    """What is known to keep nodes or clients from connecting, and what could not be checked."""

    warnings: list[str]
    notes: list[str]


def check_access(
    backup: Path, note: reports.BackupNote, settings: Settings, file: Path
) -> AccessFindings:
    """Check the node as it will be after the restore. `file` is its configuration file."""
    secret, rows = secret_for(backup, settings), ring_rows(backup)
    records = {} if has_moved(backup, settings) else items_of(rows, "n")
    known = {member.name: member for member in settings.members} | records
    peers = {name: known[name] for name in islice(known, PEERS_MAX) if name != settings.name}
    warnings = []
    if note["cluster"] != (label := ring_label(settings, secret)):
        warnings.append(
            f"the node will not start: its data is of the ring {note['cluster']}, but its "
            f"configuration is of {label}. Correct cluster.name or cluster.partitions"
        )
    if settings.key is None:
        return AccessFindings(warnings + _check_open_ring(settings, secret, peers), [])
    running = _check_running_ring(settings, settings.key, secret, peers)
    if running is not None:
        return AccessFindings(warnings + running, [])
    publics = {public for record in items_of(rows, "k").values() for public in record.publics}
    if publics and settings.key.public not in publics:
        warnings.append(
            f"the access key of {settings.name} is not in the backup, so nodes restored from it "
            "will reject this node. Put back the key file that it had then, or "
            f"{new_ring_advice(backup)}"
        )
    clients = client_keys(file)
    warnings += _check_clients(backup, settings, secret, publics, clients)
    notes = ["the backup has the access keys of its time: issue or revoke again any changed since"]
    if not clients and secret == _read_secret(backup / SECRET):
        notes.append(
            "if the ring's secret was rotated after the backup, current key files will not "
            f"connect. In that case, {_secret_remedy(settings, ['KEY...'])}"
        )
    return AccessFindings(warnings, notes)


def secret_for(backup: Path, settings: Settings) -> RingSecret:
    """The secret that the node will have after the restore. Raises BackupError."""
    secret = _read_secret(settings.secret_file) or _read_secret(backup / SECRET)
    if secret is None:
        raise BackupError(
            f"{backup} has no valid secret file: first copy the ring's to {settings.secret_file}"
        )
    return secret


def ring_rows(backup: Path) -> dict[bytes, bytes]:
    """The stored cluster state of a backup, which is empty if it cannot be read."""
    with suppress(StoreError):  # reported as corruption
        return read_space(backup / DATA, spaces.RING)[1]
    return {}


def _read_secret(path: Path) -> RingSecret | None:
    with suppress(separate_ring.RestoreError):
        return separate_ring.read_secret_file(path)
    return None


def items_of(rows: dict[bytes, bytes], kind: str) -> dict[str, Any]:
    """The items of one kind in the cluster state, by name."""
    items = {}
    for key, row in rows.items():
        if key.startswith(f"{kind}/".encode()):
            with suppress(ValueError, Malformed):
                items[key[2:].decode()] = KINDS[kind].parse(msgspec.msgpack.decode(row))
    return items


def _outdated_secret(settings: Settings) -> str:
    return (
        "the ring's running nodes use another secret, and will reject this node. Before you start "
        f"it, copy the secret file of one of them to {settings.secret_file}"
    )


def _check_open_ring(settings: Settings, secret: RingSecret, peers: dict[str, Any]) -> list[str]:
    """Compare the cluster tag with that of a running node, in a ring without authentication."""
    addresses = {name: Address(x.host, x.client_port) for name, x in peers.items()}
    transport = AdminTransport()
    transport.pin = pin = Pin(BackupError)
    running = transport.handshakes(addresses, PROBE_TIMEOUT_S)
    transport.ring({name: addresses[name] for name in running}, PROBE_TIMEOUT_S)
    is_current = pin.tag in (b"", identity_of(settings.cluster.name, secret).tag)
    return [] if is_current else [_outdated_secret(settings)]


def _check_running_ring(
    settings: Settings, key: KeyPair, secret: RingSecret, peers: dict[str, Any]
) -> list[str] | None:
    """Connect to the other nodes as this one will. Returns None if none is running."""
    addresses = [Address(x.host, x.peer_port) for x in peers.values()]
    addresses += [parse_address("a seed", seed) for seed in settings.seeds[:PEERS_MAX]]
    # Only the secret in use counts, because the peers must also connect to this node.
    transport = AdminTransport(ClientKey(settings.name, key, server_keys(secret.keys(), PEER)[0]))
    nodes = {str(address): address for address in addresses}
    outcomes = transport.handshakes(nodes, PROBE_TIMEOUT_S, of_peers=True).values()
    if not outcomes:
        return None
    if ACCEPTED in outcomes:
        return []
    if UNKNOWN_KEY in outcomes:
        return [
            f"the ring's running nodes do not know the access key of {settings.name}, and will "
            "reject it. Put its current key file in place: `dynamo keys list` shows the valid keys"
        ]
    return [_outdated_secret(settings)]


def client_keys(file: Path) -> dict[str, ClientKey]:
    """The caller's key file, and the client key files next to a configuration file, by path."""
    paths = sorted(islice(file.parent.glob("*.key"), KEY_FILES_MAX))
    with suppress(ConfigurationError):
        if own := resolve(None, os.environ, {}).key:
            paths.append(Path(own).expanduser())
    keys = {}
    for path in {path.resolve(): path for path in paths}.values():
        with suppress(SecretFileError):
            keys[str(path)] = read_client_key(path)
    return keys


def _check_clients(
    backup: Path,
    settings: Settings,
    secret: RingSecret,
    publics: set[str],
    clients: dict[str, ClientKey],
) -> list[str]:
    """Check client keys against the server key, and the access keys `publics` if they are known."""
    warnings, server = [], server_keys(secret.keys())[0]
    if outdated := [path for path, key in clients.items() if server not in key.servers]:
        warnings.append(
            f"{join_words(outdated)} will not connect: the server key does not match the node's "
            "secret, as after a rotation. Before you start the nodes, "
            f"{_secret_remedy(settings, outdated)}"
        )
    unknown = [path for path, key in clients.items() if key.pair.public not in publics]
    if unknown and publics:
        warnings.append(
            f"the restored ring will reject {join_words(unknown)}: the backup has no such access "
            "key. Run `dynamo keys new` with an admin key from before the backup. If none is "
            f"left, {new_ring_advice(backup)}"
        )
    return warnings


def _secret_remedy(settings: Settings, keys: list[str]) -> str:
    return (
        f"replace {settings.secret_file} on every node with the current secret file. If that is "
        f"lost, run `{suggest.command('keys renew', settings.secret_file, *keys)}` once, and "
        "distribute the files that it updates"
    )
