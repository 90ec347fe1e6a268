"""Identifies the ring that a backup or an export is from."""

from __future__ import annotations

from collections.abc import Iterable
from contextlib import suppress
from typing import TYPE_CHECKING

import msgspec

if TYPE_CHECKING:
    from dynamo.admin.connection import AdminConnection
    from dynamo.server.security.keyring import RingSecret
    from dynamo.storage.salvage import SalvageReader

_SECRET = "cluster.secret"


class RingIdentity(msgspec.Struct, frozen=True, omit_defaults=True):
    """A ring's name, and what distinguishes it from others of that name. Neither is secret.

    `id` is that of the secret file, and never changes, but a client knows it only from its access
    key. `tag` is the cluster tag in hex, which changes if the secret is replaced offline. Each is
    "" if it is unknown.
    """

    name: str
    tag: str = ""
    id: str = ""

    def differs_from(self, other: RingIdentity) -> bool:
        """Whether these are known to be two rings."""
        if self.name != other.name:
            return True
        if self.tag and self.tag == other.tag:
            return False
        if self.id and other.id:
            return self.id != other.id
        return bool(self.tag and other.tag)


def running_ring(connection: AdminConnection, name: str, tag: str) -> RingIdentity:
    """Return the identity of a connection's ring, which has reported this name and tag."""
    key = connection.transport.key
    return RingIdentity(name, tag, key.ring if key else "")


def stored_ring(stores: Iterable[SalvageReader]) -> RingIdentity | None:
    """Return the ring of offline stores, or None if it is unreadable or they have several."""
    from dynamo.server.config import identity_of

    labelled = [store for store in stores if store.identity.get("cluster")]
    labels = {store.identity["cluster"] for store in labelled}
    if len(labels) != 1:
        return None
    name, _, ring_id = labels.pop().rpartition(",")[0].partition("/")
    secret = next(filter(None, map(secret_of, labelled)), None)
    return RingIdentity(name, identity_of(name, secret).tag.hex() if secret else "", ring_id)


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
