"""Follow the numbered steps of the disaster recovery page, and check the output that it shows."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Mapping
from typing import NamedTuple

from tests.support.pages import DOCS, Block, blocks
from tests.support.procedures import Terminal

PAGE = DOCS / "operating/disaster-recovery.md"
NODE_NUMBER = re.compile(r"(\bn|\b10\.0\.0\.)(\d)\b")
# Durations, sizes and numbers of keys differ between runs. In a table, keys follow a duration.
MEASUREMENT = re.compile(
    r"\b(?:\d+m \d+s|\d[\d.,]* m?s)(?: \d+)?\b|\b[\d.]+ (?:keys?|values?|KiB)\b"
)


class NumberedStep(NamedTuple):
    text: str  # all of it, including its blocks
    blocks: list[Block]

    def shown(self, language: str) -> Block | None:
        """Return the block in this language. A step has at most one."""
        matching = [block for block in self.blocks if block.language == language]
        assert len(matching) <= 1, self.text
        return matching[0] if matching else None


def procedures() -> dict[str, list[NumberedStep]]:
    """Return the steps under each heading that has any."""
    _, *parts = re.split(r"(?m)^##+ (.*)\n", PAGE.read_text("utf-8"))
    parsed = {}
    for heading, text in zip(parts[::2], parts[1::2], strict=True):
        items = re.findall(r"(?m)^(\d+)\. (.*\n(?:(?:    .*)?\n)*)", text)
        assert [int(number) for number, _ in items] == [*range(1, len(items) + 1)], heading
        if items:
            parsed[heading] = [NumberedStep(item, blocks(item)) for _, item in items]
    return parsed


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

    `shift` is for a ring whose nodes all have higher numbers than on the page. A step that says
    "Repeat steps" does so for the next `others` nodes. `before` has what happens before a step,
    and `changes` the text that the reader replaces in commands.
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
    ) -> None:
        self._terminal = terminal
        self._shift = shift
        self._others = others
        self._skip = skip
        self._before = before or {}
        self._checks_output = checks_output
        self._changes = changes or {}

    def follow(self, heading: str, first: int = 1) -> None:
        steps = procedures()[heading]
        for part in (*self._skip, *self._before, *self._changes):
            assert any(part in step.text for step in steps), f"no step has {part!r}"
        for step in steps[first - 1 :]:
            self._take(step, self._shift)
            if repeated := re.match(r"Repeat steps (\d+) to (\d+) for each other", step.text):
                for other in range(1, self._others + 1):
                    for earlier in steps[int(repeated[1]) - 1 : int(repeated[2])]:
                        self._take(earlier, self._shift + other)

    def _take(self, step: NumberedStep, shift: int) -> None:
        for part, action in self._before.items():
            if part in step.text:
                action()
        if any(part in step.text for part in self._skip):
            assert step.text.startswith("If "), f"this step is not optional: {step.text}"
            return
        command, output = step.shown("sh"), step.shown("text")
        if command is None or command.mark.startswith("not run"):
            return
        text = command.text.strip()
        for shown, typed in self._changes.items():
            text = text.replace(shown, typed)
        text = renumbered(text, shift)
        if command.mark.startswith("may exit"):
            text += f" || test $? = {command.mark[-1]}"
        printed = self._terminal.run(text)
        if output and self._checks_output:
            shown = renumbered(output.text, shift)
            assert is_shown(shown, printed), f"the page shows\n{shown}but the output is\n{printed}"
