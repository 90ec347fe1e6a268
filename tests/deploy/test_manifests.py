"""Offline validation of the deployment files."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from http.server import BaseHTTPRequestHandler, HTTPServer
from pathlib import Path

import pytest
import yaml

from tests.support.hosts.pods import (
    DEPLOY,
    compose,
    health_check,
    image_environment,
    kubernetes_objects,
)

MANIFESTS = ("statefulset.yaml", "backup.yaml", "gateway.yaml")


@pytest.mark.thorough
def test_the_manifests_match_the_kubernetes_schema(tmp_path: Path) -> None:
    tool = shutil.which("kubernetes-validate", path=Path(sys.executable).parent)
    if tool is None:
        pytest.skip("kubernetes-validate is not installed")
    good, bad = tmp_path / "good.yaml", tmp_path / "bad.yaml"
    good.write_text("---\n".join((DEPLOY / name).read_text() for name in MANIFESTS))
    bad.write_text(good.read_text().replace("livenessProbe", "livelinessProbe"))
    for file in (good, bad):
        done = subprocess.run([tool, "--strict", file], capture_output=True, check=False)
        assert (done.returncode == 0) == (file == good), done.stdout


@pytest.fixture
def docker_compose() -> list[str]:
    """The command that runs Compose 2 or later. Checking a file needs no container engine."""
    installed = str(Path(sys.executable).with_name("docker-compose"))
    for command in ([installed], ["docker", "compose"], ["docker-compose"]):
        if shutil.which(command[0]):
            done = subprocess.run(
                [*command, "version", "--short"], capture_output=True, check=False
            )
            if done.returncode == 0 and not done.stdout.startswith(b"1."):
                return command
    pytest.skip("Docker Compose 2 or later is not installed")


@pytest.mark.heavy
def test_the_compose_file_is_valid_and_gives_every_node_the_same_environment(
    docker_compose: list[str], tmp_path: Path
) -> None:
    good, bad = DEPLOY / "compose.yaml", tmp_path / "bad.yaml"
    argv = [*docker_compose, "-f", good, "--profile", "five", "config", "--format", "json"]
    services = json.loads(subprocess.check_output(argv))["services"]
    for number in range(5):
        node = services[f"dynamo-{number}"]
        assert node["hostname"] == f"dynamo-{number}"
        assert node["environment"] | image_environment() == compose().environment
        assert Path(node["build"]["context"], node["build"]["dockerfile"]).is_file()
    bad.write_text(good.read_text().replace("cap_drop", "cap_drops"))
    done = subprocess.run([*docker_compose, "-f", bad, "config"], capture_output=True, check=False)
    assert done.returncode != 0
    assert b"cap_drops" in done.stderr


@pytest.mark.net
@pytest.mark.thorough
@pytest.mark.parametrize("status", [200, 503])
def test_the_health_check_of_the_image_ignores_proxy_settings(status: int) -> None:
    """Docker copies the proxy settings of its client into containers."""

    class Handler(BaseHTTPRequestHandler):
        def do_GET(self) -> None:
            self.send_response(status if self.path == "/healthz" else 404)
            self.end_headers()

    with HTTPServer(("127.0.0.1", 0), Handler) as server:
        server.timeout, address = 30, f"127.0.0.1:{server.server_port}"
        default = image_environment()["DYNAMO_NODE_METRICS"]
        argv = [word.replace(default, address) for word in health_check()]
        assert address in argv[-1]
        # A proxied request would have the whole URL as its path.
        with subprocess.Popen(argv, env={"http_proxy": f"http://{address}"}) as check:
            server.handle_request()
    assert check.returncode == (status != 200)


def test_the_controller_starts_all_pods_together_and_replaces_none() -> None:
    """test_kubernetes.py checks the effect of these settings."""
    *_, budget, statefulset = (each["spec"] for each in kubernetes_objects())
    assert statefulset["podManagementPolicy"] == "Parallel"
    assert statefulset["updateStrategy"]["type"] == "OnDelete"
    assert budget["maxUnavailable"] == 1


def test_the_rollout_script_rejects_an_invalid_timeout() -> None:
    argv = ["/bin/sh", DEPLOY / "rollout.sh"]
    done = subprocess.run(argv, env={"TIMEOUT": "5m", "PATH": "/missing"}, capture_output=True)
    assert (done.returncode, b"TIMEOUT" in done.stderr) == (2, True)


@pytest.mark.parametrize("arguments", [[], ["status", __file__], ["install"], ["use", "missing"]])
def test_the_rotation_script_rejects_invalid_arguments(arguments: list[str]) -> None:
    argv = ["/bin/sh", DEPLOY / "rotate.sh", *arguments]
    assert subprocess.run(argv, env={"PATH": "/missing"}, capture_output=True).returncode == 2


def test_backups_and_gateways_lack_the_label_of_the_nodes() -> None:
    """The Services, the disruption budget and the steps that delete volumes select by it."""
    (label,) = kubernetes_objects()[-1]["spec"]["selector"]["matchLabels"].items()
    for name in MANIFESTS:
        objects = json.dumps([*yaml.safe_load_all((DEPLOY / name).read_text())])
        assert ('"{}": "{}"'.format(*label) in objects) == (name == "statefulset.yaml")


def test_compose_cannot_delete_the_volume_of_fetched_backups() -> None:
    project = yaml.safe_load((DEPLOY / "compose.yaml").read_text())
    (mount,) = [x for x in project["services"]["admin"]["volumes"] if x.endswith(":/backups")]
    assert project["volumes"][mount.partition(":")[0]] == {"external": True}


def test_the_systemd_unit_keeps_the_disk_failure_marker() -> None:
    assert "RemoveIPC=no" in (DEPLOY / "dynamo@.service").read_text().splitlines()
