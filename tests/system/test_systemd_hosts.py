"""The runbooks, followed as root on Debian hosts with real systemd and SSH.

Every command comes from the manual. A command is changed only where the manual tells the reader to
change it: for another host, an earlier release, another wheel, or another path.
"""

from __future__ import annotations

import json
import re
import shlex
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support import ROOT, pages, upgrade_runbook
from tests.support.debian_hosts import DebianHosts
from tests.support.debian_hosts import debian_hosts as debian_hosts
from tests.support.pages import COMMANDS, DOCS, THREE_HOSTS, blocks, check_output
from tests.support.procedures import Terminal, section
from tests.support.recovery_steps import Reader
from tests.support.releases import RELEASES
from tests.support.upgrade_runbook import CURRENT, PREVIOUS

pytestmark = [pytest.mark.net, pytest.mark.slow, pytest.mark.timeout(3600)]

WORKSTATION, WITH_SECOND_DISK = 9, 3
MEMBERS = (1, 2, 3, 4)
SECURITY, CHANGES, BACKUPS, OPERATE = (
    DOCS / f"operating/{name}.md"
    for name in ("security", "change-the-ring", "backup-and-repair", "operate")
)
# The application applies the changes in a file, or else prints all of its keys.
APPLICATION = """
import json, sys, dynamo
with dynamo.connect(timeout=30, wait=60) as kv:
    carts = kv.bucket("carts")
    if sys.argv[1:]:
        for key, value in json.load(open(sys.argv[1])).items():
            context = carts.read(key).context
            if value is None:
                carts.delete(key, context=context)
            else:
                carts.put(key, value, context=context)
    else:
        print(json.dumps({x.key: carts.read(x.key, r="all").siblings for x in carts.scan()}))
"""


def text_of(page: Path, heading: str, language: str = "sh", number: int = 0) -> str:
    return [x.text for x in blocks(section(page, heading)) if x.language == language][number]


def for_host(number: int, text: str, shown: int = 1) -> str:
    """Adapt commands that the manual shows for one host to another."""
    return re.sub(rf"(\bn|\b10\.0\.0\.){shown}\b", rf"\g<1>{number}", text)


def for_wheel(release: str, text: str) -> str:
    """Adapt commands that the manual shows for a compiled wheel to one of `build_wheels`."""
    return re.sub(r"dynamo_ring-\S+\.whl", f"dynamo_ring-{release}-py3-none-any.whl", text)


def build_wheels(folder: Path) -> None:
    """Build both releases from git, and download their dependencies for Debian's Python.

    The wheels are not compiled, because this Python may differ from that of the hosts.
    """
    pip = [sys.executable, "-m", "pip", "--quiet"]
    for revision in (RELEASES[PREVIOUS], "HEAD"):
        source = folder / revision
        source.mkdir(parents=True)
        packed = subprocess.check_output(["git", "-C", ROOT, "archive", revision])
        subprocess.run(["tar", "-xC", source], input=packed, check=True)
        subprocess.run([*pip, "wheel", "--no-deps", "-w", folder, source], check=True)
    download = [*pip, "download", "--python-version=3.11", "--only-binary=:all:", "-d", folder]
    for wheel in [*folder.glob("dynamo_ring-*.whl")]:
        subprocess.run([*download, f"{wheel}[metrics]"], check=True)


class Operator(Terminal):
    """Root's shell on the workstation, and the values that the application has written."""

    def __init__(self, hosts: DebianHosts) -> None:
        hosts.boot(WORKSTATION)
        super().__init__(hosts.shared, hosts.login(WORKSTATION), None)
        self.hosts = hosts
        self.expected = {"7": "tea"}  # from the guide
        self.members: tuple[int, ...] = MEMBERS
        self.broken_hosts: list[int] = []  # since the last `verify`
        self.round = 0
        self.run("export PATH=/opt/dynamo/bin:$PATH")

    def type_in(self, text: str) -> str:
        return self.run(text.rstrip("\n"))

    def can_run(self, command: str) -> bool:
        return True

    def break_installation(self, number: int) -> None:
        self.hosts.run(number, "rm -r /opt/dynamo/lib/python3*/site-packages/msgspec")
        self.broken_hosts.append(number)

    def install(self, number: int, release: str) -> None:
        self.hosts.run(number, f"cp {self.folder}/wheels/dynamo_ring-{release}-*.whl .")
        self.hosts.run(number, for_wheel(release, text_of(THREE_HOSTS, "1. Install")))

    def new_host(self, number: int, release: str) -> None:
        self.hosts.boot(number)
        self.install(number, release)
        if number == WITH_SECOND_DISK:
            fstab = "echo '/disk /data none bind' >> /etc/fstab"
            self.hosts.run(number, f"mkdir /disk /data; {fstab}; systemctl daemon-reload")
            self.hosts.run(number, "mount /data")
            override = shlex.quote(text_of(THREE_HOSTS, "Use another disk", "ini"))
            self.hosts.run(number, f"printf %s {override} > override.conf")
            script = for_host(number, text_of(THREE_HOSTS, "Use another disk"))
            script = f"set -e; export SYSTEMD_EDITOR='cp /root/override.conf'\n{script}"
            self.run(f"ssh -tt root@10.0.0.{number} {shlex.quote(script)}")

    def write(self) -> None:
        """Add 200 keys, and overwrite or delete some of the earlier ones."""
        self.round += 1
        earlier = [key for key in self.expected if key != "7"]
        changes: dict[str, str | None] = {f"{self.round}/{n}": f"value {n}" for n in range(200)}
        changes |= dict.fromkeys(earlier[::7], f"overwritten in round {self.round}")
        changes |= dict.fromkeys(earlier[::11])
        (self.folder / "changes.json").write_text(json.dumps(changes))
        self.run(f"python -c {shlex.quote(APPLICATION)} {self.folder}/changes.json")
        self.expected = {key: value for key, value in (self.expected | changes).items() if value}

    def verify(self) -> None:
        """Check every key on all of its replicas, the units, and the owner of every file."""
        self.run("dynamo health --wait 120s")
        program = f"python -c {shlex.quote(APPLICATION)}"
        self.run(f"DYNAMO_KEY=shop.key {program} > {self.folder}/keys.json")
        stored = json.loads((self.folder / "keys.json").read_text())
        assert stored == {key: [value] for key, value in self.expected.items()}
        while self.broken_hosts:  # systemd has counted its attempts to start these nodes
            number = self.broken_hosts.pop()
            self.hosts.run(number, f"systemctl reset-failed dynamo@n{number}")
        for number in self.members:
            shown = "systemctl show --value -p ActiveState -p UnitFileState -p NRestarts"
            state = self.hosts.run(number, f"{shown} dynamo@n{number}")
            assert sorted(state.split()) == ["0", "active", "enabled"]
            homes = "/var/lib/dynamo" + " /data/*" * (number == WITH_SECOND_DISK)
            assert self.hosts.run(number, f"find {homes} ! -user dynamo -o ! -group dynamo") == ""


@pytest.fixture
def operator(debian_hosts: DebianHosts) -> Iterator[Operator]:
    build_wheels(debian_hosts.shared / "wheels")
    terminal = Operator(debian_hosts)
    yield terminal
    terminal.close()


def deploy(operator: Operator, release: str) -> str:
    operator.install(WORKSTATION, release)
    for number in (1, 2, 3):
        operator.new_host(number, release)
    printed = operator.type_in(text_of(THREE_HOSTS, "2. Configure"))
    for number in (1, 2, 3):
        lines = for_host(number, text_of(THREE_HOSTS, "2. Configure", "toml"))
        operator.run(f"printf %s {shlex.quote(lines)} > lines")
        operator.run(rf"sed -i '/^\[node\]/r lines' prod/n{number}.toml")
    setting = for_host(WITH_SECOND_DISK, 'data_dir = "/data/n1"')
    operator.run(f"sed -i 's|^data_dir.*|{setting}|' prod/n{WITH_SECOND_DISK}.toml")
    operator.type_in(text_of(THREE_HOSTS, "3. Start the nodes under systemd"))
    return printed + operator.type_in(text_of(THREE_HOSTS, "4. Connect an application"))


def upgrade(operator: Operator) -> None:
    operator.run(f"cp {operator.folder}/wheels/dynamo_ring-{CURRENT}-*.whl .")
    four_nodes = {"all 3 ": "all 4 ", "3 nodes backed up": "4 nodes backed up"}
    upgrade_runbook.follow(operator, "Prepare", changes=four_nodes)
    upgrade_runbook.upgrade_nodes(operator, MEMBERS)
    assert PREVIOUS not in operator.run("dynamo version")


def rotate_the_secret(operator: Operator) -> None:
    operator.run("dynamo keys new second --allow admin && cp prod/cluster.secret retired.secret")
    for block in pages.commands(section(SECURITY, "Rotate the ring's secret")):
        operator.type_in(block.text.replace(" shop.key", " shop.key backup.key"))
    operator.run("cmp prod/cluster.secret retired.secret", code=1)
    for number in MEMBERS:
        restart = for_host(number, text_of(OPERATE, "Restart a node"), shown=2)
        assert "HEALTHY" in operator.type_in(restart)
    Reader(operator).follow("The admin key is lost")  # the spare missed the rotation


def revert_a_secret_file(operator: Operator) -> None:
    operator.run("scp retired.secret root@10.0.0.2:/var/lib/dynamo/cluster.secret")
    operator.run("until dynamo doctor | grep cluster.secret; do sleep 1; done")
    Reader(operator, shift=1, checks_output=False).follow("The secret is lost")


def start_a_node_by_hand(operator: Operator) -> None:
    """Root runs the service's node, and kills it. The unit must still start afterwards."""
    start = "/opt/dynamo/bin/dynamo node start -c /var/lib/dynamo/n4.toml"
    operator.hosts.run(4, f"systemctl stop dynamo@n4; {start} &> by-hand.log & echo $! > pid")
    operator.run("dynamo health --wait 120s")
    operator.write()
    assert "dynamo@n4" in operator.hosts.run(4, "cat by-hand.log"), "a warning names the unit"
    operator.hosts.run(4, "kill -9 $(cat pid); tail --pid=$(cat pid) -f /dev/null")
    operator.hosts.run(4, "systemctl start dynamo@n4")


def run_the_nightly_job(operator: Operator) -> str:
    job = "/etc/cron.daily/dynamo-backup"
    operator.run(f"printf %s {shlex.quote(text_of(BACKUPS, 'A nightly job'))} > {job}")
    operator.run(f"chmod +x {job} && (cd / && env -i PATH=/usr/bin:/bin run-parts /etc/cron.daily)")
    return operator.run("echo /backup/*").strip()


def replace_a_disk(operator: Operator) -> None:
    number, unit = WITH_SECOND_DISK, f"dynamo@n{WITH_SECOND_DISK}"
    operator.hosts.run(number, f"systemctl stop {unit}; umount /data; rm -r /disk; mkdir /disk")
    operator.write()
    advice = operator.run("until ! dynamo health; do sleep 1; done; dynamo status || true")
    assert f"systemctl start {unit}" in " ".join(advice.split())
    assert "node start" not in advice
    create, _ = for_host(number, text_of(THREE_HOSTS, "Use another disk")).splitlines()
    operator.hosts.run(number, f"mount /data; {create}")
    Reader(operator, checks_output=False).follow("A disk is lost")


def restore_every_machine(operator: Operator, backup: str) -> None:
    for number in MEMBERS:
        operator.hosts.destroy(number)
    for number in MEMBERS:
        operator.new_host(number, CURRENT)
    before = {"Verify the backup": lambda: operator.run(f"BACKUP={backup}")}
    reader = Reader(operator, others=3, skip=["cp -p $BACKUP"], before=before, checks_output=False)
    reader.follow("Every machine is lost")


def test_a_failed_step_an_upgrade_and_a_downgrade_lose_nothing(operator: Operator) -> None:
    deploy(operator, PREVIOUS)
    operator.members = (1, 2, 3)
    operator.run(f"cp {operator.folder}/wheels/dynamo_ring-{CURRENT}-*.whl .")
    upgrade_runbook.follow_the_page(operator)


@pytest.mark.parametrize("release", [PREVIOUS, CURRENT])
def test_the_runbooks_work_from_installation_to_recovery(operator: Operator, release: str) -> None:
    printed = deploy(operator, release)
    if release == CURRENT:
        printed += operator.type_in(text_of(THREE_HOSTS, "5. Monitor"))
        printed += operator.type_in(text_of(THREE_HOSTS, "6. Back up"))
        check_output(THREE_HOSTS.read_text("utf-8"), COMMANDS, printed)
    operator.write()

    operator.new_host(4, release)
    operator.run("dynamo health --wait 120s")
    for block in pages.commands(section(CHANGES, "Add a node")):
        operator.type_in(block.text)
    operator.verify()

    if release == PREVIOUS:
        upgrade(operator)
        operator.type_in(text_of(THREE_HOSTS, "6. Back up"))
        operator.verify()

    rotate_the_secret(operator)
    revert_a_secret_file(operator)
    start_a_node_by_hand(operator)
    for block in pages.script(section(BACKUPS, "Backup and restore")):
        operator.type_in(block.text)
    operator.hosts.cut_power(1)
    operator.hosts.boot(1)
    operator.verify()

    backup, backed_up = run_the_nightly_job(operator), operator.expected
    replace_a_disk(operator)
    operator.verify()

    restore_every_machine(operator, backup)
    operator.expected = backed_up
    operator.verify()
    operator.write()
    operator.verify()
    operator.run("dynamo doctor")
