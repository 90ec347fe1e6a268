"""Rings with several nodes on each host, as real processes on stand-in hosts."""

from __future__ import annotations

import json
import os
import shutil
import signal
from collections.abc import Iterator
from contextlib import closing
from pathlib import Path

import pytest

import dynamo
from tests.support.docs.pages import THREE_HOSTS, shell_environment, three_hosts
from tests.support.docs.procedures import Terminal, section
from tests.support.docs.upgrade_runbook import inline_commands
from tests.support.hosts.stand_in_hosts import STATE, on_loopback

pytestmark = [pytest.mark.net, pytest.mark.slow, pytest.mark.timeout(900)]

HEADING = "Several nodes on each host"
OPTION = "--nodes-per-host 4"
START, *SCATTER = inline_commands(THREE_HOSTS, HEADING)
INIT, _, CONNECT = (block.text.strip() for block in three_hosts())
VALUES = {f"key{number}": number for number in range(600)}


class Workstation(Terminal):
    def run(self, command: str, code: int = 0) -> str:
        return super().run(on_loopback(command, self.folder), code)

    def client(self) -> dynamo.Client:
        url = self.run("echo $DYNAMO_URL").strip()
        return dynamo.connect(url, key=str(self.folder / "prod/admin.key"), timeout=60)

    def lose_host(self, address: str) -> list[str]:
        """Kill all nodes of a host at once, delete their data, and return their names."""
        host = self.folder / "hosts" / address
        units = {unit.stem: int(unit.read_text()) for unit in host.glob("*.unit")}
        for pid in units.values():
            os.kill(pid, signal.SIGKILL)
        for name in units:
            shutil.rmtree(f"{host}{STATE}/{name}")
        return [*units]

    def check_loss_of_host(self, address: str) -> None:
        """Lose a host between two batches of writes, rebuild it, and verify every key each time."""
        later = {f"later{number}": number for number in range(200)}
        with self.client() as kv:
            kv.put_many(VALUES).check()
            names = self.lose_host(address)
            assert kv.get_many(VALUES).found == VALUES
            kv.put_many(later).check()
        for name in names:
            self.run(f"ssh root@{address} systemctl restart dynamo@{name}")
        self.run("dynamo health --wait 3m")
        with self.client() as kv:
            assert kv.get_many(VALUES | later, r="all").found == VALUES | later

    def replication_findings(self) -> list[dict]:
        findings = json.loads(self.run("dynamo doctor --json || true"))["findings"]
        return [finding for finding in findings if finding["check"] == "copies"]


@pytest.fixture
def workstation(tmp_path: Path) -> Iterator[Workstation]:
    environment = shell_environment(tmp_path / "bin", None) | {"DYNAMO_CLUSTER_PARTITIONS": "32"}
    with closing(Workstation(tmp_path, ["bash"], environment)) as terminal:
        yield terminal


def test_a_ring_restarts_one_host_and_loses_another_without_losing_keys(workstation) -> None:
    assert f"Add `{OPTION}`" in section(THREE_HOSTS, HEADING)
    for command in (f"{INIT} {OPTION}", START, CONNECT, *SCATTER):
        workstation.run(command)
    assert workstation.replication_findings() == []
    workstation.run("dynamo hosts restart n5 n6 n7 n8")
    workstation.check_loss_of_host("10.0.0.1")


def test_the_steps_of_doctor_separate_the_replicas_of_an_existing_ring(workstation) -> None:
    *_, restart = inline_commands(THREE_HOSTS, "Separate replicas that share a host")
    workstation.run(f"{INIT} --nodes-per-host 2")
    workstation.run("sed -i /^zone/d prod/*.toml")
    workstation.run(START)
    workstation.run(CONNECT)
    with workstation.client() as kv:
        kv.bucket("earlier").put_many(VALUES).check()
    (finding,) = workstation.replication_findings()
    assert "#separate-replicas-that-share-a-host" in finding["fix"]
    for number in range(1, 7):
        name, zone = f"n{number}", f"10.0.0.{(number + 1) // 2}"
        workstation.run(f"dynamo config init --join prod/n1.toml --members {name} --zone {zone}")
        workstation.run(f"dynamo hosts start prod/{name}.toml")
        workstation.run(restart.replace("n1", name))
    assert "share a host" not in workstation.run("dynamo cluster plan")
    workstation.run("dynamo cluster commit --yes --wait")
    workstation.check_loss_of_host("10.0.0.1")
    assert workstation.replication_findings() == []
    with workstation.client() as kv:
        assert kv.bucket("earlier").get_many(VALUES, r="all").found == VALUES
