"""The ring's shared secret, and the access keys of nodes and clients.

    cluster.secret   shared by all nodes: the ring's random id and its secret, from which the server
                     keys of both ports and the key that seals contexts are derived. A rotation adds
                     a second secret for a while, and retains that key (see `secret_rotation`)
    n1.key           the key with which n1 authenticates to other nodes
    admin.key        a client's key, the public key of the client port, and the ring's id

The files are written by `net.key_files`. Their contents never appear in a log or repr.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterable, Sequence
from contextlib import suppress
from hashlib import blake2b
from pathlib import Path
from typing import NamedTuple

import msgspec
import zmq
from zmq.utils import z85

from dynamo.net.key_files import (
    KeyPair,
    SecretFileError,
    check_secret_replaceable,
    read_client_key,
    read_secret,
    write_secret,
)

ID_BYTES, SECRET_BYTES, TAG_BYTES = 8, 32, 8  # field sizes in a ring's secret file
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


def server_keys(secrets: Iterable[bytes], port: str = CLIENT) -> list[str]:
    """Return the public key of a port for each secret."""
    return [port_pair(secret, port).public for secret in secrets]


# --- Files ----------------------------------------------------------------------------------------


def write_key(
    path: Path, name: str, pair: KeyPair, server: str = "", other: str = "", ring: str = ""
) -> None:
    """Write a key file. A client also needs the public key of the client port (see `ClientKey`)."""
    if not write_secret(path, _fields(name, pair, [server, other], ring)):
        raise SecretFileError(f"{path} already exists, and a key file is never overwritten")


def _fields(name: str, pair: KeyPair, servers: Sequence[str], ring: str) -> dict[str, str]:
    fields = {"name": name, "public": pair.public, "secret": pair.secret}
    optional = dict(zip(("server", "other_server"), servers, strict=False), ring=ring)
    return fields | {field: text for field, text in optional.items() if text}


def check_same_ring(files: Iterable[Path], secret: RingSecret) -> None:
    """Raise SecretFileError if a client key file names another ring than the secret's."""
    for file in files:
        if read_client_key(file).ring not in ("", secret.id):
            raise SecretFileError(
                f"{file} and the secret file belong to different rings: nothing was changed. If "
                'you have moved the key to this ring, delete "ring" from its file'
            )


def outdated_client_keys(files: Iterable[Path], secret: RingSecret) -> list[Path]:
    """Return the key files to update. Raises SecretFileError if one cannot be replaced."""
    servers = server_keys(secret.keys())
    outdated = [file for file in files if read_client_key(file).servers != servers]
    for file in outdated:
        check_secret_replaceable(file)
    return outdated


def update_client_keys(files: Iterable[Path], secret: RingSecret) -> list[Path]:
    """Set the server keys in client key files, and return those that changed.

    Raises SecretFileError.
    """
    outdated = outdated_client_keys(files, secret)
    for file in outdated:
        key = read_client_key(file)
        fields = _fields(key.name, key.pair, server_keys(secret.keys()), secret.id)
        write_secret(file.resolve(), fields, replace=True)
    return outdated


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
    except ValueError, zmq.ZMQError:
        return False


class RingSecret(NamedTuple):
    """The contents of a ring's secret file, in hex."""

    id: str
    secret: str
    next: str = ""  # installed, but not in use yet
    previous: str = ""  # replaced, but not retired yet
    tag: str = ""  # the cluster tag, which an online rotation must not change
    context_key: str = ""  # seals contexts once the secret that it was derived from is replaced

    def __repr__(self) -> str:
        return f"RingSecret({self.id!r})"

    def write(self, path: Path, replace: bool = False) -> None:
        """Write the file. An existing one is kept unless `replace` is set. Raises
        SecretFileError.
        """
        write_secret(path, self.fields(), replace)

    def fields(self) -> dict[str, str]:
        """Return the fields of the file."""
        return {name: text for name, text in self._asdict().items() if text}

    def update(self, path: Path) -> None:
        """Replace the file, unless it has these contents already. Raises SecretFileError."""
        with suppress(SecretFileError):
            if read_ring_file(path) == self:
                return
        self.write(path.resolve(), replace=True)

    def follows(self, earlier: RingSecret) -> bool:
        """Return whether this is the same phase as `earlier`, or a later one.

        A later phase neither drops an installed secret nor brings back a replaced one.
        """
        if self.secret == earlier.secret:
            return earlier.next in ("", self.next) and self.previous in ("", earlier.previous)
        return self.previous == earlier.secret and earlier.next in ("", self.secret)

    def keys(self) -> list[bytes]:
        """Return the key of the secret in use, and that of the second secret if there is one."""
        # The id goes into the key, so that it is covered by the tag and by every sealed context.
        secrets = map(bytes.fromhex, filter(None, (self.secret, self.next or self.previous)))
        return [
            blake2b(self.id.encode(), key=x, digest_size=SECRET_BYTES).digest() for x in secrets
        ]

    def with_next(self, tag: bytes) -> RingSecret:
        """Begin a rotation."""
        return self._replace(next=os.urandom(SECRET_BYTES).hex(), tag=tag.hex())

    def sealing_key(self) -> bytes:
        """Return the key that seals contexts."""
        return bytes.fromhex(self.context_key) or self.keys()[0]

    def with_next_in_use(self) -> RingSecret:
        """Switch to the installed secret. Contexts keep their key."""
        context_key = self.sealing_key().hex()
        return self._replace(
            secret=self.next, next="", previous=self.secret, context_key=context_key
        )

    def is_valid(self) -> bool:
        """Return whether every field has its size, or is optional and empty."""
        sizes = (ID_BYTES, SECRET_BYTES, SECRET_BYTES, SECRET_BYTES, TAG_BYTES, SECRET_BYTES)
        return bool(self.id and self.secret) and all(
            re.fullmatch(f"([0-9a-fA-F]{{{2 * size}}})?", x)
            for x, size in zip(self, sizes, strict=True)
        )

    def seal(self, public: str) -> str:
        """Encrypt the contents for the holder of an access key."""
        from nacl.public import PublicKey, SealedBox

        return SealedBox(PublicKey(z85.decode(public))).encrypt(msgspec.json.encode(self)).hex()

    @staticmethod
    def unseal(sealed: object, key: KeyPair) -> RingSecret | None:
        """Decrypt the result of `seal`. Returns None if it is invalid, or for another key."""
        from nacl.exceptions import CryptoError
        from nacl.public import PrivateKey, SealedBox

        try:
            text = SealedBox(PrivateKey(z85.decode(key.secret))).decrypt(bytes.fromhex(str(sealed)))
            secret = msgspec.json.decode(text, type=RingSecret)
        except CryptoError, ValueError:
            return None
        return secret if secret.is_valid() else None


def make_ring_secret(path: Path) -> None:
    """Create the secret of a new ring, unless another node has just created it."""
    RingSecret(os.urandom(ID_BYTES).hex(), os.urandom(SECRET_BYTES).hex()).write(path)


def replace_ring_secret(path: Path, client_files: Iterable[Path]) -> None:
    """Rotate the secret of a stopped ring, and update the server key in client key files.

    Only the ring id is kept, because the data directories refer to it.
    """
    clients = [file for file in client_files if read_client_key(file)]
    secret = RingSecret(read_ring_file(path).id, os.urandom(SECRET_BYTES).hex())
    check_same_ring(clients, secret)
    for file in (path, *clients):
        check_secret_replaceable(file)
    secret.update(path)
    update_client_keys(clients, secret)


def read_ring_file(path: Path, private: bool = True) -> RingSecret:
    """Read a ring's secret file. Raises SecretFileError, also if other users can read it.

    `private=False` skips the permission check, for backup media that do not preserve modes.
    """
    fields = read_secret(
        path, ("id", "secret"), private, ("next", "previous", "tag", "context_key")
    )
    secret = RingSecret(**fields) if fields else RingSecret("", "")
    if not secret.is_valid():
        raise SecretFileError(
            f"{path} is not a secret file: copy it from another member. For a new ring only, you "
            "can delete it to have a new one created"
        )
    return secret


def read_ring_secret(path: Path) -> tuple[str, bytes]:
    """The id of the ring, and the secret that its nodes share. Raises SecretFileError."""
    secret = read_ring_file(path)
    return secret.id, secret.keys()[0]
