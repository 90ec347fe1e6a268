"""The examples on each manual page run as written, and the manual works from an installed wheel."""

from __future__ import annotations

import re
import subprocess
import sys
import tomllib
from code import InteractiveConsole
from pathlib import Path

import pytest

from dynamo.cli import manual
from tests.support.builds import wheel
from tests.support.docs.links import broken_links, links
from tests.support.docs.pages import (
    COMMANDS,
    COMMANDS_TIMEOUT_S,
    DOCS,
    GENERATED,
    NEEDS_HOSTS,
    PAGES,
    README,
    ROOT,
    THREE_HOSTS,
    Block,
    blocks,
    check_output,
    commands,
    programs,
    run,
    script,
    type_in,
)

pytestmark = pytest.mark.thorough

WITH_PROGRAMS = [page for page in PAGES[1:] if programs(page.read_text("utf-8"), slow=True)]
RECOVERY = DOCS / "operating/disaster-recovery.md"  # its own tests cause each failure first
UPGRADE = DOCS / "operating/restart-and-upgrade.md"  # its own test starts from the previous release
CHANGES = DOCS / "operating/change-the-ring.md"  # see test_change_the_ring.py
ELSEWHERE = CHANGES, RECOVERY, UPGRADE, THREE_HOSTS  # see tests/system for the last
WITH_COMMANDS = [x for x in PAGES[1:] if x not in ELSEWHERE and script(x.read_text("utf-8"))]
# Replacements that make a page's commands cheaper. With `-m slow`, they also run as written.
INIT = "dynamo config init prod"
FEW_PARTITIONS = INIT, f"export DYNAMO_CLUSTER_PARTITIONS=16; {INIT}"
SMALLER = {
    "operating/sites.md": FEW_PARTITIONS,
    "operating/backup-and-repair.md": FEW_PARTITIONS,
    "operating/disks.md": FEW_PARTITIONS,
    "internals/simulator.md": ("measure(1000)", "measure(20)"),
    "internals/testing.md": ("--seeds 0..9", "--seeds 0..1"),
}
# The tasks that the index must link to directly. Each must work without the rest of its page.
TASKS = (
    "developing/web-apps.md#django",
    "developing/network-partitions.md",
    "operating/backup-and-repair.md#undo-a-bad-deploy",
    "operating/sites.md#add-a-second-site",
)


def name(page: Path) -> str:
    return str(page.relative_to(DOCS))


def task_text(task: str) -> tuple[str, str]:
    """Return a task's page and its section."""
    path, _, anchor = task.partition("#")
    text = (DOCS / path).read_text("utf-8")
    if not anchor:
        return text, text
    parsed = manual.sections(DOCS / path)
    first, *rest = parsed[[section.anchor for section in parsed].index(anchor) :]
    section = text[text.index(f"\n{first.lines[0]}\n") :]
    if following := next((x for x in rest if x.level <= first.level), None):
        section = section[: section.index(f"\n{following.lines[0]}\n")]
    return text, section


def has_earlier_commands(page: str, section: str) -> bool:
    """Return whether a section's commands follow others, so that they need a run of their own."""
    return bool(commands(section) and commands(page.partition(section)[0]))


@pytest.fixture(scope="module")
def site() -> Path:
    """The directory in which the wheel is installed."""
    return Path(wheel.install()["env"]["PYTHONPATH"])


@pytest.mark.net
@pytest.mark.parametrize("page", [x for x in WITH_PROGRAMS if name(x) not in TASKS], ids=name)
def test_the_examples_of_a_page_run(
    page: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    monkeypatch.chdir(tmp_path)
    text = page.read_text("utf-8")
    outcome = run(text, slow=False, name=page.name)
    check_output(text, ("python",), capsys.readouterr().out)
    for variable, shown in outcome.items():
        if variable.startswith("shown"):  # output that the page displays
            assert f"{shown}\n" in [block.text for block in blocks(text)]


@pytest.mark.heavy
@pytest.mark.net
@pytest.mark.timeout(COMMANDS_TIMEOUT_S + 60)
@pytest.mark.parametrize(
    ("page", "size"),
    [
        *((page, "smaller" if name(page) in SMALLER else "full") for page in WITH_COMMANDS),
        *(pytest.param(DOCS / page, "full", marks=pytest.mark.slow) for page in SMALLER),
    ],
    ids=lambda value: name(value) if isinstance(value, Path) else value,
)
def test_the_commands_of_a_page_run(page: Path, size: str, tmp_path: Path, site: Path) -> None:
    """The internals are for contributors, who have a checkout. All other pages use the wheel."""
    text = page.read_text("utf-8")
    for task in TASKS:
        if task.startswith(name(page)) and has_earlier_commands(*task_text(task)):
            text = text.replace(task_text(task)[1], "")
    shown = script(text)
    if size == "smaller":
        shown = [block._replace(text=block.text.replace(*SMALLER[name(page)])) for block in shown]
        assert shown != script(text), "the entry in SMALLER is out of date"
    printed = type_in(shown, tmp_path, None if page.parent.name == "internals" else site)
    check_output(text, COMMANDS, printed)


@pytest.mark.parametrize("task", TASKS)
def test_the_index_links_to_a_task_whose_examples_all_run(task: str) -> None:
    assert task in links(DOCS / "index.md")
    _, section = task_text(task)
    examples = commands(section) + [x for x in blocks(section) if x.language == "python"]
    assert examples
    assert [block.mark for block in examples if block.mark] == []


@pytest.mark.heavy
@pytest.mark.net
@pytest.mark.timeout(COMMANDS_TIMEOUT_S + 60)
@pytest.mark.parametrize("task", TASKS)
def test_a_task_works_alone_from_the_wheel(task: str, tmp_path: Path, site: Path) -> None:
    page, section = task_text(task)
    shown = []  # a page's first commands run in `test_the_commands_of_a_page_run`
    if has_earlier_commands(page, section):
        shown = script(f"{NEEDS_HOSTS}\n{section}" if NEEDS_HOSTS in page else section)
    if program := "\n".join(block.text for block in programs(section, slow=False)):
        (tmp_path / "task.py").write_text(program, "utf-8")
        shown.append(Block("sh", 0, "python task.py\n", ""))
    topic = task.replace(".md", "")
    printed = type_in([Block("sh", 0, f"dynamo docs {topic}\n", ""), *shown], tmp_path, site)
    if has_earlier_commands(page, section):
        check_output(section, COMMANDS, printed.partition("\n+ dynamo config init")[2])
    assert f"\n{re.findall('(?m)^#+ .*', section)[0]}\n" in printed


@pytest.mark.heavy
@pytest.mark.net  # so that it runs with the tests that have already installed the wheel
@pytest.mark.timeout(COMMANDS_TIMEOUT_S + 60)
def test_the_manual_is_complete_in_the_wheel(tmp_path: Path, site: Path) -> None:
    docs = site / "dynamo" / "docs"
    installed = sorted(docs.rglob("*.md"))
    assert [page.relative_to(docs) for page in installed] == [Path(name(x)) for x in PAGES[1:]]
    assert [link for page in installed for link in broken_links(page, docs)] == []
    text = "dynamo docs --json\ndynamo docs --search tombstone\n"
    printed = type_in([Block("sh", 0, text, "")], tmp_path, site)
    assert f'"file": "{docs}/index.md"' in printed


@pytest.mark.heavy
@pytest.mark.timeout(600)
def test_the_examples_pass_mypy(tmp_path: Path) -> None:
    """A reported line number is that of the page.

    The project's configuration is relaxed in each file, so that its cache of the package is reused.
    """
    relaxed = (
        "# mypy: allow-untyped-defs, allow-incomplete-defs, allow-untyped-calls, "
        "allow-untyped-decorators, allow-any-generics, no-warn-return-any, no-strict-equality"
    )
    for page in [README, *WITH_PROGRAMS]:
        if page.parent.name != "internals" and page not in GENERATED:
            lines: list[str] = []
            for block in programs(page.read_text("utf-8"), slow=True):
                lines += [""] * (block.line - 1 - len(lines)) + block.text.splitlines()
            file = tmp_path / f"page_{page.stem.replace('-', '_')}.py"
            file.write_text("\n".join([*lines, relaxed]))
    command = [sys.executable, "-m", "mypy", tmp_path]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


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


def test_the_manual_comes_with_the_package() -> None:
    data = tomllib.loads((ROOT / "pyproject.toml").read_text())["tool"]["setuptools"]
    patterns = data["package-data"]["dynamo"]
    given = {path for pattern in patterns for path in (ROOT / "dynamo").glob(pattern)}
    assert {*PAGES[1:]} <= given
