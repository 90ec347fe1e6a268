"""The walkthrough for three hosts, followed in network namespaces.

The steps that need SSH and systemd are replaced by copying the same files and starting the nodes.
"""

from __future__ import annotations

import re
import subprocess
from pathlib import Path

import pytest

from tests.support.docs.pages import THREE_HOSTS, blocks, script, shell_environment
from tests.support.hosts.machines import NET, Machines
from tests.support.hosts.machines import machines as machines
from tests.system.deploy_output import OUTPUT

pytestmark = [pytest.mark.net, pytest.mark.timeout(300), pytest.mark.heavy]


def test_the_walkthrough_and_its_checklist_succeed(machines: Machines, tmp_path: Path) -> None:
    page = THREE_HOSTS.read_text("utf-8").replace("10.0.0.", f"{NET}.")
    environment = shell_environment(tmp_path / "bin", None)

    def on_workstation(commands: str) -> str:
        shell = ["ip", "netns", "exec", machines.names[0], "bash", "-euc", f"exec 2>&1\n{commands}"]
        done = subprocess.run(shell, cwd=tmp_path, env=environment, capture_output=True, text=True)
        assert done.returncode == 0, done.stdout
        return done.stdout

    configure, _, *later = (block.text for block in script(page))
    printed = on_workstation(configure)
    (settings,) = (block.text for block in blocks(page) if block.language == "toml")
    for number in (1, 2, 3):
        file = tmp_path / "prod" / f"n{number}.toml"
        own = settings.replace(f"{NET}.1", f"{NET}.{number}")
        file.write_text(file.read_text().replace("[node]\n", f"[node]\n{own}"))
        machines.start(number, files="prod")
    printed += on_workstation("".join(later))
    print(printed)
    assert re.search(".*".join(f"^{re.escape(line)}$" for line in OUTPUT), printed, re.S | re.M)
