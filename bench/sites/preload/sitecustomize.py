"""Imported by each node of a `DistantSites` ring, to reach other sites through the link.

A node has a single address and no proxy setting. Its directory therefore has a file `remote/PORT`
for each peer in another site, which contains the address to connect to instead.
"""

import sys
from pathlib import Path

import zmq

_REMOTE = Path(sys.orig_argv[-1]).parent / "remote"  # the argument is .../n3/node.toml
_connect = zmq.Socket.connect


def _connect_through_link(self, address):
    route = _REMOTE / address.rpartition(":")[2]
    return _connect(self, route.read_text() if route.is_file() else address)


zmq.Socket.connect = _connect_through_link
