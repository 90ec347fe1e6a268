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
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support import ROOT
from tests.support.builds.releases import RELEASES
from tests.support.docs import pages, upgrade_runbook
from tests.support.docs.pages import DOCS, THREE_HOSTS, blocks
from tests.support.docs.procedures import Terminal, section
from tests.support.docs.recovery_steps import Reader
from tests.support.docs.upgrade_runbook import CURRENT, PREVIOUS
from tests.support.hosts.debian_hosts import DebianHosts
from tests.support.hosts.debian_hosts import debian_hosts as debian_hosts
from tests.system.test_three_hosts import OUTPUT

pytestmark = [pytest.mark.net, pytest.mark.slow, pytest.mark.timeout(3600)]

WORKSTATION, WITH_SECOND_DISK = 9, 3
MEMBERS = (1, 2, 3, 4)
MACHINES, WITHOUT_KEYS = "Every machine is lost", "Restore without the access keys"
NEW_ADDRESSES = "10.0.0.4:7001,10.0.0.5:7001,10.0.0.6:7001"
SECURITY, CHANGES, BACKUPS, RESTARTS, RECOVERY = (
    DOCS / f"operating/{name}.md"
    for name in (
        *("security", "change-the-ring", "backup-and-repair"),
        *("restart-and-upgrade", "disaster-recovery"),
    )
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
    """Adapt commands from the manual to the wheel of a release."""
    return re.sub(r"dynamo_ring-\S+\.whl", f"dynamo_ring-{release}-py3-none-any.whl", text)


def build_wheels(folder: Path) -> None:
    """Build both releases from git, and download their dependencies for Debian's Python.

    The wheels are not compiled, because this Python may differ from that of the hosts.
    """
    pip = [sys.executable, "-m", "pip", "--quiet"]
    # The index, because the copy that `.ci/run` tests has no commit.
    current = subprocess.check_output(["git", "-C", ROOT, "write-tree"], text=True).strip()
    for name, tree in (("previous", RELEASES[PREVIOUS]), ("current", current)):
        source = folder / name
        source.mkdir(parents=True)
        packed = subprocess.check_output(["git", "-C", ROOT, "archive", tree])
        subprocess.run(["tar", "-xC", source], input=packed, check=True)
        subprocess.run([*pip, "wheel", "--no-deps", "-w", folder, source], check=True)
    download = [*pip, "download", "--python-version=3.11", "--only-binary=:all:", "-d", folder]
    for wheel in [*folder.glob("dynamo_ring-*.whl")]:
        subprocess.run([*download, f"{wheel}[metrics]"], check=True)


# Overwrites and deletes its keys until a file appears, and fails if a call does.
WRITER = """
import json, os, sys, time, dynamo
values = {}
with dynamo.connect(timeout=30, wait=60) as kv:
    carts = kv.bucket("carts")
    for n in range(1_000_000):
        key = f"{sys.argv[1]}/{n % 300}"
        context = carts.read(key).context
        if n % 7 == 6:
            carts.delete(key, context=context)
        else:
            carts.put(key, str(n), context=context)
        values[key] = None if n % 7 == 6 else str(n)
        if os.path.exists("stop-writer"):
            break
        time.sleep(0.05)
print(json.dumps(values))
"""
# Keeps a node from starting with one release.
BREAK = "[Service]\\nRestart=no\\nExecStartPre=sh -c '! ls -d {site}/dynamo_ring-{release}*'\\n"
SITE = "/opt/dynamo/lib/python3*/site-packages"


class Operator(Terminal):
    """Root's shell on the workstation, and the values that the application has written."""

    def __init__(self, hosts: DebianHosts) -> None:
        hosts.boot(WORKSTATION)
        super().__init__(hosts.shared, hosts.login(WORKSTATION), None)
        self.hosts = hosts
        self.expected = {"7": "tea"}  # from the guide
        self.members: tuple[int, ...] = MEMBERS
        self.hosts_of = {number: number for number in MEMBERS}
        self.round = 0
        self.busy = "none"  # the prefix of the keys that a running application changes
        self.run("export PATH=/opt/dynamo/bin:$PATH SHOP=shop.key")

    def type_in(self, text: str) -> str:
        return self.run(text.rstrip("\n"))

    def break_next_start(self, number: int) -> None:
        unit = f"/etc/systemd/system/dynamo@n{number}.service.d"
        text = shlex.quote(BREAK.format(site=SITE, release=CURRENT))
        self.hosts.run(number, f"mkdir -p {unit}; printf {text} > {unit}/broken.conf")

    def repair_host(self, number: int) -> None:
        self.hosts.run(number, "rm /etc/systemd/system/*/broken.conf; systemctl daemon-reload")

    @contextmanager
    def writing(self) -> Iterator[None]:
        """Run an application meanwhile. None of its calls may fail."""
        self.round += 1
        self.busy, result = f"{self.round}/", self.folder / "written.json"
        program = f"python -c {shlex.quote(WRITER)} {self.round} > {result} 2> {result}.log"
        self.run(f"rm -f stop-writer; {program} & writer=$!")
        yield
        self.run(f"touch stop-writer; wait $writer || {{ cat {result}.log; false; }}")
        self.busy, written = "none", json.loads(result.read_text())
        print(f"the writer has changed {len(written)} keys")
        self.expected = {key: value for key, value in (self.expected | written).items() if value}

    def install(self, number: int, release: str) -> None:
        self.hosts.run(number, f"cp {self.folder}/wheels/dynamo_ring-{release}-*.whl .")
        self.hosts.run(number, for_wheel(release, text_of(THREE_HOSTS, "1. Install")))

    def new_host(self, number: int, release: str) -> None:
        self.hosts.boot(number)
        self.install(number, release)
        fstab = "echo '/disk /data none bind' >> /etc/fstab"
        self.hosts.run(number, f"mkdir /disk /data; {fstab}; systemctl daemon-reload; mount /data")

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
        self.run(f"DYNAMO_KEY=$SHOP {program} > {self.folder}/keys.json")
        stored = json.loads((self.folder / "keys.json").read_text())
        stored = {
            key: siblings for key, siblings in stored.items() if not key.startswith(self.busy)
        }
        assert stored == {key: [value] for key, value in self.expected.items()}
        for number in self.members:
            host = self.hosts_of[number]
            shown = "systemctl show --value -p ActiveState -p UnitFileState -p NRestarts"
            state = self.hosts.run(host, f"{shown} dynamo@n{number}")
            assert sorted(state.split()) == ["0", "active", "enabled"]
            others = "find /var/lib/dynamo /data -mindepth 1 ! -user dynamo -o ! -group dynamo"
            assert self.hosts.run(host, others) == ""


@pytest.fixture
def operator(debian_hosts: DebianHosts) -> Iterator[Operator]:
    build_wheels(debian_hosts.shared / "wheels")
    terminal = Operator(debian_hosts)
    yield terminal
    terminal.close()


def deploy(operator: Operator, release: str, with_second_disk: int = WITH_SECOND_DISK) -> str:
    operator.install(WORKSTATION, CURRENT)  # earlier releases lack `dynamo hosts`
    for number in (1, 2, 3):
        operator.new_host(number, release)
    printed = operator.type_in(text_of(THREE_HOSTS, "2. Configure"))
    for number in (1, 2, 3):
        lines = for_host(number, text_of(THREE_HOSTS, "2. Configure", "toml"))
        operator.run(f"printf %s {shlex.quote(lines)} > lines")
        operator.run(rf"sed -i '/^\[node\]/r lines' prod/n{number}.toml")
    setting = for_host(with_second_disk, 'data_dir = "/data/n1"')
    operator.run(f"sed -i 's|^data_dir.*|{setting}|' prod/n{with_second_disk}.toml")
    operator.type_in(text_of(THREE_HOSTS, "3. Start the nodes under systemd"))
    return printed + operator.type_in(text_of(THREE_HOSTS, "4. Connect an application"))


def upgrade(operator: Operator) -> None:
    operator.run(f"cp {operator.folder}/wheels/dynamo_ring-*.whl .")
    operator.run(upgrade_runbook.PLACE_WHEELS)
    operator.run(upgrade_runbook.INSTALL)
    with operator.writing():
        operator.run(upgrade_runbook.UPGRADE)
    assert PREVIOUS not in operator.run("dynamo version")


def rotate_the_secret(operator: Operator) -> None:
    operator.run("dynamo keys new second --allow admin && cp prod/cluster.secret retired.secret")
    for block in pages.commands(section(SECURITY, "Rotate the ring's secret")):
        operator.type_in(block.text.replace(" shop.key", " shop.key backup.key"))
    operator.run("dynamo secret status prod/cluster.secret && dynamo health --wait 60s")
    operator.run("cmp prod/cluster.secret retired.secret", code=1)
    operator.type_in(text_of(RESTARTS, "Restart a node").replace(" n2", ""))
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
    in_place = {" --hosts 10.0.0.4": ""}
    assert "no disk at /data/" in operator.run("dynamo hosts start prod/n3.toml", code=8)
    operator.hosts.run(number, "mount /data")
    Reader(operator, changes=in_place).follow("A node is lost")


def restore_every_machine(operator: Operator, backup: str) -> None:
    for number in MEMBERS:
        operator.hosts.destroy(number)
    for number in MEMBERS:
        operator.new_host(number, CURRENT)
    changes = {"restore saved": f"restore {backup}", NEW_ADDRESSES: "10.0.0.1:7001,10.0.0.2:7001"}
    Reader(operator, skip=["have new addresses"], changes=changes).follow(MACHINES)


def follow_with_interruption(operator: Operator, page: Path, heading: str, **after: str) -> int:
    """Follow a procedure, and return its number of commands.

    Each keyword is a word of a command, which is first interrupted after it prints this text.
    """
    text = section(page, heading).partition("\n### ")[0]
    typed = [line for block in pages.commands(text) for line in block.text.splitlines()]
    for command in typed:
        for word in after.keys() & command.split():
            operator.interrupt(command, after.pop(word))
            command = "dynamo tasks --wait" if word == "commit" else command
        operator.run(command)
    assert not after
    return len(typed)


def move_to_new_hosts(operator: Operator, hosts_of: dict[int, int]) -> None:
    """Destroy the hosts of some nodes, and prepare these hosts for them."""
    for number in hosts_of:
        operator.hosts.destroy(operator.hosts_of[number])
    for host in hosts_of.values():
        operator.new_host(host, CURRENT)
        operator.run(f"ssh-keygen -R 10.0.0.{host} || true")
    operator.hosts_of |= hosts_of


def test_a_node_is_added_and_the_ring_is_restarted_despite_interruptions(operator) -> None:
    deploy(operator, CURRENT, with_second_disk=1)
    operator.write()
    operator.new_host(4, CURRENT)
    with operator.writing():
        interruptions = {"add": "authorised", "commit": "Committed as task"}
        assert follow_with_interruption(operator, CHANGES, "Add a node", **interruptions) == 5
        operator.interrupt("dynamo hosts restart", after="Restarting n2", delay_s=0.7)
        operator.run("dynamo hosts restart")
    operator.verify()
    assert operator.hosts.run(4, "ls /data") == "n4\n"
    assert "draining before shutdown" in operator.hosts.run(2, "journalctl -u dynamo@n2")


def test_a_node_and_then_all_machines_are_lost_despite_interruptions(operator) -> None:
    deploy(operator, CURRENT)
    operator.members = (1, 2, 3)
    operator.write()
    with operator.writing():
        move_to_new_hosts(operator, {3: 4})
        interruptions = {"start": "Copying"}
        assert follow_with_interruption(operator, RECOVERY, "A node is lost", **interruptions) == 4
    operator.verify()

    operator.run("dynamo backup saved --fetch")
    move_to_new_hosts(operator, {1: 4, 2: 5, 3: 6})
    assert follow_with_interruption(operator, RECOVERY, MACHINES, restore="the backup of n2") == 5
    operator.verify()
    operator.write()

    operator.run("rm -r saved; dynamo backup saved --fetch")
    move_to_new_hosts(operator, {1: 4, 2: 5, 3: 6})
    operator.run("rm -r prod shop.key")
    Reader(operator).follow(WITHOUT_KEYS)
    operator.interrupt("dynamo hosts restore saved new", after="n1 has started")
    Reader(operator, changes={"saved prod": "saved new"}).follow(MACHINES, first=2)
    operator.run("dynamo keys new shop --allow write:carts")
    operator.verify()
    operator.write()


def test_a_failed_step_an_upgrade_and_a_downgrade_lose_nothing(operator: Operator) -> None:
    deploy(operator, PREVIOUS)
    operator.members = (1, 2, 3)
    operator.run(f"cp {operator.folder}/wheels/dynamo_ring-*.whl .")
    with operator.writing():
        upgrade_runbook.follow_the_page(operator)
    operator.verify()


@pytest.mark.parametrize("release", [PREVIOUS, CURRENT])
def test_the_runbooks_work_from_installation_to_recovery(operator: Operator, release: str) -> None:
    printed = deploy(operator, release)
    if release == CURRENT:
        printed += operator.type_in(text_of(THREE_HOSTS, "5. Monitor"))
        printed += operator.type_in(text_of(THREE_HOSTS, "6. Back up"))
        assert [line for line in OUTPUT if line not in printed.splitlines()] == []
    operator.write()

    if release == PREVIOUS:
        upgrade(operator)
        operator.type_in(text_of(THREE_HOSTS, "6. Back up"))

    operator.new_host(4, CURRENT)
    follow_with_interruption(operator, CHANGES, "Add a node")
    operator.verify()

    rotate_the_secret(operator)
    revert_a_secret_file(operator)
    start_a_node_by_hand(operator)
    operator.type_in(text_of(BACKUPS, "Take a backup"))
    for heading in ("Restore one node", "Quarantined keys"):
        for block in pages.script(section(BACKUPS, heading)):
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
