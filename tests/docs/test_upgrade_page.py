"""The upgrade page is followed from the previous release and back, on real nodes.

The hosts and pip are stand-ins. `tests/system/test_systemd_hosts.py` uses real ones.
"""

from __future__ import annotations

import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

import dynamo
from tests.support import ROOT
from tests.support.pages import THREE_HOSTS, commands, shell_environment, three_hosts
from tests.support.procedures import Terminal, section
from tests.support.releases import RELEASES, code_of
from tests.support.stand_in_hosts import on_loopback
from tests.support.upgrade_runbook import (
    CURRENT,
    EACH_NODE,
    PREVIOUS,
    command_of,
    follow_the_page,
    numbered_steps,
)

pytestmark = pytest.mark.thorough

WHEEL = command_of("Prepare", 5)
UPGRADE = "\n".join([WHEEL, *(command_of(EACH_NODE, step) for step in numbered_steps(EACH_NODE))])
TRIAL = ("dynamo-trial/bin/pip", "dynamo-trial/bin/dynamo")
PROGRAMS = ("dynamo/bin/python", "dynamo/bin/pip", *TRIAL)
RECORDER = """
set -e
record() { echo "$*"; [ "$1" != "$FAILING" ]; }
ssh() { eval "$2"; }
"""
# A stand-in wheel contains the path of a release's code. Each machine runs the one installed last.
PIP = """#!/bin/bash -e
wheel=${{@: -1}}
cp "${{wheel%[[]*}}" "${{HOST:-{folder}}}/installed"
echo "Successfully installed dynamo-ring-$(cut -d- -f2 <<< "$wheel")"
"""
DYNAMO = """#!/bin/sh
PYTHONPATH=$(cat "${{HOST:-{folder}}}/installed" 2> /dev/null || echo '{previous}')
PYTHONPATH=$PYTHONPATH exec '{python}' -P -m dynamo "$@"
"""
NEEDS_A_REAL_HOST = re.compile("dynamo-trial|/etc/systemd|daemon-reload|journalctl")


class Workstation(Terminal):
    """The three-host ring with the previous release, and the values that it should have."""

    def __init__(self, folder: Path) -> None:
        environment = shell_environment(folder / "bin", None)
        previous = code_of(RELEASES[PREVIOUS])
        for release, code in {PREVIOUS: previous, CURRENT: ROOT}.items():
            (folder / f"dynamo_ring-{release}-py3-none-any.whl").write_text(str(code))
        for name, text in {"pip": PIP, "dynamo": DYNAMO}.items():
            program = folder / "bin" / name
            program.write_text(text.format(folder=folder, previous=previous, python=sys.executable))
            program.chmod(0o755)
        super().__init__(folder, ["bash"], environment | {"DYNAMO_CLUSTER_PARTITIONS": "8"})
        self.expected: dict[str, int | None] = {}

    def run(self, command: str, code: int = 0) -> str:
        return super().run(on_loopback(command, self.folder), code)

    def can_run(self, command: str) -> bool:
        return not NEEDS_A_REAL_HOST.search(command)

    def break_installation(self, number: int) -> None:
        broken = self.folder / "broken"
        broken.mkdir()
        (broken / "dynamo.py").write_text("raise ImportError")
        (self.folder / f"hosts/10.0.0.{number}/installed").write_text(str(broken))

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


def calls(folder: Path, failing: str = "") -> list[str]:
    """Run the steps for one node as a script in which one program fails, and return the calls."""
    names = ("scp", "rm", "cp", "systemctl", "dynamo", *PROGRAMS)
    functions = "".join(f'{name}() {{ record {name} "$@"; }}\n' for name in names)
    script = f"FAILING={failing}{RECORDER}{functions}{UPGRADE.replace('/opt/', '')}"
    done = subprocess.run(["bash", "-c", script], cwd=folder, capture_output=True, text=True)
    assert (done.returncode, done.stderr) == (1 if failing else 0, "")
    return done.stdout.splitlines()


@pytest.mark.parametrize("failing", ["scp", *TRIAL])
def test_a_missing_or_unusable_wheel_stops_and_replaces_nothing(
    tmp_path: Path, failing: str
) -> None:
    programs = [call.split()[0] for call in calls(tmp_path, failing)]
    assert programs[-1] == failing
    assert not {"dynamo", "systemctl", "dynamo/bin/pip"} & {*programs}


def test_a_wheel_of_the_installed_version_is_installed_while_the_node_is_stopped(
    tmp_path: Path,
) -> None:
    made = calls(tmp_path)
    stop, start = (made.index(f"systemctl {verb} dynamo@n1") for verb in ("stop", "start"))
    installs = [call for call in made if call.startswith("dynamo/bin/pip")]
    assert "--force-reinstall" in installs[0]
    assert {*installs} <= {*made[stop:start]}


def test_installation_and_upgrade_use_the_same_compiled_wheel() -> None:
    (install,) = commands(section(THREE_HOSTS, "1. Install"))
    (wheel,) = {*re.findall(r"dynamo_ring-\S+\.whl", install.text + UPGRADE)}
    assert wheel.startswith(f"dynamo_ring-{CURRENT}-cp3")
