"""Backups, restores and recovery on file systems where link(2) fails."""

from __future__ import annotations

import errno
import os
import shutil
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import pytest

from dynamo.osutil.fsync import write_synced
from dynamo.server.snapshots import writing
from dynamo.storage import StoreError
from tests.operations.backups.nightly import NAMES, NightlyJob
from tests.operations.backups.nightly import job as job

pytestmark = [pytest.mark.rocksdb, pytest.mark.thorough]
manifest = pytest.importorskip("dynamo.storage.repair.manifest")

CHECKPOINT = """
import sys
from pathlib import Path
from dynamo.storage import StoreError
from dynamo.storage.rocks import RocksStore
store = RocksStore(Path("data"), "fsync", "ring", "n1")
try:
    store.checkpoint(Path("copy"))
except StoreError as error:
    print(error)
"""


@pytest.fixture
def no_links(monkeypatch: pytest.MonkeyPatch) -> None:
    """Fails the links that Python creates, but not those of RocksDB."""

    def link(*_: object, **__: object) -> None:
        raise OSError(errno.EPERM, os.strerror(errno.EPERM))

    monkeypatch.setattr(os, "link", link)


def fail_checkpoints(monkeypatch: pytest.MonkeyPatch, code: int) -> None:
    def create_checkpoint(path: str) -> None:
        raise Exception(f"IO error: while link file to {path}/9.sst: 9.sst: {os.strerror(code)}")

    checkpoint = SimpleNamespace(create_checkpoint=create_checkpoint)
    monkeypatch.setattr("dynamo.storage.rocks.Checkpoint", lambda _: checkpoint)


@pytest.mark.parametrize("options", [(), ("--fetch",)], ids=["on the nodes", "fetched"])
def test_a_failed_link_names_the_cause_and_a_way_out(
    job: NightlyJob, monkeypatch: pytest.MonkeyPatch, options: tuple[str, ...]
) -> None:
    for code in (errno.EPERM, errno.ENOSYS, errno.EMLINK, errno.EACCES, errno.ENOSPC):
        with monkeypatch.context() as patch:
            fail_checkpoints(patch, code)
            missing = job.run("backup", job.saved / str(code), *options, code=5).json["missing"]
        assert [*missing] == NAMES
        assert os.strerror(code) in missing["n1"]
        for advice in ("needs hard links", "disks#change-the-engine"):
            assert (advice in missing["n1"]) == (code != errno.ENOSPC)
    job.run("backup", job.saved / "later", *options)


@pytest.mark.skipif(not shutil.which("strace"), reason="needs strace")
def test_the_error_of_rocksdb_is_recognized(tmp_path: Path) -> None:
    tracer = ["strace", "-f", "--seccomp-bpf", "-o", os.devnull, "-e", "trace=/^link(at)?$"]
    command = [*tracer, "-e", "inject=/^link(at)?$:error=EPERM", sys.executable, "-c", CHECKPOINT]
    child = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    if child.stderr.startswith("strace:"):
        pytest.skip("this host does not allow tracing")
    error = writing._checkpoint_failed(tmp_path, StoreError(child.stdout.strip()))
    assert f"does not allow them ({os.strerror(errno.EPERM)})" in str(error), child.stderr


def test_a_restore_writes_the_secret_file_without_a_link(job: NightlyJob, no_links: None) -> None:
    job.fetch("1")
    job.ring.wipe("n1")
    secret = job.ring.folder / "cluster.secret"
    contents = secret.read_bytes()
    secret.unlink()
    job.run("restore", job.saved / "1", "-c", job.ring.machines["n1"].file)
    assert secret.read_bytes() == contents


def test_a_new_file_is_created_once_by_concurrent_writers(tmp_path: Path, no_links: None) -> None:
    path, texts = tmp_path / "secret", [str(number) * 100 for number in range(8)]
    with ThreadPoolExecutor(len(texts)) as threads:
        created = [*threads.map(lambda x: write_synced(path, x, 0o600, replace=False), texts)]
    assert created.count(True) == 1
    assert path.read_text() == texts[created.index(True)]
    assert [*tmp_path.iterdir()] == [path]


def test_a_corrupt_log_is_quarantined_as_a_copy(tmp_path: Path, no_links: None) -> None:
    log = tmp_path / "000004.log"
    log.write_bytes(b"records")
    assert manifest.quarantine(tmp_path, log, "link").read_bytes() == log.read_bytes()
