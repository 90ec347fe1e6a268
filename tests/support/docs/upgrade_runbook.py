"""Follow the steps of `operating/restart-and-upgrade.md`, with a failure and an interruption."""

from __future__ import annotations

import json
import re
from pathlib import Path
from typing import Protocol

import dynamo
from tests.support.builds.releases import PREVIOUS
from tests.support.docs.pages import DOCS, commands
from tests.support.docs.procedures import section

PAGE = DOCS / "operating/restart-and-upgrade.md"
CURRENT = dynamo.__version__
UNSUPPORTED = "0.9.0"  # the latest release that needs a full stop
FULL_STOP = "Upgrade with a full stop"
# Puts the wheels of the working directory where the page tells the reader to put them.
PLACE_WHEELS = (
    f"mkdir -p new-wheel old-wheel; cp dynamo_ring-{CURRENT}-*.whl new-wheel; "
    f"cp dynamo_ring-{PREVIOUS}-*.whl old-wheel"
)


def shown_commands(heading: str) -> list[str]:
    """Return the commands of a section."""
    return [line for block in commands(section(PAGE, heading)) for line in block.text.splitlines()]


def inline_commands(page: Path, heading: str) -> list[str]:
    """Return the commands in the sentences and tables of a section, without its subsections."""
    text = section(page, heading).partition("\n### ")[0]
    return re.findall(r"`(dynamo [^`\n]+)`", text)


INSTALL, UPGRADE, DOCTOR = shown_commands("Rolling upgrade")
(DOWNGRADE,) = shown_commands("Downgrading")


class Operator(Protocol):
    """A shell on the workstation of a ring that runs the previous release."""

    def run(self, command: str, code: int = 0) -> str: ...

    def interrupt(self, command: str, after: str, delay_s: float = 0) -> None:
        """Run a command, and press Ctrl-C once it has printed this text."""

    def break_next_start(self, number: int) -> None:
        """Make this host's node fail to start with the current release, until it is repaired."""

    def repair_host(self, number: int) -> None: ...

    def write(self) -> None:
        """Add, overwrite and delete some keys."""

    def verify(self) -> None:
        """Check every key on all of its replicas."""


def check_release(operator: Operator, release: str) -> None:
    assert f"responding nodes run {release}" in operator.run("dynamo version")
    operator.verify()


def follow_the_page(operator: Operator) -> None:
    """Fail at the first host and roll it back. Then upgrade the ring, and downgrade it."""
    operator.write()
    operator.run(PLACE_WHEELS)
    operator.run(INSTALL)
    operator.break_next_start(1)
    failure = operator.run(UPGRADE, code=1)
    assert "The backup is intact" in failure
    assert "n1 did not start" in failure
    assert "Restarting n2" not in failure
    operator.write()
    operator.run("dynamo hosts restart", code=8)
    assert "Restarting n1" in operator.run(f"{DOWNGRADE} n1")
    operator.repair_host(1)
    check_release(operator, PREVIOUS)

    operator.interrupt(UPGRADE, after="Restarting n2", delay_s=0.7)
    operator.write()
    continued = operator.run(UPGRADE)
    assert "Restarting n1" not in continued
    before_n3 = continued[: continued.index("Restarting n3")]
    # On a fast machine, n2 has finished its restart before the interruption.
    assert "Restarting n2" in before_n3 or before_n3.count("already runs this wheel") == 2
    operator.run(DOCTOR)
    check_release(operator, CURRENT)

    operator.run(DOWNGRADE.replace("downgrade", "upgrade"), code=8)
    operator.write()
    assert operator.run(DOWNGRADE).count("Restarting n") == 3
    check_release(operator, PREVIOUS)


def check_refusals(operator: Operator) -> None:
    """Try to upgrade a ring with an unsupported release."""
    for arguments in ("", "n2 --skip health --skip quorum --skip files --skip backup"):
        error = json.loads(operator.run(f"{UPGRADE} {arguments} --json", code=8))
        assert error["code"] == "old_version"
        assert re.findall(rf"(n\d) runs {UNSUPPORTED}", error["message"]) == ["n1", "n2", "n3"]
    operator.run("test ! -e backups")
