"""`dynamo node stop` with the configuration of a node that runs on another host."""

from __future__ import annotations

import shutil
import subprocess
import sys
from contextlib import contextmanager

import pytest

from dynamo.cli.common import exits
from dynamo.cli.main import main
from tests.support.commands import run_json
from tests.support.plugins.ports import port_ranges

pytestmark = [pytest.mark.net, pytest.mark.thorough]


@pytest.fixture
def init(tmp_path, monkeypatch, capsys):
    """Return a function that configures a ring on two hosts, always with the same addresses."""
    monkeypatch.chdir(tmp_path)
    client, peer = map(str, port_ranges(1))
    common = ["--hosts", "127.0.0.2,127.0.0.3", "--client-port", client, "--peer-port", peer]
    return lambda *options: run_json(capsys, "config", "init", *options, *common)


@contextmanager
def running(file):
    command = [sys.executable, "-m", "dynamo", "node", "start", "-c", file]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as node:
        try:
            assert node.stdout.readline()
            yield node
        finally:
            node.kill()


@pytest.mark.parametrize("options", [["--no-auth"], []], ids=["open", "secure"])
def test_a_node_that_serves_elsewhere_is_not_reported_as_stopped(init, capsys, options):
    init("host", *options)
    init("other-ring", *options)
    with running("host/n1.toml") as node:
        shutil.copytree("host", "workstation", ignore=shutil.ignore_patterns("n1"))
        assert main(["node", "stop", "-c", "workstation/n1.toml", "--force"]) == exits.REFUSED
        assert "n1 is serving at 127.0.0.2" in capsys.readouterr().err
        for file in ("workstation/n2.toml", "other-ring/n1.toml"):
            assert not run_json(capsys, "node", "stop", "-c", file)["was_running"]
        assert node.poll() is None


def test_a_stopped_node_needs_no_valid_access_key(init, capsys, monkeypatch):
    init("ring", "--secure")
    monkeypatch.setenv("DYNAMO_KEY", "missing.key")
    assert not run_json(capsys, "node", "stop", "-c", "ring/n1.toml")["was_running"]


def test_an_in_memory_node_of_another_host_is_not_mistaken_for_one_on_its_port(init, capsys):
    init("ring", "--durability", "memory")
    with running("ring/n1.toml") as node:
        assert not run_json(capsys, "node", "stop", "-c", "ring/n2.toml", "--force")["was_running"]
        assert node.poll() is None
