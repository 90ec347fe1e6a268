"""Debian 12 containers with their own systemd and sshd, on a private network without a gateway.

Besides Debian's `python3`, which is too old for this release, they have conda-forge's
`python3.14` and `python3.15`.

They need root, micromamba, and Debian's packages debootstrap, systemd-container and iproute2.
Building the image takes a few minutes: set DEBIAN_IMAGE to a directory in which to keep it.
"""

from __future__ import annotations

import os
import shutil
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.support.hosts.machines import ip
from tests.support.waiting import until

PACKAGES = "systemd,systemd-sysv,dbus,openssh-server,openssh-client,python3,python3-venv,curl,sudo"
CGROUPS = Path("/sys/fs/cgroup")
PATH = "/usr/local/sbin:/usr/local/bin:/usr/sbin:/usr/bin:/sbin:/bin"
WAIT_S = 180
# Every host accepts every other's root, also as the user ops, who may use sudo. It installs Python
# packages from the shared directory.
SETUP = """
test -e {shared}/id_ed25519 || ssh-keygen -q -t ed25519 -N '' -f {shared}/id_ed25519
mkdir -p /root/.ssh && cp {shared}/id_ed25519 /root/.ssh
cp {shared}/id_ed25519.pub /root/.ssh/authorized_keys
id ops || useradd --create-home ops
install -D -o ops {shared}/id_ed25519.pub /home/ops/.ssh/authorized_keys
echo 'ops ALL=(ALL) NOPASSWD: ALL' > /etc/sudoers.d/ops
printf '%s\\n' 'StrictHostKeyChecking accept-new' 'LogLevel ERROR' > /root/.ssh/config
printf '%s\\n' '[global]' no-index=true find-links={shared}/wheels > /etc/pip.conf
"""


class DebianHosts:
    """Host number N has the address 10.0.0.N. All hosts have the directory `shared`."""

    def __init__(self, folder: Path, image: Path) -> None:
        self.folder, self.image, self.shared = folder, image, folder / "shared"
        self.shared.mkdir()
        self._containers: dict[int, subprocess.Popen[bytes]] = {}
        self._switch = self._name(0)
        ip("netns", "add", self._switch)
        ip("-n", self._switch, "link", "add", "br0", "up", "type", "bridge")

    def close(self) -> None:
        for number in [*self._containers]:
            self.cut_power(number)
        ip("netns", "del", self._switch)

    def boot(self, number: int) -> None:
        """Start a host. It is a new one, unless it ran before and was not destroyed."""
        name, disk = self._name(number), self.folder / f"host{number}"
        for part in ("upper", "work", "root"):
            (disk / part).mkdir(parents=True, exist_ok=True)
        self._connect(number)
        layers = f"lowerdir={self.image},upperdir={disk}/upper,workdir={disk}/work"
        script = [f"mkdir {x} && echo $$ > {x}/cgroup.procs" for x in self._cgroups(number)]
        script.append("mkdir -p /run/systemd/nspawn; mount -t tmpfs tmpfs /run/systemd/nspawn")
        script.append(f"mount -t overlay overlay -o {layers} {disk}/root")
        script.append(
            "exec systemd-nspawn --quiet --boot --register=no --keep-unit --console=passive "
            f"--resolv-conf=off --link-journal=no --machine={name} --directory={disk}/root "
            f"--network-namespace-path=/run/netns/{name} --bind={self.shared}"
        )
        command = ["unshare", "--mount", "sh", "-ec", "\n".join(script)]
        with open(disk / "console.log", "ab") as log:
            self._containers[number] = subprocess.Popen(
                command, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )
        until(lambda: self._has_booted(number), WAIT_S)
        self.run(number, SETUP.format(shared=self.shared))

    def cut_power(self, number: int) -> None:
        """Kill all of a host's processes."""
        if init := self._init(number):
            os.kill(init, signal.SIGKILL)
        self._containers.pop(number).wait(WAIT_S)
        ip("-n", self._switch, "link", "del", f"port{number}")
        ip("netns", "del", self._name(number))
        for cgroup in self._cgroups(number):
            for directory, _, _ in os.walk(cgroup, topdown=False):
                os.rmdir(directory)

    def destroy(self, number: int) -> None:
        self.cut_power(number)
        shutil.rmtree(self.folder / f"host{number}")

    def login(self, number: int) -> list[str]:
        """Return the command line of root's shell on a host."""
        enter = ["nsenter", f"--target={self._init(number)}", "--all", "--root", "--wd"]
        environment = ["HOME=/root", "LANG=C.UTF-8", "COLUMNS=120", f"PATH={PATH}"]
        return [*enter, "env", "--ignore-environment", "--chdir=/root", *environment, "bash"]

    def run(self, number: int, script: str) -> str:
        """Run commands as root, until one fails, and return their output."""
        command = [*self.login(number), "-ec", f"exec 2>&1\n{script}"]
        done = subprocess.run(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True)
        print(f"10.0.0.{number}$ {script}\n{done.stdout}")
        assert done.returncode == 0, f"{script}\n{done.stdout}"
        return done.stdout

    def _name(self, number: int) -> str:
        return f"dy{os.getpid()}-host{number}"

    def _cgroups(self, number: int) -> list[Path]:
        """A host has its own control group in each hierarchy that systemd uses."""
        hybrid = [x for x in (CGROUPS / "systemd", CGROUPS / "unified") if x.is_dir()]
        return [hierarchy / self._name(number) for hierarchy in hybrid or [CGROUPS]]

    def _connect(self, number: int) -> None:
        name, port = self._name(number), f"port{number}"
        ip("netns", "add", name)
        ip("-n", self._switch, "link", "add", port, "type", "veth", "peer", "eth0", "netns", name)
        ip("-n", self._switch, "link", "set", port, "master", "br0", "up")
        ip("-n", name, "addr", "add", f"10.0.0.{number}/24", "dev", "eth0")
        for device in ("lo", "eth0"):
            ip("-n", name, "link", "set", device, "up")

    def _init(self, number: int) -> int | None:
        """Return the id of a host's process 1, once that is systemd."""
        search = ["pgrep", "--exact", "--parent", str(self._containers[number].pid), "systemd"]
        found = subprocess.run(search, capture_output=True).stdout
        return int(found) if found else None

    def _has_booted(self, number: int) -> bool:
        assert self._containers[number].poll() is None, f"host {number} has exited: see console.log"
        if not self._init(number):
            return False
        command = [*self.login(number), "-c", "systemctl is-system-running --wait"]
        return subprocess.run(command, capture_output=True).stdout in (b"running\n", b"degraded\n")


@pytest.fixture
def debian_hosts(tmp_path: Path, tmp_path_factory: pytest.TempPathFactory) -> Iterator[DebianHosts]:
    programs = ("debootstrap", "systemd-nspawn", "ip", "micromamba")
    if os.geteuid() or not all(map(shutil.which, programs)):
        pytest.skip("needs root, debootstrap, systemd-container, iproute2 and micromamba")
    image = Path(os.environ.get("DEBIAN_IMAGE") or tmp_path_factory.getbasetemp() / "debian")
    if not (image / "usr/bin/sudo").exists():
        options = ["--variant=minbase", f"--include={PACKAGES}"]
        subprocess.run(["debootstrap", *options, "bookworm", image], check=True)
    for version in ("3.14", "3.15"):
        if not (link := image / f"usr/local/bin/python{version}").is_symlink():
            # A conda environment contains its own path, which must be the one on a host.
            place = [
                "-p",
                image / f"opt/python{version}",
                "--relocate-prefix",
                f"/opt/python{version}",
            ]
            create = ["micromamba", "create", "-q", "-y", *place, "-c", "conda-forge"]
            subprocess.run([*create, f"python={version}"], check=True)
            link.symlink_to(f"/opt/python{version}/bin/python{version}")
    hosts = DebianHosts(tmp_path, image)
    yield hosts
    hosts.close()
