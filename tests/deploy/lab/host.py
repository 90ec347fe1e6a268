"""A host with a real Docker engine and kubelet, on which tests follow `containers.md`."""

from __future__ import annotations

import json
import os
import shlex
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

from tests.support import ROOT
from tests.support.docs.pages import DOCS, commands
from tests.support.docs.procedures import STEP, Step, Terminal

HERE = Path(__file__).parent
PAGE = DOCS / "operating/containers.md"
COMMAND_TIMEOUT_S = 3_600  # building the image takes longest
VOLUMES = 48  # each claim uses one up, because they are not emptied
# Part of a command on the page, and what that command must print.
OUTPUTS = {
    "dynamo health": "HEALTHY: all {nodes} nodes are up",
    "dynamo node bootstrap": "has created the ring",
    "dynamo cluster commit": "DONE",
    "dynamo backup": "3 nodes backed up to this machine, and verified",
    "kubectl logs $JOB": "3 nodes backed up to this machine, and verified",
    "dynamo verify": "The backup is intact",
    "dynamo restore": "/var/lib/dynamo/data holds the",
    "dynamo secret install": "The new secret is installed",
    "dynamo secret use": "The new secret is in use",
    "dynamo secret retire": "The old secret is retired",
    "kubectl rollout status": "successfully rolled out",
    "redis-cli set": "OK",
    "sh dynamo/deploy/": "done",
    "tar -tf secrets.tar": "dynamo/cluster.secret",
}


def block(heading: str, number: int = 0) -> str:
    """Return one of the command blocks that follow a heading of the page."""
    section = PAGE.read_text("utf-8").split(f"## {heading}\n")[1].split("\n##")[0]
    return commands(section)[number].text


class Host:
    """Has a shell on the test host, whose working directory is a clone of the project."""

    def __init__(self, directory: Path, environment: dict[str, str]) -> None:
        self.directory, self.clone = directory, directory / "clone"
        (output := directory / "output").mkdir()
        shell = ["sh", str(HERE / "host.sh"), "run", "bash"]
        self.terminal = Terminal(output, shell, environment, COMMAND_TIMEOUT_S)
        self.run = self.terminal.run
        self.clone.mkdir()
        self.run(f"cd {self.clone}; set -o pipefail")

    def follow(self, heading: str, *numbers: int, nodes: int = 3, **replacements: str) -> None:
        """Run blocks of the page, after which the ring has this many `nodes`.

        Any other keyword replaces the value that the blocks assign to a variable.
        """
        for number in numbers or [0]:
            text = block(heading, number)
            assert not STEP.sub("", text), "some lines are not commands"
            for command, _ in STEP.findall(text):
                output = next((shown for part, shown in OUTPUTS.items() if part in command), "")
                name = command.partition("=")[0]
                given = f"{name}={replacements[name]}" if name in replacements else command
                self.terminal.follow([Step(given, output.format(nodes=nodes))])

    def wait(self, condition: Callable[[], object], timeout_s: float = 600) -> None:
        deadline = time.monotonic() + timeout_s
        while not condition():
            assert time.monotonic() < deadline
            time.sleep(2)

    def check_out(self, revision: str = "") -> None:
        """Put a release or the working tree in the clone."""
        files = "dynamo pyproject.toml setup.cfg README.md"
        working_tree = f"git ls-files -co --exclude-standard {files} | tar -cT -"
        archive = f"git archive {revision} {files}" if revision else working_tree
        shutil.rmtree(self.clone / "dynamo", ignore_errors=True)
        unpack = f"set -o pipefail; {archive} | tar -xC {shlex.quote(str(self.clone))}"
        subprocess.run(["bash", "-c", unpack], cwd=ROOT, check=True)

    def start_docker(self) -> None:
        self.run(f"sh {HERE}/daemons.sh docker")
        python = f"env -u LD_LIBRARY_PATH PYTHONPATH={ROOT} {sys.executable} -P"
        for name, command in {"python": python, "dynamo": f"{python} -m dynamo"}.items():
            launcher = self.directory / "bin" / name
            launcher.write_text(f'#!/bin/sh\nexec {command} "$@"\n')
            launcher.chmod(0o755)

    def start_kubernetes(self) -> None:
        """Start a cluster with local volumes, and make `docker push` load an image into it."""
        self.run(f"sh {HERE}/daemons.sh kubernetes")
        load = f'sh {HERE}/daemons.sh load "$2"'
        self.run(f'docker() {{ if [ "$1" = push ]; then {load}; else command docker "$@"; fi; }}')
        volumes = [self._volume(f"volume-{number}") for number in range(VOLUMES)]
        manifest = self.directory / "volumes.json"
        manifest.write_text(json.dumps({"apiVersion": "v1", "kind": "List", "items": volumes}))
        self.run(f"kubectl apply --filename {manifest}")

    def _volume(self, name: str) -> dict[str, object]:
        (path := self.directory / "volumes" / name).mkdir(parents=True)
        this_host = {"key": "kubernetes.io/hostname", "operator": "In", "values": ["lab"]}
        spec = {
            "capacity": {"storage": "100Gi"},
            "accessModes": ["ReadWriteOnce"],
            "local": {"path": str(path)},
            "nodeAffinity": {
                "required": {"nodeSelectorTerms": [{"matchExpressions": [this_host]}]}
            },
        }
        metadata = {"name": name}
        return {"apiVersion": "v1", "kind": "PersistentVolume", "metadata": metadata, "spec": spec}


@contextmanager
def running(directory: Path, cache: Path) -> Iterator[Host]:
    """Start a host with Docker. `cache` keeps the downloads."""
    programs = ("apt-get", "dpkg-scanpackages", "micromamba", "ip", "unshare", "openssl")
    if os.geteuid() != 0 or not all(map(shutil.which, programs)):
        pytest.skip(f"a container host needs root, and these programs: {', '.join(programs)}")
    subprocess.run(["sh", HERE / "install.sh", cache], check=True)
    environment = os.environ | {"LAB": str(directory), "CACHE": str(cache)}
    script = ["sh", str(HERE / "host.sh")]
    with subprocess.Popen([*script, "up"], env=environment) as process:
        try:
            while not (directory / "ready").exists():
                if process.poll() is not None:
                    pytest.skip("this machine does not allow namespaces or control groups")
                time.sleep(0.1)
            host = Host(directory, environment)
            try:
                host.start_docker()
                yield host
            finally:
                host.terminal.close()
        finally:
            subprocess.run([*script, "down"], env=environment, check=False)
