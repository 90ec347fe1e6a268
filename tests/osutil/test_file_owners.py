"""Commands leave files that their owner can still use, whoever runs them."""

from __future__ import annotations

import os
import stat
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

import dynamo
from dynamo.cli.main import main
from dynamo.embedded.processes import free_ports
from dynamo.osutil import file_owners
from dynamo.osutil.file_owners import Owner, acting_as, file_uid
from dynamo.storage.engines import is_rocksdb_installed

SERVICE, OTHER = 54321, 54322
DYNAMO = [sys.executable, "-m", "dynamo"]
ENGINES = ["sqlite", *["rocksdb"] * is_rocksdb_installed()]

pytestmark = pytest.mark.skipif(
    sys.platform != "linux" or os.geteuid() != 0, reason="only root can act as other users"
)


@pytest.fixture(autouse=True)
def keep_bytecode_setting(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys, "dont_write_bytecode", sys.dont_write_bytecode)


@pytest.fixture
def home(tmp_path: Path) -> Path:
    """An empty directory of the service's user, inside one that only root can enter."""
    tmp_path.chmod(0o700)
    (tmp_path / "home").mkdir(0o700)
    os.chown(tmp_path / "home", SERVICE, SERVICE)
    return tmp_path / "home"


def run(*words: object) -> int:
    return main([str(word) for word in words])


def as_user(uid: int, *command: object) -> list[str]:
    """A command line for a user who may read the interpreter, but write only its own files."""
    ids = [f"--reuid={uid}", f"--regid={uid}", "--clear-groups"]
    rights = ["--inh-caps=+dac_read_search", "--ambient-caps=+dac_read_search"]
    rights.append("--securebits=+no_setuid_fixup")  # so that access(2) considers them
    prefix = ["setpriv", *ids, *rights, "env"]
    if subprocess.run(["env", *prefix, "true"], capture_output=True).returncode:
        pytest.skip("setpriv cannot change the user")
    return [*prefix, *map(str, command)]


def access(path: Path) -> tuple[int, int, int]:
    status = path.stat()
    return status.st_uid, status.st_gid, stat.S_IMODE(status.st_mode)


def foreign(top: Path) -> list[Path]:
    return [x for x in (top, *top.rglob("*")) if (x.lstat()[4:6]) != (SERVICE, SERVICE)]


def contents(top: Path) -> dict[Path, bytes]:
    return {path: path.read_bytes() for path in top.rglob("*") if path.is_file()}


def configure(home: Path, *options: str) -> tuple[Path, str]:
    """Create the configuration of one node, and return its file and URL."""
    client, peer = free_ports(2)
    assert run("config", "init", home, "--client-port", client, "--peer-port", peer, *options) == 0
    return home / "dynamo.toml", f"dynamo://127.0.0.1:{client}"


@contextmanager
def serving(config: Path) -> Iterator[subprocess.Popen[bytes]]:
    """Run a node as root, and kill it afterwards."""
    with subprocess.Popen([*DYNAMO, "node", "start", "-c", config], stdout=subprocess.PIPE) as node:
        try:
            assert node.stdout is not None
            assert node.stdout.readline()
            yield node
        finally:
            node.kill()


def test_acting_as_a_user_lasts_for_the_block_and_keeps_the_rights_of_root(home: Path) -> None:
    with acting_as(Owner(SERVICE, OTHER)), acting_as(Owner(OTHER, OTHER)):
        (home.parent / "inside").touch()
    assert access(home.parent / "inside")[:2] == (SERVICE, OTHER)
    assert file_uid() == 0


def test_new_files_belong_to_the_owner_of_their_directory_unless_it_is_shared(home: Path) -> None:
    configure(home / "ring", "--secure")
    assert foreign(home) == []
    home.chmod(0o1777)
    assert run("keys", "init", home / "secrets") == 0
    assert access(home / "secrets" / "admin.key") == (0, 0, 0o600)


@pytest.mark.parametrize("kept", [(OTHER, OTHER, 0o400), (0, OTHER, 0o440)])
def test_a_replaced_key_file_keeps_its_owner_group_and_mode(
    kept: tuple[int, int, int], home: Path
) -> None:
    assert run("keys", "init", home) == 0
    key, link = home / "admin.key", home / "link.key"
    os.chown(key, *kept[:2])
    key.chmod(kept[2])
    link.symlink_to(key)
    before = key.read_text()
    assert run("keys", "renew", home / "cluster.secret", link) == 0
    assert key.read_text() != before
    assert (access(key), link.is_symlink()) == (kept, True)


@pytest.mark.thorough
def test_a_user_who_cannot_keep_an_owner_changes_no_file(home: Path) -> None:
    assert run("keys", "init", home) == 0
    os.chown(home / "cluster.secret", SERVICE, 0)  # a group without rights does not matter
    os.chown(home / "admin.key", 0, SERVICE)
    (home / "admin.key").chmod(0o440)
    before = contents(home)
    renew = as_user(SERVICE, *DYNAMO, "keys", "renew", home / "cluster.secret")
    assert subprocess.run([*renew, home / "admin.key"]).returncode == 2
    assert contents(home) == before
    assert subprocess.run(renew).returncode == 0


@pytest.mark.parametrize("name", ["n1", "n1/pid", "dynamo.toml"])
def test_root_does_not_follow_a_link_of_the_owner_to_a_file_of_root(name: str, home: Path) -> None:
    target, link = home.parent / "target", home / name
    target.write_text("kept")
    link.parent.mkdir(exist_ok=True)
    link.symlink_to(target)
    os.chown(link, SERVICE, SERVICE, follow_symlinks=False)
    if name == "dynamo.toml":
        assert run("config", "init", home, "--force") == 2
    else:
        with pytest.raises(dynamo.ConfigurationError, match="is a link"):
            dynamo.local(1, home).open()
    assert target.read_text() == "kept"


@pytest.mark.net
@pytest.mark.thorough
@pytest.mark.parametrize("engine", ENGINES)
def test_commands_of_root_leave_only_files_of_the_service(engine: str, home: Path) -> None:
    config, url = configure(home, "--no-auth", "--engine", engine)
    data, saved = home / "n1", home.parent / "saved"
    with serving(config) as node:
        assert run("health", "--wait", "60s", "--url", url) == 0
        assert run("put", "k", "v", "--url", url) == 0
        for backup in (saved, home / "saved"):
            assert run("backup", backup, "--fetch", "--url", url) == 0
        assert run("export", home / "keys.jsonl", "--url", url) == 0
        assert subprocess.run(as_user(SERVICE, "sh", "-c", f"kill -0 {node.pid}")).returncode == 0
    (data / "store.sqlite-shm").unlink(missing_ok=True)
    assert run("config", "check", "-c", config) == 0
    assert run("salvage", data, "--into", home.parent / "new") == 0
    assert foreign(home) == foreign(home.parent / "new") == []

    data.chmod(0o750)
    (data / "LOCK").chmod(0o640)
    (home / "cluster.secret").unlink()
    assert run("restore", saved / "n1", "-c", config) == 0
    assert foreign(home) == []
    assert [access(data)[2], *{access(x)[2] for x in data.iterdir()}] == [0o750, 0o640]

    # A link to a missing directory on a disk of root: only the configuration names the user.
    data.rename(home / "old")
    data.symlink_to(home.parent / "elsewhere")
    assert run("restore", saved / "n1", "-c", config) == 0
    assert foreign(home.parent / "elsewhere") == []

    # A new process, in which the check of the backup starts RocksDB's background threads.
    assert run("config", "init", home / "copy", "--from-backup", saved) == 0
    subprocess.run([*DYNAMO, "restore", saved, "-c", home / "copy/n1.toml"], check=True)
    assert foreign(home / "copy") == []


def test_another_user_may_use_a_shared_directory_without_data(home: Path, monkeypatch) -> None:
    monkeypatch.setattr(file_owners, "file_uid", lambda: OTHER)
    for name in (".gitkeep", "LOCK"):
        file_owners.check_may_write(home)
        (home / name).touch()
        os.chown(home / name, SERVICE, SERVICE)
    with pytest.raises(file_owners.OwnershipError):
        file_owners.check_may_write(home)


@pytest.mark.net
@pytest.mark.thorough
def test_a_node_that_cannot_use_the_files_names_the_remedy(home: Path) -> None:
    config, _ = configure(home)
    data, start = home / "n1", [*DYNAMO, "node", "start", "--exit-with-stdin", "-c", config]
    with serving(config):
        data.chmod(0o777)
    before = contents(home)
    refused = subprocess.run(as_user(OTHER, *start), input="", capture_output=True, text=True)
    assert (refused.returncode, contents(home)) == (2, before)
    assert f"--reuid {SERVICE}" in refused.stderr

    os.chown(data / "LOCK", 0, 0)
    failed = subprocess.run(as_user(SERVICE, *start), input="", capture_output=True, text=True)
    assert f"{data / 'LOCK'} belongs to root" in failed.stderr
    assert f"chown -R {SERVICE}:{SERVICE} {data}" in failed.stderr
    with serving(config):
        pass


@pytest.mark.thorough
@pytest.mark.net
def test_root_shares_an_embedded_ring_with_its_owner(home: Path) -> None:
    program = f"""
import dynamo
with dynamo.local(1, {str(home)!r}, partitions=4) as ring, ring.client(timeout=30) as kv:
    assert kv["k"] == "v"
    ring.stop("n1")
    ring.start("n1")
"""
    with dynamo.local(1, home, partitions=4, auth=True) as ring, ring.client(timeout=30) as kv:
        kv["k"] = "v"
        ring.kill("n1")
        ring.start("n1")
        assert foreign(home) == []
        assert subprocess.run(as_user(SERVICE, sys.executable, "-c", program)).returncode == 0
    assert foreign(home) == []
    command = as_user(OTHER, sys.executable, "-c", program)
    assert "ConfigurationError" in subprocess.run(command, capture_output=True, text=True).stderr
