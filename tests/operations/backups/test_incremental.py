"""A fetch transfers and decodes only the tables that earlier backups lack."""

from __future__ import annotations

import errno
import json
import os
import random
import shutil
from pathlib import Path

import pytest

from dynamo.core.base import spaces
from dynamo.operations.backups import check, table_checks
from dynamo.operations.backups.node_fetch import NodeFetch
from dynamo.server.snapshots import checksums
from dynamo.storage.offline import is_store
from tests.operations.backups.catalog import checksums as contents_of
from tests.operations.backups.damage import damage_in_place
from tests.operations.backups.neighbours import tables_of
from tests.operations.backups.nightly import NightlyJob
from tests.operations.backups.nightly import job as job

pytestmark = pytest.mark.rocksdb


def calls_to(monkeypatch: pytest.MonkeyPatch, module: object, name: str) -> list:
    """Record the first argument of each call."""
    real, calls = getattr(module, name), []
    monkeypatch.setattr(module, name, lambda *args: calls.append(args[0]) or real(*args))
    return calls


def test_unchanged_tables_are_linked_and_not_checked_again(
    job: NightlyJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    first = job.fetch("1")
    assert first["transferred_bytes"] == sum(note["bytes"] for note in first["nodes"])
    old = {table.inode: table.path.stat().st_size for table in tables_of(job.saved / "1")}
    old_names = {(x.path.parts[-3], x.path.name) for x in tables_of(job.saved / "1")}
    job.write(2)
    read = calls_to(monkeypatch, checksums, "describe_file")
    decoded = calls_to(monkeypatch, check, "check_rows")
    fed, feed = [], table_checks._feed
    monkeypatch.setattr(table_checks, "_feed", lambda *args: fed.append(args) or feed(*args))
    second = job.fetch("2", "--keep", 2)

    assert second["reused_bytes"] == sum(old.values())
    total = sum(note["bytes"] for note in second["nodes"])
    assert second["transferred_bytes"] == total - second["reused_bytes"]
    assert decoded == []
    on_nodes = {(x.parts[-3][:2], x.name) for x in read if "backup.fetch" in x.parts}
    assert on_nodes
    assert not on_nodes & old_names
    hashes_of_old = [len(hashes) for path, *hashes in fed if path.is_relative_to(job.saved / "1")]
    assert hashes_of_old == [1] * len(old)  # each was read once, without SHA-256
    shutil.rmtree(job.saved / "1")
    job.run("verify", job.saved / "2")


def test_a_wrong_recorded_hash_does_not_make_a_table_damaged(job: NightlyJob) -> None:
    job.fetch("1")
    note = json.loads((file := job.saved / "1/n1/backup.json").read_text())
    file.write_text(json.dumps(note | {"table_hashes": dict.fromkeys(note["table_hashes"], "0")}))
    assert job.fetch("2")["damaged"] == []
    later = json.loads((job.saved / "2/n1/backup.json").read_text())
    assert later["table_hashes"].items() >= note["table_hashes"].items() != set()


@pytest.mark.thorough
def test_a_full_backup_shares_nothing(job: NightlyJob, monkeypatch: pytest.MonkeyPatch) -> None:
    job.fetch("1")
    decoded = calls_to(monkeypatch, check, "check_rows")
    result = job.fetch("2", "--full")
    assert (result["reused_bytes"], result["no_reuse_reason"]) == (0, "--full was given")
    assert {table.path.stat().st_nlink for table in tables_of(job.saved / "2")} == {1}
    assert len(decoded) == 3


@pytest.mark.thorough
def test_without_hard_links_tables_are_copied(
    job: NightlyJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*args: object, **options: object) -> None:
        raise OSError(errno.EPERM, "Operation not permitted")

    job.fetch("1")
    monkeypatch.setattr(os, "link", refuse)
    reused = job.fetch("2")["reused_bytes"]
    assert reused == sum(table.path.stat().st_size for table in tables_of(job.saved / "1"))
    assert {table.path.stat().st_nlink for table in tables_of(job.saved / "2")} == {1}
    job.run("verify", job.saved / "2")


def test_tables_of_a_recreated_ring_are_not_matched_by_name(job: NightlyJob) -> None:
    job.fetch("1")
    for name in job.ring.serving:
        job.ring.wipe(name)
    job.start_empty()
    job.write()
    result = job.fetch("2")
    assert job.largest_table("2").name in {x.path.name for x in tables_of(job.saved / "1")}
    assert (result["reused_bytes"], result["damaged"]) == (0, [])
    assert "in common" in result["no_reuse_reason"]


def test_a_damaged_table_is_fetched_again_and_its_backups_are_named(job: NightlyJob) -> None:
    job.fetch("1")
    job.fetch("2")
    damage_in_place(table := job.largest_table("1"), random.Random(1))
    before = contents_of(job.saved / "1")
    result = job.fetch("3", "--keep", 2)
    assert result["damaged"] == [str(table), str(job.saved / "2/n1/data" / table.name)]
    assert result["deleted"] == []
    assert contents_of(job.saved / "1") == before
    job.run("verify", job.saved / "3")
    assert job.fetch("4")["damaged"] == []


@pytest.mark.thorough
@pytest.mark.parametrize("options", [(), ("--full",)])
def test_a_resumed_fetch_does_not_write_through_a_link(
    job: NightlyJob, monkeypatch: pytest.MonkeyPatch, options: tuple[str, ...]
) -> None:
    def interrupt(*args: object) -> None:
        raise KeyboardInterrupt

    job.fetch("1")
    with monkeypatch.context() as patch:
        patch.setattr(NodeFetch, "verify", interrupt)
        job.run("backup", job.saved / "2", "--fetch", code=130)
    table = job.largest_table("1")
    assert table.samefile(job.saved / "2/n1.part/data" / table.name)
    os.truncate(table, 100)
    assert job.fetch("2", *options)["resumed"] == (not options)
    assert {x.path.stat().st_nlink for x in tables_of(job.saved / "2")} == {1} or not options
    assert table.stat().st_size == 100
    job.run("verify", job.saved / "2")


@pytest.mark.thorough
@pytest.mark.parametrize("claim", [None, False])
def test_tables_that_no_command_has_decoded_are_decoded(
    job: NightlyJob, monkeypatch: pytest.MonkeyPatch, claim: bool | None
) -> None:
    job.fetch("1")
    for file in job.saved.glob("1/*/backup.json"):
        note = json.loads(file.read_text()) | {"rows_checked": claim}
        file.write_text(json.dumps({key: x for key, x in note.items() if x is not None}))
    decoded = calls_to(monkeypatch, check, "check_rows")
    assert job.fetch("2")["reused_bytes"]
    assert len(decoded) == 3


@pytest.mark.thorough
def test_a_corrupt_row_in_a_new_table_is_found(job: NightlyJob) -> None:
    job.fetch("1")
    store = job.ring.machines["n2"]._store
    key, row = next(iter(store.scan(spaces.OBJECTS)))
    store.put(spaces.OBJECTS, key, row[:-1] + bytes([row[-1] ^ 1]))
    store.commit()
    job.ring.machines["n2"].is_damaged = True
    missing = job.fetch("2", code=5)["missing"]
    assert [*missing] == ["n2"]
    assert "1 row with a wrong checksum" in missing["n2"]


@pytest.mark.thorough
def test_a_bad_sector_on_a_node_does_not_outlast_its_stored_checksum(job: NightlyJob) -> None:
    job.fetch("1")
    table = job.ring.machines["n1"].settings.data_dir / job.largest_table("1").name
    job.ring.machines["n1"]._store._db.set_options({"disable_auto_compactions": "true"})
    damage_in_place(table, random.Random(1))
    job.fetch("2")  # which has the intact table from the first backup
    job.run("verify", job.saved / "2")
    assert "no longer matches" in job.fetch("3", "--full", code=5)["missing"]["n1"]
    job.ring.run(2_000)
    assert "failed verification" in job.fetch("4", "--full", code=5)["missing"]["n1"]
    job.ring.machines["n1"].is_damaged = True


@pytest.mark.thorough
def test_backups_on_nodes_and_of_other_users_are_not_sources(job: NightlyJob) -> None:
    job.run("backup", job.saved / "on-nodes")
    assert is_store(job.saved / "on-nodes/n1/data")
    first = job.fetch("1")
    assert first["reused_bytes"] == 0
    assert "no fetched backup" in first["no_reuse_reason"]
    if os.geteuid() == 0:
        os.chown(job.saved / "1", 1234, 1234)
        second = job.fetch("2")
        assert second["reused_bytes"] == 0
        assert str(job.saved / "1") in second["no_reuse_reason"]


@pytest.mark.thorough
def test_tables_are_reused_on_a_share_that_maps_owners(
    job: NightlyJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    def lstat_on_share(path: Path) -> os.stat_result:
        status = os.lstat(path)
        is_mapped = path.is_relative_to(job.saved)
        return os.stat_result((*status[:4], 65_534, *status[5:])) if is_mapped else status

    job.fetch("1")
    monkeypatch.setattr(Path, "lstat", lstat_on_share)
    result = job.fetch("2")
    assert result["reused_bytes"] == sum(x.path.stat().st_size for x in tables_of(job.saved / "1"))
    assert result["no_reuse_reason"] is None


@pytest.mark.thorough
def test_all_nodes_together_stay_within_the_rate(job: NightlyJob) -> None:
    began_ms = job.ring.now_ms
    size = job.fetch("1", "--mib-per-s", 0.1)["transferred_bytes"]
    unpaced = 52_429  # the last read
    assert (job.ring.now_ms - began_ms) / 1000 >= (size - unpaced) / (0.1 * (1 << 20)) > 0.3
