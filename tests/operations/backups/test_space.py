"""A backup stays out of the space that nodes need, and a failed one leaves nothing behind."""

from __future__ import annotations

import errno
import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest

from dynamo.operations.backups.node_fetch import NodeFetch
from dynamo.server.snapshots import download, space, writing
from tests.operations.backups.damage import files_in
from tests.operations.backups.nightly import NAMES, NightlyJob
from tests.operations.backups.nightly import job as job
from tests.support.waiting import soon

pytestmark = [pytest.mark.rocksdb, pytest.mark.thorough]
TOTAL = 1 << 40
KEPT = 3 << 29  # one and a half times the reserve of that disk


class SharedDisk:
    """The disk of all nodes, with `saved` on a mount of its own. `room` is beyond the reserve."""

    def __init__(self, job: NightlyJob, monkeypatch: pytest.MonkeyPatch) -> None:
        self.room, self.peak, self._saved = 1 << 30, 0, job.saved
        rename = Path.rename

        def move(path: Path, target: Path) -> Path:
            if path.name == writing.STAGING_DIR and target.is_relative_to(job.saved):
                raise OSError(errno.EXDEV, "Invalid cross-device link")
            return rename(path, target)

        monkeypatch.setattr(Path, "rename", move)
        monkeypatch.setattr(download, "is_same_mount", lambda a, b: a == b)
        monkeypatch.setattr(space, "COPY_BYTES", 4_096)
        for module in (space, download):
            usage = SimpleNamespace(disk_usage=self._usage, rmtree=shutil.rmtree)
            monkeypatch.setattr(module, "shutil", usage)
        for module in (writing, download):
            monkeypatch.setattr(module, "workspace_of", lambda _: 0)

    @property
    def used(self) -> int:
        return sum(file.stat().st_size for file in files_in(self._saved))

    def _usage(self, path: Path) -> SimpleNamespace:
        self.peak = max(self.peak, self.used)
        return SimpleNamespace(total=TOTAL, free=KEPT + self.room - self.used)


@pytest.fixture
def disk(job: NightlyJob, monkeypatch: pytest.MonkeyPatch) -> SharedDisk:
    return SharedDisk(job, monkeypatch)


def test_nodes_that_share_a_disk_copy_only_if_all_fit(job: NightlyJob, disk: SharedDisk) -> None:
    job.run("backup", job.saved / "1")
    job.run("verify", job.saved / "1")
    before = disk.used
    disk.room = before * 3 // 2
    missing = job.run("backup", job.saved / "2", code=5).json["missing"]
    assert [*missing] == NAMES
    assert "not enough space" in missing["n1"]
    assert disk.used == before
    job.run("backup", job.saved / "2", "--node", "n1")


@pytest.mark.parametrize("options", [(), ("--fetch",)], ids=["on the nodes", "fetched"])
def test_a_checkpoint_without_hard_links_begins_only_if_its_copy_fits(
    job: NightlyJob, disk: SharedDisk, monkeypatch: pytest.MonkeyPatch, options: tuple[str, ...]
) -> None:
    monkeypatch.setattr(writing, "_link_errno", lambda *_: errno.ENOTSUP)
    checkpoints, stage = [], writing._Staged.__init__
    monkeypatch.setattr(writing._Staged, "__init__", lambda *x: checkpoints.append(stage(*x)))
    sizes = [job.ring.machines[name]._store.disk_bytes() for name in NAMES]
    # Each node's copies fit, but not those of all. A fetch makes one on the node, not two.
    disk.room = sum(sizes) * (1 if options else 2) * 3 // 4
    assert [*job.run("backup", job.saved / "1", *options, code=5).json["missing"]] == NAMES
    disk.room = 1_000
    result = job.run("backup", job.saved / "2", "--node", "n1", *options, code=5)
    assert "no hard links" in result.json["missing"]["n1"]
    assert checkpoints == []
    disk.room = 1 << 30
    job.run("backup", job.saved / "3", *options)


def test_the_space_for_a_copy_is_measured_before_the_flush(job, disk, monkeypatch):
    """A listing during the flush can miss both the old log and the new table."""
    stores = [job.ring.machines[name]._store for name in NAMES]
    disk.room = sum(store.disk_bytes() for store in stores) // 2
    flushing, engine = [], type(stores[0])
    begin_flush, disk_bytes = engine.begin_flush, engine.disk_bytes
    monkeypatch.setattr(engine, "begin_flush", lambda x: flushing.append(x) or begin_flush(x))
    monkeypatch.setattr(engine, "disk_bytes", lambda x: 0 if x in flushing else disk_bytes(x))
    assert [*job.run("backup", job.saved / "1", code=5).json["missing"]] == NAMES
    assert disk.peak == 0


def test_a_copy_stops_when_the_disk_fills_meanwhile(
    job: NightlyJob, disk: SharedDisk, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fill(descriptor: int) -> None:
        disk.room = disk.used if disk.used else disk.room

    monkeypatch.setattr(space, "sync_descriptor", fill)
    result = job.run("backup", job.saved / "1", "--node", "n1", code=5)
    assert "not enough space" in result.json["missing"]["n1"]
    assert disk.peak > 0
    assert [*job.saved.glob("1/*")] == []
    data_dir = job.ring.machines["n1"].settings.data_dir
    assert [*data_dir.glob("backup.*")] == []


def test_a_node_removes_the_draft_of_its_previous_process(
    job: NightlyJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    machine, draft = job.ring.machines["n1"], job.saved / "1/n1.part"
    record = machine.settings.data_dir / writing.DRAFT_RECORD
    at_the_crash = []
    monkeypatch.setattr(writing, "verify_draft", lambda _: at_the_crash.append(record.read_bytes()))
    job.run("backup", job.saved / "1", "--node", "n1")
    job.ring.stop(["n1"])
    (job.saved / "1/n1").rename(draft)
    record.write_bytes(*at_the_crash)
    job.ring.start(["n1"])
    assert soon(lambda: not draft.exists())
    assert not record.exists()


@pytest.mark.parametrize("is_known", [True, False])
def test_a_fetch_onto_a_disk_of_the_nodes_leaves_their_reserve(
    job: NightlyJob, disk: SharedDisk, monkeypatch: pytest.MonkeyPatch, is_known: bool
) -> None:
    if not is_known:  # as when the node on that disk is down
        monkeypatch.setattr("dynamo.operations.backups.fetch.disk_id", lambda _: "another disk")
    disk.room = 20_000
    assert "not enough space" in job.fetch("1", code=5)["missing"]["n3"]
    assert disk.used <= disk.room


def test_a_node_gives_up_a_held_backup_only_if_that_frees_needed_space(
    job: NightlyJob, disk: SharedDisk, monkeypatch: pytest.MonkeyPatch
) -> None:
    copy = NodeFetch.copy

    def compact_and_copy(fetch: NodeFetch, on_step) -> None:
        machine = job.ring.machines["n1"]
        if should_compact:
            compaction = machine._store.compact()
            assert soon(lambda: not compaction.running)
        disk.room = -1
        job.ring.run(1_000)
        disk.room = 1 << 30
        copy(fetch, on_step)

    monkeypatch.setattr(NodeFetch, "copy", compact_and_copy)
    should_compact = False
    job.fetch("1", "--node", "n1")
    job.write()
    should_compact = True
    assert "almost full" in job.fetch("2", "--node", "n1", code=5)["missing"]["n1"]
