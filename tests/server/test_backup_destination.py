"""Which destinations a node refuses, because the backup would not be there afterwards."""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from dynamo.server.snapshots import destination as backup_destination
from dynamo.server.snapshots.destination import BACKUP_DIRECTORY, check_destination
from dynamo.server.snapshots.manifest import BackupError
from tests.support.hosts.pods import DEPLOY

pytestmark = pytest.mark.thorough

# Each mount is "device root point options [tags] - type".
HOST = ["8:1 / / rw shared:1 - ext4", "0:30 / /tmp rw shared:2 - tmpfs"]
UNIT = [
    "8:1 / / ro master:1 - ext4",
    "8:1 /var/lib/dynamo /var/lib/dynamo rw master:1 - ext4",
    f"8:1 {BACKUP_DIRECTORY} {BACKUP_DIRECTORY} rw master:1 - ext4",
]
BOUND_TMP = [*UNIT, "8:1 /var/tmp/systemd-private-1-dynamo@n1.service-x/tmp /var/tmp rw - ext4"]
DISCONNECTED_TMP = [*UNIT, "0:77 /tmp /tmp rw shared:9 - tmpfs"]
SHARED_TMP = [*UNIT, "0:30 / /tmp rw master:2 - tmpfs"]
LAYER = ["0:50 / / rw - overlay"]
CONTAINER = [
    *LAYER,
    "8:1 /volumes/data /var/lib/dynamo rw - ext4",
    "8:1 /volumes/backups /backups rw - ext4",
    "8:1 /pods/1/volumes/kubernetes.io~empty-dir/tmp /scratch rw - ext4",
    "0:51 / /tmp rw - tmpfs",
]
SERVICE, COMMAND, WRAPPED, JOB = (900, 1, 900), (1, 0, 1), (7, 1, 1), (90, 1, 80)  # pid, ppid, sid


def settings_with(data_dir: Path | str) -> Any:
    return SimpleNamespace(data_dir=Path(data_dir))


@pytest.fixture
def simulate(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[..., None]:
    """Give this process other ids and mounts. `of_init` is None if process 1 is hidden."""

    def simulate(mounts: list[str], of_init: list[str] | None, ids: tuple[int, int, int]) -> None:
        for process, lines in (("self", mounts), ("1", of_init or [])):
            (tmp_path / process).mkdir()
            table = "".join(f"{number} 0 {x} none rw\n" for number, x in enumerate(lines))
            (tmp_path / process / "mountinfo").write_text(table)

        def mount_id(path: Path) -> str:
            return str(max(n for n, x in enumerate(mounts) if path.is_relative_to(x.split()[2])))

        process_ids = {"getpid": lambda: ids[0], "getppid": lambda: ids[1]}
        system = SimpleNamespace(**vars(os) | process_ids | {"getsid": lambda _: ids[2]})
        monkeypatch.setattr(backup_destination, "os", system)
        monkeypatch.setattr(backup_destination, "PROC", tmp_path)
        monkeypatch.setattr(backup_destination, "_mount_id", mount_id)

    return simulate


@pytest.mark.skipif(sys.platform != "linux", reason="the paths are those of Linux")
@pytest.mark.parametrize(
    ("mounts", "of_init", "ids", "folder", "is_refused"),
    [
        (HOST, HOST, JOB, "/tmp/x", False),
        (HOST, None, JOB, "/tmp/x", False),
        (BOUND_TMP, None, SERVICE, "/var/tmp/x", True),
        (BOUND_TMP, None, SERVICE, f"{BACKUP_DIRECTORY}/../../tmp/x", True),
        (BOUND_TMP, None, SERVICE, "/srv/x", True),
        (BOUND_TMP, None, SERVICE, f"{BACKUP_DIRECTORY}/x", False),
        (DISCONNECTED_TMP, None, SERVICE, "/tmp/x", True),
        (DISCONNECTED_TMP, HOST, SERVICE, "/tmp/x", True),
        (SHARED_TMP, None, SERVICE, "/tmp/x", False),
        (SHARED_TMP, HOST, SERVICE, "/tmp/x", False),
        (CONTAINER, CONTAINER, COMMAND, "/tmp/x", True),
        (CONTAINER, CONTAINER, COMMAND, "/scratch/x", True),
        (CONTAINER, CONTAINER, WRAPPED, "/srv/x", True),
        (CONTAINER, CONTAINER, COMMAND, "/backups/x", False),
        (CONTAINER, CONTAINER, COMMAND, "/var/lib/dynamo/x", False),
        (CONTAINER, CONTAINER, JOB, "/tmp/x", False),
        (LAYER, LAYER, COMMAND, "/tmp/x", True),
        (LAYER, LAYER, WRAPPED, "/tmp/x", False),
    ],
)
def test_a_mount_that_vanishes_with_the_node_or_is_read_only_is_refused(
    simulate: Callable[..., None],
    mounts: list[str],
    of_init: list[str] | None,
    ids: tuple[int, int, int],
    folder: str,
    is_refused: bool,
) -> None:
    simulate(mounts, of_init, ids)
    settings = settings_with("/var/lib/dynamo/n1")
    if is_refused:
        with pytest.raises(BackupError, match=f"--fetch.*{BACKUP_DIRECTORY}"):
            check_destination(Path(folder), settings)
    else:
        check_destination(Path(folder), settings)


@pytest.mark.parametrize(
    "name", ["n1/backup.fetch", "n1/backup.fetch/x", "n1/backup.part/x", "n1.part/x", "link/x"]
)
def test_a_directory_that_the_node_deletes_is_refused(tmp_path: Path, name: str) -> None:
    (tmp_path / "link").symlink_to("n1/backup.fetch")
    settings = settings_with(tmp_path / "n1")
    check_destination(tmp_path / "saved", settings)
    with pytest.raises(BackupError):
        check_destination(tmp_path / name, settings)


@pytest.mark.skipif(sys.platform != "linux", reason="needs mount namespaces")
def test_a_real_tmpfs_that_only_the_node_has_is_refused(tmp_path: Path) -> None:
    (hidden := tmp_path / "with space").mkdir()
    unshare = ["sh", "-c", 'exec unshare -m "$@"', "", "sh", "-c"]
    unshare += ['mount -t tmpfs none "$0" && exec "$@"', str(hidden)]
    if subprocess.run([*unshare, "true"], capture_output=True).returncode:
        pytest.skip("cannot create a mount namespace")
    code = (
        "import pathlib, sys, types; from dynamo.server.snapshots.destination import *; "
        "folder = pathlib.Path(sys.argv[1]); "
        "check_destination(folder / 'x', types.SimpleNamespace(data_dir=folder.parent))"
    )
    done = subprocess.run([*unshare, sys.executable, "-c", code, hidden], capture_output=True)
    assert b"BackupError" in done.stderr


def test_the_deployment_files_provide_the_backup_directory() -> None:
    unit = (DEPLOY / "dynamo@.service").read_text().splitlines()
    assert f"StateDirectory=dynamo {Path(BACKUP_DIRECTORY).relative_to('/var/lib')}" in unit
    for name in ("Dockerfile", "compose.yaml"):
        assert BACKUP_DIRECTORY in (DEPLOY / name).read_text()
