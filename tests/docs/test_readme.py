"""The examples and commands in README run as written.

Its first two command blocks set up the project and run its tests. CI takes both blocks from
README verbatim.
"""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from tests.support.docs.pages import (
    COMMANDS,
    COMMANDS_TIMEOUT_S,
    README,
    ROOT,
    blocks,
    commands,
    programs,
    run,
    type_in,
)


@pytest.fixture(scope="module")
def readme() -> str:
    return README.read_text("utf-8")


@pytest.mark.net
def test_the_examples_run(readme: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(tmp_path)
    assert len(programs(readme, slow=False)) >= 2, "README has examples that run"
    run(readme, slow=False)


@pytest.mark.thorough
@pytest.mark.net
@pytest.mark.timeout(COMMANDS_TIMEOUT_S + 60)
def test_remaining_commands_run_in_sequence(readme: str, tmp_path: Path) -> None:
    shown = commands(readme)[2:]
    assert not any(block.mark for block in shown), "each of them runs"
    printed = type_in(shown, tmp_path)
    assert '"ready":true' in printed.replace(" ", "")
    assert "\nhello\n" in printed
    assert "HEALTHY" in printed


def test_first_block_runs_the_demo_and_the_second_runs_the_tests(readme: str) -> None:
    """Each block must work alone on a fresh machine, so each starts by creating the environment."""
    shown = [block.text for block in commands(readme)]
    assert shown[0].startswith("python3 -m venv .venv &&")
    assert "pip install ." in shown[0]
    assert shown[0].endswith(".venv/bin/dynamo demo --script\n")
    assert shown[1].startswith("python3 -m venv .venv &&")
    assert "pip install --no-compile '.[test]'" in shown[1]
    assert shown[1].endswith("-m pytest\n")


def test_ci_takes_the_test_command_from_readme_and_has_none_of_its_own() -> None:
    script = (ROOT / ".ci" / "run").read_text("utf-8")
    assert re.search(r'^ +check "tests" .*\n.* -c "\$command"$', script, re.MULTILINE)
    # Only the README's command installs into its environment, so it must install all it needs.
    assert re.findall(r"\.venv/bin/.*", script) == []
    assert f"^```({'|'.join(COMMANDS)})$" in (ROOT / ".ci" / "common").read_text("utf-8")


def test_readme_is_short(readme: str) -> None:
    assert len(readme.splitlines()) <= 170


# --- The page parser --------------------------------------------------------------------------

SAMPLE = """\
# Sample

```sh
ls
```

```python
x = 1
```

<!-- not run: needs another machine -->

```python
x = missing
```

<!-- slow -->
```python
y = x + 1
```

A comment that is <!-- slow --> inside a sentence marks nothing.
```python
z = x
```
"""


def test_blocks_are_found_with_their_lines_and_marks() -> None:
    parsed = [(block.language, block.line, block.mark) for block in blocks(SAMPLE)]
    assert parsed == [
        ("sh", 4, ""),
        ("python", 8, ""),
        ("python", 14, "not run: needs another machine"),
        ("python", 19, "slow"),
        ("python", 24, ""),
    ]


def test_slow_blocks_run_only_when_asked_and_see_what_came_before() -> None:
    assert "y" not in run(SAMPLE, slow=False)
    assert run(SAMPLE, slow=True)["y"] == 2


def test_a_failing_block_names_its_line_in_readme() -> None:
    with pytest.raises(ZeroDivisionError) as failure:
        run("text\n\n```python\nx = 1\nx / 0\n```\n", slow=False)
    assert failure.traceback[-1].lineno + 1 == 5


def test_a_block_that_is_never_closed_is_found() -> None:
    with pytest.raises(AssertionError, match="line 1: this block is never closed"):
        blocks("```python\nx = 1\n")
