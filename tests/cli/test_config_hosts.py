"""The steps that `dynamo config init --hosts` prints start each node as the manual does."""

import json
import shlex
import subprocess
from pathlib import Path

import pytest

from dynamo.cli.main import main
from dynamo.server.config import load
from tests.support.docs.pages import DOCS, commands, shell_environment
from tests.support.docs.procedures import section

pytestmark = pytest.mark.thorough


@pytest.fixture(autouse=True)
def _workstation(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("DYNAMO_KEY", "prod/admin.key")
    assert main(["config", "init", "prod", "--hosts", "10.0.0.1,10.0.0.2,10.0.0.3"]) == 0
    printed = capsys.readouterr().out
    assert "dynamo docs deploy" in printed
    assert "dynamo hosts start prod/n1.toml prod/n2.toml prod/n3.toml" in printed
    assert "node start" not in printed


def next_steps(capsys, *arguments):
    assert main(["config", "init", *arguments, "--json"]) == 0
    return json.loads(capsys.readouterr().out)["next"]


def test_the_printed_steps_are_those_of_the_runbook(capsys):
    procedure = commands(section(DOCS / "operating/change-the-ring.md", "Add a node"))
    lines = [line for block in procedure for line in block.text.splitlines()]
    init, *shown = (line for line in lines if not line.startswith("dynamo health"))
    printed = next_steps(capsys, *shlex.split(init)[3:])
    printed.remove("dynamo cluster plan")  # the commit shows it too
    assert printed == [command.removesuffix(" --wait") for command in shown]


@pytest.mark.parametrize("directory", ["prod", "other", "it's here", "a:b", "./-x"])
def test_a_host_gets_a_configuration_that_loads(capsys, tmp_path, directory):
    add, *_ = next_steps(capsys, directory, "--join", "prod/n1.toml", "--hosts", "db4")
    environment = shell_environment(tmp_path / "bin", None)
    (tmp_path / "bin/systemctl").write_text("#!/bin/sh\n")
    subprocess.run(["sh", "-c", add.replace(" add ", " start ")], env=environment, check=True)
    on_host = load(Path("hosts/db4/var/lib/dynamo/n4.toml"), {}, make=False)
    assert on_host.cluster == load(Path("prod/n1.toml"), {}, make=False).cluster
    assert on_host.key


def test_a_node_on_this_machine_is_started_by_hand(capsys):
    start, *_ = next_steps(capsys, "local", "--hosts", "localhost")
    assert start.startswith("dynamo node start -c local/dynamo.toml")


def test_the_files_of_moved_members_come_with_the_command_that_restores_them(capsys):
    moved = ["--members", "n1,n2,n3", "--hosts", "10.0.0.4,10.0.0.5,10.0.0.6"]
    assert main(["config", "init", "--join", "prod/n1.toml", *moved]) == 0
    assert "dynamo hosts restore BACKUP prod" in capsys.readouterr().out
