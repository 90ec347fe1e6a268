"""Determines whether the process at a configured address belongs to the configured ring."""

from __future__ import annotations

from pathlib import Path

from dynamo.admin.transport import MISMATCH, AdminTransport
from dynamo.core.base import messages as m
from dynamo.net.addresses import Address
from dynamo.net.key_files import ClientKey, SecretFileError
from dynamo.server.config import identity_of
from dynamo.server.security.keyring import RingSecret, new_pair, read_ring_file, server_keys

TIMEOUT_S = 2.0


def of_other_rings(addresses: list[str], secret_file: Path | None, has_keys: bool) -> set[str]:
    """Return the client addresses at which a node has shown that it lacks the secret in the file.

    `secret_file` is None if there is no such file. A ring without access keys creates it at its
    first start. A process that does not respond shows nothing, because it may be a hung member.
    """
    try:
        secret = read_ring_file(secret_file, private=False) if secret_file else None
    except SecretFileError:
        return set()
    if has_keys and secret is None:
        return set()
    nodes = {x: Address(x.rpartition(":")[0], int(x.rpartition(":")[2])) for x in addresses}
    # The server key is checked first, so the handshake needs no access key that the ring knows.
    key = ClientKey("", new_pair(), *server_keys(secret.keys())) if secret and has_keys else None
    transport = AdminTransport(key)
    others = {x for x, end in transport.handshakes(nodes, TIMEOUT_S).items() if end == MISMATCH}
    if not has_keys:
        responses = transport.identify({x: nodes[x] for x in nodes.keys() - others}, TIMEOUT_S)
        others |= {x for x, it in responses.items() if _is_other(it.message, it.tag, secret)}
    return others


def _is_other(response: m.Message, tag: bytes, secret: RingSecret | None) -> bool:
    if not isinstance(response, m.RingIs):
        return False
    return secret is None or identity_of(response.cluster, secret).tag != tag
