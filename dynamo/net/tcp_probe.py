"""Diagnoses unresponsive nodes by opening a TCP connection.

A refused connection means that the machine is up and the node is not running. A timeout means that
the machine is down or a firewall drops packets. An accepted connection can mean that the process is
paused or hung, because the kernel accepts on its behalf.
"""

from __future__ import annotations

import errno
import select
import socket
import time
from collections.abc import Mapping
from contextlib import ExitStack

from dynamo.net.resolver import is_name, shared

OPEN, REFUSED, SILENT, NAMELESS = "open", "refused", "silent", "nameless"

AT_ONCE_MAX = 64  # further addresses are not tried
NAMES_AGE_MS = 10_000


def knock(addresses: Mapping[str, str], wait_s: float) -> dict[str, str]:
    """Map each name to the outcome of connecting to its host:port within `wait_s` seconds.

    No data is sent. Inconclusive results are omitted.
    """
    found: dict[str, str] = {}
    with ExitStack() as opened:
        poll = select.poll()
        trying: dict[int, tuple[str, socket.socket]] = {}
        for name, address in list(addresses.items())[:AT_ONCE_MAX]:
            place = address
            if is_name(address):
                lead = shared().look(address, NAMES_AGE_MS)
                place = lead.place
                if lead.unknown:
                    found[name] = NAMELESS
            if not place:
                continue
            host, _, port = place.rpartition(":")
            family = socket.AF_INET6 if host.startswith("[") else socket.AF_INET
            try:
                knocking = opened.enter_context(socket.socket(family, socket.SOCK_STREAM))
                knocking.setblocking(False)
                number = knocking.connect_ex((host.strip("[]"), int(port)))
            except (OSError, ValueError):  # no IPv6 here, or no descriptor left
                continue
            if number == errno.EINPROGRESS:
                trying[knocking.fileno()] = name, knocking
                poll.register(knocking, select.POLLOUT)
            else:
                found[name] = _word(number)
        until = time.monotonic() + wait_s
        while trying and (left_s := until - time.monotonic()) > 0:
            for descriptor, _ in poll.poll(left_s * 1000):
                name, knocking = trying.pop(descriptor)
                poll.unregister(descriptor)
                found[name] = _word(knocking.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR))
    return found | {name: SILENT for name, _ in trying.values()}


def _word(number: int) -> str:
    return {0: OPEN, errno.ECONNREFUSED: REFUSED}.get(number, SILENT)
