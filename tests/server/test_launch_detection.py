"""Detecting how a node runs, on a machine that consists of a few files."""

import os
import shutil
from pathlib import Path
from types import SimpleNamespace

import pytest

from dynamo.admin.node_advice import START, STOP, node_advice
from dynamo.net.launch import CONTAINER, KUBERNETES, MANUAL, SYSTEMD, Launch
from dynamo.server.startup import launch_detection
from tests.support import ROOT

pytestmark = pytest.mark.thorough

NODE = "python dynamo node start"
UNIT = "0::/system.slice/system-dynamo.slice/dynamo@n2.service\n"


class Machine:
    def __init__(self, root: Path, monkeypatch: pytest.MonkeyPatch) -> None:
        self.root, self._monkeypatch = root, monkeypatch
        self.config = self.write("var/lib/dynamo/n2.toml", "")
        self.settings = SimpleNamespace(name="n2", data_dir=self.config.with_suffix(""))
        monkeypatch.setattr(launch_detection, "ROOT", root)
        self.run("/sbin/init", "sshd", "bash", NODE)

    def write(self, name: str, text: str) -> Path:
        file = self.root / name
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(text)
        return file

    def run(self, *commands: str, cgroup: str = "0::/\n", session: int = 1) -> None:
        """Make this process the last of a chain that starts with process 1."""
        for pid, command in enumerate(commands, 1):
            self.write(f"proc/{pid}/cmdline", command.replace(" ", "\0") + "\0")
            self.write(f"proc/{pid}/stat", f"{pid} (a b) S {pid - 1} 0")
        self.write("proc/self/cgroup", cgroup)
        process = {
            "getpid": lambda: len(commands),
            "getppid": lambda: len(commands) - 1,
            "getsid": lambda pid: pid or session,
        }
        self._monkeypatch.setattr(launch_detection, "os", SimpleNamespace(**vars(os) | process))

    def install_unit(self) -> None:
        unit = (ROOT / "dynamo/deploy/dynamo@.service").read_text()
        self.write("etc/systemd/system/dynamo@.service", unit)

    def detect(self, **environ: str) -> Launch:
        return launch_detection.detect(self.settings, self.config, environ, Launch(MANUAL))

    def usual(self, config: Path | None = None) -> Launch:
        return launch_detection.usual_launch(self.settings, config or self.config, {})


@pytest.fixture
def machine(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Machine:
    return Machine(tmp_path, monkeypatch)


@pytest.mark.parametrize(
    "cgroup",
    [
        UNIT,
        "3:cpu:/\n1:name=systemd:/system.slice/dynamo@n2.service\n0::/\n",
        "0::/user.slice/user@7.service/c.scope/payload/system.slice/dynamo@n2.service\n",
    ],
)
def test_the_main_process_of_a_service_reports_its_unit(machine: Machine, cgroup: str) -> None:
    machine.run("/sbin/init", NODE, cgroup=cgroup, session=2)
    for environ in ({"SYSTEMD_EXEC_PID": "2", "container": "nspawn"}, {"INVOCATION_ID": "a"}):
        advice = node_advice(START, "n2", machine.detect(**environ), "10.0.0.2")
        assert advice == "on 10.0.0.2, run systemctl start dynamo@n2"


def test_a_user_unit_and_a_wrapper_are_recognized(machine: Machine) -> None:
    cgroup = "0::/user.slice/user-0.slice/user@0.service/app.slice/kv.service\n"
    machine.run("/sbin/init", "systemd", "uv run dynamo node start", NODE, cgroup=cgroup)
    advice = node_advice(STOP, "n2", machine.detect(SYSTEMD_EXEC_PID="3"))
    assert advice == "run systemctl --user stop kv as root"


@pytest.mark.parametrize("parents", [("runner", "bash job.sh"), ("bash job.sh",), ()])
def test_a_job_that_inherited_a_unit_runs_by_hand(machine: Machine, parents) -> None:
    machine.run("/sbin/init", *parents, NODE, cgroup="0::/system.slice/runner.service\n")
    main = "2" if parents else "77"
    assert machine.detect(INVOCATION_ID="a", SYSTEMD_EXEC_PID=main).manager == MANUAL
    assert machine.detect(INVOCATION_ID="a").manager == MANUAL


def test_advice_names_the_variables_that_overrode_the_file(machine: Machine) -> None:
    launch = machine.detect(DYNAMO_NODE_DATA_DIR="/disk", DYNAMO_URL="dynamo://a")
    advice = node_advice(START, "n2", launch)
    assert advice.startswith("with DYNAMO_NODE_DATA_DIR set as before, run dynamo node start")
    assert node_advice(STOP, "n2", launch).startswith("run dynamo node stop")


def test_a_transient_unit_cannot_be_started_again(machine: Machine) -> None:
    machine.run("/sbin/init", NODE, cgroup=UNIT)
    machine.write("run/systemd/transient/dynamo@n2.service", "")
    assert machine.detect(SYSTEMD_EXEC_PID="2").manager == MANUAL


@pytest.mark.parametrize(
    ("parents", "session", "manager"),
    [
        ((), 1, CONTAINER),
        (("/sbin/docker-init -- dynamo node start",), 2, CONTAINER),
        (("tini -- /entry.sh", "/bin/sh /entry.sh"), 1, CONTAINER),
        (("bash",), 1, MANUAL),
        (("sleep infinity",), 1, MANUAL),
        (("tini -- sleep infinity",), 9, MANUAL),
        (("sh job.sh", "python -m pytest"), 1, MANUAL),
    ],
)
def test_a_container_counts_only_if_it_exists_for_the_node(machine, parents, session, manager):
    machine.run(*parents, NODE, session=session)
    assert machine.detect().manager == manager
    in_pod = machine.detect(KUBERNETES_SERVICE_HOST="127.0.0.1")
    assert in_pod.manager == (KUBERNETES if manager == CONTAINER else MANUAL)


def test_an_installed_unit_is_found_without_a_data_directory(machine: Machine) -> None:
    assert machine.usual().manager == MANUAL
    machine.install_unit()
    assert machine.usual() == Launch(SYSTEMD, unit="dynamo@n2")
    assert machine.usual(machine.write("home/n2.toml", "")).manager == MANUAL
    by_hand = machine.detect()
    assert node_advice(START, "n2", by_hand) == "run systemctl start dynamo@n2"
    assert node_advice(STOP, "n2", by_hand).startswith("run dynamo node stop -c ")


def test_a_drop_in_file_can_name_another_configuration(machine: Machine) -> None:
    machine.install_unit()
    override = "[Service]\nExecStart=\nExecStart=dynamo node start \\\n --config=%E/kv/%i.toml\n"
    machine.write("etc/systemd/system/dynamo@n2.service.d/override.conf", override)
    assert machine.usual().manager == MANUAL
    assert machine.usual(machine.write("etc/kv/n2.toml", "")).unit == "dynamo@n2"


def test_the_record_of_the_last_run_counts_while_its_unit_exists(machine: Machine) -> None:
    data_dir = machine.settings.data_dir
    data_dir.mkdir()
    machine.write("etc/systemd/system/kv.service", "ExecStart=/opt/run.sh")
    launch_detection.record(data_dir, Launch(SYSTEMD, unit="kv"))
    launch_detection.record(data_dir, machine.detect())
    assert machine.usual().unit == "kv", "a run by hand keeps the record"
    shutil.rmtree(machine.root / "etc")
    assert machine.usual().manager == MANUAL
    launch_detection.record(data_dir, Launch(CONTAINER, hostname="db"))
    assert machine.usual().hostname == "db"
    (data_dir / launch_detection.RECORD_FILE).write_bytes(b"\xff{")
    assert machine.usual().manager == MANUAL
    launch_detection.record(data_dir, machine.detect())
    assert not list(data_dir.iterdir())
