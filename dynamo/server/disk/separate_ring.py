"""Decides whether restored data belongs to its original ring or to a separate one.

A ring is identified by the random id in its secret file, which no rotation changes:

    the backup's secret, or its id and cluster name                 the original ring
    no secret file, and the same addresses                          the original ring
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

from dynamo.core.base.config import DEFAULT_SITE
from dynamo.core.base.spaces import META, RING
from dynamo.core.cluster import ring_clone
from dynamo.core.cluster.ring import Member
from dynamo.net.key_files import SecretFileError
from dynamo.osutil.textfile import read_text
from dynamo.server.config import ConfigError, NodeSection, Settings, parse_address
from dynamo.server.security.keyring import ID_BYTES, SECRET_BYTES, RingSecret, read_ring_file
from dynamo.storage.offline import read_space, reassign

CONNECT_S = 1.0
CONNECTS_MAX = 32  # concurrent connection attempts
ALTERNATIVE = (
    "; or create a new ring and move the data with `dynamo export FILE --url SOURCE_RING` and "
    "`dynamo import FILE --url NEW_RING`"
)
MATCHING_FILES = ". To generate matching files, run `dynamo config init DIR --from-backup BACKUP`"


class RestoreError(ValueError):
    """The data cannot be restored as the requested node. The message says what to do."""


def derive_secret(secret: RingSecret, *of: object) -> RingSecret:
    """Derive the secret of a separate ring. The derivation is deterministic and one-way."""
    key = bytes.fromhex(secret.id + secret.secret)
    size = ID_BYTES + SECRET_BYTES
    digest = blake2b(msgspec.json.encode(of), key=key, digest_size=size, person=b"dynamo copy")
    return RingSecret(digest.hexdigest()[: 2 * ID_BYTES], digest.hexdigest()[2 * ID_BYTES :])


def read_secret_file(path: Path) -> RingSecret | None:
    """Read a secret file regardless of its mode. Returns None if it is missing. Raises
    RestoreError.
    """
    try:
        return read_ring_file(path, private=False) if path.exists() else None
    except SecretFileError as error:
        raise RestoreError(str(error)) from None


def secret_of_copy(settings: Settings, target: Path, source: Path, file: Path) -> RingSecret | None:
    """The secret for restoring into a separate ring, or None for the original ring.

    `target` is the target node's secret file. `source` and `file` are the secret and configuration
    files in the backup. Raises RestoreError.
    """
    before, now = read_secret_file(source), read_secret_file(target)
    if before is None:
        raise RestoreError(
            f"{source} is missing, so the ring of this backup cannot be identified: copy the "
            f"ring's secret file to {target}"
        )
    if now is None and not has_moved(settings, file):
        return None
    if now is not None and now.id == before.id:
        is_rotated = not {*now.keys()} & {*before.keys()}
        if not is_rotated or _addresses_in(file)[0] == settings.cluster.name:
            return None
    derived = derive_secret(
        before, settings.cluster.name, sorted(_member_addresses(settings.members))
    )
    if now is not None:
        if now != derived:
            _check_ring_stopped(settings)
        return now
    if settings.key is not None:
        raise RestoreError(
            f"there is no secret file {target}, and it cannot be regenerated because client access "
            "keys depend on it. To recover the original ring at new addresses, put its current "
            f"secret file there, or else {source}. For a separate ring, first copy it from another "
            "node of the new ring"
        )
    return derived


def _check_ring_stopped(settings: Settings) -> None:
    """Raise RestoreError if another node of the ring is running, which suggests the wrong backup.

    The restored data would otherwise be merged with the other nodes' data.
    """
    others = [member for member in settings.members if member.name != settings.name]
    with ThreadPoolExecutor(CONNECTS_MAX) as threads:
        running = [
            x.name for x, runs in zip(others, threads.map(_is_running, others), strict=True) if runs
        ]
    if running:
        raise RestoreError(
            "the backup is from another ring, and this ring has running nodes "
            f"({', '.join(running)}). Use a backup of this ring. To replace all its data instead, "
            "stop all nodes, restore each one, and then start them"
        )


def _is_running(member: Member) -> bool:
    try:
        socket.create_connection((member.host, member.client_port), CONNECT_S).close()
    except OSError:
        return False
    return True


def has_moved(settings: Settings, file: Path) -> bool:
    """Whether a node's configured addresses differ from those in its backup."""
    return _addresses(settings) != _addresses_in(file)


def _member_addresses(members: Iterable[Member]) -> list[tuple[str, str, int, int]]:
    return [member[:4] for member in members]


def _addresses(settings: Settings) -> list[Any]:
    """Return the cluster name, this node's addresses and those of the initial members."""
    return [
        settings.cluster.name,
        settings.client,
        settings.peer,
        sorted(_member_addresses(settings.members)),
    ]


def _addresses_in(file: Path) -> list[Any]:
    """Like `_addresses`, but from the file alone: the files it refers to are not in the backup."""
    try:
        raw = tomllib.loads(read_text(file))
        node, defaults = raw.get("node", {}), NodeSection()
        ours = [
            parse_address(key, node.get(key, getattr(defaults, key))) for key in ("client", "peer")
        ]
        members = []
        for entry in raw.get("members", []):
            client, peer = (parse_address(key, entry[key]) for key in ("client", "peer"))
            members.append((entry["name"], client.host, client.port, peer.port))
    except (OSError, ValueError, KeyError, ConfigError) as error:
        raise RestoreError(f"{file} is not a node configuration file: {error}") from None
    return [raw.get("cluster", {}).get("name", "dynamo"), *ours, sorted(members)]


class RingLayout(NamedTuple):
    """The ring parameters that the data of every node must match."""

    members: Sequence[Member]
    partitions: int
    n: int
    first_site: str = DEFAULT_SITE
    saved: Sequence[str] = ()  # the nodes that have a part in the backup


def layout_of(settings: Settings) -> RingLayout:
    """The layout of the configured ring. Raises RestoreError if the node has seeds instead of
    members.
    """
    if not settings.members:
        raise RestoreError(
            "restoring into a separate ring needs its initial members: list all of them in "
            f"[[members]] of each configuration file{ALTERNATIVE}{MATCHING_FILES}"
        )
    config = settings.config
    return RingLayout(settings.members, config.partitions, config.n, config.first_site)


def weights(data: Path) -> dict[str, int]:
    """The member weights recorded in one node's data."""
    return ring_clone.weights(read_space(data, RING)[1])


def check(data: Path, me: str, layout: RingLayout) -> None:
    """Raise RestoreError unless the data can be used by node `me` in a ring with this layout."""
    try:
        _changes(read_space(data, RING)[1], me, layout)
    except RestoreError as error:
        raise RestoreError(f"{error}{MATCHING_FILES}") from None


def convert(data: Path, me: str, layout: RingLayout, relabel: Callable[[str], str]) -> None:
    """Convert a copy of a node's data for the same node in another ring. Raises RestoreError.

    `relabel` maps the old ring's label (see `Settings`) to the new one.
    """
    cluster, rows = read_space(data, RING)
    forgotten = dict.fromkeys(ring_clone.DROPPED_META)
    reassign(data, relabel(cluster), me, {RING: _changes(rows, me, layout), META: forgotten})


def _changes(rows: dict[bytes, bytes], me: str, layout: RingLayout) -> dict[bytes, bytes | None]:
    try:
        return ring_clone.detach(rows, me, *layout)
    except ring_clone.CloneMismatch as error:
        raise RestoreError(f"cannot restore into a separate ring: {error}{ALTERNATIVE}") from None
