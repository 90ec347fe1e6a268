"""Storage and server errors name their real cause."""

from __future__ import annotations

import errno
import os
from types import SimpleNamespace

import pytest

from dynamo.net.key_files import SecretFileError, write_secret
from dynamo.server import fatal_errors
from dynamo.server.config import ConfigError
from dynamo.server.snapshots import writing as backup
from dynamo.storage import StoreError, StoreMismatch, open_store

pytestmark = pytest.mark.thorough


def disk_full(*args, **options):
    raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))


@pytest.mark.rocksdb
def test_an_unreadable_file_in_the_data_directory_is_a_store_error(tmp_path):
    (tmp_path / "CURRENT").mkdir()
    with pytest.raises(StoreError, match="CURRENT"):
        open_store(tmp_path, "fsync", "ring", "n1")


def test_a_full_disk_is_not_blamed_on_permissions(tmp_path, monkeypatch):
    monkeypatch.setattr(os, "fsync", disk_full)
    with pytest.raises(SecretFileError, match=r"No space left on device$"):
        write_secret(tmp_path / "secret", {})
    assert not list(tmp_path.iterdir())
    with pytest.raises(StoreError, match=r"No space left on device$"):
        open_store(tmp_path / "data", "fsync", "ring", "n1")


def test_a_changed_setting_is_not_a_reason_to_empty_the_directory(tmp_path):
    open_store(tmp_path, "fsync", "ring, 64 partitions", "n1").close()
    with pytest.raises(StoreMismatch, match="number of partitions"):
        open_store(tmp_path, "fsync", "ring, 128 partitions", "n1")


def test_a_backup_without_its_configuration_file_reports_a_read_error(tmp_path):
    store = SimpleNamespace(checkpoint=os.mkdir)
    settings = SimpleNamespace(name="n1", data_dir=tmp_path)
    order = backup.BackupOrder(str(tmp_path / "into"))
    finish = backup.begin(store, settings, tmp_path / "gone.toml", order, {})
    with pytest.raises(backup.BackupError, match=r"cannot read .*gone\.toml"):
        finish()


@pytest.mark.parametrize(
    ("error", "cause"),
    [(MemoryError(), "out of memory"), (OSError(errno.EACCES, "denied", "audit.log"), "audit.log")],
)
def test_the_environment_is_not_reported_as_a_bug(tmp_path, monkeypatch, error, cause):
    def die(sentence, error, where, trouble):
        raise SystemExit(f"{sentence}: {trouble}")

    monkeypatch.setattr(fatal_errors, "_die", die)
    with pytest.raises(SystemExit, match=f"cannot continue.*{cause}"):
        fatal_errors.report_error(error, tmp_path)


def test_a_full_disk_is_reported_for_the_file_that_failed(tmp_path, capsys):
    error = ConfigError("cannot create /keys/secret: No space left on device")
    assert fatal_errors.report_error(error, tmp_path / "node.toml") == 1
    assert "/keys/secret" in capsys.readouterr().err
