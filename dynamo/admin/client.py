"""`connect` and `AdminClient`: the public entry points of the admin API."""

from __future__ import annotations

import os
from typing import Self

from dynamo.admin.buckets import BucketInfo, bucket_info, list_buckets
from dynamo.admin.connection import AdminConnection
from dynamo.admin.health.availability import AvailabilityReport, predict_availability
from dynamo.admin.health.collect import collect_basic
from dynamo.admin.health.report import HealthReport, await_health, health_report
from dynamo.admin.membership import fetch_membership
from dynamo.admin.operations import RingOperations
from dynamo.admin.progress import ProgressCallback, ignore_progress
from dynamo.admin.site_lag import measure_lag
from dynamo.admin.status import RingStatus, ring_status
from dynamo.admin.survey import collect_survey
from dynamo.client.errors import ConfigurationError
from dynamo.client.options import DEFAULT_URL, Seconds, as_seconds, seconds_ms


def connect(
    url: str | None = None, *, timeout: Seconds | None = None, key: str | None = None
) -> AdminClient:
    """Return a client for administering the ring at `url`. The ring is contacted on first use.

    `url` defaults to DYNAMO_URL, and then to dynamo://127.0.0.1:7001. `timeout` limits each request
    to a node; by default, a query gets 2 s and a change gets longer. `key` is the path of an access
    key file, and defaults to the URL's and then to DYNAMO_KEY. Raises ConfigurationError if an
    argument is invalid. An empty `url` also selects the default, but cannot change the ring.
    """
    from dynamo.client.access_key import key_path, read_key

    was_url_empty = url == ""
    if url is None or was_url_empty:
        url = os.environ.get("DYNAMO_URL") or DEFAULT_URL
    timeout_s = None if timeout is None else seconds_ms("timeout", timeout) / 1000
    connection = AdminConnection(url, timeout_s, key)
    connection.was_url_empty = was_url_empty
    connection.key = key_path(connection.options().key)
    read_key(connection.key)  # fail early if the file is unusable
    return AdminClient(connection)


class AdminClient(RingOperations):
    """A blocking client for monitoring and changing one ring. Create it with `connect`.

    Methods raise subclasses of DynamoError: ConnectionFailed if no node is reachable, AccessDenied
    if the access key lacks permission, and WrongRing if the ring has been recreated since the first
    call.

    With `if_needed`, a membership change does nothing if the ring is already in the requested
    state. Like any change, it still replaces one that is staged for the same node.
    """

    def status(self) -> RingStatus:
        """Return the ring's settings, the state of every member and site, and the lag."""
        with self._connection.suggestions():
            survey = collect_survey(self._connection)
            membership = fetch_membership(self._connection, survey)
            return ring_status(survey, membership, measure_lag(self._connection, survey))

    def health(
        self, wait: Seconds | None = None, *, progress: ProgressCallback | None = None
    ) -> HealthReport:
        """Check that all nodes are up, connected and in sync, and that no change is in progress.

        An unhealthy ring is not an error: test the report's `ok`. With `wait`, poll for up to that
        long until the ring is healthy, and raise ConnectionFailed only if no node is reachable at
        the end. `progress` receives the reason for waiting after each poll.
        """
        wait_s = 0.0 if wait is None or as_seconds(wait) == 0 else seconds_ms("wait", wait) / 1000
        with self._connection.suggestions():
            _, verdict = await_health(self._connection, wait_s, progress or ignore_progress)
        return health_report(verdict)

    def availability(self, *without: str) -> AvailabilityReport:
        """Predict the share of keys that could not be read or written if these nodes failed now.

        Each argument is a node's name, "zone=NAME" or "site=NAME". Nodes that are already down
        or drained count too. Raises Refused for an unknown one.
        """
        if not all(isinstance(item, str) for item in without):
            raise ConfigurationError(f"pass each node, zone or site as a string, not {without!r}")
        with self._connection.suggestions():
            return predict_availability(self._connection, collect_basic(self._connection), without)

    def buckets(
        self,
        *,
        usage: bool = False,
        prefix: str | bytes | None = None,
        progress: ProgressCallback | None = None,
    ) -> list[BucketInfo]:
        """Return the buckets that have data or properties, in order of name.

        With `usage`, each has its key count and size, which reads one replica of every key. With
        `prefix`, a scan finds and measures only the keys and groups that start with it. Raises
        Unhealthy, or ScanUnavailable with `prefix`, if a partition cannot be read.
        """
        if not isinstance(prefix, str | bytes | None):
            raise ConfigurationError(f"prefix must be str or bytes, not {prefix!r}")
        with self._connection.suggestions():
            buckets = list_buckets(self._connection, usage, progress or ignore_progress, prefix)
        return [bucket_info(bucket) for bucket in buckets]

    def close(self) -> None:
        """Release the client's resources. Later calls raise ClientClosed."""
        self._connection.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()
