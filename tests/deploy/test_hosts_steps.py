"""The steps of `dynamo hosts` on stand-in hosts, without real nodes.

`tests/operations/hosts` tests the decisions alone. The runbook tests in `tests/docs` and
`tests/system` use real nodes.
"""

from __future__ import annotations

import json
import os
import shutil
from contextlib import closing
from pathlib import Path
from unittest.mock import Mock

import pytest

from dynamo.admin.errors import Unhealthy
from dynamo.cli.main import main
from dynamo.client.errors import ConnectionFailed
from dynamo.operations.hosts import changes, lock, permits, ring, rolling, starting
from dynamo.operations.hosts.model import Member, RingView, SecretIdentity
from dynamo.operations.hosts.ssh import Connections
from dynamo.server.security.keyring import new_pair, write_key
from tests.support.docs import json_fields
from tests.support.docs.pages import shell_environment
from tests.support.hosts.stand_in_hosts import STATE, prepared_host
from tests.support.hosts.stand_in_pip import install_pip, write_program, write_wheel

pytestmark = pytest.mark.thorough

HOSTS = {"n1": "db1", "n2": "db2", "n3": "db2"}
# Each call is logged, and fails if it begins with the text in the file `failing`.
LOG = """#!/bin/sh
echo "${{0##*/}} $*" >> '{folder}/calls'
! echo "${{0##*/}} $*" | grep -qf '{folder}/failing' || {{ echo "$* has failed"; exit 5; }}
"""
DYNAMO = """case $1 in
    restore) echo restored; cat '{folder}/warning' 2> /dev/null || true
        mkdir "${{4%.toml}}"; cp "$2/backup.json" "${{4%.toml}}/restored.json" ;;
esac
"""
SYSTEMCTL = """verb=$1
for word; do
    case $verb,$word in
        list-units,*@*) ls "$HOST" | sed -n 's/.*service/& loaded active running/p' ;;
        stop,*@*) rm -f "$HOST/$word.service" ;;
        start,*@*) touch "$HOST/$word.service"
            data=$HOST/var/lib/dynamo/${{word#*@}}
            ! test -e "$data.permit" || echo "${{data##*/}}" >> "$HOST/../permitted"
            touch "$data/pid" 2> /dev/null || true ;;
    esac
done
"""
PYTHON = """#!/bin/sh
shift 2; exec dynamo "$@"
"""
IGNORED = ("dynamo config", "dynamo version", "systemctl list", "systemctl daemon", "journalctl")


class LoggingFakeRing:
    """Logs the requests of a run, like the programs on the hosts."""

    is_named = True

    def __init__(self, workstation: Workstation) -> None:
        self._workstation = workstation
        self.id = ""
        self.valid_keys: list[bytes] = []
        self.releases = dict.fromkeys(HOSTS, "0.10.0")
        self.with_new_format: set[str] = set()

    def log(self, call: str) -> None:
        with open(self._workstation.folder / "calls", "a") as calls:
            print(call, file=calls)
        if call == self._workstation.failing:
            raise Unhealthy(f"{call} has failed")

    def view(self) -> RingView:
        if self._workstation.failing == "status":
            raise ConnectionFailed("no node reachable", {})
        members = {
            name: Member(
                host,
                self._release(name) if self._workstation.unit(name).exists() else None,
                prevents_downgrade=name in self.with_new_format,
            )
            for name, host in HOSTS.items()
        }
        return RingView(SecretIdentity(self.id), members)

    def _release(self, name: str) -> str:
        """A node runs the wheel that its host has installed, if any."""
        wheel = self._workstation.host(name) / "installed"
        return wheel.read_text().split()[-1] if wheel.exists() else self.releases[name]

    optional_view = ring.Ring.optional_view

    def accepts_key(self, key_file, placement):
        return key_file in self.valid_keys

    def await_health(self, wait_s, progress):
        self.log(f"health {wait_s:g}")

    def quorum_loss(self, names):
        call = f"quorum {' '.join(names)}"
        if call == self._workstation.failing:
            return "some keys are unavailable"
        self.log(call)
        return ""

    def admit(self, files, warn):
        self.log(f"admit {files.name}")

    def back_up(self, directory, progress):
        self.log("backup")

    def verify(self, directory, progress):
        self.log("verify")
        return "intact"

    def describe_versions(self):
        return ""


class Workstation:
    def __init__(self, folder: Path, patch: pytest.MonkeyPatch, capsys) -> None:
        self.folder, self._capsys = folder, capsys
        self.ring, self.failing = LoggingFakeRing(self), ""
        patch.setenv("PATH", shell_environment(folder / "bin", None)["PATH"])
        patch.setattr(ring, "Ring", lambda connection: self.ring)
        patch.setattr(rolling, "verify", self.ring.verify)
        patch.setattr(starting, "verify", self.ring.verify)
        patch.setattr(starting, "read_manifest", lambda part: {"run": "abc"})
        patch.setattr(rolling, "START_CHECK_S", 0)
        patch.setattr(starting, "RING_WAIT_S", 0)
        patch.setattr(permits, "is_any_listening", lambda connection, peers: self.is_listening)
        self.is_listening = False
        for name, text in ("dynamo", DYNAMO), ("systemctl", SYSTEMCTL), ("journalctl", ""):
            write_program(
                folder / "bin" / name, LOG.format(folder=folder) + text.format(folder=folder)
            )
        install_pip(folder, [*HOSTS.values()])
        for name in HOSTS:
            write_program(self.host(name) / "opt/dynamo/bin/python", PYTHON)
        self.old, self.new = (write_wheel(folder, x, f"code of {x}") for x in ("0.10", "1.0"))
        assert main(["config", "init", "prod", "--hosts", ",".join(HOSTS.values())]) == 0
        self.ring.id = json.loads(Path("prod/cluster.secret").read_text())["id"]
        for name in ("n1", "n2", "n3.part"):
            Path("saved", name).mkdir(parents=True)
            Path("saved", name, "backup.json").write_text(json.dumps({"run": "abc"}))

    def host(self, name: str) -> Path:
        return prepared_host(self.folder / "hosts", HOSTS[name])

    def unit(self, name: str) -> Path:
        """The file that exists while a node is running."""
        return self.host(name) / f"dynamo@{name}.service"

    def file(self, node: str, name: str) -> Path:
        return Path(f"{self.host(node)}{STATE}", name)

    def install(self, name: str, release: str) -> None:
        packages = self.host(name) / "opt/dynamo/lib/python3/site-packages"
        (packages / f"dynamo_ring-{release}.dist-info").mkdir(parents=True)

    def start_all(self) -> None:
        for name in HOSTS:
            for file in (f"{name}.toml", f"{name}.key", "cluster.secret"):
                shutil.copy(Path("prod", file), self.file(name, file))
            self.unit(name).touch()

    def run(self, line: str, code: int = 0, failing: str = "") -> list[str]:
        """Run a command, and return the calls that check or change something."""
        (self.folder / "calls").write_text("")
        (self.folder / "failing").write_text(failing and f"^{failing}")
        self.failing = failing
        self._capsys.readouterr()
        exit_code = main(["hosts", *line.split()])
        self.output, self.error = (" ".join(x.split()) for x in self._capsys.readouterr())
        assert exit_code == code, self.output + self.error
        calls = (self.folder / "calls").read_text().replace(f"{self.folder}/", "").splitlines()
        return [call for call in calls if not call.startswith(IGNORED)]

    def permitted(self) -> list[str]:
        """The nodes that have started with a permit."""
        file = self.folder / "hosts/permitted"
        return file.read_text().split() if file.exists() else []

    def permits(self) -> list[str]:
        """The permits on the workstation and on the hosts."""
        return sorted(f"{x.parent.name}/{x.stem}" for x in self.folder.rglob("*.permit"))

    def snapshot(self) -> dict[Path, bytes]:
        """The contents of the hosts, except for the lock files."""
        paths = [x for x in (self.folder / "hosts").rglob("*") if x.suffix not in (".lock", ".run")]
        return {path: path.read_bytes() if path.is_file() else b"" for path in paths}


@pytest.fixture
def workstation(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    return Workstation(tmp_path, monkeypatch, capsys)


@pytest.fixture
def running(workstation):
    workstation.start_all()
    return workstation


@pytest.fixture
def new(workstation):
    """A workstation that has not selected a ring, as after `config init`."""
    workstation.ring.is_named = False
    return workstation


def restart_of(*names):
    units = " ".join(f"dynamo@{name}" for name in names)
    return [
        f"quorum {' '.join(names)}",
        f"systemctl stop {units}",
        f"systemctl start {units}",
        WAIT,
    ]


HEALTH, WAIT = "health 30", "health 900"
PREPARE = [HEALTH, "backup", "verify"]
FIRST, SECOND = restart_of("n1"), restart_of("n2", "n3")


# --- restart, upgrade and downgrade ---------------------------------------------------------------


@pytest.mark.heavy
def test_the_nodes_of_a_host_are_upgraded_together_once_and_downgraded_on_request(running):
    assert running.run("restart") == [HEALTH, *FIRST, *SECOND]
    assert running.run(f"upgrade {running.new}") == [*PREPARE, *FIRST, *SECOND]
    assert (running.host("n2") / "etc/systemd/system/dynamo@.service").read_text()
    assert running.run(f"upgrade {running.new}") == []
    assert running.run(f"upgrade {running.old}", code=8) == []
    assert running.run(f"downgrade {running.old}") == [*PREPARE, *FIRST, *SECOND]


@pytest.mark.heavy
def test_another_build_of_the_installed_release_is_installed(running):
    running.run(f"upgrade {running.new} n1")
    Path(running.new).write_text("another build of 1.0")
    assert running.run(f"upgrade {running.new} n1") == [*PREPARE, *FIRST]


@pytest.mark.parametrize("failing", [*PREPARE, FIRST[0]])
def test_a_failed_check_stops_no_node_and_leaves_no_trial(running, failing):
    before = running.snapshot()
    assert {*running.run(f"upgrade {running.new} n1", 5, failing)} <= {*PREPARE}
    assert running.snapshot() == before


@pytest.mark.parametrize(
    ("line", "code"),
    [
        ("upgrade {new} n2", 8),
        ("restart n9", 8),
        ("upgrade empty", 8),
        ("upgrade {bad}", 1),
        ("restart n1@db2", 8),
    ],
)
def test_a_shared_installation_or_an_unusable_argument_stops_no_node(running, line, code):
    line = line.format(new=running.new, bad=write_wheel(running.folder, "1.1", ""))
    assert {*running.run(line, code)} <= {*PREPARE}


@pytest.mark.parametrize("line", ["restart", "downgrade {old}"])
def test_no_node_stops_if_the_last_one_would_not_start_again(running, line):
    line, failing = line.format(old=running.old), "dynamo config check .*n3"
    assert running.run(line, 8, failing) == [HEALTH]
    assert "n3 would not start again on db2" in running.error


def test_an_interrupted_upgrade_leaves_no_trial(running, monkeypatch):
    before = running.snapshot()
    monkeypatch.setattr(running.ring, "back_up", Mock(side_effect=KeyboardInterrupt))
    running.run(f"upgrade {running.new} n1", code=130)
    assert running.snapshot() == before


def test_no_node_of_another_ring_is_stopped(running):
    running.ring.id = "staging"
    assert running.run("restart n1@db1", 8) == []


@pytest.mark.heavy
def test_a_rerun_starts_a_stopped_host_before_it_needs_a_healthy_ring(running):
    running.run(f"upgrade {running.new}", 1, "systemctl start dynamo@n2")
    assert running.run("restart", code=8) == []
    assert running.run(f"upgrade {running.new}") == SECOND[1:]


@pytest.mark.heavy
def test_a_host_that_was_started_by_hand_comes_first_but_after_the_backup(running):
    running.run("restart", 1, "systemctl start dynamo@n2")
    assert running.run(f"upgrade {running.new}", code=8) == []
    running.start_all()
    assert running.run(f"upgrade {running.new}") == [WAIT, *PREPARE[1:], *SECOND, *FIRST]


def test_an_unfinished_restart_is_continued(running):
    running.unit("n1").unlink()
    (marker := running.host("n1") / "var/lib/dynamo-unfinished").write_text("restart\n")
    assert running.run("restart n1") == FIRST[1:]
    assert not marker.exists()


def test_nodes_can_be_named_with_their_hosts_and_checks_can_be_skipped(running):
    line = f"upgrade {running.new} n1@db1 --skip backup --skip health --skip quorum"
    assert running.run(line, failing="status") == FIRST[1:3]
    assert "only the releases on the named hosts were checked" in running.error


def test_skipping_a_quorum_check_that_would_fail_is_a_risk(running):
    assert FIRST[1] in running.run("restart n1 --skip quorum --json", failing=FIRST[0])
    assert json.loads(running.error)["warning"] == "some keys are unavailable"


def test_a_dry_run_makes_the_checks_and_changes_nothing(running):
    before = running.snapshot()
    assert running.run(f"upgrade {running.new} n1 --dry-run --json") == [HEALTH, FIRST[0]]
    result = json.loads(running.output)
    json_fields.check(result, "HostsRun")
    assert {"step": "install and restart", "host": "db1", "nodes": ["n1"]} in result["steps"]
    assert running.snapshot() == before


def test_dependencies_that_change_are_listed(running):
    pip = running.host("n1") / "opt/dynamo/bin/pip"
    packages = [{"name": "dynamo-ring", "version": "1.0"}, {"name": "PyNaCl", "version": "2.0"}]
    report = json.dumps({"install": [{"metadata": package} for package in packages]})
    text = pip.read_text().replace('{"install": []}', report)
    pip.write_text(text.replace("for word", 'case $* in *" wheel "*) exit ;; esac\nfor word'))
    (running.host("n1") / "opt/dynamo/lib/python3/site-packages/PyNaCl-1.5.dist-info").mkdir(
        parents=True
    )
    running.run(f"upgrade {running.new} n1 --json")
    result = json.loads(running.output)
    json_fields.check(result, "HostsRun")
    change = {"host": "db1", "package": "pynacl", "installed": "1.5", "new": "2.0"}
    assert result["dependencies"] == [change]


def test_a_run_is_refused_while_another_has_any_member_host(running, monkeypatch):
    monkeypatch.setattr(lock, "WAIT_S", 0)
    with closing(Connections([""], lambda login: None)) as hosts:
        with closing(lock.HostLock(hosts.to("db2"), "restart by ada")) as other:
            other.acquire()
            assert running.run("restart n1", 8) == []
            assert "restart by ada" in running.error
            running.run("start prod/n2.toml")
        assert running.run("restart n1") == [HEALTH, *FIRST]


def test_the_lock_of_a_run_that_sends_no_heartbeat_ends(running, monkeypatch):
    with closing(Connections([""], lambda login: None)) as hosts:
        with monkeypatch.context() as patch:
            patch.setattr(lock, "EXPIRY_S", 1)
            patch.setattr(lock, "HEARTBEAT_S", 3600)
            lost = lock.HostLock(hosts.to("db1"), "restart by ada")
        monkeypatch.setattr(lock, "WAIT_S", 60)
        with closing(lost):
            assert running.run("restart n1") == [HEALTH, *FIRST]


def test_options_set_the_wait_and_the_directory_of_the_backup(running):
    assert running.run(f"upgrade {running.new} n1 --wait 7s --backups elsewhere")[-1] == "health 7"
    assert "elsewhere/before-1.0-" in running.output


# --- older releases -------------------------------------------------------------------------------

SKIP_ALL = "--skip health --skip quorum --skip files --skip backup"


def refusal(workstation, line, failing=""):
    """Run a command that must be refused without a change, and return its error."""
    before = workstation.snapshot()
    assert workstation.run(f"{line} --json", 8, failing) == []
    assert workstation.snapshot() == before
    return json.loads(workstation.error)


@pytest.mark.parametrize("arguments", ["", "n1", f"n1@db1 {SKIP_ALL}", "--dry-run"])
@pytest.mark.parametrize("place", ["node", "host", "host of a stopped node"])
def test_no_host_is_upgraded_if_any_node_or_host_has_an_old_release(running, place, arguments):
    if place == "node":
        running.ring.releases["n3"] = "0.9.0"
    else:
        running.install("n3", "0.9.0")
    if place == "host of a stopped node":
        running.unit("n2").unlink()
        running.unit("n3").unlink()
    error = refusal(running, f"upgrade {running.new} {arguments}")
    assert error["code"] == "old_version"
    for text in ("n3", "0.9.0", "commands of 0.10.0", "stop all", "upgrade-notes#older-rings"):
        assert text in running.error
    assert "n1" not in running.error


def test_an_old_installation_is_refused_if_no_node_responds(running):
    running.install("n1", "0.9.0")
    error = refusal(running, f"upgrade {running.new} n1@db1 {SKIP_ALL}", failing="status")
    assert error["code"] == "old_version"


def test_an_old_ring_is_refused_without_logging_in(running):
    running.ring.releases["n3"] = "0.9.0"
    write_program(running.folder / "bin/ssh", "#!/bin/sh\nexit 255\n")
    assert refusal(running, f"upgrade {running.new}")["code"] == "old_version"


def test_an_upgrade_does_not_begin_without_a_member_that_is_down(running):
    running.unit("n3").unlink()
    assert refusal(running, f"upgrade {running.new} n1 {SKIP_ALL}")["code"] == "node_down"
    assert "n3" in running.error


def test_a_failed_step_is_continued_although_another_member_has_gone_down(running):
    running.run(f"upgrade {running.new}", 1, "systemctl start dynamo@n1")
    running.unit("n3").unlink()
    assert running.run(f"upgrade {running.new} n1 --skip health") == FIRST[1:3]


@pytest.mark.parametrize("action", ["upgrade", "downgrade"])
def test_a_wheel_of_an_old_release_is_refused(running, action):
    wheel = write_wheel(running.folder, "0.9.0", "code of 0.9.0")
    assert refusal(running, f"{action} {wheel} {SKIP_ALL}")["code"] == "old_version"


def test_no_host_is_downgraded_if_any_member_has_the_new_storage_format(running):
    running.ring.releases = dict.fromkeys(HOSTS, "1.0")
    running.ring.with_new_format = {"n3"}
    assert refusal(running, f"downgrade {running.old} n1 {SKIP_ALL}")["code"] == "old_version"
    assert "storage format of n3" in running.error
    assert running.run(f"upgrade {running.new} n1 {SKIP_ALL}") == FIRST[:3]


def test_a_host_that_was_upgraded_beside_old_nodes_can_only_be_downgraded(running):
    running.ring.releases = {"n1": "1.0", "n2": "0.9.0", "n3": "0.9.0"}
    for line in (f"{running.new} n1", running.old):
        assert refusal(running, f"downgrade {line} {SKIP_ALL}")["code"] == "old_version"
    assert running.run(f"downgrade {running.old} n1 {SKIP_ALL}") == FIRST[:3]


def test_an_old_ring_can_be_restarted(running):
    running.ring.releases["n1"] = "0.9.0"
    assert running.run("restart n1") == [HEALTH, *FIRST]


# --- all actions ----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "line", ["start", "stop", "restart --skip", "restart --skip all", "-x", "restore saved"]
)
def test_an_invalid_command_line_is_a_usage_error(workstation, line):
    assert workstation.run(line, code=2) == []


@pytest.mark.parametrize("line", ["restart", "start prod/n1.toml"])
def test_a_dead_host_is_named(workstation, line):
    write_program(workstation.folder / "bin/ssh", "#!/bin/sh\necho timed out >&2; exit 255\n")
    assert workstation.run(line, code=1) == []
    assert "db1" in workstation.error


# --- start and add --------------------------------------------------------------------------------


def test_a_node_is_added_only_to_its_own_healthy_ring(workstation):
    assert workstation.run("add prod/n1.toml", 5, HEALTH) == [HEALTH]
    assert workstation.run("add prod/n1.toml --skip health")[:2] == [
        "admit n1",
        "systemctl start dynamo@n1",
    ]
    assert workstation.file("n1", "n1.key").stat().st_mode & 0o777 == 0o600
    workstation.ring.id = "staging"
    assert workstation.run("add prod/n2.toml", code=8) == []


def test_a_host_keeps_its_secret_and_the_files_that_are_replaced(workstation):
    secret = json.loads(Path("prod/cluster.secret").read_text()) | {"secret": "00" * 32}
    workstation.file("n1", "cluster.secret").write_text(json.dumps(secret))
    workstation.file("n1", "n1.key").write_text("newer")
    workstation.run("start prod/n1.toml")
    assert json.loads(workstation.file("n1", "cluster.secret").read_text()) == secret
    assert workstation.file("n1", "n1.key.~1~").read_text() == "newer"


def test_a_host_keeps_its_access_key_if_the_ring_rejects_the_other(running):
    (key := running.file("n1", "n1.key")).unlink()
    write_key(key, "n1", new_pair())
    running.ring.valid_keys = [valid := key.read_bytes()]
    running.run("start prod/n1.toml")
    assert key.read_bytes() == valid


def test_no_file_is_replaced_if_any_host_rejects_the_new_ones(running):
    before = running.snapshot()
    for name in ("n1", "n2"):
        Path(f"prod/{name}.toml").write_text(Path(f"prod/{name}.toml").read_text() + "# edited\n")
    assert running.run("start prod/n1.toml prod/n2.toml", 8, "dynamo config check n2") == []
    assert running.snapshot() == before
    running.run("start prod/n1.toml prod/n3.toml --json")
    assert json.loads(running.output)["needs_restart"] == ["n1"]


def test_a_failed_first_start_removes_only_what_it_has_created(workstation):
    workstation.run("start prod/n2.toml")
    before = workstation.snapshot()
    calls = workstation.run("start prod/n3.toml", 1, "systemctl start")
    assert calls == ["systemctl start dynamo@n3", "systemctl stop dynamo@n3"]
    assert workstation.snapshot() == before


def test_a_node_that_responds_is_not_started_on_another_host(running):
    file = Path("prod/n1.toml")
    file.write_text(file.read_text().replace('"db1:', '"db4:'))
    assert running.run("start prod/n1.toml", code=8) == []
    assert "duplicate" in running.error


@pytest.mark.parametrize("line", ["start prod/n1.toml prod/n2.toml", "restore saved prod"])
def test_nothing_changes_if_any_host_belongs_to_another_ring(workstation, line):
    workstation.file("n2", "cluster.secret").write_text('{"id": "other"}')
    assert {*workstation.run(line, code=8)} <= {"verify"}
    assert os.listdir(workstation.file("n1", "")) == []


def test_a_missing_disk_is_not_replaced_by_a_directory(workstation, tmp_path):
    file = Path("prod/n1.toml")
    file.write_text(file.read_text().replace('dir = "n1"', f'dir = "{tmp_path}/disk/n1"'))
    assert workstation.run("start prod/n1.toml", code=8) == []
    assert not (tmp_path / "disk").exists()


def test_a_path_in_a_file_never_becomes_a_command(workstation):
    file = Path("prod/n1.toml")
    file.write_text(file.read_text().replace('dir = "n1"', 'dir = "n1; true"'))
    assert workstation.run("start prod/n1.toml", code=8) == []
    assert "unsupported characters" in workstation.error


# --- permits --------------------------------------------------------------------------------------

LOCAL_PERMITS = ["prod/n1", "prod/n2", "prod/n3"]


def test_one_node_creates_the_ring_and_no_permit_remains(new):
    new.file("n1", "n1.toml").write_text("# The reset of an earlier ring has left this file.")
    (new.host("n1") / "var/lib/dynamo-rings").write_text("earlier\n")
    new.run("start prod/n2.toml --dry-run")
    assert new.permits() == LOCAL_PERMITS
    new.run("start prod/n2.toml")
    assert (new.permitted(), new.permits()) == (["n2"], [])
    new.run("start prod/n1.toml")
    assert new.permitted() == ["n2"]


@pytest.mark.heavy
def test_a_first_start_needs_no_host_of_a_member_that_it_does_not_name(new):
    ssh = new.folder / "bin/ssh"
    ssh.write_text(ssh.read_text().replace("\n", '\ncase $* in *" db1 "*) exit 255 ;; esac\n', 1))
    new.run("start prod/n2.toml")
    assert new.permitted() == ["n2"]
    assert "db1" in new.output


@pytest.mark.parametrize("sign", ["file", "data", "record", "listener", "named ring"])
def test_an_old_copy_of_the_permits_creates_no_ring_and_is_deleted(new, sign):
    if sign == "file":
        for file in ("n3.toml", "cluster.secret"):
            shutil.copy(f"prod/{file}", new.file("n3", file))
    elif sign == "data":
        new.file("n3", "n3/table").mkdir(parents=True)
    elif sign == "record":
        (new.host("n3") / "var/lib/dynamo-rings").write_text(f"other\n{new.ring.id}\n")
    new.is_listening, new.ring.is_named = sign == "listener", sign == "named ring"
    new.run("start prod/n1.toml")
    assert (new.permitted(), new.permits()) == ([], [])


def test_a_node_that_finds_no_ring_is_reported_with_the_remedies(running):
    running.file("n2", "n2").mkdir()
    running.file("n2", "n2/no-ring").touch()
    running.run("start prod/n1.toml prod/n2.toml --json")
    warning = running.error
    for text in ("db2:/var/lib/dynamo/n2", "hosts restore", "bootstrap -c /var/lib/dynamo/n2.toml"):
        assert text in warning
    assert "n1" not in warning


@pytest.mark.heavy
@pytest.mark.parametrize("then", ["n1", "n2"])
@pytest.mark.parametrize("step", ["copy_files", "start_node", "delete_permit"])
def test_an_interrupted_first_start_is_repeated_and_creates_one_ring(new, monkeypatch, step, then):
    with monkeypatch.context() as patch:
        patch.setattr(changes, step, Mock(side_effect=KeyboardInterrupt))
        new.run("start prod/n1.toml prod/n2.toml", code=130)
    if step == "delete_permit":
        new.file("n1", "n1.permit").unlink()  # as a real node does
    new.run(f"start prod/{then}.toml")
    assert new.permitted() == ["n1" if step == "delete_permit" else then]
    assert new.permits() == []


@pytest.mark.heavy
@pytest.mark.parametrize("has_written", [False, True])
def test_a_failed_first_start_is_repeated(new, has_written):
    if has_written:
        program = new.folder / "bin/systemctl"
        write = f'[ "$1" != start ] || mkdir -p {new.file("n1", "n1/LOCK")}'
        program.write_text(program.read_text().replace("\n", f"\n{write}\n", 1))
    new.run("start prod/n1.toml", 1, "systemctl start")
    assert new.permits() == ["dynamo/n1"] * has_written + LOCAL_PERMITS
    new.run("start prod/n1.toml")
    assert (new.permitted(), new.permits()) == (["n1"], [])


@pytest.mark.heavy
def test_nodes_in_memory_keep_their_permits(new):
    for file in Path("prod").glob("*.toml"):
        file.write_text(file.read_text().replace('"fsync"', '"memory"'))
    new.run("start prod/n1.toml prod/n2.toml")
    assert new.permits() == ["dynamo/n1", "dynamo/n2", *LOCAL_PERMITS]
    assert not new.error


@pytest.mark.parametrize("line", ["restore saved prod", "add prod/n1.toml"])
def test_a_restore_or_an_addition_uses_no_permit_and_leaves_none(new, line):
    shutil.copy("prod/n1.permit", new.file("n1", "n1.permit"))
    new.run(line)
    assert (new.permitted(), new.permits()) == ([], [])


# --- restore --------------------------------------------------------------------------------------


def restore(workstation, *arguments):
    calls = [call.split() for call in workstation.run("restore saved prod", *arguments)]
    return [f"{x[1]} {Path(x[-1]).name}" for x in calls if x[1:2] in (["restore"], ["start"])]


@pytest.mark.heavy
def test_no_node_starts_until_all_are_restored_without_a_warning(workstation):
    assert restore(workstation, 8, "verify") == []
    assert restore(workstation, 1, "dynamo restore .*n2") == ["restore n1.toml", "restore n2.toml"]
    Path("warning").write_text("WARNING: the key is unknown")
    assert restore(workstation, 1) == ["restore n2.toml"]
    assert restore(workstation) == ["start dynamo@n1", "start dynamo@n2"]
    assert not [*workstation.file("n2", "").glob("*.tmp")]


@pytest.mark.heavy
def test_a_restore_is_continued_until_it_has_finished_and_then_refused(workstation):
    restore(workstation, 1, "systemctl start dynamo@n2")
    assert restore(workstation) == ["start dynamo@n1", "start dynamo@n2"]
    assert restore(workstation, 8) == []
    assert "n2 has run on db2 since it was restored" in workstation.error


def test_no_node_is_restored_if_any_has_data(workstation):
    workstation.file("n2", "n2").mkdir()
    workstation.file("n2", "n2/table").touch()
    assert restore(workstation, 8) == []
    assert "n2 has data on db2" in workstation.error
