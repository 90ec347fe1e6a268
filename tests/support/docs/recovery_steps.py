"""Follow the numbered steps of the disaster recovery page, and check the output that it shows."""

from __future__ import annotations

import re
import shlex
from collections.abc import Callable, Collection, Mapping
from pathlib import Path
from typing import NamedTuple

from tests.support.docs.pages import DOCS, Block, blocks
from tests.support.docs.procedures import Terminal

PAGE = DOCS / "operating/disaster-recovery.md"
NODE_NUMBER = re.compile(r"(\bn|\b10\.0\.0\.)(\d)\b")
# Durations, sizes and numbers of keys differ between runs. In a table, keys follow a duration.
MEASUREMENT = re.compile(
    r"\b(?:\d+m \d+s|\d[\d.,]* m?s)(?: \d+)?\b|\b[\d.]+ (?:keys?|values?|KiB)\b"
)
# Types its first argument at a terminal, for the command in its other arguments.
TYPIST = (
    "import fcntl, os, pty, subprocess, sys, termios; typed, stdin = pty.openpty(); "
    "os.write(typed, (sys.argv[1] + os.linesep).encode()); "
    "sys.exit(subprocess.call(sys.argv[2:], stdin=stdin, start_new_session=True, "
    "preexec_fn=lambda: fcntl.ioctl(0, termios.TIOCSCTTY, 0)))"
)


class NumberedStep(NamedTuple):
    text: str  # all of it, including its blocks
    blocks: list[Block]

    def shown(self, language: str) -> Block | None:
        """Return the block in this language. A step has at most one."""
        matching = [block for block in self.blocks if block.language == language]
        assert len(matching) <= 1, self.text
        return matching[0] if matching else None


def procedures(page: Path = PAGE) -> dict[str, list[NumberedStep]]:
    """Return the steps under each heading. Commands without a numbered list are one step."""
    _, *parts = re.split(r"(?m)^##+ (.*)\n", page.read_text("utf-8"))
    parsed = {}
    for heading, text in zip(parts[::2], parts[1::2], strict=True):
        items = re.findall(r"(?m)^(\d+)\. (.*\n(?:(?:    .*)?\n)*)", text)
        assert [int(number) for number, _ in items] == [*range(1, len(items) + 1)], heading
        if items:
            parsed[heading] = [NumberedStep(item, blocks(item)) for _, item in items]
        elif blocks(text):
            parsed[heading] = [NumberedStep(text, blocks(text))]
    return parsed


def quoted(start: str) -> str:
    """Return the only command in the page's sentences and tables that starts with this text."""
    (command,) = re.findall(f"`({re.escape(start)}[^`]*)`", PAGE.read_text("utf-8"))
    return command


def renumbered(text: str, shift: int) -> str:
    """Add `shift` to the number in each node's name and address."""
    return NODE_NUMBER.sub(lambda match: f"{match[1]}{int(match[2]) + shift}", text)


def is_shown(shown: str, printed: str) -> bool:
    """Compare output, apart from measurements and white space. "..." stands for any text."""
    printed = printed.replace("up, slow", "up")  # on a busy machine
    shown, printed = (MEASUREMENT.sub("#", " ".join(text.split())) for text in (shown, printed))
    pattern = ".*".join(re.escape(part.strip()) for part in shown.split("..."))
    return bool(re.search(pattern, printed))


class Reader:
    """Follows one procedure in a terminal. Steps are identified by any part of their text.

    `shift` is for a ring whose nodes all have higher numbers than on the page. A step that starts
    with "For each node" is repeated for the next `others` nodes. `before` has what happens before a
    step, `changes` the text that the reader replaces in commands, and `answers` what the reader
    types to confirm the commands that start with each text.
    """

    def __init__(
        self,
        terminal: Terminal,
        shift: int = 0,
        others: int = 0,
        skip: Collection[str] = (),
        before: Mapping[str, Callable[[], object]] | None = None,
        checks_output: bool = True,
        changes: Mapping[str, str] | None = None,
        answers: Mapping[str, str] | None = None,
        page: Path = PAGE,
    ) -> None:
        self._terminal = terminal
        self._shift = shift
        self._others = others
        self._skip = skip
        self._before = before or {}
        self._checks_output = checks_output
        self._changes = changes or {}
        self._answers = answers or {}
        self._page = page

    def follow(self, heading: str, first: int = 1, last: int | None = None) -> str:
        """Take the steps with these numbers, and return what they printed."""
        steps = procedures(self._page)[heading]
        for part in (*self._skip, *self._before, *self._changes):
            assert any(part in step.text for step in steps), f"no step has {part!r}"
        printed = ""
        for step in steps[first - 1 : last]:
            others = self._others if step.text.startswith("For each node") else 0
            for other in range(others + 1):
                printed += self._take(step, self._shift + other)
        return printed

    def _take(self, step: NumberedStep, shift: int) -> str:
        for part, action in self._before.items():
            if part in step.text:
                action()
        if any(part in step.text for part in self._skip):
            assert step.text.startswith("If "), f"this step is not optional: {step.text}"
            return ""
        command, output = step.shown("sh"), step.shown("text")
        if command is None or command.mark.startswith("not run"):
            return ""
        text = command.text.strip()
        for shown, typed in self._changes.items():
            text = text.replace(shown, typed)
        text = renumbered(text, shift)
        for start, answer in self._answers.items():
            typist = shlex.join(["python", "-c", TYPIST, answer])
            text = text.replace(start, f"{typist} {start}")
        if command.mark.startswith("may exit"):
            text += f" || test $? = {command.mark[-1]}"
        printed = self._terminal.run(text)
        if output and output.mark == "output" and self._checks_output:
            shown = renumbered(output.text, shift)
            assert is_shown(shown, printed), f"the page shows\n{shown}but the output is\n{printed}"
        return printed
