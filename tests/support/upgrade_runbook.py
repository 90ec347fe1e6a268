"""Follow the numbered steps of `operating/upgrade.md`, and compare the output that they show."""

from __future__ import annotations

import re
from collections.abc import Container
from typing import Protocol

import dynamo
from tests.support.pages import COMMANDS, DOCS, check_output, commands

PAGE = DOCS / "operating/upgrade.md"
CURRENT, PREVIOUS = dynamo.__version__, "0.7.0"
EACH_NODE, ROLL_BACK = "Upgrade each node", "Roll back a node that does not start"
DOWNGRADE = "Downgrade the nodes"
CHECK, START = 4, 11  # steps of EACH_NODE


class Operator(Protocol):
    """A shell on the workstation of a ring that runs the previous release."""

    def run(self, command: str, code: int = 0) -> str: ...

    def can_run(self, command: str) -> bool: ...

    def break_installation(self, number: int) -> None:
        """Make the next start of this host's node fail."""

    def write(self) -> None:
        """Add, overwrite and delete some keys."""

    def verify(self) -> None:
        """Check every key on all of its replicas."""


def numbered_steps(heading: str) -> dict[int, str]:
    """Return the text of each step between a heading and the next one."""
    text = re.split(r"\n#+ ", PAGE.read_text("utf-8").split(f"# {heading}\n")[1])[0]
    parts = re.split(r"(?m)^(\d+)\. ", text)[1:]
    return dict(zip(map(int, parts[::2]), parts[1::2], strict=True))


def command_of(heading: str, step: int) -> str:
    (block,) = commands(numbered_steps(heading)[step])
    return block.text.rstrip("\n")


def follow(
    operator: Operator,
    heading: str,
    steps: Container[int] | None = None,
    changes: dict[str, str] | None = None,
) -> None:
    """Run the steps with uncompiled wheels. `changes` replaces text in commands and output."""
    for number, text in numbered_steps(heading).items():
        for shown, actual in {
            "cp311-cp311-linux_x86_64": "py3-none-any",
            **(changes or {}),
        }.items():
            text = text.replace(shown, actual)
        for block in commands(text) if steps is None or number in steps else ():
            if operator.can_run(block.text):
                check_output(text, COMMANDS, operator.run(block.text.rstrip("\n")))


def for_node(number: int, members: int = 3) -> dict[str, str]:
    return {"n1": f"n{number}", "10.0.0.1": f"10.0.0.{number}", "all 3 ": f"all {members} "}


def fail_and_roll_back(operator: Operator) -> None:
    follow(operator, EACH_NODE, range(START))
    operator.break_installation(1)
    operator.run(command_of(EACH_NODE, START), code=1)
    operator.write()
    operator.run(command_of(EACH_NODE, CHECK).replace("$node", "n2"), code=5)
    follow(operator, ROLL_BACK)
    operator.verify()


def upgrade_nodes(operator: Operator, numbers: tuple[int, ...] = (1, 2, 3)) -> None:
    for number in numbers:
        follow(operator, EACH_NODE, changes=for_node(number, len(numbers)))
        operator.write()


def downgrade(operator: Operator) -> None:
    follow(operator, DOWNGRADE, (1, 2, 3))
    for number in (1, 2, 3):
        follow(operator, EACH_NODE, changes=for_node(number) | {CURRENT: PREVIOUS})
        follow(operator, DOWNGRADE, (5,))
        operator.write()
    follow(operator, DOWNGRADE, (7,))


def follow_the_page(operator: Operator) -> None:
    """Fail at the first node and roll it back. Then upgrade the ring, and downgrade it."""
    operator.write()
    follow(operator, "Prepare")
    fail_and_roll_back(operator)
    upgrade_nodes(operator)
    follow(operator, "Finish")
    operator.verify()
    downgrade(operator)
    operator.verify()
