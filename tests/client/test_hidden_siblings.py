"""No way of reading shows a value that a later delete or expired write hides (last write wins)."""

from __future__ import annotations

import io
import json
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

import dynamo
from dynamo.cli.common import exits
from dynamo.cli.main import main
from dynamo.client.api.raw import Raw
from dynamo.core.base.spaces import ASIDE, OBJECTS
from dynamo.core.base.storage_keys import full_key_of
from dynamo.core.cluster.ring import full_key
from dynamo.operations.backups.check import check_rows
from dynamo.operations.backups.stores import find_stores, open_stores
from dynamo.operations.bulk.export_file import ExportTotals
from dynamo.operations.bulk.exporting import export_keys
from dynamo.sim import Ring
from dynamo.testing import FakeClient
from tests.support.plugins.engines import ENGINES

HIDDEN = ("deleted", "expired")


def write_rows(kv: Any, advance: Callable[[float], object]) -> Any:
    """Store siblings, of which only "kept" has a live last write, and return their bucket."""
    bucket = kv.bucket("b")
    for view in (bucket, bucket.group("g")):
        for key in (*HIDDEN, "kept"):
            view.put(key, "old")
        advance(0.005)
        view.delete("deleted", context=None)
        view.put("expired", "new", context=None, ttl=0.001)
        view.put("kept", "new", context=None)
    advance(0.2)
    assert [bucket.get(key) for key in HIDDEN] == ["old", "old"]
    bucket.set_properties(conflicts="newest")
    return bucket


@pytest.fixture
def ring() -> Iterator[Ring]:
    with Ring(nodes=3, partitions=2) as ring:
        for host in ring.world.hosts.values():
            host.wall_ms = ring.world.hosts["n1"].wall_ms
        ring.advance(2)
        write_rows(ring.client(), ring.advance)
        ring.advance(3)
        ring.wait_converged()
        yield ring


@pytest.fixture(params=["ring", "fake"])
def bucket(request: pytest.FixtureRequest) -> Any:
    if request.param == "ring":
        return request.getfixturevalue("ring").client().bucket("b")
    fake = FakeClient()
    return write_rows(fake, fake.advance)


@pytest.mark.invariant("I5")
def test_gets_scans_ranges_and_delete_all_agree(bucket: Any) -> None:
    group = bucket.group("g")
    for view in (bucket, group):
        assert [view.get(key) for key in (*HIDDEN, "kept")] == [None, None, "new"]
    assert {(entry.key, entry.value) for entry in bucket.scan()} == {("kept", "new")}
    assert [(entry.key, entry.value) for entry in group.scan()] == [("kept", "new")]
    assert [(entry.key, entry.value) for entry in group.range(limit=1)] == [("kept", "new")]
    assert group.delete_all() == 1


def test_exports_and_key_listings_omit_hidden_values(ring: Ring) -> None:
    raw, out = Raw(ring.client()), io.BytesIO()
    export_keys(raw, raw.walk(b""), out.write, ExportTotals(), lambda keys: None)
    assert [json.loads(line)["siblings"] for line in out.getvalue().splitlines()] == [["new"]] * 2
    walk, keys = raw.walk(b""), []
    while not walk.complete:
        keys += ring.client()._driver.run_batch(walk.list_keys())
    assert [full_key_of(key)[-4:] for key in keys] == [b"kept"] * 2


def test_quarantine_listing_omits_hidden_values(ring: Ring) -> None:
    node = ring.world.hosts["n1"].node
    for storage_key, record in list(node._store.scan(OBJECTS)):
        node._store.put(ASIDE, storage_key, record)
        node.replica.purge(storage_key, record)
    rows = {
        bytes.fromhex(row["key"]): row for row in node.components.quarantined_keys.page("")["rows"]
    }
    listed = [rows[full_key(b"b", key.encode())] for key in (*HIDDEN, "kept")]
    assert [(len(x["values"]), x["deleted"]) for x in listed] == [(0, True), (0, True), (1, False)]


@pytest.mark.parametrize("engine", ENGINES)
def test_explain_and_offline_tools_omit_hidden_values(
    engine: str, tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    path = tmp_path / "ring"
    with dynamo.local(nodes=1, path=path, partitions=2, engine=engine) as local:
        with local.client(timeout=30) as kv:
            assert {entry.key for entry in write_rows(kv, time.sleep).scan()} == {"kept"}
        for key in HIDDEN:
            assert main(["explain", key, "--bucket", "b", "--url", local.url]) == exits.ABSENT
    capfd.readouterr()
    assert main(["salvage", str(path)]) == exits.OK
    lines = map(json.loads, capfd.readouterr().out.splitlines())
    assert [line["siblings"] for line in lines if "siblings" in line] == [["new"]] * 2
    assert main(["salvage", str(path), "--into", str(tmp_path / "copy"), "--json"]) == exits.OK
    assert json.loads(capfd.readouterr().out)["keys"] == 2
    with open_stores(find_stores(path), None, False) as stores:
        (store,) = stores.values()
        assert check_rows(store, int(time.time() * 1000), lambda rows: None) == (2, [])
