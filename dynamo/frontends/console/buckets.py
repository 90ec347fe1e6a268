"""The list of buckets. Counting their keys reads every row, so it runs in the background."""

from __future__ import annotations

import threading
import time

from dynamo.admin.buckets import describe_properties
from dynamo.admin.connection import AdminConnection
from dynamo.admin.suggest import error_message
from dynamo.admin.survey import Survey
from dynamo.admin.usage import bucket_usage
from dynamo.client.formatting import size_text
from dynamo.core.base import reports

AUTO_COUNT_ROWS_MAX = 100_000  # over all replicas; a larger ring is counted only on request
AUTO_COUNT_S, RETRY_S = 60, 5
BUCKETS_MAX = 1_000


class Buckets:
    """Caches the last count, and runs at most one count at a time."""

    def __init__(self, connection: AdminConnection) -> None:
        self._connection = connection
        self._counting = threading.Lock()
        self._usage: dict[bytes, reports.BucketUsage] | None = None
        self._counted_s = 0.0
        self._error = ""

    def state(self, survey: Survey, count: bool) -> dict[str, object]:
        """Return the buckets, largest first. `count` starts a new count."""
        small = sum(reply["keys"] for reply in survey.replies.values()) <= AUTO_COUNT_ROWS_MAX
        due = small and time.time() - self._counted_s > (RETRY_S if self._error else AUTO_COUNT_S)
        if (count or due) and self._counting.acquire(blocking=False):
            threading.Thread(target=self._count, name="count", daemon=True).start()
        replies = self._connection.transport.status(
            survey.ring.nodes, reports.BUCKETS, self._connection.query_timeout, 1
        )
        properties = {
            bytes.fromhex(bucket["bucket"]): describe_properties(bucket)
            for reply in replies.values()
            for bucket in reply["buckets"]
        }
        counting, counted = self._counting.locked(), self._usage
        usage = dict.fromkeys(properties, reports.BucketUsage(keys=0, bytes=0)) | (counted or {})
        names = sorted(usage, key=lambda name: (-usage[name]["bytes"], name))
        return {
            "buckets": [
                {
                    "name": name.decode(errors="replace"),
                    "keys": None if counted is None else usage[name]["keys"],
                    "size": None if counted is None else size_text(usage[name]["bytes"]),
                    "properties": properties.get(name, ""),
                }
                for name in names[:BUCKETS_MAX]
            ],
            "total": len(names),
            "counting": counting,
            "counted": self._counted_s,
            "error": self._error,
        }

    def _count(self) -> None:
        try:
            self._usage, self._error = bucket_usage(self._connection), ""
        except Exception as error:
            self._usage, self._error = None, error_message(error)
        finally:
            self._counted_s = time.time()
            self._counting.release()
