"""Decides whether restored data belongs to its original ring or to a separate one.

A ring is identified by its secret file, which contains a random id and a unique secret:

    same secret as the backup                                       the original ring
    same addresses, and either no secret file or one with the
    same id (the secret was rotated)                                the original ring
    anything else                                                   a separate ring

A separate ring gets new member addresses (see `ring_clone`). If it has no secret yet, one is
derived from the old secret and the member list. Nodes restored on different machines thus get the
same secret, and the old one cannot be recovered from it.
"""

from __future__ import annotations

import socket
import tomllib
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from hashlib import blake2b
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from dynamo.core.base.spaces import META, RING
from dynamo.core.cluster import ring_clone
from dynamo.core.cluster.ring import Member
from dynamo.net.key_files import SecretFileError
from dynamo.server.config import ConfigError, NodeSection, Settings, parse_address
from dynamo.server.keyring import ID_BYTES, SECRET_BYTES, RingSecret, read_ring_file
from dynamo.storage.offline import hand_over, look
from dynamo.textfile import read_text

CONNECT_S = 1.0
CONNECTS_MAX = 32  # concurrent connection attempts
ELSE = "; or create a new ring and move the data with `dynamo export` and `dynamo import`"


class Unfit(ValueError):
    """The data cannot be restored as the requested node. The message says what to do."""


def derived(secret: RingSecret, *of: object) -> RingSecret:
    """Derive the secret of a separate ring. The derivation is deterministic and one-way."""
    key = bytes.fromhex(secret.id + secret.secret)
    size = ID_BYTES + SECRET_BYTES
    made = blake2b(msgspec.json.encode(of), key=key, digest_size=size, person=b"dynamo copy")
    return RingSecret(made.hexdigest()[: 2 * ID_BYTES], made.hexdigest()[2 * ID_BYTES :])


def read(path: Path) -> RingSecret | None:
    """Read a secret file regardless of its mode. Returns None if it is missing. Raises Unfit."""
    try:
        return read_ring_file(path, private=False) if path.exists() else None
    except SecretFileError as error:
        raise Unfit(str(error)) from None


def secret_of_copy(settings: Settings, ours: Path, theirs: Path, file: Path) -> RingSecret | None:
    """The secret for restoring into a separate ring, or None for the original ring.

    `ours` is the target node's secret file. `theirs` and `file` are the secret and configuration
    files in the backup. Raises Unfit.
    """
    before, now = read(theirs), read(ours)
    if before is None:
        raise Unfit(f"{theirs} is missing, so the ring of this backup cannot be identified")
    if now == before:
        return None
    if (now is None or now.id == before.id) and not has_moved(settings, file):
        return None
    made = derived(before, settings.cluster.name, sorted(_places(settings.members)))
    if now is not None:
        if now != made:
            _check_not_lived_in(settings)
        return now
    if settings.key is not None:
        raise Unfit(
            f"there is no secret file {ours}, and it cannot be regenerated because client access "
            "keys depend on it: first copy it from another node of the new ring"
        )
    return made


def _check_not_lived_in(settings: Settings) -> None:
    """Raise Unfit if another node of the ring is running, which suggests the wrong backup.

    The restored data would otherwise be merged with the other nodes' data.
    """
    others = [member for member in settings.members if member.name != settings.name]
    with ThreadPoolExecutor(CONNECTS_MAX) as threads:
        running = [
            x.name for x, runs in zip(others, threads.map(_runs, others), strict=True) if runs
        ]
    if running:
        raise Unfit(
            "the backup is from another ring, and this ring has running nodes "
            f"({', '.join(running)}). Use a backup of this ring. To replace all its data instead, "
            "stop all nodes, restore each one, and then start them"
        )


def _runs(member: Member) -> bool:
    try:
        socket.create_connection((member.host, member.client_port), CONNECT_S).close()
    except OSError:
        return False
    return True


def has_moved(settings: Settings, file: Path) -> bool:
    """Whether a node's configured addresses differ from those in its backup."""
    return _addresses(settings) != _addresses_in(file)


def _places(members: Iterable[Member]) -> list[tuple[str, str, int, int]]:
    return [member[:4] for member in members]


def _addresses(settings: Settings) -> list[Any]:
    """Return the cluster name, this node's addresses and those of the initial members."""
    return [
        settings.cluster.name,
        settings.client,
        settings.peer,
        sorted(_places(settings.members)),
    ]


def _addresses_in(file: Path) -> list[Any]:
    """Like `_addresses`, but from the file alone: the files it refers to are not in the backup."""
    try:
        raw = tomllib.loads(read_text(file))
        node, usual = raw.get("node", {}), NodeSection()
        ours = [
            parse_address(key, node.get(key, getattr(usual, key))) for key in ("client", "peer")
        ]
        members = []
        for entry in raw.get("members", []):
            client, peer = (parse_address(key, entry[key]) for key in ("client", "peer"))
            members.append((entry["name"], client.host, client.port, peer.port))
    except (OSError, ValueError, KeyError, ConfigError) as error:
        raise Unfit(f"{file} is not a node configuration file: {error}") from None
    return [raw.get("cluster", {}).get("name", "dynamo"), *ours, sorted(members)]


class Shape(NamedTuple):
    """The ring parameters that the data of every node must match."""

    members: Sequence[Member]
    partitions: int
    n: int


def shape_of(settings: Settings) -> Shape:
    """The shape of the configured ring. Raises Unfit if the node has seeds instead of members."""
    if not settings.members:
        raise Unfit(
            "restoring into a separate ring needs its initial members: list all of them in "
            f"[[members]] of each configuration file{ELSE}"
        )
    return Shape(settings.members, settings.config.partitions, settings.config.n)


def weights(data: Path) -> dict[str, int]:
    """The member weights recorded in one node's data."""
    return ring_clone.weights(look(data, RING)[1])


def check(data: Path, me: str, shape: Shape) -> None:
    """Raise Unfit unless the data can be used by node `me` in a ring of this shape."""
    _changes(look(data, RING)[1], me, shape)


def rehome(data: Path, me: str, shape: Shape, relabel: Callable[[str], str]) -> None:
    """Convert a copy of a node's data for the same node in another ring. Raises Unfit.

    `relabel` maps the old ring's label (see `Settings`) to the new one.
    """
    cluster, rows = look(data, RING)
    forgotten = dict.fromkeys(ring_clone.DROPPED_META)
    hand_over(data, relabel(cluster), me, {RING: _changes(rows, me, shape), META: forgotten})


def _changes(rows: dict[bytes, bytes], me: str, shape: Shape) -> dict[bytes, bytes | None]:
    try:
        return ring_clone.detach(rows, me, *shape)
    except ring_clone.CloneMismatch as error:
        raise Unfit(f"cannot restore into a separate ring: {error}{ELSE}") from None
