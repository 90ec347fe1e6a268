"""Discover a local ring when no URL was given and the default address does not respond.

Configuration files in the working directory or its immediate subdirectories identify a ring by
address and cluster secret. A ring found that way may be modified, and a caller without an access
key uses the admin key next to its files. Otherwise, the next ports that `dynamo config init` would
assign are probed. A ring found by port alone may be unrelated, so only read-only commands use it,
and they print its name. Only loopback addresses are contacted.
"""

from __future__ import annotations

import socket
from collections.abc import Mapping
from contextlib import suppress
from itertools import chain, islice
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from dynamo.admin.suggest import shell_word
from dynamo.client.errors import ConnectionFailed, DynamoError
from dynamo.client.formatting import join_words, natural_order
from dynamo.client.options import DEFAULT_PORT
from dynamo.core.base import messages as m

if TYPE_CHECKING:
    from dynamo.admin.transport import AdminTransport
    from dynamo.net.addresses import Address

HOST = "127.0.0.1"
PORT = DEFAULT_PORT
DEFAULT = f"{HOST}:{PORT}"
PORTS = range(PORT + 1, PORT + 10)
FILES_MAX = 100
PROBE_TIMEOUT_S, HANDSHAKE_S = 0.5, 2.0
# Commands allowed on a ring found by port alone. Other commands modify the ring or, like export,
# produce a file that could be mistaken for another ring's.
READ_ONLY_COMMANDS = (
    "get",
    "ttl",
    "siblings",
    "explain",
    "range",
    "scan",
    "status",
    "health",
    "doctor",
    "console",
    "ring",
    "hints",
    "gossip",
    "transfers",
    "metrics",
    "version",
    "bucket show",
    "bucket list",
    "keys list",
)


class LocalRing(NamedTuple):
    """A local ring. `node` responded at the address `address`; `url` lists its local members."""

    cluster: str
    nodes: list[str]
    node: str
    address: str
    url: str
    key: str  # the access key file that it accepted

    @property
    def selection(self) -> str:
        """The shell command that makes other commands use this ring."""
        key = f" DYNAMO_KEY={shell_word(self.key)}" if self.key else ""
        return f"export DYNAMO_URL={self.url}{key}"

    def __str__(self) -> str:
        return f"ring {self.cluster} ({join_words(self.nodes)})"


class _NodeFile(NamedTuple):
    """The configuration file of a node on loopback."""

    path: Path
    address: Address
    tag: str  # of its ring
    admin_key: str  # the file, if there is one that this user can read


def is_free(port: int, host: str = HOST) -> bool:
    """Whether a local port is unused. Does not connect to it."""
    with socket.socket(socket.AF_INET, socket.SOCK_STREAM) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            probe.bind((host, port))
        except OSError:
            return False
    return True


def default_ring_key() -> str:
    """Return the nearby admin key file of the ring at the default address, or "" if none."""
    from dynamo.admin.transport import ACCEPTED

    if not any(chain(Path().glob("*.key"), Path().glob("*/*.key"))):  # loading the files is slow
        return ""
    for file in _files():
        if file.admin_key and file.address == (HOST, PORT):
            outcomes = _transport(file.admin_key).handshakes({"": file.address}, HANDSHAKE_S)
            if outcomes.get("") == ACCEPTED:
                return file.admin_key
    return ""


def find(transport: AdminTransport, key: str, command: str) -> tuple[LocalRing, str] | None:
    """Return the ring for `command` and how it was found, or None if no ring responds.

    `key` is the caller's access key file. Raises ConnectionFailed if the choice is uncertain.
    """
    from dynamo.net.addresses import Address

    files = _files()
    guesses = {f"{HOST}:{port}": Address(HOST, port) for port in PORTS}
    near = _responding(transport, key, {str(x.address): x.address for x in files} | guesses)
    for admin_key in () if key else sorted({file.admin_key for file in files} - {""}):
        places = {str(file.address): file.address for file in files if file.admin_key == admin_key}
        near |= _responding(_transport(admin_key), admin_key, places)
    tags = {file.tag: file.path for file in files}
    sure = [(ring, f"configured in {tags[tag]}") for tag, ring in near.items() if tag in tags]
    if len(sure) == 1:
        return sure[0]
    rings = [ring for ring, _ in sure] or list(near.values())
    if not rings:
        return None
    if len(rings) == 1 and command in READ_ONLY_COMMANDS:
        return rings[0], "the only ring on nearby ports"
    raise ConnectionFailed(
        f"no node reachable at {DEFAULT}. Found {join_words(map(str, rings))} on other local "
        f"ports, but cannot safely select {'it' if len(rings) == 1 else 'one of them'} "
        "automatically",
        {DEFAULT: "no process is listening"},
        hint=f"To select a ring: {' or '.join(ring.selection for ring in rings)}",
    )


def _files() -> list[_NodeFile]:
    """Return the nearby files of nodes that listen on loopback."""
    from dynamo.net.key_files import SecretFileError
    from dynamo.operations.configfiles.admin_key import find_admin_key
    from dynamo.server.config import ConfigError, load
    from dynamo.server.security.initial_keys import is_loopback

    configured = []
    files = chain(*(sorted(Path().glob(pattern)) for pattern in ("*.toml", "*/*.toml")))
    for file in islice(files, FILES_MAX):
        with suppress(ConfigError, SecretFileError, OSError):
            settings = load(file, {}, make=False)
            if settings.cluster.secret and is_loopback(settings.client.host):
                tag, key = settings.cluster.tag.hex(), str(find_admin_key(settings) or "")
                configured.append(_NodeFile(file, settings.client, tag, key))
    return configured


def _transport(key: str) -> AdminTransport:
    from dynamo.admin.transport import AdminTransport
    from dynamo.client.access_key import read_key

    return AdminTransport(read_key(key))


def _responding(
    transport: AdminTransport, key: str, places: Mapping[str, Address]
) -> dict[str, LocalRing]:
    """Return the rings that respond at these addresses, by cluster tag."""
    asked = {at: place for at, place in places.items() if not is_free(place.port, place.host)}
    question = m.Ring(
        req=1, timeout_ms=int(PROBE_TIMEOUT_S * 1000), known_version=0, site=m.ALL_SITES
    )
    replies = transport.request(asked, question, PROBE_TIMEOUT_S) if asked else {}
    rings: dict[str, LocalRing] = {}
    for at in asked:
        reply = replies.get(at)
        if isinstance(reply, m.RingIs) and (tag := _tag(at, key)):
            rings.setdefault(tag, _local_ring(at, reply, key))
    return rings


def _local_ring(at: str, reply: m.RingIs, key: str) -> LocalRing:
    members = {f"{host}:{port}": name for name, host, port in reply.members}
    names = {name: place for place, name in members.items()}
    seeds = [
        names[name] for name in sorted(names, key=natural_order) if names[name].startswith("127.")
    ]
    url = f"dynamo://{','.join(seeds or [at])}"
    nodes = sorted(names, key=natural_order)
    return LocalRing(reply.cluster, nodes, members.get(at, at), at, url, key)


def _tag(at: str, key: str) -> str:
    from dynamo.client.api.blocking import connect
    from dynamo.client.api.raw import Raw

    with (
        suppress(DynamoError),
        connect(f"dynamo://{at}", key=key, timeout=PROBE_TIMEOUT_S, slow_call=0) as kv,
    ):
        return Raw(kv).tag()
    return ""
