"""The nightly job outlasts outages, full volumes, wrong clocks and faults of its own machine."""

from __future__ import annotations

import errno
import json
import shutil
import subprocess
import sys
from collections.abc import Callable
from contextlib import closing
from pathlib import Path

import pytest

from dynamo.admin.progress import ignore_progress
from dynamo.core.base import spaces
from dynamo.operations.backups import check, stored
from dynamo.operations.backups.retention import apply_retention
from dynamo.operations.bulk.salvage import salvage_keys
from dynamo.server.snapshots import download, last_backup
from dynamo.server.snapshots.manifest import BackupError, CannotCheck, period_of, taken_ms
from dynamo.storage import StoreDamaged, engines, open_store
from tests.operations.backups import seams
from tests.operations.backups.nightly import NAMES, NightlyJob
from tests.operations.backups.nightly import job as job
from tests.operations.backups.volume import Volume

pytestmark = [pytest.mark.rocksdb, pytest.mark.thorough]
rocks_offline = pytest.importorskip("dynamo.storage.rocks_offline")
HOUR_MS = 3_600_000


def fail(job: NightlyJob, name: str, keep: int = 1) -> dict:
    return job.fetch(name, "--full", "--keep", keep, code=5)


def test_failed_runs_are_bounded_and_the_newest_part_of_each_node_stays(job: NightlyJob) -> None:
    job.fetch("0")
    job.ring.stop(["n3"])
    assert [fail(job, name, keep=2)["deleted"] for name in "1234"] == [[], [], ["1"], ["2"]]
    job.ring.stop(["n2"])
    assert [fail(job, name)["deleted"] for name in "56"] == [["3"], ["5"]]
    assert job.left == ["0", "4", "6"]
    job.ring.start(NAMES)
    assert job.ring.settle()
    assert job.fetch("7", "--keep", 1)["deleted"] == ["0", "4", "6"]


def test_a_damaged_later_run_does_not_replace_a_failed_run(job: NightlyJob) -> None:
    job.ring.stop(["n3"])
    for name in "12":
        fail(job, name, keep=5)
    job.largest_table("2", "n2").write_bytes(b"damaged")
    job.ring.stop(["n2"])
    assert "1" not in fail(job, "3")["deleted"]


def test_failed_runs_make_room_oldest_first(
    job: NightlyJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    volume = Volume(job.saved, monkeypatch)
    job.fetch("0")
    job.ring.stop(["n3"])
    for name in "123":
        fail(job, name, keep=5)
    volume.capacity = volume.used
    assert job.fetch("without-keep", "--full", code=5)["deleted"] == []
    shutil.rmtree(job.saved / "without-keep")
    volume.capacity += 20_000
    result = fail(job, "4", keep=5)
    assert (result["deleted"], [*result["missing"]]) == (["1"], ["n3"])


def test_the_last_copies_do_not_go_in_vain(
    job: NightlyJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    volume = Volume(job.saved, monkeypatch)
    job.fetch("0")
    job.ring.stop(["n2", "n3"])
    fail(job, "1")
    volume.capacity = volume.used
    job.ring.start(NAMES)
    result = fail(job, "2")
    assert result["deleted"] == []
    assert "would not make enough room" in result["kept"]["1"]
    job.ring.stop(["n2", "n3"])
    volume.capacity += 20_000
    assert fail(job, "3")["deleted"] == ["1", "2"]
    assert job.left == ["0", "3"]


def test_the_only_recent_copy_of_an_absent_node_stays(
    job: NightlyJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    volume = Volume(job.saved, monkeypatch)
    job.ring.stop(["n3"])
    fail(job, "1")
    volume.capacity = volume.used + 1_000
    assert job.fetch("2", "--node", "n1", "--full", "--keep", 1, code=5)["deleted"] == []
    job.ring.stop(["n2"])
    assert fail(job, "3")["kept"]["1"] == "it has the newest backup of n2"


@pytest.mark.parametrize("is_enough", [True, False])
def test_a_volume_without_room_for_a_directory_is_freed(
    job: NightlyJob, monkeypatch: pytest.MonkeyPatch, is_enough: bool
) -> None:
    job.ring.stop(["n2", "n3"])
    fail(job, "1")
    if not is_enough:
        Volume(job.saved, monkeypatch).capacity = 0
    mkdir = Path.mkdir

    def make(path: Path, *args: object, **options: object) -> None:
        if path.parent == job.saved and (job.saved / "1").exists():
            raise OSError(errno.ENOSPC, "No space left on device")
        mkdir(path, *args, **options)

    monkeypatch.setattr(Path, "mkdir", make)
    job.ring.start(NAMES)
    assert job.ring.settle()
    assert job.fetch("2", "--keep", 1, code=0 if is_enough else 5)["deleted"] == ["1"] * is_enough


def test_a_failed_run_from_before_a_loss_is_never_deleted(
    job: NightlyJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    volume = Volume(job.saved, monkeypatch)
    job.ring.stop(["n3"])
    fail(job, "1")
    for name in NAMES:
        job.ring.wipe(name)
    job.start_empty()
    volume.capacity = volume.used + 1_000
    assert "the ring has lost" in fail(job, "2")["kept"]["1"]
    volume.capacity = None
    job.ring.stop(["n3"])
    fail(job, "3")
    assert "from before the ring was recreated" in fail(job, "4")["kept"]["1"]
    assert job.left == ["1", "4"]


def test_a_protected_or_unreadable_backup_does_not_stop_pruning(
    job: NightlyJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in "1234":
        job.fetch(name)
    (job.saved / "2/n2/data").chmod(0o500)
    read_states = stored.read_states

    def read(path: Path) -> object:
        if path.name == "3":
            raise PermissionError(errno.EACCES, "Permission denied")
        return read_states(path)

    monkeypatch.setattr(stored, "read_states", read)
    (job.saved / "4").rename(job.saved / f"{stored.DELETING}4")
    result = job.fetch("5", "--keep", 1)
    assert job.left == ["2", "3", "5"]
    assert "is read-only" in result["kept"]["2"]
    assert "could not be examined" in result["kept"]["3"]
    job.run("verify", job.saved / "2")
    (job.saved / "2/n2/data").chmod(0o700)


def without_engine(patch: pytest.MonkeyPatch, check_on_node: Callable[[Path], str]) -> None:
    """Remove RocksDB from this process, in which the nodes run too."""
    patch.setattr(engines, "has_rocksdb", lambda: False)
    patch.setattr(download, "verify_draft", check_on_node)


def fail_with(error: Exception) -> Callable[[Path], str]:
    def check_on_node(_: Path) -> str:
        raise error

    return check_on_node


def test_a_backup_that_its_node_finds_corrupt_permits_no_pruning(
    job: NightlyJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    job.fetch("1")
    without_engine(monkeypatch, fail_with(BackupError("a row has a wrong checksum")))
    result = job.fetch("2", "--keep", 1, code=5)
    assert (result["missing"], result["deleted"]) == (
        dict.fromkeys(NAMES, "a row has a wrong checksum"),
        [],
    )


def test_a_backup_from_before_a_loss_is_kept_without_the_engine(
    job: NightlyJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    job.fetch("1")
    job.fetch("2")
    job.ring.stop(NAMES)
    for name in NAMES:
        job.ring.wipe(name)
    job.start_empty()
    job.fetch("3")
    monkeypatch.setattr(engines, "has_rocksdb", lambda: False)
    deleted, kept = apply_retention(job.saved / "3", 1, ignore_progress)
    assert deleted == [job.saved / "1"]
    assert "recreated" in kept[job.saved / "2"]


def test_a_backup_that_was_not_decoded_permits_no_pruning(
    job: NightlyJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    job.fetch("1")
    with monkeypatch.context() as patch:
        without_engine(patch, fail_with(CannotCheck("out of memory")))
        result = job.fetch("2", "--keep", 1, code=1)
        assert [*result["unchecked"]] == NAMES
        assert result["kept"] == {"1": "the rows of 2 could not be checked"}
        verified = job.run("verify", job.saved / "2", code=1).json
        assert verified["problems"] == []
        assert "rocksdict is not installed" in verified["unchecked"][0]
    assert job.fetch("3", "--keep", 2)["deleted"] == ["1"]


@pytest.mark.parametrize("fault", ["descriptors", "memory", "temporary directory", "permission"])
def test_a_fault_of_this_machine_is_not_corruption(
    job: NightlyJob, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    def raising(error: BaseException):
        def function(*args: object) -> None:
            raise error

        return function

    job.fetch("1")
    job.ring.stop(["n1"])
    if fault == "temporary directory":
        monkeypatch.setattr("tempfile.tempdir", str(job.folder / "missing"))
    elif fault == "permission":
        monkeypatch.setattr(
            check, "describe_file", raising(PermissionError(errno.EACCES, "denied"))
        )
    else:
        error = Exception("IO error: While open a file: 000007.sst: Too many open files")
        error = MemoryError() if fault == "memory" else error
        monkeypatch.setattr(rocks_offline, "rows_between", raising(error))
    verified = job.run("verify", job.saved / "1", code=1).json
    assert verified["unchecked"]
    assert verified["problems"] == []
    file = job.ring.machines["n1"].file
    refusal = job.run("restore", job.saved / "1/n1", "-c", file, "--force", code=8).err
    assert "could not be checked" in refusal
    assert "corrupt" not in refusal


def test_a_brief_lack_of_descriptors_does_not_start_a_repair(
    job: NightlyJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail_once(*args: object) -> None:
        monkeypatch.setattr(rocks_offline, "rows_between", real)
        raise Exception("IO error: While open a file: 000007.sst: Too many open files")

    job.fetch("1")
    real = rocks_offline.rows_between
    monkeypatch.setattr(rocks_offline, "rows_between", fail_once)
    assert job.run("verify", job.saved / "1", code=1).json["problems"] == []


def test_a_store_that_cannot_be_repaired_is_corrupt(
    job: NightlyJob, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*args: object, **options: object) -> None:
        raise StoreDamaged("it is corrupt and cannot be repaired")

    monkeypatch.setattr(rocks_offline, "open_database", refuse)
    assert "failed verification" in job.fetch("1", code=5)["missing"]["n1"]


def test_a_folder_of_a_file_server_is_not_restored(job: NightlyJob) -> None:
    job.fetch("1")
    (job.saved / "1/n1/data/@eaDir").mkdir()
    job.ring.stop(["n1"])
    job.run("restore", job.saved / "1/n1", "-c", job.ring.machines["n1"].file)
    assert not (job.ring.machines["n1"].settings.data_dir / "@eaDir").exists()


def test_a_backup_has_the_ring_time(job: NightlyJob) -> None:
    job.ring.clock_errors_ms.update(n1=2 * HOUR_MS, workstation=-2 * HOUR_MS)
    job.ring.run(2_000)
    (note,) = job.fetch("1", "--node", "n1")["nodes"]
    assert abs(note["wall_ms"] - job.ring.wall_ms) < 1_000


@pytest.mark.parametrize("error_ms", [2 * HOUR_MS, -2 * HOUR_MS])
def test_one_wrong_clock_in_an_earlier_backup_changes_neither_expiry_nor_order(
    job: NightlyJob, error_ms: int
) -> None:
    def counts() -> tuple[object, int, int]:
        restored = job.run("restore", job.saved / "2/n1", "-c", file, "--dry-run").json["keys"]
        with seams.using(job.ring):
            salvaged = salvage_keys(job.saved / "2", len, False, False, ignore_progress)[0].keys
        return job.run("verify", job.saved / "2").json["buckets"], restored, salvaged

    job.ring.run(2_000)  # the short TTLs end, and those of an hour remain
    job.fetch("1")
    job.fetch("2")
    job.ring.stop(["n1"])
    file = job.ring.machines["n1"].file
    expected = counts()
    note = json.loads((path := job.saved / "2/n1/backup.json").read_text())
    path.write_text(json.dumps(note | {"wall_ms": note["wall_ms"] + error_ms}))
    job.ring.clock_errors_ms.update(workstation=2 * HOUR_MS)
    assert counts() == expected
    job.ring.start(["n1"])
    assert job.ring.settle()
    assert job.fetch("3", "--keep", 2)["deleted"] == ["1"]


def test_of_two_clocks_the_earlier_one_dates_a_backup() -> None:
    notes = [{"wall_ms": at_ms, "took_ms": 0, "run": "a"} for at_ms in (5, 2 * HOUR_MS)]
    assert (taken_ms(notes), period_of(notes)) == (5, (5, 5))


def test_nodes_record_only_successful_backups(job: NightlyJob) -> None:
    def recorded() -> list[int | None]:
        return [last_backup.read(job.ring.machines[name].settings.data_dir) for name in NAMES]

    job.ring.stop(["n3"])
    fail(job, "1")
    assert recorded() == [None] * 3
    job.ring.start(NAMES)
    first_ms = job.fetch("2")["period"]["from_ms"]
    assert all(abs(at_ms - first_ms) < 100 for at_ms in recorded())
    job.ring.run(2_000)
    job.run("backup", job.saved / "3", "--node", "n2")
    assert [at_ms - first_ms > 2_000 for at_ms in recorded()] == [False, True, False]


def test_stores_with_more_tables_than_descriptors_are_read(tmp_path: Path) -> None:
    with closing(open_store(tmp_path / "n1", "fsync", "ring", "n1", engine="rocksdb")) as store:
        store._db.set_options({"target_file_size_base": "1", "compression": "kNoCompression"})
        for number in range(300):
            store.put(spaces.HINTS, b"%03d" % number, bytes(5_000))
        store.commit()
        store._db.compact_range(None, None)
        store.put(spaces.HINTS, b"150", bytes(5_000))
        store.commit()
        store._db.compact_range(None, None)
    assert len([*tmp_path.glob("n1/*.sst")]) > 128
    for name in NAMES[1:]:
        shutil.copytree(tmp_path / "n1", tmp_path / name)
    program = (
        "import pathlib, resource, sys; from dynamo.operations.backups.stores import *\n"
        "resource.setrlimit(resource.RLIMIT_NOFILE, (200, 200))\n"
        "with open_stores(find_stores(pathlib.Path(sys.argv[1])), None, False) as stores:\n"
        f"    print([len([*x.rows({spaces.HINTS})]) for x in stores.values() if not x.gaps])"
    )
    done = subprocess.run([sys.executable, "-c", program, tmp_path], capture_output=True, text=True)
    assert done.stdout == "[300, 300, 300]\n", done.stderr
