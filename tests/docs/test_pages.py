"""The Python examples and shell commands on each manual page run as written, in order."""

from __future__ import annotations

import re
import sys
import tomllib
from code import InteractiveConsole
from pathlib import Path

import pytest

from dynamo.cli.main import main
from tests.support import reference
from tests.support.pages import (
    DOCS,
    PAGES,
    README,
    ROOT,
    blocks,
    commands,
    programs,
    run,
    script,
    type_in,
)

WITH_PROGRAMS = [page for page in PAGES[1:] if programs(page.read_text("utf-8"), slow=True)]
WITH_COMMANDS = [page for page in PAGES[1:] if commands(page.read_text("utf-8"))]
LINK = re.compile(r"\]\((?!https?:)([^)#]*)(?:#([^)]*))?\)")


def name(page: Path) -> str:
    return str(page.relative_to(DOCS))


@pytest.mark.net
@pytest.mark.parametrize("page", WITH_PROGRAMS, ids=name)
def test_the_examples_of_a_page_run(
    page: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    text = page.read_text("utf-8")
    outcome = run(text, slow=False, name=page.name)
    for variable, shown in outcome.items():
        if variable.startswith("shown"):  # output that the page displays
            assert f"{shown}\n" in [block.text for block in blocks(text)]


@pytest.mark.thorough
@pytest.mark.net
@pytest.mark.timeout(300)
@pytest.mark.parametrize("page", WITH_COMMANDS, ids=name)
def test_the_commands_of_a_page_run(page: Path, tmp_path: Path) -> None:
    printed = type_in(script(page.read_text("utf-8")), tmp_path)
    if page.name == "change-the-ring.md":
        assert printed.count("DONE: ") == 5, "a join, a leave, a replacement, two changes of N"


class Console(InteractiveConsole):
    """Parses lines as the interactive interpreter does, but runs nothing."""

    def runcode(self, code: object) -> None:
        pass

    def showsyntaxerror(self, *_: object, **__: object) -> None:
        raise AssertionError("".join(self.buffer)) from sys.exc_info()[1]


@pytest.mark.parametrize(
    "page", [README, DOCS / "getting-started/tutorial.md"], ids=lambda page: page.stem
)
def test_examples_can_be_pasted_into_the_interactive_interpreter(page: Path) -> None:
    """In the interpreter, a blank line ends a compound statement, and nothing else does."""
    console = Console()
    for block in programs(page.read_text("utf-8"), slow=False):
        waits = [console.push(line) for line in block.text.splitlines()]
        assert not (waits[-1] and console.push(""))


def anchors(page: Path) -> set[str]:
    """Return the anchors of a page's headings, as GitHub generates them."""
    lines = page.read_text("utf-8").splitlines()
    headings = [line.lstrip("#").strip().lower() for line in lines if re.match("#+ ", line)]
    return {re.sub(r"[^\w\- ]", "", heading).replace(" ", "-") for heading in headings}


def test_links_resolve_and_every_page_is_reachable_from_readme() -> None:
    reached, waiting = {README}, [README]
    while waiting:
        page = waiting.pop()
        for target, anchor in LINK.findall(page.read_text("utf-8")):
            linked = (page.parent / target).resolve() if target else page
            assert linked.exists(), f"{page.name}: {target}"
            if linked.suffix == ".md":
                assert not anchor or anchor in anchors(linked), f"{page.name}: {target}#{anchor}"
                if linked not in reached:
                    reached.add(linked)
                    waiting.append(linked)
    assert {*PAGES} <= reached


def test_prose_lines_fit_100_columns() -> None:
    for page in PAGES:
        if page == reference.PAGE:  # signatures are not wrapped
            continue
        shown = {
            line for block in blocks(page.read_text("utf-8")) for line in block.text.split("\n")
        }
        for number, line in enumerate(page.read_text("utf-8").splitlines(), 1):
            assert len(line) <= 100 or line[0] == "|" or line in shown, f"{page.name}:{number}"


def test_cli_page_mentions_every_command(capsys: pytest.CaptureFixture[str]) -> None:
    main(["--help"])
    listed = re.findall(r"^  ([a-z]+)  +[A-Z]", capsys.readouterr().out, re.MULTILINE)
    assert len(listed) > 25
    page = (DOCS / "reference/cli.md").read_text("utf-8")
    assert [command for command in listed if not re.search(rf"`[^`]*\b{command}\b", page)] == []


def test_the_manual_comes_with_the_package() -> None:
    data = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["setuptools"]
    patterns = data["package-data"]["dynamo"]
    given = {path for pattern in patterns for path in (ROOT / "dynamo").glob(pattern)}
    assert {*PAGES[1:]} <= given


def test_api_reference_is_up_to_date() -> None:
    assert reference.PAGE.read_text("utf-8") == reference.page(), (
        "python -m tests.support.reference"
    )
