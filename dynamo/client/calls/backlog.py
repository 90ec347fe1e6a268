"""Waits until the responses to requests that have timed out no longer occupy the client's link.

They cannot be cancelled, and a repeated request would queue behind them and time out again. Each
connection delivers in order, so it is free once its node has responded to a new, small request.

That can take many timeouts. The wait continues while frames arrive, and allows for the size of any
frame that a node has announced (see `core.base.large_messages`).
"""

from __future__ import annotations

from collections.abc import Container, Generator

from dynamo.client.calls.pacing import Pacing
from dynamo.client.protocol.op import NodeState, Op
from dynamo.client.protocol.params import RingParams
from dynamo.core.base import messages as m

ANNOUNCED_TIMES = 16  # nodes assume 8 Mbit/s. This allows for half of 1 Mbit/s
WAITS_MAX = 2_048  # enough for one frame from each attempt of the largest window


def wait_for_backlog(
    pacing: Pacing, since_ms: int, timeout_ms: int, ignored: Container[str] = ()
) -> Generator[list[Op], list[Op], int | None]:
    """Wait for the nodes that have sent anything since `since_ms`, except the `ignored` ones.

    Return the time taken, or None if none of them has responded.
    """
    began_ms = pacing.clock.now_ms()
    free: list[NodeState] = []

    def busy_nodes() -> list[NodeState]:
        nodes = pacing.responsive_nodes(since_ms)
        return [node for node in nodes if node not in free and node.name not in ignored]

    for _ in range(WAITS_MAX):
        nodes = busy_nodes()
        before = [node.responded_ms for node in nodes]
        # The connections share the link, so each one's frame can take as long as all together.
        announced_ms = sum(_announced_ms(node, pacing.clock.now_ms()) for node in nodes)
        until_ms = pacing.clock.until_ms(len(nodes) * timeout_ms + announced_ms)
        probes = [Op(m.Ring, b"", until_ms, RingParams(), tries=1, pin=x.address) for x in nodes]
        unsent, unfinished = probes, len(probes)
        while unfinished:
            unfinished -= len((yield unsent))
            unsent = []
        # A probe is not sent while the ring is unknown, although nodes may respond meanwhile.
        is_sent = any(op.sent for op in probes)
        if not is_sent or before == [node.responded_ms for node in busy_nodes()]:
            if nodes and not free:
                return None
            break
        for node, op in zip(nodes, probes, strict=True):
            if op.response is not None or op.failure is not None:
                free.append(node)
    return pacing.clock.now_ms() - began_ms


def _announced_ms(node: NodeState, now_ms: int) -> int:
    """Return the time to allow for a frame that a node has announced.

    If another frame has arrived since, that may not have been the announced one.
    """
    at_ms, wait_ms = node.announcement
    elapsed_ms = 0 if at_ms == node.responded_ms else now_ms - at_ms
    return max(0, ANNOUNCED_TIMES * wait_ms - elapsed_ms)
