"""Makes a simulated node look like one of an earlier release, to its peers and clients.

Only the messages that identify a release change. The tests in `tests/compatibility` run the code
of the real releases.
"""

from __future__ import annotations

import msgspec
from msgspec.structs import replace

from dynamo.core.base import messages as m
from dynamo.core.base.frames import pack, unpack
from dynamo.core.version import is_supported

FEATURE_LEVELS = {"0.7.0": 6, "0.9.0": 7, "0.10.0": 7}


def as_sent_by(release: str, message: m.Message) -> m.Message:
    """Return a message as a node of this release would send it."""
    match message:
        case m.Gossip() | m.Buckets() | m.Items():
            return replace(message, level=FEATURE_LEVELS[release])
        case m.RingIs():
            return replace(message, older=None, locked_out=[], stamps={})
        case m.GetOk() if not is_supported(release):
            return replace(message, expiry_origin=None)
        case m.RelayedScan() if isinstance(
            status := unpack(message.answer, m.TO_CLIENT), m.StatusIs
        ):
            body = msgspec.json.decode(status.body) | {"version": release}
            return replace(message, answer=pack(replace(status, body=msgspec.json.encode(body))))
    return message
