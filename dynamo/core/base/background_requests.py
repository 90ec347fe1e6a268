"""The id ranges and the resend interval of requests that a node sends on its own initiative."""

from __future__ import annotations

from enum import IntEnum

# An unacknowledged request is resent after this long, because the failure detector does not notice
# an outage shorter than a probe.
RESEND_MS = 2_000
REQUEST_ID_BITS = 40  # the bits of a request id below the random part that identifies the boot


class RequestIds(IntEnum):
    """Where each component's request ids start, as an offset from the node's `request_id_base`.

    Client operations count from the base itself. Components may share a range if their responses
    have different message types.
    """

    ANTI_ENTROPY = 0
    MOVES = 1 << 38
    ROW_HANDOVER = MOVES
    RETURNING = 5 << 36
    TOMBSTONE_GC = 3 << 37
    HINTS = 1 << 39
