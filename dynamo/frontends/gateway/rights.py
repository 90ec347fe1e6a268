"""Reject a request that its access key does not permit, before its body is read.

The nodes still check every operation.
"""

from __future__ import annotations

import time

import msgspec

from dynamo.client.api.aio import AsyncBucket
from dynamo.client.calls.batch import Flow
from dynamo.client.calls.responses import response_of
from dynamo.client.errors import AccessDenied
from dynamo.client.protocol.op import Op
from dynamo.client.protocol.params import StatusParams
from dynamo.core.base import messages as m
from dynamo.core.base import reports
from dynamo.core.base.sort_keys import SortKey
from dynamo.core.cluster.access import Rights
from dynamo.core.cluster.items import READ, WRITE, AccessKeyRecord

CACHE_S = 1.0


class RightsCache:
    """The rights of each configured access key, as a node last reported them."""

    def __init__(self) -> None:
        self._cached: dict[str, tuple[float, Rights | None]] = {}  # by key file, with an expiry

    async def check_write(self, view: AsyncBucket[bytes], key: SortKey) -> None:
        """Raise AccessDenied if the key may not be written."""
        rights = await self._rights(view)
        if rights is not None and not rights.covers(WRITE, view._calls.full_key(key)):
            raise AccessDenied(rights.denial(WRITE))

    async def check_batch(self, view: AsyncBucket[bytes]) -> None:
        """Raise AccessDenied if no operation on any key of the bucket or group is permitted."""
        rights = await self._rights(view)
        if rights is None or rights.covers(READ, view._calls.group_prefix or view._calls.prefix):
            return  # the other data roles include READ
        if view._calls.group_prefix or not rights.covers_part(READ, view._calls.prefix):
            raise AccessDenied(rights.denial(READ))

    async def _rights(self, view: AsyncBucket[bytes]) -> Rights | None:
        file = view._calls.options.key
        if not file:
            return None
        expires_s, rights = self._cached.get(file, (0.0, None))
        if time.monotonic() >= expires_s:
            rights = await view._driver.run(_fetch(view))
            self._cached[file] = time.monotonic() + CACHE_S, rights
        return rights


def _fetch(view: AsyncBucket[bytes]) -> Flow[Rights | None]:
    """Return None if the ring has no authentication. Raises AccessDenied for a revoked key."""
    until, tries = view._calls.deadline_ms(), view._calls.options.tries
    op = Op(m.Status, b"", until, StatusParams(str(reports.RIGHTS)), tries=tries)
    yield op
    report = msgspec.json.decode(response_of(op).body)
    if not report:
        return None
    return Rights(report["name"], AccessKeyRecord(0, (), tuple(map(tuple, report["allow"]))))
