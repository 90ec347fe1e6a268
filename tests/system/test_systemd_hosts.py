"""The runbooks, followed as root on Debian hosts with real systemd and SSH.

Every command comes from the manual. A command is changed only where the manual tells the reader to
change it: for another host, an earlier release, another wheel, or another path.
"""

from __future__ import annotations

import re
import shlex
from pathlib import Path

import pytest

from tests.support.builds.releases import PREVIOUS
from tests.support.docs import pages, upgrade_runbook
from tests.support.docs.pages import DOCS, THREE_HOSTS
from tests.support.docs.procedures import section
from tests.support.docs.recovery_steps import Reader
from tests.support.docs.upgrade_runbook import CURRENT, FULL_STOP, UNSUPPORTED
from tests.support.hosts.debian_hosts import debian_hosts as debian_hosts
from tests.system.deploy_output import OUTPUT
from tests.system.workstation import (
    MEMBERS,
    WITH_SECOND_DISK,
    WORKSTATION,
    Operator,
    build_wheel,
    download_dependencies,
    text_of,
)
from tests.system.workstation import operator as operator

pytestmark = [pytest.mark.net, pytest.mark.slow, pytest.mark.timeout(3600)]

MACHINES, WITHOUT_KEYS = "Every machine is lost", "Restore without the access keys"
NEW_ADDRESSES = "10.0.0.4:7001,10.0.0.5:7001,10.0.0.6:7001"
SECURITY, CHANGES, BACKUPS, RESTARTS, RECOVERY = (
    DOCS / f"operating/{name}.md"
    for name in (
        *("security", "change-the-ring", "backup-and-repair"),
        *("restart-and-upgrade", "disaster-recovery"),
    )
)


def for_host(number: int, text: str, shown: int = 1) -> str:
    """Adapt commands that the manual shows for one host to another."""
    return re.sub(rf"(\bn|\b10\.0\.0\.){shown}\b", rf"\g<1>{number}", text)


def deploy(operator: Operator, release: str, with_second_disk: int = WITH_SECOND_DISK) -> str:
    operator.install(WORKSTATION, release)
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


def host_states(operator: Operator) -> list[str]:
    show = "systemctl show -p MainPID dynamo@n*; ls /opt /var/lib; /opt/dynamo/bin/pip freeze"
    return [operator.hosts.run(number, show) for number in operator.members]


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


def test_a_ring_is_created_once_and_survives_unmounted_volumes_and_a_restore(operator) -> None:
    operator.members, state = (1, 2, 3), "/var/lib/dynamo"
    start = "env -u DYNAMO_URL dynamo hosts start {0}/n1.toml {0}/n2.toml {0}/n3.toml"

    def on_each_host(script: str) -> str:
        return "".join(operator.hosts.run(x, for_host(x, script)) for x in operator.members)

    def permits(directory: str) -> str:
        search = "find {} -name '*.permit*'"
        return operator.run(search.format(directory)) + on_each_host(search.format(state))

    operator.install(WORKSTATION, CURRENT)
    for number in (1, 2):
        operator.new_host(number, CURRENT)
    operator.type_in(text_of(THREE_HOSTS, "2. Configure"))
    operator.run("for copy in old older oldest; do cp -a prod $copy; done")
    operator.interrupt("dynamo hosts start prod/n1.toml prod/n2.toml", "Copying", delay_s=0.3)
    operator.run("dynamo hosts start prod/n1.toml prod/n2.toml")
    operator.run("DYNAMO_KEY=prod/admin.key dynamo put first 1 --url dynamo://10.0.0.2:7001")
    operator.new_host(3, CURRENT)
    operator.run("dynamo hosts start prod/n3.toml")
    operator.type_in(text_of(THREE_HOSTS, "4. Connect an application"))
    assert permits("prod") == ""
    operator.write()
    operator.run("dynamo backup saved --fetch")

    # The nodes restart without their data, and then also without their files.
    on_each_host(f"systemctl stop dynamo@n1; mount -t tmpfs -o mode=700 none {state}/n1")
    on_each_host(f"chown dynamo: {state}/n1; systemctl start dynamo@n1")
    assert f"{state}/n" in operator.run("dynamo health --wait 10s", code=3)
    operator.run("dynamo get first --timeout 2s", code=3)
    assert "node bootstrap" in on_each_host("journalctl -u dynamo@n1")
    assert "node bootstrap" in operator.run(start.format("old"))
    on_each_host(f"systemctl stop dynamo@n1; umount {state}/n1")
    on_each_host(f"mount -t tmpfs -o mode=700 none {state}; chown dynamo: {state}")
    assert "node bootstrap" in operator.run(start.format("older"))
    operator.run("dynamo get first --timeout 2s", code=3)
    assert permits("old older") == ""
    on_each_host(f"systemctl stop dynamo@n1; umount {state}; systemctl start dynamo@n1")
    operator.verify()

    move_to_new_hosts(operator, {1: 1, 2: 2, 3: 3})
    operator.run("dynamo hosts restore saved oldest")
    assert permits("oldest") == ""
    operator.verify()

    on_each_host(f"systemctl stop dynamo@n1; rm -r {state}/n1")
    warning = " ".join(operator.run(start.format("prod")).split())
    operator.hosts.run(1, re.findall(r"\S+ node bootstrap -c \S+toml", warning)[0])
    operator.run("dynamo health --wait 2m")
    operator.run("dynamo get first", code=4)


def test_a_failed_step_an_upgrade_and_a_downgrade_lose_nothing(operator: Operator) -> None:
    deploy(operator, PREVIOUS)
    operator.members = (1, 2, 3)
    operator.run(f"cp {operator.folder}/wheels/dynamo_ring-*.whl .")
    with operator.writing(operator.install_application(PREVIOUS)):
        upgrade_runbook.follow_the_page(operator)
        operator.run(upgrade_runbook.UPGRADE)

        # A touch changes the storage format, once every node knows that all are upgraded.
        touch = "dynamo touch 7 --ttl 24h --bucket carts"
        operator.run(f"while {upgrade_runbook.DOWNGRADE} --dry-run; do {touch}; done")
        before = host_states(operator)
        refusal = operator.run(upgrade_runbook.DOWNGRADE, code=8)
        assert f"{PREVIOUS} cannot read the storage format" in " ".join(refusal.split())
        assert host_states(operator) == before
    operator.verify()


def test_a_change_of_python_loses_nothing(operator: Operator) -> None:
    """The check stops the move of a RocksDB node before it is stopped."""
    operator.members, wheels = (1, 2, 3), operator.folder / "wheels"
    (wheel,) = wheels.glob(f"dynamo_ring-{CURRENT}-*.whl")
    download_dependencies(wheel, "3.15", pip=("python3.15", "-m", "pip", "--quiet"))
    deploy(operator, CURRENT)
    operator.write()
    heading, disks = "Change the Python version", DOCS / "operating/disks.md"
    version, before, after = upgrade_runbook.inline_commands(RESTARTS, heading)
    build, switch = (text_of(RESTARTS, heading, number=number) for number in (0, 1))
    with operator.writing():
        refusal = operator.hosts.run(1, f"if {build.strip()}; false; then :; fi")
        assert "rocksdict is not installed" in " ".join(refusal.split())
        for number in range(3):
            conversion = text_of(disks, "Change the engine", number=number)
            operator.type_in(for_host(1, conversion, shown=2))
        assert "ok " in operator.hosts.run(1, build)
        operator.run(before)
        operator.hosts.run(1, switch)
        operator.run(after)
        operator.run("dynamo hosts restart n1")
    assert re.search(
        r"n1 +\S+ +3\.15\S* +sqlite\nn2 +\S+ +3\.14\S* +rocksdb", operator.run(version)
    )
    operator.verify()


def test_an_older_ring_is_refused_and_then_upgraded_with_a_full_stop(operator: Operator) -> None:
    """Its hosts also have a Python that is too old for this release."""
    wheels, operator.members = operator.folder / "wheels", (1, 2, 3)
    build_wheel(wheels, UNSUPPORTED, "3.11")
    operator.python_of = dict.fromkeys(operator.members, "python3")
    operator.install(WORKSTATION, UNSUPPORTED)
    for number in operator.members:
        operator.new_host(number, UNSUPPORTED)
    operator.type_in(text_of(THREE_HOSTS, "2. Configure"))
    operator.run("dynamo-hosts.sh start prod/n?.toml")
    operator.type_in(text_of(THREE_HOSTS, "4. Connect an application"))
    operator.write()
    operator.run("dynamo backup saved --fetch")
    operator.run(f"cp {wheels}/dynamo_ring-*.whl .; {upgrade_runbook.PLACE_WHEELS}")

    before = host_states(operator)
    operator.run(upgrade_runbook.INSTALL)
    upgrade_runbook.check_refusals(operator)
    assert host_states(operator) == before

    stop, install, start = (text_of(RESTARTS, FULL_STOP, number=x) for x in range(3))
    operator.type_in(stop)
    stopped = f"{upgrade_runbook.UPGRADE} n1@10.0.0.1 --skip health --skip quorum --skip backup"
    assert f"has installed {UNSUPPORTED}" in " ".join(operator.run(stopped, code=8).split())
    for number in operator.members:
        operator.hosts.run(number, install)
    operator.type_in(start)
    upgrade_runbook.check_release(operator, CURRENT)
    operator.write()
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
