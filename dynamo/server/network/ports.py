"""Waits until a node's addresses exist on this machine and its ports are free.

The network may come up after the service, and a previous process may hold a port briefly. The node
is created only afterwards, because it measures from its creation how long peers have been
unresponsive (`rollback`).
"""

from __future__ import annotations

import select
import socket
import time
from collections.abc import Callable, Sequence

from dynamo.net.addresses import Address

# Start attempts, and the wait between them: a minute in total. The process then exits, and its
# supervisor decides what to do.
TRIES = 4
WAIT_S = 20.0
POLL_S = 0.25


def wait(addresses: Sequence[Address], wake: int, stop_requested: Callable[[], bool]) -> bool:
    """Wait up to WAIT_S until all addresses can be bound. Returns False if asked to stop.

    `wake` is a descriptor that becomes readable when a signal arrives.
    """
    poll = select.poll()
    poll.register(wake, select.POLLIN)
    until = time.monotonic() + WAIT_S
    while time.monotonic() < until:
        if poll.poll(POLL_S * 1000) and stop_requested():
            return False
        if all(map(can_bind, addresses)):
            break
    return True


def can_bind(address: Address) -> bool:
    """Return whether this machine has the address, and its port is free."""
    with socket.socket(socket.AF_INET, socket.SOCK_STREAM) as probe:
        probe.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # as ZeroMQ does
        try:
            probe.bind(address)
        except OSError:
            return False
    return True
