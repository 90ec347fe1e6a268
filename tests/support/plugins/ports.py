"""Free ports that stay free while a test has stopped the node that uses them.

The port of a stopped node looks unused. So each test process takes ports only from its own blocks,
and does not take one again soon. Importing this module makes `dynamo.local` do the same.
"""

import os
from collections import deque

from dynamo.embedded import processes
from dynamo.embedded.processes import are_free
from dynamo.embedded.processes import free_ports as any_free_ports

BLOCK = 256
WORKER = int(os.environ.get("PYTEST_XDIST_WORKER", "gw0").removeprefix("gw"))
WORKERS = int(os.environ.get("PYTEST_XDIST_WORKER_COUNT", "1"))

_recent: deque[int] = deque(maxlen=200)


def free_ports(count: int) -> list[int]:
    return [_take_consecutive(1) for _ in range(count)]


def port_ranges(nodes: int) -> tuple[int, int]:
    """Return the first client port and the first peer port, as `dynamo config init` takes them."""
    first = _take_consecutive(2 * nodes)
    return first, first + nodes


def _take_consecutive(count: int) -> int:
    while True:
        (first,) = any_free_ports(1)
        ports = [*range(first, first + count)]
        if all(map(_may_take, ports)) and are_free(ports):
            _recent.extend(ports)
            return first


def _may_take(port: int) -> bool:
    is_ours = port // BLOCK % WORKERS == WORKER % WORKERS  # a replaced worker has a new number
    return is_ours and port < 65_536 and port not in _recent


processes.free_ports = free_ports
