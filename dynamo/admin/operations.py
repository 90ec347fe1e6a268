"""`RingOperations`: the methods of the admin client that change a ring."""

from __future__ import annotations

from dynamo.admin.connection import AdminConnection


class RingOperations:
    """Membership changes, drain, repair and backup."""

    def __init__(self, connection: AdminConnection) -> None:
        self._connection = connection
