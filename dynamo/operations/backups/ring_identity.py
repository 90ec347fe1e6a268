"""Identifies the ring that a backup or an export is from."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from typing import TYPE_CHECKING, Annotated

import msgspec

from dynamo.core.base import messages as m
from dynamo.core.base.spaces import RING
from dynamo.core.cluster import lineage
from dynamo.core.cluster.ring import same_ring

if TYPE_CHECKING:
    from dynamo.admin.connection import AdminConnection, Topology
    from dynamo.server.security.keyring import RingSecret
    from dynamo.storage.salvage import SalvageReader

_SECRET = "cluster.secret"
# A JSON number of this size would be rounded by programs that filter an export.
_Hex = Annotated[str, msgspec.Meta(pattern="^[0-9a-f]{1,16}$")]


class RingIdentity(msgspec.Struct, frozen=True, omit_defaults=True):
    """A ring's name, and what distinguishes it from others of that name. Nothing is secret.

    `id` is that of the secret file, and never changes, but a client knows it only from its access
    key. `tag` is the cluster tag in hex, which changes if the secret is replaced offline. Each is
    "" if it is unknown. `origin` is the ring id (see `lineage`), which distinguishes rings that
    share a secret, or None if it is unknown.
    """

    name: str
    tag: str = ""
    id: str = ""
    origin: tuple[_Hex, ...] | None = None

    def differs_from(self, other: RingIdentity) -> bool:
        """Whether these are known to be two rings."""
        if self.name != other.name:
            return True
        if self.origin is not None and other.origin is not None:
            ids = (tuple(int(part, 16) for part in ring.origin or ()) for ring in (self, other))
            if not same_ring(*ids):
                return True
        if self.tag and self.tag == other.tag:
            return False
        if self.id and other.id:
            return self.id != other.id
        return bool(self.tag and other.tag)


def running_ring(connection: AdminConnection, ring: Topology, tag: str) -> RingIdentity:
    """Return the identity of a connection's ring, which has reported this topology and tag."""
    key = connection.transport.key
    return RingIdentity(ring.cluster, tag, key.ring if key else "", _in_hex(ring.ring_id))


def _in_hex(ring_id: tuple[int, ...] | None) -> tuple[str, ...] | None:
    return None if ring_id is None else tuple(f"{part:x}" for part in ring_id)


def stored_ring(stores: Iterable[SalvageReader]) -> RingIdentity | None:
    """Return the ring of offline stores, or None if it is unreadable or they have several."""
    from dynamo.server.config import identity_of

    labelled = [store for store in stores if store.identity.get("cluster")]
    labels = {store.identity["cluster"] for store in labelled}
    if len(labels) != 1:
        return None
    name, _, secret_id = labels.pop().rpartition(",")[0].partition("/")
    secret = next(filter(None, map(secret_of, labelled)), None)
    tag = identity_of(name, secret).tag.hex() if secret else ""
    origin = next((x for x in map(_ring_id_of, labelled) if x is not None), None)
    return RingIdentity(name, tag, secret_id, _in_hex(origin))


def _ring_id_of(store: SalvageReader) -> tuple[int, ...] | None:
    with suppress(msgspec.DecodeError):
        return msgspec.msgpack.decode(store.get(RING, lineage.KEY) or b"", type=m.Origin).ring
    return None


def secret_of(store: SalvageReader) -> RingSecret | None:
    """The secret of a store's ring, if its file is next to the data."""
    from dynamo.net.key_files import SecretFileError
    from dynamo.server.security.keyring import read_ring_file

    for folder in store.path.resolve().parents[:2]:
        with suppress(SecretFileError, OSError):
            if (folder / _SECRET).exists():
                secret = read_ring_file(folder / _SECRET, private=False)
                if f"/{secret.id}," in store.identity.get("cluster", ""):
                    return secret
    return None
