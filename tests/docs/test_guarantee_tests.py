"""The lists of statements quote the manual, and name tests that exist."""

from __future__ import annotations

import ast
import re
import tomllib

import pytest

from tests.support.docs.pages import DOCS, ROOT, unwrapped
from tests.support.plugins.tiers import FILE_MARKERS

pytestmark = pytest.mark.thorough


def sections(page: str) -> dict[str, str]:
    """Return the text under each heading below the title."""
    _, *parts = re.split(r"^##+ (.*)$", (DOCS / page).read_text("utf-8"), flags=re.MULTILINE)
    return dict(zip(parts[::2], parts[1::2], strict=True))


GUARANTEES = sections("reference/guarantees.md")
PROMISES = tomllib.loads((ROOT / "tests/docs/guarantee_statements.toml").read_text("utf-8"))
ROWS = [
    (heading, promise, tests)
    for heading, promises in PROMISES.items()
    for promise, tests in promises.items()
]


def exists(cited: str) -> bool:
    path, _, name = cited.partition("::")
    return (ROOT / path).is_file() and f"\ndef {name}(" in (ROOT / path).read_text("utf-8")


def runs_in_ci(cited: str) -> bool:
    """Whether neither the test nor its file is marked as heavy or slow."""
    path, _, name = cited.partition("::")
    source = (ROOT / path).read_text("utf-8")
    (test,) = (node for node in ast.parse(source).body if getattr(node, "name", "") == name)
    decorators = {ast.unparse(decorator) for decorator in test.decorator_list}
    file_markers = "".join(FILE_MARKERS.findall(source))
    markers = "pytest.mark.heavy", "pytest.mark.slow"
    return not any(marker in decorators or marker in file_markers for marker in markers)


def test_each_promise_has_a_quick_or_thorough_test() -> None:
    assert [promise for _, promise, tests in ROWS if not any(map(runs_in_ci, tests))] == []


def test_every_section_of_the_guarantees_has_tests() -> None:
    assert {heading for heading, _, _ in ROWS} == {*GUARANTEES}


def test_each_promise_is_quoted_from_its_section() -> None:
    assert [text for heading, text, _ in ROWS if text not in unwrapped(GUARANTEES[heading])] == []


def test_each_named_test_exists() -> None:
    assert not exists("tests/docs/test_guarantee_tests.py::test_each_named_test")
    assert [cited for _, _, tests in ROWS for cited in tests if not exists(cited)] == []


def test_the_operating_guides_are_quoted_and_their_tests_exist() -> None:
    pages = tomllib.loads((ROOT / "tests/docs/operating_statements.toml").read_text("utf-8"))
    assert pages
    for page, statements in pages.items():
        text = unwrapped((DOCS / "operating" / page).read_text("utf-8"))
        assert [statement for statement in statements if statement not in text] == [], page
        assert [
            cited for tests in statements.values() for cited in tests if not exists(cited)
        ] == []


def test_each_limit_names_tests_that_exist() -> None:
    limits = tomllib.loads((ROOT / "tests/docs/limit_statements.toml").read_text("utf-8"))
    items = [
        re.sub(r"\*\*|\[|\]\(.*?\)", "", item)
        for heading, text in sections("reference/limits.md").items()
        if heading != "Main limits"
        for item in re.findall(r"^- (.*)", text, flags=re.MULTILINE)
    ]
    assert [item for item in items if not item.startswith(tuple(limits))] == []
    assert len(items) == len(limits)
    assert [cited for tests in limits.values() for cited in tests if not exists(cited)] == []
