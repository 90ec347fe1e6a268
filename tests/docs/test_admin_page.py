"""The admin page documents the whole admin API, and its rolling restart works on real nodes."""

from __future__ import annotations

import dataclasses
import inspect
import re
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from itertools import count
from typing import Any

import pytest

import dynamo
import dynamo.admin
from tests.support.pages import DOCS, programs

PAGE = (DOCS / "operating/admin.md").read_text("utf-8")
METHODS = re.findall(r"^\| `(\w+\(.*?\))` \|", PAGE, re.MULTILINE)
ATTRIBUTES = {
    name: set(re.findall(r"`(\w+)`", cell))
    for name, cell in re.findall(r"^\| `([A-Z]\w+)` \|([^|]*)\|", PAGE, re.MULTILINE)
}


def signature(function: Callable[..., Any]) -> str:
    """Format a function as the page does: without `self` and annotations."""
    parameters = [
        parameter.replace(annotation=inspect.Parameter.empty)
        for parameter in inspect.signature(function).parameters.values()
        if parameter.name != "self"
    ]
    return f"{function.__name__}{inspect.Signature(parameters)}"


def public_names(value: object) -> set[str]:
    return {name for name in dir(value) if not name.startswith("_")}


def test_page_documents_exactly_the_exported_names() -> None:
    assert f"`{signature(dynamo.admin.connect)}` returns an `AdminClient`" in PAGE
    assert {"connect", "AdminClient", *ATTRIBUTES} == set(dynamo.admin.__all__)


def test_page_documents_exactly_the_methods_of_the_client() -> None:
    with dynamo.admin.connect() as admin:
        methods = [signature(getattr(admin, name)) for name in public_names(admin)]
    assert sorted(METHODS) == sorted(methods)


@pytest.mark.parametrize("name", ATTRIBUTES)
def test_page_documents_exactly_the_attributes_of_a_class(name: str) -> None:
    cls = getattr(dynamo.admin, name)
    if issubclass(cls, Exception):
        assert issubclass(cls, dynamo.DynamoError)
        inherited = public_names(dynamo.DynamoError()) | public_names(TimeoutError)
        attributes = public_names(cls("message")) - inherited
    elif dataclasses.is_dataclass(cls):
        attributes = public_names(cls) | {field.name for field in dataclasses.fields(cls)}
    else:
        attributes = public_names(cls) - public_names(tuple)
    assert attributes == ATTRIBUTES[name]


@pytest.mark.net
@pytest.mark.thorough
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
