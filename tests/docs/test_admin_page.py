"""The admin page's rolling restart works on real nodes."""

from __future__ import annotations

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import count
from typing import Any

import pytest

import dynamo
import dynamo.admin
from tests.support.docs.pages import DOCS, programs

pytestmark = pytest.mark.heavy

PAGE = (DOCS / "operating/admin.md").read_text("utf-8")


@pytest.mark.net
def test_rolling_restart_replaces_every_process_and_loses_no_write() -> None:
    (script,) = (x.text for x in programs(PAGE, slow=False) if "def rolling_restart" in x.text)
    namespace: dict[str, Any] = {}
    exec(script, namespace)
    acknowledged: dict[str, int] = {}
    writes_before_restart: list[int] = []
    stop = threading.Event()

    def write() -> None:
        for number in count():
            if stop.wait(0.01):
                return
            with suppress(dynamo.DynamoError):
                kv.put(f"k{number}", number)
                acknowledged[f"k{number}"] = number

    def restart(node: dynamo.admin.NodeStatus) -> None:
        """Like a process manager, return without waiting for the node to sync."""
        statuses = ring._query_status(ring.nodes, 30).items()
        assert {name: (x["ready"] or x["draining"], x["draining"]) for name, x in statuses} == {
            name: (True, name == node.name) for name in ring.nodes
        }
        writes_before_restart.append(len(acknowledged))
        ring.stop(node.name)
        process = ring._process(node.name)
        process.launch(ring._config_of(node.name))
        process.await_serving()

    with dynamo.local(nodes=3, partitions=8) as ring, ring.client(timeout=10) as kv:
        old_pids = {ring._process(name).pid for name in ring.nodes}
        with ThreadPoolExecutor(1) as pool:
            writer = pool.submit(write)
            try:
                namespace["rolling_restart"](ring.url, restart)
            finally:
                stop.set()
            writer.result()
        assert len({ring._process(name).pid for name in ring.nodes} - old_pids) == 3
        assert len({*writes_before_restart, len(acknowledged)}) == 4, "writes during each restart"
        assert kv.get_many(acknowledged, r="all").found == acknowledged
