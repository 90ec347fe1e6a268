"""Measures the rows of `features` on request, with the dynamo of one checkout (see `run_in`).

The request `next` prepares the next selected row. `ours` and `peer` measure it once.
"""

from __future__ import annotations

import json
import re
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, closing
from typing import Any

import redis

import dynamo
from bench.common.deployed import deployed
from bench.features import client_rows, process_rows, web_rows
from bench.features.rows import TIMEOUT_S, Row, Rows, Stores, Task, measure
from bench.peers.redis import launch
from bench.peers.servers import ports, servers

SECTIONS = (
    client_rows.single_calls,
    client_rows.typed_values,
    client_rows.watches,
    client_rows.bulk_calls,
    client_rows.groups,
    client_rows.crdts,
    client_rows.asyncio_calls,
    web_rows.django_backends,
    web_rows.flask_cache,
    web_rows.gateway,
    process_rows.test_stores,
    process_rows.start,
    process_rows.commands,
    client_rows.deletions,  # last, because purges follow
)
SETTLE_S = 5  # nodes work differently for this long after they start


def start_stores(stack: ExitStack, scale: int, with_etcd: bool) -> Stores:
    url, _, node_pids = stack.enter_context(deployed(3, "fsync", secure=False))
    settled = time.monotonic() + SETTLE_S
    group, (port,) = stack.enter_context(servers("features")), ports(1)
    launch(group, [port], 0, "fsync")
    peer = stack.enter_context(redis.Redis(port=port, socket_timeout=TIMEOUT_S))
    group.await_true("Redis", lambda: _responds(peer))
    pids, etcd_address = {"dynamo": [*node_pids], "Redis": group.pids}, ""
    if with_etcd:
        from bench.peers.etcd import Etcd

        etcd = stack.enter_context(Etcd().start(3, "fsync", {"timeout_s": TIMEOUT_S}))
        pids["etcd"], etcd_address = list(etcd.pids), etcd.spec["address"]
    kv = stack.enter_context(dynamo.connect(url, timeout=TIMEOUT_S))
    time.sleep(max(0, settled - time.monotonic()))
    return Stores(url, kv, peer, port, etcd_address, group, scale, pids)


def _responds(peer: redis.Redis) -> bool:
    try:
        return bool(peer.ping())
    except redis.ConnectionError:
        return False


def selected_rows(stores: Stores, only: str) -> Rows:
    """Yield the rows whose names match. With a larger scale, those without a size are left out."""
    for section in SECTIONS:
        for row in section(stores):
            if re.search(only, row.name) and (row.size or stores.scale == 1):
                yield row


def prepare(task: Task, row: Row) -> None:
    if task.load is not None:
        task.load()
    for _ in range(0 if row.is_long else min(row.calls, 3)):
        if task.reset is not None:
            task.reset()
        task.call()


def measured(stores: Stores, row: Row, is_ours: bool) -> dict[str, Any]:
    task = row.ours if is_ours else row.peer
    assert task is not None, "a row without a peer is not asked for one"
    if task.reset is not None:
        task.reset()
    before = _requests(stores)
    pids = stores.pids.get("dynamo" if is_ours else row.peer_name, [])
    cost, result = measure(task.call, row.calls, [] if row.peer_name == "fakeredis" else pids)
    is_right = not is_ours or row.expected is None or result == row.expected
    return cost._asdict() | {"requests": (_requests(stores) - before) / row.calls, "good": is_right}


def _requests(stores: Stores) -> int:
    return sum(sum(outcomes.values()) for outcomes in stores.kv.metrics()["requests"].values())


def answers(stores: Stores, rows: Iterator[Row], with_peers: bool) -> Iterator[Any]:
    yield {"module": dynamo.__file__}
    row = None
    for request in map(str.strip, sys.stdin):
        if request != "next":
            assert row is not None, "`next` comes first"
            yield measured(stores, row, request == "ours")
        elif (row := next(rows, None)) is None:
            yield None
        else:
            peer = row.peer if with_peers else None
            for task in filter(None, (row.ours, peer)):
                prepare(task, row)
            peer_name = row.peer_name if peer else ""
            yield {"name": row.name, "size": row.size, "peer": peer_name, "is_long": row.is_long}


def main() -> None:
    given = json.loads(sys.argv[1])
    with ExitStack() as stack:
        stores = start_stores(stack, given["scale"], given["with_etcd"])
        rows = stack.enter_context(closing(selected_rows(stores, given["only"])))
        for answer in answers(stores, rows, given["with_peers"]):
            print(json.dumps(answer), flush=True)


if __name__ == "__main__":
    main()
