"""Diagnoses unresponsive nodes by opening a TCP connection.

A refused connection means that the machine is up and the node is not running. A timeout means that
the machine is down or a firewall drops packets. An accepted connection can mean that the process is
paused or hung, because the kernel accepts on its behalf.
"""

from __future__ import annotations

import errno
import selectors
import socket
import time
from collections.abc import Mapping
from contextlib import ExitStack

from dynamo.net.resolver import is_name, shared_resolver

OPEN, REFUSED, NO_RESPONSE, UNRESOLVED = "open", "refused", "silent", "nameless"
REJECTED = "rejected"  # the port is open, but a ZeroMQ handshake fails (see `admin.transport`)
SMALL_ONLY = "small only"  # the node responds, but its large responses do not arrive (likewise)

PROBES_MAX = 64  # further addresses are not tried
LOOKUP_AGE_MS = 10_000
# Unlike the default, these need no descriptor of their own. Windows has only the second.
_Selector = getattr(selectors, "PollSelector", selectors.SelectSelector)


def probe_ports(addresses: Mapping[str, str], wait_s: float) -> dict[str, str]:
    """Map each name to the outcome of connecting to its host:port within `wait_s` seconds.

    No data is sent. Inconclusive results are omitted.
    """
    outcomes: dict[str, str] = {}
    with ExitStack() as opened:
        selector = opened.enter_context(_Selector())
        trying: dict[int, tuple[str, socket.socket]] = {}
        for name, address in list(addresses.items())[:PROBES_MAX]:
            resolved = address
            if is_name(address):
                lookup = shared_resolver().lookup(address, LOOKUP_AGE_MS)
                resolved = lookup.address
                if lookup.dns_error and not resolved:
                    outcomes[name] = UNRESOLVED
            if not resolved:
                continue
            try:
                connection, number = begin_connection(resolved)
            except OSError, ValueError:  # no IPv6 here, or no descriptor left
                continue
            opened.enter_context(connection)
            if number in (errno.EINPROGRESS, errno.EWOULDBLOCK):
                trying[connection.fileno()] = name, connection
                selector.register(connection, selectors.EVENT_WRITE)
            else:
                outcomes[name] = _outcome(number)
        until = time.monotonic() + wait_s
        while trying and (left_s := until - time.monotonic()) > 0:
            for key, _ in selector.select(left_s):
                name, connection = trying.pop(key.fd)
                selector.unregister(connection)
                outcomes[name] = _outcome(connection.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR))
    return outcomes | {name: NO_RESPONSE for name, _ in trying.values()}


def begin_connection(place: str) -> tuple[socket.socket, int]:
    """Connect to an IP address and port without waiting. Return the socket and error number."""
    host, _, port = place.rpartition(":")
    family = socket.AF_INET6 if host.startswith("[") else socket.AF_INET
    with ExitStack() as opened:
        connection = opened.enter_context(socket.socket(family, socket.SOCK_STREAM))
        connection.setblocking(False)
        number = connection.connect_ex((host.strip("[]"), int(port)))
        opened.pop_all()
    return connection, number


def _outcome(number: int) -> str:
    return {0: OPEN, errno.ECONNREFUSED: REFUSED}.get(number, NO_RESPONSE)
