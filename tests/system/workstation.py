"""An operator's workstation, which manages Debian hosts with systemd over SSH."""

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
from tests.support.builds.releases import PREVIOUS, RELEASES
from tests.support.docs.pages import THREE_HOSTS, blocks
from tests.support.docs.procedures import Terminal, section
from tests.support.docs.upgrade_runbook import CURRENT
from tests.support.hosts.debian_hosts import DebianHosts

WORKSTATION, WITH_SECOND_DISK = 9, 3
MEMBERS = (1, 2, 3, 4)
PIP = (sys.executable, "-m", "pip", "--quiet")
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


def for_wheel(release: str, text: str) -> str:
    """Adapt commands from the manual to the wheel of a release."""
    return re.sub(r"dynamo_ring-\S+\.whl", f"dynamo_ring-{release}-py3-none-any.whl", text)


def download_dependencies(wheel: Path, python_version: str, pip: tuple = PIP) -> None:
    """Put the wheels that a host with this Python needs beside a wheel of dynamo.

    pip evaluates environment markers for the Python that runs it, whatever the version.
    """
    options = [f"--python-version={python_version}", "--only-binary=:all:", "-d", wheel.parent]
    subprocess.run([*pip, "download", *options, f"{wheel}[metrics]"], check=True)


def build_wheel(folder: Path, release: str, python_version: str = "3.14") -> None:
    """Build a release from git, and download its dependencies for the hosts' Python."""
    # The index, because the copy that `.ci/run` tests has no commit.
    current = subprocess.check_output(["git", "-C", ROOT, "write-tree"], text=True).strip()
    tree, source = current if release == CURRENT else RELEASES[release], folder / release
    source.mkdir(parents=True)
    packed = subprocess.check_output(["git", "-C", ROOT, "archive", tree])
    subprocess.run(["tar", "-xC", source], input=packed, check=True)
    subprocess.run([*PIP, "wheel", "--no-deps", "-w", folder, source], check=True)
    (wheel,) = folder.glob(f"dynamo_ring-{release}-*.whl")
    download_dependencies(wheel, python_version)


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
        self.python_of: dict[int, str] = {}  # the hosts that are installed with another Python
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
    def writing(self, python: str = "python") -> Iterator[None]:
        """Run an application meanwhile. None of its calls may fail."""
        self.round += 1
        self.busy, result = f"{self.round}/", self.folder / "written.json"
        program = f"{python} -c {shlex.quote(WRITER)} {self.round} > {result} 2> {result}.log"
        self.run(f"rm -f stop-writer; {program} & writer=$!")
        yield
        self.run(f"touch stop-writer; wait $writer || {{ cat {result}.log; false; }}")
        self.busy, written = "none", json.loads(result.read_text())
        print(f"the writer has changed {len(written)} keys")
        self.expected = {key: value for key, value in (self.expected | written).items() if value}

    def install(self, number: int, release: str) -> None:
        self.hosts.run(number, f"cp {self.folder}/wheels/dynamo_ring-{release}-*.whl .")
        commands = for_wheel(release, text_of(THREE_HOSTS, "1. Install"))
        python = self.python_of.get(number, "python3.14")
        self.hosts.run(number, commands.replace("python3.14", python))

    def install_application(self, release: str) -> str:
        """Install a client that upgrades do not change, and return the path of its Python."""
        wheel = f"{self.folder}/wheels/dynamo_ring-{release}-*.whl"
        self.run(f"python3.14 -m venv /opt/shop && /opt/shop/bin/pip install -q {wheel}")
        assert release in self.run("/opt/shop/bin/dynamo --version")
        return "/opt/shop/bin/python"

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
    for release in (PREVIOUS, CURRENT):
        build_wheel(debian_hosts.shared / "wheels", release)
    terminal = Operator(debian_hosts)
    yield terminal
    terminal.close()
