"""Offline validation of the deployment files."""

from __future__ import annotations

import json
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.pods import DEPLOY, compose


@pytest.mark.thorough
def test_the_statefulset_matches_the_kubernetes_schema(tmp_path: Path) -> None:
    tool = shutil.which("kubernetes-validate", path=Path(sys.executable).parent)
    if tool is None:
        pytest.skip("kubernetes-validate is not installed")
    good, bad = DEPLOY / "statefulset.yaml", tmp_path / "bad.yaml"
    bad.write_text(good.read_text().replace("livenessProbe", "livelinessProbe"))
    for file in (good, bad):
        done = subprocess.run([tool, "--strict", file], capture_output=True, check=False)
        assert (done.returncode == 0) == (file == good), done.stdout


@pytest.mark.skipif(not shutil.which("docker-compose"), reason="docker-compose is not installed")
def test_the_compose_file_gives_every_node_the_same_environment() -> None:
    if subprocess.check_output(["docker-compose", "version", "--short"]).startswith(b"1."):
        pytest.skip("the file needs Compose 2 or later")
    argv = ["docker-compose", "-f", DEPLOY / "compose.yaml", "--profile", "five", "config"]
    services = json.loads(subprocess.check_output([*argv, "--format", "json"]))["services"]
    for number in range(5):
        node = services[f"dynamo-{number}"]
        assert node["hostname"] == f"dynamo-{number}"
        assert node["environment"].items() <= compose().environment.items()


def test_the_systemd_unit_keeps_the_disk_failure_marker() -> None:
    assert "RemoveIPC=no" in (DEPLOY / "dynamo@.service").read_text().splitlines()
