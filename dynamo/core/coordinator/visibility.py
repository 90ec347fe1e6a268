"""Turns a stored clock into what a client receives: the live values and a sealed context."""

from __future__ import annotations

from dynamo.core.base.messages import Malformed
from dynamo.core.base.node_context import NodeContext
from dynamo.core.cluster.buckets import is_last_write_wins, properties_of
from dynamo.core.cluster.cluster_state import ClusterState
from dynamo.core.rows.replica import Replica
from dynamo.core.values import dvv
from dynamo.core.values.context import seal, unseal
from dynamo.core.values.expiry import expiry_origin
from dynamo.core.values.visible import visible_values


class Visibility:
    """Hides tombstones, expired values and superseded writes, and seals contexts."""

    def __init__(self, context: NodeContext, secret: bytes, other_secret: bytes = b"") -> None:
        self._turn = context.turn
        self._cluster = context.component(ClusterState)
        self._replica = context.component(Replica)
        self.use_secrets(secret, other_secret)

    def use_secrets(self, secret: bytes, other_secret: bytes) -> None:
        """Set the secret that seals contexts, and one that is also accepted during a rotation."""
        self.secret, self.other_secret = secret, other_secret

    def is_last_write_wins(self, key: bytes) -> bool:
        """Whether this full key is in a last-write-wins bucket."""
        properties = self._cluster.properties
        return is_last_write_wins(properties, key) if properties else False

    def live_values(self, clock: dvv.Clock) -> list[dvv.Value]:
        """The live siblings, which a last-write-wins bucket does not all show to readers."""
        return visible_values(clock, False, self._turn.wall_ms, self._replica.superseded_ids)

    def visible_values(self, clock: dvv.Clock, last_write_wins: bool) -> list[dvv.Value]:
        """The live values, reduced to the last write if `last_write_wins` is set."""
        if last_write_wins:
            return visible_values(clock, True, self._turn.wall_ms, self._replica.superseded_ids)
        return self.live_values(clock)

    def values_for_key(self, key: bytes, clock: dvv.Clock) -> list[dvv.Value]:
        """The values that a reader of this full key sees."""
        return self.visible_values(clock, self.is_last_write_wins(key))

    def expiry_origin(self, key: bytes, visible: list[dvv.Value]) -> int:
        """The field `expiry_origin` of a response with these values."""
        if not visible or not visible[0][dvv.EXPIRES_MS]:
            return 0
        properties = self._cluster.properties
        default_ttl_ms = properties_of(properties, key).ttl_ms if properties else 0
        return expiry_origin(visible, default_ttl_ms, self._turn.latest_ms)

    def seal_context(self, key: bytes, clock: dvv.Clock) -> bytes:
        """The context that goes with everything in `clock`."""
        return seal(self.secret, key, clock)

    def unseal(self, key: bytes, token: bytes) -> dvv.Context:
        """Verify and decode a client's context. Raises `Malformed`."""
        try:
            return unseal(self.secret, key, token)
        except Malformed:
            if not self.other_secret:
                raise
        return unseal(self.other_secret, key, token)
