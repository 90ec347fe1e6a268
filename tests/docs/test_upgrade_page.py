"""The order of the rolling upgrade's commands, with programs that only record their calls.

`tests/system/test_systemd_hosts.py` runs the same commands on real hosts.
"""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

import pytest

import dynamo
from tests.support.pages import DOCS, THREE_HOSTS, commands
from tests.support.procedures import section

UPGRADE = commands(section(DOCS / "operating/upgrade.md", "Rolling upgrade"))[0].text
TRIAL = ("dynamo-trial/bin/pip", "dynamo-trial/bin/dynamo")
PROGRAMS = ("dynamo/bin/python", "dynamo/bin/pip", *TRIAL)
RECORDER = """
record() { echo "$*"; [ "$1" != "$FAILING" ]; }
ssh() { eval "$2"; }
"""


def calls(folder: Path, failing: str = "") -> list[str]:
    """Run the commands with one program that fails, and return the calls."""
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
    assert wheel.startswith(f"dynamo_ring-{dynamo.__version__}-cp3")
