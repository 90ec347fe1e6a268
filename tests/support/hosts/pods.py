"""Runs the shipped container manifests in Linux namespaces, without a container engine.

Each pod has its own network, host name, /etc, /var/lib and /dev/shm. Names resolve only through
its hosts file, and its network reaches only the other pods.
"""

from __future__ import annotations

import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from itertools import count
from pathlib import Path
from typing import Any, NamedTuple

import pytest
import yaml

from tests.support import ROOT
from tests.support.hosts.mounts import write_secret_volume

DEPLOY = ROOT / "dynamo" / "deploy"
NET = "10.213.8"
OPERATOR = "operator"  # the pod that has the bridge, and runs commands and clients
ENTER = (
    'mount --bind "$0/lib" /var/lib && mount --bind "$0/etc" /etc && hostname "${0##*/}" '
    "&& mount --bind -o ro /etc/dynamo /etc/dynamo && mount -t tmpfs shm /dev/shm "
    '&& cd /var/lib/dynamo && exec "$@"'
)


class Manifest(NamedTuple):
    command: list[str]
    environment: dict[str, str]
    user: int
    secret_owner: int
    secret_mode: int
    services: list[str]  # names that resolve to all nodes


def health_check() -> list[str]:
    """Return the image's health check command, with this interpreter."""
    text = (DEPLOY / "Dockerfile").read_text().replace("\\\n", "")
    (command,) = re.findall(r"^HEALTHCHECK .* CMD (.*)", text, re.M)
    _, *arguments = json.loads(command)
    return [sys.executable, *arguments]


def image_environment() -> dict[str, str]:
    return dict(re.findall(r"^ENV (DYNAMO_\w+)=(.*)", (DEPLOY / "Dockerfile").read_text(), re.M))


def kubernetes_objects() -> list[Any]:
    return list(yaml.safe_load_all((DEPLOY / "statefulset.yaml").read_text()))


def pod_spec() -> Any:
    return kubernetes_objects()[-1]["spec"]["template"]["spec"]


def statefulset() -> Manifest:
    spec = pod_spec()
    (container,) = spec["containers"]
    return Manifest(
        container["command"],
        image_environment() | {x["name"]: x["value"] for x in container["env"]},
        spec["securityContext"]["runAsUser"],
        0,
        spec["volumes"][0]["secret"]["defaultMode"],
        [
            x["metadata"]["name"]
            for x in kubernetes_objects()
            if x["spec"].get("publishNotReadyAddresses")
        ],
    )


def compose() -> Manifest:
    node = yaml.safe_load((DEPLOY / "compose.yaml").read_text())["services"]["dynamo-0"]
    user = int(node["user"].partition(":")[0])
    environment = image_environment() | node["environment"]
    aliases = node["networks"]["default"]["aliases"]
    return Manifest(node["command"], environment, user, user, 0o600, aliases)


def ip(namespace: str, *commands: str) -> None:
    argv = ["ip", "-n", namespace, "-batch", "-"]
    subprocess.run(argv, input="\n".join(commands), text=True, check=True, capture_output=True)


class Pods:
    def __init__(self, directory: Path, manifest: Manifest) -> None:
        self.directory = directory
        self.manifest = manifest
        self.addresses: dict[str, str] = {}
        self.processes: dict[str, subprocess.Popen[str]] = {}
        self._namespaces: dict[str, str] = {}
        self._numbers = count(1)
        self._as_user: list[str] = []

    def open(self) -> None:
        argv = [sys.executable, "-m", "dynamo", "keys", "init", str(self.directory / "secrets")]
        subprocess.run(argv, cwd=ROOT, check=True, capture_output=True)
        try:
            self._create(OPERATOR)
            self._create("dynamo-0")
        except subprocess.CalledProcessError as error:
            pytest.skip(f"network namespaces are unavailable: {error.stderr}")
        if (probe := self.execute(OPERATOR, "true")).returncode:
            pytest.skip(f"mount namespaces are unavailable: {probe.stderr}")
        self._as_user = self._user_prefix()

    def _user_prefix(self) -> list[str]:
        """The command prefix that runs a node with the fewest privileges that work here.

        The checkout or its interpreter may be in a private directory. The manifest's user then
        needs the capability to read all files, or as a last resort, nodes run as root.
        """
        user = self.manifest.user
        plain = ["setpriv", f"--reuid={user}", f"--regid={user}", "--clear-groups"]
        reading = [*plain, "--inh-caps=+dac_read_search", "--ambient-caps=+dac_read_search"]
        # setpriv can start a program that the user cannot, so `env` starts the interpreter.
        check = "env", sys.executable, "-c", "import dynamo.server.main"
        works = (x for x in (plain, reading) if not self.execute(OPERATOR, *x, *check).returncode)
        return next(works, [])

    def close(self) -> None:
        for process in self.processes.values():
            process.kill()
            process.wait()
        for namespace in self._namespaces.values():
            subprocess.run(["ip", "netns", "del", namespace], check=False, capture_output=True)

    def _create(self, pod: str) -> None:
        own = self._namespaces[pod] = f"dy{os.getpid()}-{pod}"
        subprocess.run(["ip", "netns", "add", own], check=True, capture_output=True)
        if pod == OPERATOR:
            bridge = "link add name eth0 address 02:00:00:00:00:01 type bridge"
            ip(own, bridge, f"addr add {NET}.250/24 dev eth0")
        else:
            pair = f"link add name {pod} type veth peer name eth0 netns {own}"
            ip(self._namespaces[OPERATOR], pair, f"link set {pod} master eth0 up")
        ip(own, "link set lo up", "link set eth0 up")
        etc, manifest = self.directory / pod / "etc", self.manifest
        secrets = self.directory / "secrets"
        if manifest.secret_owner == 0:
            write_secret_volume(secrets, etc / "dynamo", manifest.secret_mode, manifest.user)
        else:
            shutil.copytree(secrets, etc / "dynamo").chmod(0o755)
            for file in (etc / "dynamo").iterdir():
                os.chown(file, manifest.secret_owner, manifest.user)
                file.chmod(manifest.secret_mode)
        (etc / "nsswitch.conf").write_text("hosts: files\n")
        (etc / "host.conf").write_text("multi on\n")
        for cache in Path("/etc").glob("ld.so.cache"):
            shutil.copy(cache, etc)
        self.data(pod).parent.mkdir(parents=True)
        os.chown(self.data(pod).parent, manifest.user, manifest.user)

    def data(self, pod: str) -> Path:
        return self.directory / pod / "lib" / "dynamo" / "data"

    def log(self, pod: str) -> str:
        return (self.directory / f"{pod}.log").read_text()

    # --- addresses and names ----------------------------------------------------------------------

    def renumber(self, pod: str, address: str = "") -> None:
        """Give a pod an address, by default one that has not been used."""
        if pod not in self._namespaces:
            self._create(pod)
        address = self.addresses[pod] = address or f"{NET}.{next(self._numbers)}"
        ip(self._namespaces[pod], "addr flush dev eth0", f"addr add {address}/24 dev eth0")
        ip(self._namespaces[OPERATOR], "neigh flush dev eth0")

    def publish(self) -> None:
        """Update every hosts file."""
        services = " ".join(self.manifest.services)
        text = "".join(f"{address} {pod} {services}\n" for pod, address in self.addresses.items())
        for pod in self._namespaces:
            draft = self.directory / pod / "etc" / "hosts.new"
            draft.write_text(text)
            draft.replace(draft.with_name("hosts"))

    # --- processes --------------------------------------------------------------------------------

    def _options(self, pod: str, argv: tuple[str, ...], more: dict[str, str]) -> dict[str, Any]:
        if argv[0] == "dynamo":
            argv = (*self._as_user, sys.executable, "-m", *argv)
        enter = ["ip", "netns", "exec", self._namespaces[pod], "unshare", "--mount", "--uts"]
        base = {"PATH": os.environ["PATH"], "PYTHONPATH": str(ROOT), "COLUMNS": "200"}
        return {
            "args": [*enter, "sh", "-c", ENTER, str(self.directory / pod), *argv],
            "env": base | self.manifest.environment | more,
            "text": True,
        }

    def spawn(self, pod: str, *argv: str, **environment: str) -> None:
        """Start a pod's process, by default the manifest's command."""
        options = self._options(pod, argv or tuple(self.manifest.command), environment)
        with open(self.directory / f"{pod}.log", "a") as log:
            self.processes[pod] = subprocess.Popen(**options, stdout=log, stderr=log)

    def start(self, *pods: str) -> None:
        """Start nodes at new addresses."""
        for pod in pods:
            self.renumber(pod)
            self.spawn(pod)
        self.publish()

    def stop(self, *pods: str, crash: bool = False) -> None:
        for pod in pods:
            (self.processes[pod].kill if crash else self.processes[pod].terminate)()
        for pod in pods:
            assert self.processes[pod].wait(120) == 0 or crash, self.log(pod)[-3_000:]
            del self.processes[pod]
            if self.addresses.pop(pod, None):
                ip(self._namespaces[pod], "addr flush dev eth0")
        self.publish()

    def execute(self, pod: str, *argv: str) -> subprocess.CompletedProcess[str]:
        options = self._options(pod, argv, {})
        return subprocess.run(**options, capture_output=True, timeout=240, check=False)

    def script(self, pod: str) -> str:
        """Return a shell script that passes its arguments to `dynamo` in a pod."""
        options = self._options(pod, ("dynamo",), {})
        variables = [f"{name}={value}" for name, value in options["env"].items()]
        return f'exec env {shlex.join([*variables, *options["args"]])} "$@"\n'

    def dynamo(self, line: str, code: int = 0, pod: str = OPERATOR) -> str:
        done = self.execute(pod, "dynamo", *line.split())
        assert done.returncode == code, f"{line}\n{done.stdout}{done.stderr}"
        return done.stdout if not code else done.stdout + done.stderr

    def healthy(self) -> dict[str, str]:
        """Wait for a healthy ring, and return the advertised host of each member."""
        nodes = json.loads(self.dynamo("health --wait 120s --json"))["nodes"]
        return {node["name"]: node["address"].partition(":")[0] for node in nodes}

    def wait(self, condition: Callable[[], object]) -> None:
        deadline = time.monotonic() + 120
        while not condition():
            for pod, process in self.processes.items():
                assert process.poll() is None, self.log(pod)[-3_000:]
            assert time.monotonic() < deadline, {x: self.log(x)[-1_000:] for x in self.processes}
            time.sleep(0.4)  # some conditions start an interpreter


@contextmanager
def running(directory: Path, manifest: Manifest) -> Iterator[Pods]:
    if os.geteuid() != 0 or not all(map(shutil.which, ("ip", "unshare", "mount", "hostname"))):
        pytest.skip("network namespaces need root, iproute2 and util-linux")
    pods = Pods(directory, manifest)
    try:
        pods.open()
        yield pods
    finally:
        pods.close()
