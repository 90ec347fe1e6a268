"""The ring's shared secret, and the access keys of nodes and clients.

    cluster.secret   shared by all nodes: the ring's random id and the secret that authenticates
                     contexts. The server keys of both ports are derived from it
    n1.key           the key with which n1 authenticates to other nodes
    admin.key        a client's key, and the public key of the client port

The files are written by `net.key_files`. Their contents never appear in a log or repr.
"""

from __future__ import annotations

import os
from collections.abc import Iterable
from hashlib import blake2b
from pathlib import Path
from typing import NamedTuple

import zmq
from zmq.utils import z85

from dynamo.net.key_files import (
    KeyPair,
    SecretFileError,
    read_client_key,
    read_secret,
    write_secret,
)

ID_BYTES, SECRET_BYTES = 8, 32  # field sizes in a ring's secret file
PEER, CLIENT = "peer", "client"  # the two ports, which are also the ZAP domains


def check_library() -> None:
    """Raise ValueError if the installed ZeroMQ cannot authenticate securely."""
    # Before 4.3.3, any connecting peer could crash or block a server, even with CURVE:
    # CVE-2019-13132, CVE-2020-15166.
    if zmq.zmq_version_info() < (4, 3, 3) or not zmq.has("curve"):
        raise ValueError(
            f"authentication needs libzmq 4.3.3 or later with CURVE, but {zmq.zmq_version()} is "
            "installed: run pip install --upgrade pyzmq"
        )


def new_pair() -> KeyPair:
    """Generate a key pair."""
    public, secret = zmq.curve_keypair()
    return KeyPair(public.decode(), secret.decode())


def port_pair(ring_secret: bytes, port: str) -> KeyPair:
    """Derive the server key for a ring's PEER or CLIENT ports.

    All nodes share it, so an address is enough to connect to any of them. The connecting side is
    identified by its own key. Clients get the public key of the client port. Only nodes know the
    key of the peer port.
    """
    label = f"dynamo {port}".encode()
    secret = z85.encode(blake2b(key=ring_secret, digest_size=32, person=label).digest())
    return KeyPair(zmq.curve_public(secret).decode(), secret.decode())


# --- Files ----------------------------------------------------------------------------------------


def write_key(path: Path, name: str, pair: KeyPair, server: str = "") -> None:
    """Write a key file. For a client, `server` is the public key of the client port."""
    if not write_secret(path, _fields(name, pair, server)):
        raise SecretFileError(f"{path} already exists, and a key file is never overwritten")


def _fields(name: str, pair: KeyPair, server: str) -> dict[str, str]:
    fields = {"name": name, "public": pair.public, "secret": pair.secret}
    return fields | ({"server": server} if server else {})


def read_key(path: Path) -> tuple[str, KeyPair]:
    """Read the name and key from a node's key file. Raises SecretFileError."""
    fields = read_secret(path, ("name", "public", "secret"))
    if fields is None or not _is_pair(fields["public"], fields["secret"]):
        raise SecretFileError(
            f"{path} is not a key file: create one with `dynamo config init` or `dynamo keys`"
        )
    return fields["name"], KeyPair(fields["public"], fields["secret"])


def _is_pair(public: str, secret: str) -> bool:
    try:
        return zmq.curve_public(secret.encode()).decode() == public
    except (ValueError, zmq.ZMQError):
        return False


class RingSecret(NamedTuple):
    """The contents of a ring's secret file, in hex."""

    id: str
    secret: str

    def __repr__(self) -> str:
        return f"RingSecret({self.id!r})"

    def write(self, path: Path, replace: bool = False) -> None:
        """Write the file. An existing one is kept unless `replace` is set. Raises
        SecretFileError.
        """
        write_secret(path, self._asdict(), replace)


def make_ring_secret(path: Path) -> None:
    """Create the secret of a new ring, unless another node has just created it."""
    RingSecret(os.urandom(ID_BYTES).hex(), os.urandom(SECRET_BYTES).hex()).write(path)


def replace_ring_secret(path: Path, client_files: Iterable[Path]) -> None:
    """Rotate the secret of a stopped ring, and update the server key in client key files.

    The ring id is kept, because the data directories refer to it.
    """
    clients = [(file, read_client_key(file)) for file in client_files]
    ident = read_ring_file(path).id
    RingSecret(ident, os.urandom(SECRET_BYTES).hex()).write(path, replace=True)
    server = port_pair(read_ring_secret(path)[1], CLIENT).public
    for file, key in clients:
        write_secret(file, _fields(key.name, key.pair, server), replace=True)


def read_ring_file(path: Path, private: bool = True) -> RingSecret:
    """Read a ring's secret file. Raises SecretFileError, also if other users can read it.

    `private=False` skips the permission check, for backup media that do not preserve modes.
    """
    secret = RingSecret(
        **(read_secret(path, ("id", "secret"), private) or {"id": "", "secret": ""})
    )
    try:
        sizes = [len(bytes.fromhex(part)) for part in secret]
    except ValueError:
        sizes = []
    if sizes != [ID_BYTES, SECRET_BYTES]:
        raise SecretFileError(
            f"{path} is not a secret file: copy it from another member. For a new ring only, you "
            "can delete it to have a new one created"
        )
    return secret


def read_ring_secret(path: Path) -> tuple[str, bytes]:
    """The id of the ring, and the secret that its nodes share. Raises SecretFileError."""
    ident, secret = read_ring_file(path)
    # The id goes into the key, so that it is covered by the tag and by every sealed context.
    key = bytes.fromhex(secret)
    return ident, blake2b(ident.encode(), key=key, digest_size=SECRET_BYTES).digest()
