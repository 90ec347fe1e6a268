"""A ring after its host has changed its files: `fsGroup`, a zip file, or a daemonizing program."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest

import dynamo
from dynamo.embedded import access_keys
from dynamo.embedded.held_descriptor import HeldDescriptor
from dynamo.net.key_files import SecretFileError, read_secret, write_secret
from tests.embedded.zipping import zip_and_unpack
from tests.support.plugins.engines import on_each_engine

pytestmark = pytest.mark.thorough


def mount_with_fs_group(volume: Path) -> None:
    for path in (volume, *volume.rglob("*")):
        path.chmod(path.stat().st_mode | (0o2770 if path.is_dir() else 0o660))


@pytest.mark.net
def test_ring_starts_again_after_a_mount_with_fs_group(tmp_path: Path) -> None:
    for starts in (1, 2):
        ring = dynamo.local(nodes=1, path=tmp_path, auth=True, partitions=8)
        with ring, ring.client(timeout=60) as kv:
            assert kv.modify("starts", lambda count: count + 1, default=0) == starts
            private = [*tmp_path.glob("*.key"), tmp_path / "cluster.secret", tmp_path / "ring.run"]
            assert [file.stat().st_mode & 0o077 for file in private] == [0] * 4
        mount_with_fs_group(tmp_path)


@pytest.mark.parametrize(
    ("directory_mode", "mode", "group"),
    [(0o770, 0o660, -1), (0o2770, 0o664, -1), (0o2770, 0o640, -1), (0o2770, 0o660, 54_321)],
    ids=["not setgid", "readable by all", "readable by the group", "another group"],
)
def test_secret_that_was_exposed_in_another_way_is_still_refused(
    tmp_path: Path, directory_mode: int, mode: int, group: int
) -> None:
    if group >= 0 and os.geteuid():
        pytest.skip("needs root")
    write_secret(file := tmp_path / "cluster.secret", {})
    for path, wanted in ((tmp_path, directory_mode), (file, mode)):
        os.chown(path, -1, group)
        path.chmod(wanted)
    access_keys.restore_modes(tmp_path)
    with pytest.raises(SecretFileError, match="chmod 600"):
        read_secret(file, ())


@pytest.mark.net
@on_each_engine
def test_unzipped_ring_opens_and_makes_its_secret_private(tmp_path: Path) -> None:
    path, copy = tmp_path / "ring", tmp_path / "copy"
    with dynamo.local(nodes=1, path=path, partitions=8) as ring, ring.client(timeout=60) as kv:
        kv["greeting"] = "hello"
    zip_and_unpack(path, copy)
    with dynamo.local(path=copy, partitions=8) as ring, ring.client(timeout=60) as kv:
        assert kv["greeting"] == "hello"
    assert [(copy / x).stat().st_mode & 0o077 for x in ("cluster.secret", "ring.run")] == [0, 0]


@pytest.mark.parametrize("case", ["symbolic link", "another owner"])
def test_mode_of_a_secret_that_is_not_the_rings_own_is_kept(tmp_path: Path, case: str) -> None:
    (file := tmp_path / "shared").touch()
    file.chmod(0o644)
    if case == "symbolic link":
        (tmp_path / "cluster.secret").symlink_to(file)
    elif os.geteuid():
        pytest.skip("needs root")
    else:
        os.chown(file, 54_321, -1)
        (tmp_path / "cluster.secret").hardlink_to(file)
    access_keys.correct_modes(tmp_path, keeps_keys=False)
    assert file.stat().st_mode & 0o777 == 0o644


def test_other_secret_files_are_refused_with_advice_on_the_mount_policy(tmp_path: Path) -> None:
    write_secret(file := tmp_path / "shop.key", {})
    (tmp_path / "admin.key").symlink_to(file)
    mount_with_fs_group(tmp_path)
    access_keys.restore_modes(tmp_path)
    with pytest.raises(SecretFileError, match="fsGroupChangePolicy"):
        read_secret(file, ())


@pytest.mark.parametrize("name", ["lock", "other"])
def test_descriptor_that_the_program_has_replaced_is_not_closed(tmp_path: Path, name: str) -> None:
    number = os.open(tmp_path / "lock", os.O_RDWR | os.O_CREAT)
    held = HeldDescriptor(number)
    assert held.number == number
    with open(tmp_path / name, "w") as file:
        os.dup2(file.fileno(), number)
    assert held.number == -1
    held.close()
    os.close(number)  # raises if it was closed


def test_number_that_was_opened_again_belongs_to_its_latest_holder() -> None:
    reader, writer = os.pipe()
    earlier, latest = HeldDescriptor(writer), HeldDescriptor(writer)
    earlier.close()
    assert os.write(latest.number, b"x") == 1
    latest.close()
    assert (os.read(reader, 2), os.read(reader, 2)) == (b"x", b"")
    os.close(reader)


DAEMON = """
import gc, os, sys
import dynamo
top = sys.argv[1]
with dynamo.local(nodes=1, path=f"{top}/ring", partitions=8) as ring:
    inherited = ring.client(timeout=60, cache=True)
    inherited["greeting"] = "hello"
    inherited["greeting"]
    for count, uses_ring in (40, True), (0, True), (40, False):
        if not (child := os.fork()):
            os.closerange(3, 1024)
            files = [open(f"{top}/log{number}", "w") for number in range(count)]
            if uses_ring:
                with ring.client(timeout=60) as kv:
                    assert kv["greeting"] == inherited["greeting"] == "hello"
            inherited.close()
            ring.close()
            gc.collect()
            print(all(os.path.samefile(file.fileno(), file.name) for file in files), flush=True)
            os._exit(0)
        os.waitpid(child, 0)
    print(inherited["greeting"])
    inherited.close()
"""


@pytest.mark.net
def test_daemon_uses_and_closes_the_ring_without_losing_its_files(tmp_path: Path) -> None:
    command = [sys.executable, "-W", "ignore:This process", "-c", DAEMON, str(tmp_path)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=100, check=False)
    assert (done.stdout.split(), done.stderr) == (["True", "True", "True", "hello"], "")
