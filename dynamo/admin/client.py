"""`connect` and `AdminClient`: the public entry points of the admin API."""

from __future__ import annotations

import os
from typing import Self

from dynamo.admin.connection import AdminConnection
from dynamo.admin.operations import RingOperations
from dynamo.client.options import DEFAULT_URL, Seconds, seconds_ms


def connect(
    url: str | None = None, *, timeout: Seconds | None = None, key: str | None = None
) -> AdminClient:
    """Return a client for administering the ring at `url`. The ring is contacted on first use.

    `url` defaults to DYNAMO_URL, and then to dynamo://127.0.0.1:7001. `timeout` limits each request
    to a node; by default, a query gets 2 s and a change gets longer. `key` is the path of an access
    key file, and defaults to the URL's and then to DYNAMO_KEY. Raises ConfigurationError if an
    argument is invalid.
    """
    from dynamo.client.drivers.sockets import key_path, read_key

    if url is None or url == "":
        url = os.environ.get("DYNAMO_URL") or DEFAULT_URL
    timeout_s = None if timeout is None else seconds_ms("timeout", timeout) / 1000
    connection = AdminConnection(url, timeout_s, key)
    connection.key = key_path(connection.options().key)
    read_key(connection.key)  # fail early if the file is unusable
    return AdminClient(connection)


class AdminClient(RingOperations):
    """A blocking client for monitoring and changing one ring. Create it with `connect`.

    Methods raise subclasses of DynamoError: ConnectionFailed if no node is reachable, AccessDenied
    if the access key lacks permission, and WrongRing if the ring has been recreated since the first
    call.
    """

    def close(self) -> None:
        """Release the client's resources. Later calls raise ClientClosed."""
        self._connection.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
