"""`dynamo hosts` on real systemd and SSH, as a user with sudo."""

from __future__ import annotations

import json
import re
import shlex
import subprocess
import sys

import pytest

from tests.support.builds.releases import PREVIOUS
from tests.support.docs.pages import THREE_HOSTS
from tests.support.docs.upgrade_runbook import CURRENT
from tests.support.hosts.debian_hosts import debian_hosts as debian_hosts
from tests.system.workstation import WORKSTATION, Operator, text_of
from tests.system.workstation import operator as operator

pytestmark = [pytest.mark.net, pytest.mark.heavy, pytest.mark.timeout(3600)]

START = "dynamo hosts start prod/n1.toml prod/n2.toml prod/n3.toml"
ACCEPTED, REJECTED = "rich==13.9.4", "sortedcontainers==2.3.0"  # by the wheel
# Runs a command on a terminal, and types the password when it is asked for.
TYPIST = """
import os, pty, sys
pid, terminal = pty.fork()
if not pid:
    os.execvp(sys.argv[1], sys.argv[1:])
try:
    while text := os.read(terminal, 1000).decode():
        print(text, end="")
        if "Password for sudo" in text:
            os.write(terminal, b"sesame" + os.linesep.encode())
finally:
    sys.exit(os.waitstatus_to_exitcode(os.waitpid(pid, 0)[1]))
"""
SMALL_OPT = """mkdir /kept; mount --bind /opt/dynamo /kept; mount -t tmpfs -o size=4m tmpfs /opt
mkdir /opt/dynamo; mount --bind /kept /opt/dynamo"""


def new_host(operator: Operator, number: int, release: str) -> None:
    """Prepare a host that has no package index, and on which root cannot log in."""
    operator.new_host(number, release)
    operator.hosts.run(number, "rm /root/.ssh/authorized_keys")
    if number == 2:
        operator.hosts.run(2, f"/opt/dynamo/bin/pip install -q --no-deps {ACCEPTED}")


def continue_after(operator: Operator, command: str, after: str, delay_s: float = 0) -> str:
    """Interrupt a command, and run it again."""
    operator.interrupt(command, after, delay_s)
    return operator.run(command)


def logins(operator: Operator, number: int) -> int:
    return operator.hosts.run(number, "journalctl -u ssh -g Accepted || true").count("publickey")


def deploy(operator: Operator) -> None:
    download = [sys.executable, "-m", "pip", "-q", "download", "--python-version=3.14", "--no-deps"]
    subprocess.run([*download, "-d", operator.folder / "wheels", ACCEPTED, REJECTED], check=True)
    operator.install(WORKSTATION, CURRENT)
    operator.run("echo 'User ops' >> ~/.ssh/config")
    operator.members = (1, 2, 3)
    for number in operator.members:
        new_host(operator, number, PREVIOUS)
    operator.type_in(text_of(THREE_HOSTS, "2. Configure"))
    operator.run("sed -i 's|^data_dir.*|data_dir = \"/data/n3\"|' prod/n3.toml")
    continue_after(operator, START, "Copying the files of n2")
    operator.type_in(text_of(THREE_HOSTS, "4. Connect an application"))
    operator.write()


def upgrade_and_downgrade(operator: Operator) -> None:
    for name, other in (("new", PREVIOUS), ("old", CURRENT)):
        operator.run(f"cp -r {operator.folder}/wheels {name}; rm {name}/dynamo_ring-{other}-*")
    operator.hosts.run(2, f"/opt/dynamo/bin/pip install -q --no-deps {REJECTED}")
    for number in operator.members:
        operator.hosts.run(number, "printf '%s\\n' '[global]' no-index=true > /etc/pip.conf")

    operator.hosts.run(1, SMALL_OPT)
    assert "too little disk space" in operator.run("dynamo hosts upgrade new", code=1)
    assert operator.hosts.run(1, "ls /opt; umount /opt/dynamo /opt /kept") == "dynamo\n"

    printed = continue_after(operator, "dynamo hosts upgrade new", "Restarting n1", 0.7)
    replaced = re.findall(r"(\S+) needs (\S+) \S+, and has (?!none)", printed)
    assert replaced == [("10.0.0.2", "sortedcontainers")]
    assert "10.0.0.3 needs packaging" in printed, "a new dependency is installed"
    assert f"responding nodes run {CURRENT}" in printed
    printed = continue_after(operator, "dynamo hosts downgrade old n3", "Restarting n3", 0.7)
    assert f"n3 runs {PREVIOUS}" in printed
    installed = operator.hosts.run(2, "/opt/dynamo/bin/pip freeze; ls /opt").split()
    assert ACCEPTED in installed
    assert {REJECTED, "dynamo-trial"}.isdisjoint(installed)


def change_a_setting(operator: Operator) -> None:
    operator.run(r"sed -i '/^\[node\]/a requests_per_s = 9000' prod/n2.toml")
    before = logins(operator, 2)
    result = json.loads(operator.run("dynamo hosts start prod/n2.toml --json"))
    assert (result["needs_restart"], logins(operator, 2)) == (["n2"], before + 1)
    continue_after(operator, "dynamo hosts restart n2", "Restarting n2", 0.7)
    operator.hosts.run(2, "grep 9000 /var/lib/dynamo/n2.toml")


def add_a_node(operator: Operator) -> None:
    new_host(operator, 4, CURRENT)
    operator.run("dynamo config init --join prod/n1.toml --hosts 10.0.0.4")
    continue_after(operator, "dynamo hosts add prod/n4.toml", "authorised")
    operator.run("dynamo cluster join n4 && dynamo cluster commit --yes --wait")
    operator.members = (1, 2, 3, 4)


def restore(operator: Operator) -> None:
    operator.run("dynamo backup saved --fetch")
    for number in operator.members:
        lose = "rm -rf /var/lib/dynamo/* /data/*"
        operator.hosts.run(number, f"systemctl disable --now dynamo@n{number}; {lose}")
    command = "dynamo hosts restore saved prod"
    operator.interrupt(command, "the backup of n2")
    assert "n1 was already running" in continue_after(operator, command, "n1 has started")
    assert "has run on 10.0.0.4 since" in operator.run(command, code=8)


def test_every_action_continues_after_an_interruption_and_loses_nothing(operator: Operator) -> None:
    """Root cannot log in, and an application writes while the ring is up."""
    deploy(operator)
    with operator.writing():
        upgrade_and_downgrade(operator)
        change_a_setting(operator)
        add_a_node(operator)
    operator.verify()
    restore(operator)
    operator.verify()
    for number in operator.members:
        assert operator.hosts.run(number, "ls /home/ops; ls -A /run | grep files || true") == ""


def use_previous_release(operator: Operator) -> None:
    """Deploy nodes with SQLite, with the previous release on every machine."""
    operator.install(WORKSTATION, PREVIOUS)
    operator.members = (1, 2, 3)
    for number in operator.members:
        operator.new_host(number, PREVIOUS)
    operator.run("dynamo config init prod --engine sqlite --hosts 10.0.0.1,10.0.0.2,10.0.0.3")
    operator.run(START)
    operator.type_in(text_of(THREE_HOSTS, "4. Connect an application"))
    operator.write()


def upgrade_with_the_previous_commands(operator: Operator) -> None:
    new, old = (f"{operator.folder}/wheels/dynamo_ring-{x}-*.whl" for x in (CURRENT, PREVIOUS))
    with operator.writing():
        operator.run(f"dynamo hosts upgrade {new} n1")
        assert f"n1 runs {CURRENT}" in operator.run("dynamo status")
        assert f"responding nodes run {CURRENT}" in operator.run(f"dynamo hosts upgrade {new}")
        refusal = operator.run(f"dynamo hosts upgrade {old}", code=8)
        assert f"has the newer release {CURRENT}" in refusal
        assert f"responding nodes run {PREVIOUS}" in operator.run(f"dynamo hosts downgrade {old}")
    operator.verify()


def continue_the_previous_commands(operator: Operator) -> None:
    wheels, previous = f"{operator.folder}/wheels", "/opt/previous/bin/dynamo"
    operator.run("python3.14 -m venv /opt/previous")
    operator.run(f"/opt/previous/bin/pip install -q {wheels}/dynamo_ring-{PREVIOUS}-*.whl")
    operator.run(f"pip install -q {wheels}/dynamo_ring-{CURRENT}-*.whl")
    operator.run("dynamo backup saved --fetch")
    for number in operator.members:
        operator.hosts.run(number, f"systemctl stop dynamo@n{number}; rm -r /var/lib/dynamo/*")
    operator.interrupt(f"{previous} hosts restore saved prod", "n1 has started")
    operator.run("dynamo hosts restore saved prod && dynamo health --wait 2m")
    operator.run("dynamo hosts restore saved prod", code=8)
    upgrade = f"hosts upgrade {wheels}/dynamo_ring-{CURRENT}-*.whl n2"
    operator.interrupt(f"{previous} {upgrade}", "Restarting n2", 0.7)
    assert "Restarting n2" in operator.run(f"dynamo {upgrade}")
    assert "already runs this wheel" in operator.run(f"dynamo {upgrade}")


def compete(operator: Operator) -> None:
    """Run a command during another, and after that has been killed. Both use a jump host."""
    operator.run("printf '%s\\n' 'User ops' 'Host 10.0.0.3' 'ProxyJump 10.0.0.1' >> ~/.ssh/config")
    operator.run("dynamo hosts restart > first.out & until grep -q n1 first.out; do sleep 1; done")
    assert "another run" in operator.run("dynamo hosts restart n3", code=8)
    operator.run("kill -9 $!; dynamo hosts restart n1")


def use_a_password(operator: Operator) -> None:
    rule = "echo 'ops ALL=(ALL) ALL' > /etc/sudoers.d/ops; echo ops:sesame | chpasswd"
    operator.hosts.run(2, rule)
    command = "dynamo hosts start prod/n2.toml --user ops"
    assert "password" in operator.run(command, code=1)
    assert "already running" in operator.run(f"python -c {shlex.quote(TYPIST)} {command}")


def use_wrong_hosts(operator: Operator) -> None:
    operator.new_host(4, CURRENT)
    operator.run("cp -a prod other; dynamo config init --join other/n1.toml --hosts 10.0.0.4")
    operator.run(r"""sed -i '/^\[node\]/a metrics = "127.0.0.1:22"' other/n4.toml""")
    assert "n4 did not start" in operator.run("dynamo hosts start other/n4.toml", code=1)
    operator.run("dynamo config init --join other/n1.toml --members n3 --hosts 10.0.0.4")
    assert "duplicate" in operator.run("dynamo hosts start other/n3.toml", code=8)
    left = "ls /var/lib/dynamo; ls /etc/systemd/system/*.wants | grep dynamo || true"
    assert operator.hosts.run(4, left).split() in ([], ["n4"])
    operator.hosts.cut_power(3)
    assert "seems to be down" in operator.run("dynamo hosts restart --user root", code=1)
    operator.hosts.boot(3)


@pytest.mark.slow
def test_the_previous_commands_upgrade_and_downgrade_the_ring(operator: Operator) -> None:
    use_previous_release(operator)
    upgrade_with_the_previous_commands(operator)


@pytest.mark.slow
def test_earlier_runs_other_operators_and_wrong_hosts_cost_nothing(operator: Operator) -> None:
    use_previous_release(operator)
    continue_the_previous_commands(operator)
    compete(operator)
    use_a_password(operator)
    use_wrong_hosts(operator)
    operator.verify()
