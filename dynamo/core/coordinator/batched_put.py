"""The options that a put in a batch may have, and its state there (see `batches`).

A flag or field of `messages.Put` that is not listed here makes a put an individual operation. List
a new one only if `Batches` gives it the same effect as `Writes` and `Fanout` do.
"""

from __future__ import annotations

from operator import attrgetter

import msgspec

from dynamo.core.base import messages as m
from dynamo.core.cluster.local_replicas import LocalReplicas
from dynamo.core.cluster.ring import Ownership
from dynamo.core.rows.replica import StoredPut
from dynamo.core.values import dvv
from dynamo.core.values.crdt import CRDT_TAG

BATCHED_FLAGS = (
    m.SLOPPY | m.PLAIN | m.RESERVE | m.IF_SAME | m.NO_TTL | m.ALWAYS_AVAILABLE | m.ALLOW_LOST
) | m.KEEP_NO_TTL
# The fields that may differ within a batch, and those that may have any value if they do not.
OWN_FIELDS = (
    "req",
    "timeout_ms",
    "ver",
    "phase",
    "reservation",
    "key",
    "context",
    "put_id",
    "value",
    "omit",
    "replaces",
    "seen_ms",
)
OPTION_FIELDS = ("mode", "flags", "w", "ttl_ms", "expires_ms", "routing")

_SHARED = [name for name in m.Put.__struct_fields__ if name not in OWN_FIELDS]
shared_fields = attrgetter(*_SHARED)
_other_fields = attrgetter(*[name for name in _SHARED if name not in OPTION_FIELDS])


def has_batched_options(request: m.Put) -> bool:
    """Whether a put's options, and the type of its value, allow it to be in a batch."""
    if request.value.startswith(CRDT_TAG):
        return False
    return not (request.flags & ~BATCHED_FLAGS or any(_other_fields(request)))


class BatchedPut(msgspec.Struct, gc=False):
    """A stored put that waits for acknowledgements. `PutOperation` has the same first fields."""

    client: bytes
    request: m.Put
    storage_key: bytes
    ownership: Ownership
    local: LocalReplicas
    context: dvv.Context
    stored: StoredPut
    sent_at_ms: int
    acked: list[str]
    awaited: list[str]  # the replicas that have not responded
    needed: int  # acknowledgements from the local site until the response; 0 after it
