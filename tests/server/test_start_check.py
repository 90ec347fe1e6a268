"""A running node reports changes to its files that would stop its next start."""

from __future__ import annotations

import os
import shutil
import socket
from collections.abc import Callable, Iterator
from contextlib import closing
from functools import partial
from pathlib import Path
from unittest.mock import MagicMock, Mock

import pytest

from dynamo.admin.progress import wait_until
from dynamo.core.cluster.failure_detector import UP
from dynamo.server.config import load
from dynamo.server.security.keyring import new_pair, read_ring_file, write_key
from dynamo.server.startup import start_check
from dynamo.server.startup.start_check import StartCheck
from tests.support.commands import Out, run_json

pytestmark = pytest.mark.thorough

FILE, SECRET = Path("ring/n1.toml"), Path("ring/cluster.secret")
Problem = Callable[[], str]


@pytest.fixture
def problem(tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: Out) -> Iterator[Problem]:
    """Return a function that waits for a new check of n1's files, and returns its result."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(start_check, "INTERVAL_S", 0.01)
    monkeypatch.setattr(start_check, "CPU_SHARE_MAX", 1)
    run_json(capsys, "config", "init", "ring", "--nodes", "3", "--secure")
    settings = load(FILE, {})
    settings.data_dir.mkdir()
    node = MagicMock(configured={})
    node.cluster.keys = settings.ring_keys
    node.detector.states.return_value = {"n2": UP}
    reload = Mock(side_effect=partial(load, tmp_path / FILE, {}, False))

    def await_result() -> str:
        begun = reload.call_count
        assert wait_until(lambda: reload.call_count > begun + 1, 60, 0.01)
        check.poll()
        return node.configured["start_problem"]

    rotation = Mock(secret=settings.ring_secret)
    with closing(StartCheck(settings, "sqlite", node, rotation, reload)) as check:
        yield await_result


def edit(old: str, new: str) -> None:
    assert old in FILE.read_text()
    FILE.write_text(FILE.read_text().replace(old, new))


def set_value(section: str, name: str, value: object) -> None:
    head, _, rest = FILE.read_text().partition(f"[{section}]\n")
    body, bracket, tail = rest.partition("\n[")
    lines = [line for line in body.split("\n") if not line.startswith(f"{name} ")]
    FILE.write_text(
        "\n".join([f"{head}[{section}]", f"{name} = {value!r}", *lines]) + bracket + tail
    )


def replace_key() -> None:
    old, pair = load(FILE, {}).key, new_pair()
    Path("ring/n1.key").unlink()
    write_key(Path("ring/n1.key"), "n1", pair)
    edit(old.public, pair.public)


CHANGES = {
    "no configuration file": FILE.unlink,
    "is not TOML": lambda: FILE.write_text("[node"),
    "unknown": lambda: set_value("node", "durabilty", "fsync"),
    "no secret file": SECRET.unlink,
    "is not a secret file": lambda: SECRET.write_text(""),
    "chmod 600": lambda: SECRET.chmod(0o644),
    "that the node uses": lambda: read_ring_file(SECRET)._replace(secret="ab" * 32).update(SECRET),
    "n1.key": Path("ring/n1.key").unlink,
    "is the key of n2": lambda: shutil.copy("ring/n2.key", "ring/n1.key"),
    "does not accept the access key": replace_key,
    "node.name": lambda: shutil.copy("ring/n2.toml", FILE),
    "cluster.name": lambda: set_value("cluster", "name", "other"),
    "cluster.partitions": lambda: set_value("cluster", "partitions", 8),
    "cluster.w": lambda: set_value("cluster", "w", 3),
    "node.data_dir": lambda: set_value("node", "data_dir", "elsewhere"),
    "node.engine": lambda: set_value("node", "engine", "rocksdb"),
    "node.durability": lambda: set_value("node", "durability", "memory"),
    "cannot access": lambda: load(FILE, {}).data_dir.rmdir(),
}


@pytest.mark.parametrize("text", CHANGES)
def test_a_change_that_stops_the_next_start_is_reported(problem: Problem, text: str) -> None:
    CHANGES[text]()
    assert text in problem()


def test_harmless_changes_and_corrected_ones_are_not_reported(problem: Problem) -> None:
    assert problem() == ""
    SECRET.chmod(0o644)
    assert problem()
    SECRET.chmod(0o400)
    set_value("node", "log_level", "debug")
    set_value("node", "engine", "sqlite")
    set_value("cluster", "w", 2)
    Path("ring/n1.seeds").write_text("corrupt")
    assert problem() == ""


def test_a_new_address_is_reported_only_if_it_is_unavailable(problem: Problem) -> None:
    with socket.create_server(("127.0.0.1", 0)) as other:
        set_value("node", "metrics", f"127.0.0.1:{other.getsockname()[1]}")
        assert "cannot listen" in problem()
    set_value("node", "metrics", "")
    set_value("node", "listen", "0.0.0.0")
    assert problem() == ""


def test_metrics_without_their_package_are_reported(
    problem: Problem, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("dynamo.server.monitoring.exposition.find_spec", lambda name: None)
    assert problem() == ""
    edit("# metrics =", "metrics =")
    assert "prometheus-client" in problem()


@pytest.mark.parametrize("name", ["store.sqlite", "IDENTITY", "rocksdict-config.json"])
def test_only_the_store_s_own_files_must_be_accessible(
    problem: Problem, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    data_dir = load(FILE, {}).data_dir
    monkeypatch.setattr(os, "access", lambda path, mode: os.path.isdir(path))  # root has all access
    (data_dir / "notes.txt").touch()
    assert problem() == ""
    (data_dir / name).touch()
    assert name in problem()
