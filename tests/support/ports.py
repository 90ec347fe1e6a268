"""Consecutive free ports, for `dynamo config init`, which numbers them from a first port."""

from dynamo.embedded.processes import are_free, free_ports


def port_ranges(nodes: int) -> tuple[int, int]:
    """Return the first client port and the first peer port of two free ranges for `nodes`."""
    while True:
        (first,) = free_ports(1)
        if first + 2 * nodes < 65_536 and are_free([*range(first, first + 2 * nodes)]):
            return first, first + nodes
