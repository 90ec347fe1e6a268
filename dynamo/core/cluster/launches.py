"""Remembers how each node was started, so that operators can be advised while it is down.

GOSSIP and BUCKETS carry the sender's description of its process (see `net/launch`). It is only text
here, and is not forwarded. Simulated nodes send none.
"""

from __future__ import annotations

import msgspec

from dynamo.core.base.reports import LAUNCH_CHARS_MAX
from dynamo.core.base.spaces import META
from dynamo.core.cluster.cluster_state import ClusterState

_KEY = b"launches"  # in META: name -> description
_decode = msgspec.msgpack.Decoder(dict[str, str]).decode


class Launches:
    """The persisted descriptions of the other nodes, and `own`, that of this process."""

    def __init__(self, cluster: ClusterState, own: str) -> None:
        self._cluster = cluster
        self.own = own
        try:
            self._others = _decode(cluster.store.get(META, _KEY) or b"\x80")
        except msgspec.MsgspecError, UnicodeError:
            self._others = {}

    def heard(self, name: str, description: str) -> None:
        """Record the description that a node has sent."""
        description = description if len(description) <= LAUNCH_CHARS_MAX else ""
        records = self._cluster.records
        # Ignoring unknown nodes keeps this bounded.
        if self._others.get(name, "") != description and name in records:
            known = self._others | {name: description}
            self._others = {other: x for other, x in known.items() if x and other in records}
            self._cluster.store.put(META, _KEY, msgspec.msgpack.encode(self._others))

    def report(self) -> dict[str, str]:
        """Return the known descriptions by node, including this one's."""
        return self._others | ({self._cluster.name: self.own} if self.own else {})
