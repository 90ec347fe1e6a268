"""The upgrade page is followed from the previous release and back, on real nodes.

The hosts and pip are stand-ins. `tests/system/test_systemd_hosts.py` uses real ones.
"""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

import dynamo
from tests.support import ROOT
from tests.support.pages import THREE_HOSTS, commands, shell_environment, three_hosts
from tests.support.procedures import Terminal, section
from tests.support.releases import RELEASES, code_of
from tests.support.stand_in_hosts import on_loopback
from tests.support.stand_in_pip import install_pip, start_with_release, write_program, write_wheel
from tests.support.upgrade_runbook import CURRENT, PAGE, PREVIOUS, follow_the_page

pytestmark = pytest.mark.thorough

BREAKING_PIP = """#!/bin/sh -e
case $0 in *-trial/*) exit ;; esac
"$0.real" "$@"
case "$*" in *-{release}-*) echo '{broken}' > "$HOST/installed" ;; esac
"""


class Workstation(Terminal):
    """The three-host ring with the previous release, and the values that it should have."""

    def __init__(self, folder: Path) -> None:
        environment = shell_environment(folder / "bin", None)
        previous = code_of(RELEASES[PREVIOUS])
        write_wheel(folder, PREVIOUS, previous)
        write_wheel(folder, CURRENT, ROOT)
        install_pip(folder, [f"10.0.0.{number}" for number in (1, 2, 3)])
        start_with_release(folder, previous)
        super().__init__(folder, ["bash"], environment | {"DYNAMO_CLUSTER_PARTITIONS": "8"})
        self.expected: dict[str, int | None] = {}

    def run(self, command: str, code: int = 0) -> str:
        return super().run(on_loopback(command, self.folder), code)

    def break_next_start(self, number: int) -> None:
        broken, pip = self.folder / "broken", self._pip(number)
        broken.mkdir()
        (broken / "dynamo.py").write_text("raise ImportError")
        pip.rename(f"{pip}.real")
        write_program(pip, BREAKING_PIP.format(release=CURRENT, broken=broken))

    def repair_host(self, number: int) -> None:
        Path(f"{self._pip(number)}.real").rename(self._pip(number))

    def _pip(self, number: int) -> Path:
        return self.folder / f"hosts/10.0.0.{number}/opt/dynamo/bin/pip"

    def write(self) -> None:
        count = len(self.expected)
        changes: dict[str, int | None] = {f"key{count + number}": count for number in range(10)}
        changes |= dict.fromkeys([*self.expected][::3], count)
        changes |= dict.fromkeys([*self.expected][::7])
        with self._client() as kv:
            for key, value in changes.items():
                context = kv.read(key).context
                if value is None:
                    kv.delete(key, context=context)
                else:
                    kv.put(key, value, context=context)
        self.expected |= changes

    def verify(self) -> None:
        with self._client() as kv:
            stored = {key: kv.read(key, r="all").siblings for key in self.expected}
        assert stored == {key: [] if x is None else [x] for key, x in self.expected.items()}

    def _client(self) -> dynamo.Client:
        url, key = self.run("echo $DYNAMO_URL $DYNAMO_KEY").split()
        return dynamo.connect(f"{url}?key={self.folder / key}", timeout=30, wait=120)


@pytest.fixture
def workstation(tmp_path: Path) -> Iterator[Workstation]:
    terminal = Workstation(tmp_path)
    yield terminal
    terminal.close()


@pytest.mark.heavy
@pytest.mark.net
@pytest.mark.timeout(900)
def test_a_failed_step_an_upgrade_and_a_downgrade_lose_nothing(workstation: Workstation) -> None:
    for block in three_hosts():
        workstation.run(block.text.rstrip("\n"))
    follow_the_page(workstation)


def test_installation_and_upgrade_use_the_same_wheel() -> None:
    (install,) = commands(section(THREE_HOSTS, "1. Install"))
    (wheel,) = {
        *re.findall(r"dynamo_ring-\S+\.whl", install.text + section(PAGE, "Rolling upgrade"))
    }
    assert wheel == f"dynamo_ring-{CURRENT}-py3-none-any.whl"
