"""Secret files as Kubernetes mounts them: links into a read-only volume that root owns."""

from __future__ import annotations

import os
import sys
from pathlib import Path

import pytest

from dynamo.cli.main import main
from dynamo.net.key_files import SecretFileError, read_client_key
from tests.support.hosts.mounts import run_with_private_mounts, write_secret_volume

pytestmark = pytest.mark.thorough

needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can create files of root")

USER = 10001
# Reads each kind of secret file in the current directory as the pod's user.
READ = f"""
import os
from pathlib import Path
from dynamo.net.key_files import SecretFileError, read_client_key
from dynamo.server.security.initial_keys import shared_keys
from dynamo.server.security.keyring import read_ring_file

readers = {{"admin.key": read_client_key, "nodes.key": shared_keys}}
readers["cluster.secret"] = read_ring_file
os.setgroups([])
os.setgid({USER})
os.setuid({USER})
for name, read in readers.items():
    try:
        read(Path(name))
        print("accepted")
    except SecretFileError as error:
        print(error)
"""


@pytest.fixture
def secrets(tmp_path: Path) -> Path:
    assert main(["keys", "init", str(tmp_path / "secrets")]) == 0
    return tmp_path / "secrets"


def read_mounted(volume: Path) -> list[str]:
    script = 'mount --bind -o ro "$1" /mnt; cd /mnt; "$2" -c "$3"'
    return run_with_private_mounts(script, volume, sys.executable, READ).splitlines()


@needs_root
@pytest.mark.parametrize(
    ("mode", "group"),
    [(0o644, None), (0o644, USER), (0o600, USER), (0o400, USER)],
    ids=["default", "default with fsGroup", "0600 with fsGroup", "0400 with fsGroup"],
)
def test_secret_volume_is_accepted_with_any_readable_mode(
    mode: int, group: int | None, secrets: Path, tmp_path: Path
) -> None:
    write_secret_volume(secrets, tmp_path / "volume", mode, group)
    assert read_mounted(tmp_path / "volume") == ["accepted"] * 3


@needs_root
def test_other_read_only_mounts_are_refused_with_advice_that_works_in_a_pod(secrets: Path) -> None:
    """A subPath mount looks like a public file under systemd's ProtectSystem."""
    secrets.chmod(0o755)
    for file in secrets.iterdir():
        os.chown(file, 0, USER)
        file.chmod(0o644)
    assert ["defaultMode: 0440" in line for line in read_mounted(secrets)] == [True] * 3
    for file in secrets.iterdir():
        file.chmod(0o440)
    assert read_mounted(secrets) == ["accepted"] * 3


@needs_root
def test_writable_copy_of_a_secret_volume_is_refused(secrets: Path, tmp_path: Path) -> None:
    write_secret_volume(secrets, tmp_path / "copy", 0o644, None)
    with pytest.raises(SecretFileError, match="chmod 600"):
        read_client_key(tmp_path / "copy" / "admin.key")
