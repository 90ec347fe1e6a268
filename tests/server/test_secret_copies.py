"""Rotations of the ring's secret with several operators, and outdated copies of the files."""

from __future__ import annotations

import shutil
import subprocess
import sys
from itertools import product
from pathlib import Path
from unittest.mock import MagicMock, Mock

import pytest

from dynamo.admin.changes import send_change
from dynamo.admin.progress import wait_until
from dynamo.cli.common import exits
from dynamo.cli.main import main
from dynamo.cli.nodes import secret as commands
from dynamo.core.cluster.membership_ops import Refusal
from dynamo.net.key_files import read_client_key, write_secret
from dynamo.server.config import identity_of
from dynamo.server.security.keyring import (
    RingSecret,
    new_pair,
    read_ring_file,
    server_keys,
    write_key,
)
from dynamo.server.security.secret_rotation import SecretRotation, can_restart_with
from tests.server.secret_commands import NAMES, SECRET, diagnosis, on_processes, phases, refusal
from tests.support.builds.releases import PREVIOUS, RELEASES, code_of, environment
from tests.support.commands import Out, run_json, run_text
from tests.support.rings.processes.secure import SecureProcessRing
from tests.support.rings.processes.secure import ring as ring

pytestmark = pytest.mark.thorough

OLD = RingSecret("ab" * 8, "cd" * 32)
INSTALLED = OLD._replace(next="01" * 32, tag=identity_of("ring", OLD).tag.hex())
IN_USE = INSTALLED.with_next_in_use()
RETIRED = IN_USE._replace(previous="")
OTHER = INSTALLED._replace(next="02" * 32)
FILES = {
    "old": OLD,
    "installed": INSTALLED,
    "in use": IN_USE,
    "retired": RETIRED,
    "other installed": OTHER,
    "other in use": OTHER.with_next_in_use(),
}
NEXT_PHASES = {
    ("old", "installed"),
    ("old", "other installed"),
    ("installed", "in use"),
    ("other installed", "other in use"),
    ("in use", "retired"),
}


def contents() -> dict[Path, bytes]:
    """Return all secret files and key files."""
    return {x: x.read_bytes() for name in ("*.secret", "*.key") for x in Path().rglob(name)}


def assert_refused(capsys: Out, file: str, *lines: str) -> None:
    before = contents()
    for line in lines:
        assert "a node's cluster.secret" in refusal(capsys, *line.split(), file=file)
    assert contents() == before


def test_a_node_accepts_only_a_later_phase_of_its_own_rotation(tmp_path: Path) -> None:
    key, file, accepted = new_pair(), tmp_path / "secret", set()
    for held, offered in product(FILES, repeat=2):
        FILES[held].update(file)
        cluster = identity_of("ring", FILES[held])
        settings = Mock(key=key, cluster=cluster, ring_secret=FILES[held], secret_file=file)
        rotation = SecretRotation(settings, MagicMock(), Mock())
        try:
            rotation.change({"sealed": FILES[offered].seal(key.public)})
            accepted.add((held, offered))
        except Refusal:
            assert read_ring_file(file) == FILES[held]
    missed_install = {("old", "in use"), ("old", "other in use")}
    assert accepted == {(name, name) for name in FILES} | NEXT_PHASES | missed_install


def test_a_node_can_restart_only_with_its_own_phase_or_the_next() -> None:
    pairs = product(FILES, repeat=2)
    usable = {
        (used, stored) for used, stored in pairs if can_restart_with(FILES[stored], FILES[used])
    }
    assert usable == {(name, name) for name in FILES} | NEXT_PHASES
    assert not can_restart_with(RETIRED._replace(context_key=""), RETIRED)


@pytest.mark.parametrize("phase", ["installed", "in use", "retired"])
def test_the_secret_file_alone_updates_a_key_file(tmp_path: Path, capsys: Out, phase: str) -> None:
    secret, key, pair = tmp_path / "secret", tmp_path / "spare.key", new_pair()
    FILES[phase].write(secret)
    write_key(key, "spare", pair, *server_keys(OLD.keys()))
    for updated in ([str(key)], []):
        assert run_json(capsys, "keys", "update", str(secret), str(key)) == {"updated": updated}
    spare = read_client_key(key)
    assert (spare.pair, spare.ring) == (pair, OLD.id)
    assert spare.servers == server_keys(FILES[phase].keys())
    assert read_ring_file(secret) == FILES[phase]


@pytest.mark.parametrize("verb", ["update", "renew"])
def test_a_key_file_of_another_ring_is_refused_before_any_change(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: Out, verb: str
) -> None:
    monkeypatch.chdir(tmp_path)
    for name in ("one", "other"):
        run_json(capsys, "keys", "init", name)
    run_json(capsys, "keys", "renew", "one/cluster.secret")
    before = contents()
    files = "one/cluster.secret", "one/admin.key", "other/admin.key"
    run_text(capsys, "keys", verb, *files, code=exits.USAGE)
    assert contents() == before


def race_two_installs(capsys: Out, monkeypatch: pytest.MonkeyPatch) -> None:
    """Let an `install` with SECRET overtake one with `late.secret`, which has passed its checks."""
    shutil.copy2(SECRET, "late.secret")
    before, advance = Path("late.secret").read_bytes(), commands._Rotation._advance

    def overtake(*args) -> None:
        monkeypatch.setattr(commands._Rotation, "_advance", advance)
        assert phases(capsys, "install", "shop.key") == ["installed"] * 3
        advance(*args)

    monkeypatch.setattr(commands._Rotation, "_advance", overtake)
    assert "--replace-pending" in refusal(capsys, "install", file="late.secret")
    assert Path("late.secret").read_bytes() == before
    assert (
        read_client_key(Path("ring/admin.key")).servers == read_client_key(Path("shop.key")).servers
    )


@on_processes
def test_outdated_copies_change_nothing_and_a_reverted_file_is_reported(
    ring: SecureProcessRing, capsys: Out, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(commands, "RECONNECT_S", 0)
    ring.start(*NAMES)
    ring.await_health()
    for name in ("shop", "spare"):
        run_json(capsys, "keys", "new", name, "--allow", "admin,read")
    write_key(Path("foreign.key"), "admin", new_pair(), new_pair().public)
    assert "another ring" in refusal(capsys, "install", "foreign.key")
    race_two_installs(capsys, monkeypatch)
    assert_refused(capsys, "late.secret", "install", "install --force", "use --yes", "retire")

    shutil.copy2("late.secret", SECRET)  # the file with the installed secret is lost
    assert phases(capsys, "status") == ["another secret"] * 3
    assert phases(capsys, "install", "--replace-pending") == ["installed"] * 3
    with monkeypatch.context() as patch:
        patch.setenv("DYNAMO_KEY", "spare.key")  # of an operator who knows of no rotation
        run_json(capsys, "keys", "new", "late", "--allow", "read")
    assert read_client_key(Path("late.key")).servers == server_keys(
        read_ring_file(Path(SECRET)).keys()
    )
    shutil.copy2(SECRET, "installed.secret")
    phases(capsys, "use")
    assert_refused(capsys, "installed.secret", "install", "retire")
    shutil.copy2(SECRET, "used.secret")
    phases(capsys, "retire")
    assert_refused(capsys, "used.secret", "install", "use --yes")
    assert_refused(capsys, "late.secret", "install --replace-pending", "retire --force")

    monkeypatch.setenv("DYNAMO_KEY", "spare.key")
    assert_refused(capsys, "late.secret", "retire")
    shutil.copy2("late.secret", "n2/cluster.secret")
    assert phases(capsys, "status") == ["current", "wrong file", "current"]
    run_json(capsys, "keys", "update", SECRET, "spare.key")
    assert wait_until(lambda: "n2 would fail after a restart" in diagnosis(capsys), 60, 0.5)
    run_json(capsys, "backup", "saved", "--fetch", "--node", "n2")
    assert read_ring_file(Path("saved/n2/cluster.secret")) == read_ring_file(Path(SECRET))
    monkeypatch.setenv("DYNAMO_KEY", "shop.key")  # also outdated
    assert phases(capsys, "retire") == ["current"] * 3
    assert wait_until(lambda: "would fail after a restart" not in diagnosis(capsys), 60, 0.5)


def run_release(release: str, *words: str) -> int:
    command = [sys.executable, "-m", "dynamo", "secret", *words]
    return subprocess.run(command, env=environment(code_of(RELEASES[release]))).returncode


@pytest.mark.slow
@pytest.mark.net
@pytest.mark.timeout(400)
@pytest.mark.parametrize("old_nodes", [0, 1, 3])
def test_rotations_with_the_command_and_the_nodes_of_the_previous_release(
    ring: SecureProcessRing, capsys: Out, monkeypatch: pytest.MonkeyPatch, old_nodes: int
) -> None:
    ring.start(*NAMES[:old_nodes], env=environment(code_of(RELEASES[PREVIOUS])))
    ring.start(*NAMES[old_nodes:])
    ring.await_health()
    for _ in range(2):  # a file that has seen a rotation is harder to tell from an outdated one
        shutil.copy2(SECRET, "outdated.secret")
        assert run_release(PREVIOUS, "install", SECRET) == 0
        assert_refused(capsys, "outdated.secret", "install", "retire")
        assert run_release(PREVIOUS, "retire", "outdated.secret") == exits.REFUSED
        assert phases(capsys, "use") == ["in use"] * 3
        with monkeypatch.context() as patch:
            patch.setattr(commands, "send_change", Mock(side_effect=KeyboardInterrupt))
            run_text(capsys, "secret", "retire", SECRET, code=exits.INTERRUPTED)
        assert phases(capsys, "retire") == ["current"] * 3
        assert len({file.read_text() for file in Path().glob("*/cluster.secret")}) == 1
    run_json(capsys, "keys", "new", "shop", "--allow", "read")
    race_two_installs(capsys, monkeypatch)
    assert run_release(PREVIOUS, "use", SECRET, "--yes") == 0

    def send_to_first(connection, contact, *more) -> None:
        if contact.name != "n1":
            raise KeyboardInterrupt
        send_change(connection, contact, *more)

    with monkeypatch.context() as patch:
        patch.setattr(commands, "send_change", send_to_first)
        assert main(["secret", "retire", SECRET]) == exits.INTERRUPTED
    assert run_release(PREVIOUS, "retire", SECRET) == 0
    assert phases(capsys, "status") == ["current"] * 3
    ring.await_health()


@pytest.mark.heavy
@pytest.mark.net
@pytest.mark.timeout(400)
@pytest.mark.parametrize("last_step", ["install", "use", "retire", "marked retire"])
def test_a_rotation_that_0_6_0_left_unfinished_is_finished_after_the_upgrade(
    ring: SecureProcessRing, capsys: Out, last_step: str
) -> None:
    """An interrupted `retire` has changed only the operator's file, and later releases mark it."""
    env = environment(code_of(RELEASES["0.6.0"]))
    ring.start(*NAMES, env=env)
    subprocess.run([sys.executable, "-m", "dynamo", "health", "--wait", "60s"], env=env, check=True)
    assert run_release("0.6.0", "install", SECRET) == 0
    if last_step != "install":
        assert run_release("0.6.0", "use", SECRET, "--yes") == 0
    if last_step.endswith("retire"):
        secret = read_ring_file(Path(SECRET))
        mark = {"retiring": server_keys(secret.keys())[1]} if last_step == "marked retire" else {}
        write_secret(Path(SECRET), secret._replace(previous="").fields() | mark, replace=True)
    ring.kill(*NAMES)
    ring.start(*NAMES)
    ring.await_health()
    if last_step == "install":
        assert phases(capsys, "use") == ["in use"] * 3
    assert phases(capsys, "status") == ["in use"] * 3
    assert phases(capsys, "retire") == ["current"] * 3
    assert len({read_ring_file(file) for file in Path().glob("*/cluster.secret")}) == 1
    ring.await_health()
