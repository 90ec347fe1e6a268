"""A real Kubernetes control plane on loopback, and a substitute for the kubelet.

Needs etcd, kubernetes-server and kubernetes-client from conda-forge on PATH, and openssl.
"""

from __future__ import annotations

import json
import os
import secrets
import shlex
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import Any

import pytest

from dynamo.embedded.processes import free_ports
from tests.support.hosts.pods import OPERATOR, Pods

PROGRAMS = ("etcd", "kube-apiserver", "kube-controller-manager", "kubectl", "openssl")
BROKEN_IMAGE = "dynamo:broken"  # its containers exit at once

# Prints the URLs among its arguments that respond with 200.
PROBE = """
import contextlib, sys, urllib.request
for url in sys.argv[1:]:
    with contextlib.suppress(OSError):
        urllib.request.urlopen(url, timeout=3)
        print(url)
"""
# `kubectl exec POD --container dynamo -- dynamo ...` needs a kubelet, so it is run directly.
KUBECTL = """#!/bin/sh
[ "$1" = exec ] || exec {kubectl} "$@"
pod=$2
shift 6
exec sh {directory}/"$pod.exec" "$@"
"""


class ControlPlane:
    def __init__(self, directory: Path) -> None:
        self.environment = {
            "PATH": os.environ["PATH"],
            "HOME": str(directory),
            "KUBECONFIG": str(directory / "config"),
        }

    def run(self, line: str, text: str | None = None) -> subprocess.CompletedProcess[str]:
        argv = ["kubectl", *shlex.split(line)]
        return subprocess.run(
            argv, input=text, env=self.environment, capture_output=True, text=True, timeout=60
        )

    def kubectl(self, line: str, text: str | None = None) -> str:
        done = self.run(line, text)
        assert done.returncode == 0, f"{line}\n{done.stderr}"
        return done.stdout

    def pods(self) -> dict[str, Any]:
        items = json.loads(self.kubectl("get pods --output json"))["items"]
        return {pod["metadata"]["name"]: pod for pod in items}


def _write_credentials(directory: Path, port: int) -> None:
    token = secrets.token_hex()
    subprocess.run(
        ["openssl", "genrsa", "-out", directory / "key"], check=True, capture_output=True
    )
    (directory / "tokens").write_text(f"{token},test,test,system:masters\n")
    server = {"server": f"https://127.0.0.1:{port}", "certificate-authority": "apiserver.crt"}
    config = {
        "apiVersion": "v1",
        "kind": "Config",
        "current-context": "test",
        "users": [{"name": "test", "user": {"token": token}}],
        "clusters": [{"name": "test", "cluster": server}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
    }
    (directory / "config").write_text(json.dumps(config))


@contextmanager
def control_plane(directory: Path) -> Iterator[ControlPlane]:
    """Run etcd, the API server, and the StatefulSet and disruption controllers."""
    if not all(map(shutil.which, PROGRAMS)):
        pytest.skip(f"needs {', '.join(PROGRAMS)}")
    port, *others = free_ports(3)
    etcd, peer = (f"http://127.0.0.1:{number}" for number in others)
    _write_credentials(directory, port)
    plane = ControlPlane(directory)
    with ExitStack() as stack:

        def start(line: str) -> None:
            argv = line.split()
            log = stack.enter_context(open(directory / f"{argv[0]}.log", "w"))
            process = subprocess.Popen(
                argv, cwd=directory, env=plane.environment, stdout=log, stderr=log
            )
            stack.enter_context(process)
            stack.callback(process.kill)

        start(
            f"etcd --listen-client-urls={etcd} --advertise-client-urls={etcd} "
            f"--listen-peer-urls={peer} --initial-advertise-peer-urls={peer} "
            f"--initial-cluster=default={peer}"
        )
        start(
            f"kube-apiserver --etcd-servers={etcd} --bind-address=127.0.0.1 --secure-port={port} "
            "--advertise-address=127.0.0.1 --endpoint-reconciler-type=none --cert-dir=. "
            "--token-auth-file=tokens --anonymous-auth=false --authorization-mode=RBAC "
            "--service-account-key-file=key --service-account-signing-key-file=key "
            "--service-account-issuer=test --disable-admission-plugins=ServiceAccount"
        )
        deadline = time.monotonic() + 120
        while plane.run("get --raw /readyz").returncode:
            assert time.monotonic() < deadline, (directory / "kube-apiserver.log").read_text()
            time.sleep(0.5)
        start(
            "kube-controller-manager --kubeconfig=config --controllers=statefulset,disruption "
            "--secure-port=0 --leader-elect=false"
        )
        yield plane


class Kubelet:
    """Runs a real node for each pod, and reports the result of its readiness probe."""

    def __init__(self, plane: ControlPlane, nodes: Pods) -> None:
        self.plane = plane
        self.nodes = nodes
        self.failing: set[str] = set()  # pods that cannot run, whatever their image
        self.ready: set[str] = set()
        self.fewest_ready = 0  # since a test last set it
        self.terminated: list[str] = []
        wrapper = nodes.directory / "kubectl"
        paths = {"kubectl": shutil.which("kubectl"), "directory": nodes.directory}
        wrapper.write_text(KUBECTL.format(**{k: shlex.quote(str(v)) for k, v in paths.items()}))
        wrapper.chmod(0o755)
        self.environment = plane.environment | {"PATH": f"{nodes.directory}:{os.environ['PATH']}"}

    def wait(self, condition: Callable[[], object]) -> None:
        """Run the pods until the condition holds."""
        self.nodes.wait(lambda: self._sync() or condition())

    def _sync(self) -> None:
        pods = self.plane.pods()
        for name, pod in list(pods.items()):
            if "deletionTimestamp" in pod["metadata"]:
                self._terminate(name)
                del pods[name]
            elif "nodeName" not in pod["spec"]:
                self._bind(pod["metadata"])
            elif name in self.failing or pod["spec"]["containers"][0]["image"] == BROKEN_IMAGE:
                if name in self.nodes.processes:
                    self.nodes.stop(name, crash=True)
            elif name not in self.nodes.processes:
                self.nodes.start(name)
                (self.nodes.directory / f"{name}.exec").write_text(self.nodes.script(name))
        self.ready = self._probe(pods)
        self.fewest_ready = min(self.fewest_ready, len(self.ready))
        for name, pod in pods.items():
            condition = {"type": "Ready", "status": str(name in self.ready)}
            reported = pod["status"].get("conditions", [])
            if not any(condition.items() <= each.items() for each in reported):
                patch = json.dumps({"status": {"phase": "Running", "conditions": [condition]}})
                self.plane.kubectl(f"patch pod {name} --subresource status --patch '{patch}'")

    def _bind(self, metadata: dict[str, Any]) -> None:
        """Assign a pod to a host. Otherwise, it would be deleted without a grace period."""
        name = metadata["name"]
        binding = {"apiVersion": "v1", "kind": "Binding", "metadata": {"name": name}}
        url = f"/api/v1/namespaces/{metadata['namespace']}/pods/{name}/binding"
        text = json.dumps(binding | {"target": {"name": "host"}})
        self.plane.kubectl(f"create --raw {url} --filename -", text)

    def _terminate(self, name: str) -> None:
        if name in self.nodes.processes:
            self.nodes.stop(name)
        self.terminated.append(name)
        self.plane.kubectl(f"delete pod {name} --force --wait=false")

    def _probe(self, pods: dict[str, Any]) -> set[str]:
        urls = {}
        for name in self.nodes.addresses:
            (container,) = pods[name]["spec"]["containers"]
            get = container["readinessProbe"]["httpGet"]
            (port,) = (x["containerPort"] for x in container["ports"] if x["name"] == get["port"])
            urls[f"http://{self.nodes.addresses[name]}:{port}{get['path']}"] = name
        done = self.nodes.execute(OPERATOR, sys.executable, "-S", "-c", PROBE, *urls)
        return {urls[url] for url in done.stdout.split()}
