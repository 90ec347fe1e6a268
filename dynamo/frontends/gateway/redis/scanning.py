"""SCAN, KEYS and FLUSHDB, which scan a bucket. They leave out the keys of ordered groups.

A Redis cursor is an integer, and the next call may reach another gateway. The cursor is therefore
one more than a *position*: the partition and Merkle leaf with which storage keys begin. A page ends
between two leaves, so no key is returned twice.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from functools import partial

from dynamo.client.calls import clearing
from dynamo.client.calls.scan import Fetch, ScannedKey, ScanWalk
from dynamo.client.deadlines import now_ms
from dynamo.client.patterns import Pattern
from dynamo.client.protocol.binding import Binding
from dynamo.core.base import groups
from dynamo.core.base import messages as m
from dynamo.core.base.storage_keys import POSITION_BYTES, partition_of_storage_key
from dynamo.core.cluster.ring import split_key, storage_key
from dynamo.frontends.gateway import limits
from dynamo.frontends.gateway.redis.database import Database
from dynamo.frontends.gateway.redis.replies import MAYBE_APPLIED, ReplyError, refused

PAGE_KEYS_MIN, PAGE_KEYS_MAX = 100, 10_000  # each page starts a scan, so small ones are wasteful
PAGE_MS = 250  # less than the timeouts of clients
FLUSH_S = 4  # redis-py waits five seconds for a reply


async def page(
    database: Database,
    cursor: int,
    pattern: bytes,
    count: int,
    selects: Callable[[bytes], bool] | None = None,
) -> tuple[int, list[bytes]]:
    """Return the next cursor, or 0 at the end, and the matching keys whose payload is selected."""
    if len(pattern) > limits.PATTERN_BYTES_MAX:
        raise refused(f"the pattern is longer than {limits.PATTERN_BYTES_MAX:,} bytes")
    if cursor >= 1 << 8 * POSITION_BYTES:
        return 0, []
    compiled, calls = Pattern(pattern.decode("latin-1")), database.view.with_options(sites=1)._calls
    start = max(cursor - 1, 0).to_bytes(POSITION_BYTES)
    prefix = calls.prefix + compiled.prefix.encode("latin-1")
    walk = calls.scan_full_keys(prefix, (partition_of_storage_key(start), start), None, False)
    unseen, until_ms = max(PAGE_KEYS_MIN, min(count, PAGE_KEYS_MAX)), now_ms() + PAGE_MS
    keys, binding = [], Binding("scan")

    def is_finished() -> bool:
        return walk.complete or ((unseen <= 0 or now_ms() >= until_ms) and _position(walk) > start)

    while not is_finished():
        await database.view._driver.run_batch(binding.apply(_fetch(walk, is_finished)))
        for scanned in iter(walk.take, None):
            unseen -= 1
            key, payload = split_key(scanned.full)[1], scanned.response.values[0][m.VALUE_PAYLOAD]
            is_match = _is_plain(scanned) and compiled.matches(key.decode("latin-1"))
            if is_match and (selects is None or selects(payload)):
                keys.append(key)
    if walk.complete:
        return 0, keys
    end = _position(walk)
    while keys and storage_key(calls.full_key(keys[-1]), walk.partitions) > end:
        keys.pop()  # the next page starts with its leaf
    return int.from_bytes(end) + 1, keys


def _position(walk: ScanWalk) -> bytes:
    """Return the first leaf that the scan has not finished."""
    partition, last_key = walk.position
    return last_key[:POSITION_BYTES] or partition.to_bytes(2) + bytes(2)


def _fetch(walk: ScanWalk, is_finished: Callable[[], bool]) -> Fetch:
    """Like `walk.fetch`, but end early. With few matching keys, it could list the whole ring."""
    flow = walk.fetch()
    try:
        ops = next(flow)
        while not is_finished():
            ops = flow.send((yield ops))
    except StopIteration:
        return


async def flush(database: Database, has_time_limit: bool) -> None:
    """Delete every key, even one whose value an increment or a new expiry rewrites meanwhile."""
    view = database.view.with_options(sites=1)
    view._calls.use_one_coordinator()
    deleted = 0

    def count(total: int) -> None:
        nonlocal deleted
        deleted = total

    delete = partial(clearing.invalidate, is_number=lambda payload: True)
    flow = clearing.delete_all(view._calls, "", clearing.RATE, count, _is_plain, delete)
    limit_s = max(FLUSH_S, 2 * view._calls.options.timeout_ms / 1_000)
    try:
        async with asyncio.timeout(limit_s if has_time_limit else None) as limit:
            await view._driver.run_batch(Binding("delete_all").apply(flow))
    except TimeoutError:
        if not limit.expired():
            raise
        raise ReplyError(
            f"FLUSHDB stopped at its time limit of {limit_s:g} s, after deleting at least "
            f"{deleted:,} keys. Run it again to delete the rest, or use FLUSHDB SYNC, which has no "
            "time limit",
            MAYBE_APPLIED,
        ) from None


def _is_plain(scanned: ScannedKey) -> bool:
    return not groups.is_grouped(scanned.full)
