"""The order of the steps of `dynamo-hosts.sh`, and what it refuses, without real nodes.

The runbook tests in `tests/docs` and `tests/system/test_systemd_hosts.py` use real ones.
"""

from __future__ import annotations

import json
import os
import subprocess
from pathlib import Path

import pytest

from dynamo.cli.main import main
from tests.support.pages import shell_environment
from tests.support.stand_in_hosts import STATE, prepared_host
from tests.support.stand_in_pip import install_pip, write_program, write_wheel

pytestmark = pytest.mark.thorough

HOSTS = {"n1": "db1", "n2": "db2", "n3": "db2"}
# Each call is logged, and fails if it begins with the text in the file `failing`.
LOG = """#!/bin/sh
echo "${{0##*/}} $*" >> '{folder}/calls'
! echo "${{0##*/}} $*" | grep -qf '{folder}/failing' || exit 5
"""
DYNAMO = """case $1 in
    config) cached='{folder}'/$(echo "$*" | cksum | tr -d ' ')
        [ -e "$cached" ] || '{folder}/bin/python' -m dynamo "$@" > "$cached"; cat "$cached" ;;
    status) cat '{folder}/status.json' ;;
    version) printf '{{"nodes": {{"n1": "1.0", "n2": "1.0", "n3": "1.0"}}}}' ;;
    restore) echo restored; cat '{folder}/warning' 2> /dev/null || true
        mkdir "${{4%.toml}}"; cp "$2/backup.json" "${{4%.toml}}/restored.json" ;;
esac
"""
SYSTEMCTL = """verb=$1
for word; do
    case $verb,$word in
        list-units,*@*) ls "$HOST" | sed -n 's/.*service/& loaded active running/p' ;;
        stop,*@*) rm -f "$HOST/$word.service" ;;
        *,*@*) touch "$HOST/$word.service" ;;
    esac
done
"""
IGNORED = ("dynamo config", "dynamo status", "dynamo version", "systemctl list", "systemctl daemon")


class Workstation:
    def __init__(self, folder: Path) -> None:
        self.folder, self._environment = folder, shell_environment(folder / "bin", None)
        for name, text in ("dynamo", DYNAMO), ("systemctl", SYSTEMCTL), ("journalctl", ""):
            write_program(
                folder / "bin" / name, LOG.format(folder=folder) + text.format(folder=folder)
            )
        install_pip(folder, [*HOSTS.values()])
        nodes = [{"name": name, "address": f"{host}:7001"} for name, host in HOSTS.items()]
        (folder / "status.json").write_text(json.dumps({"nodes": nodes}))
        self.old, self.new = (write_wheel(folder, x, f"code of {x}") for x in ("0.9", "1.0"))

    def host(self, name: str) -> Path:
        return prepared_host(self.folder / "hosts", HOSTS[name])

    def file(self, node: str, name: str) -> Path:
        return Path(f"{self.host(node)}{STATE}", name)

    def start_all(self) -> None:
        for name in HOSTS:
            self.file(name, f"{name}.toml").touch()
            (self.host(name) / f"dynamo@{name}.service").touch()

    def run(self, line: str, code: int = 0, failing: str = "") -> list[str]:
        """Run the script, and return the calls that check or change something."""
        (self.folder / "calls").write_text("")
        (self.folder / "failing").write_text(failing and f"^{failing}")
        command = ["dynamo-hosts.sh", *line.split()]
        done = subprocess.run(command, env=self._environment, capture_output=True, text=True)
        assert done.returncode == code, done.stdout + done.stderr
        self.error = done.stderr
        calls = (self.folder / "calls").read_text().replace(f"{self.folder}/", "").splitlines()
        return [x.partition(" -- ")[0] for x in calls if not x.startswith(IGNORED)]


@pytest.fixture
def workstation(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return Workstation(tmp_path)


@pytest.fixture
def configured(workstation):
    """A workstation with the files of a ring, and a backup that only the script reads."""
    assert main(["config", "init", "prod", "--hosts", ",".join(HOSTS.values())]) == 0
    for name in ("n1", "n2", "n3.part"):
        Path("saved", name).mkdir(parents=True)
        Path("saved", name, "backup.json").write_text(json.dumps({"run": "abc"}))
    return workstation


def restart_of(*names):
    units = " ".join(f"dynamo@{name}" for name in names)
    check = "dynamo health " + " ".join(f"--without={name}" for name in names)
    return [check, f"systemctl stop {units}", f"systemctl start {units}", WAIT]


HEALTH, WAIT, REPAIR = "dynamo health --wait 30s", "dynamo health --wait 900s", "dynamo repair"
PREPARE = [HEALTH, "dynamo backup --fetch", "dynamo verify"]
FIRST, SECOND = restart_of("n1"), restart_of("n2", "n3")


def test_the_nodes_of_a_host_are_upgraded_together_once_and_downgraded_on_request(workstation):
    workstation.start_all()
    assert workstation.run("restart") == [HEALTH, *FIRST, *SECOND]
    assert workstation.run(f"upgrade {workstation.new}") == [*PREPARE, *FIRST, *SECOND]
    assert (workstation.host("n2") / "etc/systemd/system/dynamo@.service").read_text()
    assert workstation.run(f"upgrade {workstation.new}") == []
    assert workstation.run(f"upgrade {workstation.old}", code=1) == []
    downgrade = workstation.run(f"downgrade {workstation.old}")
    assert downgrade == [*PREPARE, *FIRST, REPAIR, *SECOND, REPAIR]


def test_another_build_of_the_installed_release_is_installed(workstation):
    workstation.start_all()
    workstation.run(f"upgrade {workstation.new} n1")
    Path(workstation.new).write_text("compiled")
    assert workstation.run(f"upgrade {workstation.new} n1") == [*PREPARE, *FIRST]


@pytest.mark.parametrize("failing", [*PREPARE, FIRST[0]])
def test_a_failed_check_stops_no_node(workstation, failing):
    workstation.start_all()
    assert workstation.run(f"upgrade {workstation.new}", 5, failing)[-1] == failing


@pytest.mark.parametrize(
    "line", ["upgrade {new} n2", "restart n9", "upgrade empty", "upgrade {bad}"]
)
def test_a_shared_installation_or_an_unusable_argument_stops_no_node(workstation, line):
    workstation.start_all()
    line = line.format(new=workstation.new, bad=write_wheel(workstation.folder, "1.1", ""))
    assert {*workstation.run(line, code=1)} <= {*PREPARE}


def test_a_rerun_starts_a_stopped_host_before_it_needs_a_healthy_ring(workstation):
    workstation.start_all()
    workstation.run(f"upgrade {workstation.new}", 1, "systemctl start dynamo@n2")
    assert workstation.run("restart", code=1) == []
    assert workstation.run(f"upgrade {workstation.new}") == SECOND[1:]


def test_a_host_that_was_started_by_hand_comes_first_but_after_the_backup(workstation):
    workstation.start_all()
    workstation.run("restart", 1, "systemctl start dynamo@n2")
    assert workstation.run(f"upgrade {workstation.new}", code=1) == []
    workstation.start_all()
    assert workstation.run(f"upgrade {workstation.new}") == [WAIT, *PREPARE[1:], *SECOND, *FIRST]


def test_nodes_can_be_named_with_their_hosts_and_checks_can_be_skipped(workstation):
    workstation.start_all()
    line = f"upgrade --skip backup {workstation.new} n1@db1 --skip health --skip quorum"
    assert workstation.run(line, failing="dynamo status") == FIRST[1:3]


@pytest.mark.parametrize(
    "line", ["", "start", "stop", "restart --skip", "restart --skip all", "-x"]
)
def test_an_invalid_command_line_prints_the_usage(workstation, line):
    assert workstation.run(line, code=2) == []
    assert "dynamo-hosts.sh upgrade WHEEL" in workstation.error


def test_a_name_from_the_ring_never_becomes_a_command(workstation):
    nodes = [{"name": "n1", "address": "db1;touch${IFS}x:7001"}]
    Path("status.json").write_text(json.dumps({"nodes": nodes}))
    assert workstation.run("restart", code=1) == []
    assert "unsupported characters" in workstation.error


def test_a_node_is_added_only_to_a_healthy_ring(configured):
    assert configured.run("add prod/n1.toml", 5, HEALTH) == [HEALTH]
    admit, start = configured.run("add prod/n1.toml --skip health")
    assert (admit.split()[:3], start.split()[-1]) == (["dynamo", "keys", "admit"], "dynamo@n1")
    assert configured.file("n1", "n1.key").stat().st_mode & 0o777 == 0o600


def test_a_host_keeps_its_secret_and_the_files_that_are_replaced(configured):
    secret = json.loads(Path("prod/cluster.secret").read_text()) | {"secret": "00" * 32}
    configured.file("n1", "cluster.secret").write_text(json.dumps(secret))
    configured.file("n1", "cluster.secret").chmod(0o600)
    configured.file("n1", "n1.key").write_text("newer")
    configured.run("start prod/n1.toml")
    assert json.loads(configured.file("n1", "cluster.secret").read_text()) == secret
    assert configured.file("n1", "n1.key.~1~").read_text() == "newer"


@pytest.mark.parametrize("line", ["start prod/n1.toml prod/n2.toml", "restore saved prod"])
def test_nothing_changes_if_any_host_belongs_to_another_ring(configured, line):
    configured.file("n2", "cluster.secret").write_text('{"id": "other"}')
    assert {*configured.run(line, code=1)} <= {"dynamo verify saved"}
    assert os.listdir(configured.file("n1", "")) == []


def test_a_missing_disk_is_not_replaced_by_a_directory(configured, tmp_path):
    file = Path("prod/n1.toml")
    file.write_text(file.read_text().replace('dir = "n1"', f'dir = "{tmp_path}/disk/n1"'))
    assert configured.run("start prod/n1.toml", code=1) == []
    assert not (tmp_path / "disk").exists()


def test_no_node_starts_until_all_are_restored_without_a_warning(configured):
    def verbs(*arguments):
        calls = [call.split() for call in configured.run("restore saved prod", *arguments)]
        return [f"{x[1]} {Path(x[-1]).name}" for x in calls if x[1] in ("restore", "enable")]

    assert verbs(1, "dynamo verify") == []
    assert verbs(1, "dynamo restore .*n2") == ["restore n1.toml", "restore n2.toml"]
    Path("warning").write_text("WARNING: the key is unknown")
    assert verbs(1) == ["restore n2.toml"]
    assert verbs() == ["enable dynamo@n1", "enable dynamo@n2"]
    assert not [*configured.file("n2", "").glob("*.tmp")]


def test_no_node_is_restored_if_any_has_data(configured):
    configured.file("n2", "n2").mkdir()
    configured.file("n2", "n2/table").touch()
    assert not [call for call in configured.run("restore saved prod", 1) if " restore " in call]
    assert "n2 has data on db2" in configured.error
