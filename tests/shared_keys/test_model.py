"""The client agrees with the model, and the comparison notices the faults that it has had."""

import ast
from pathlib import Path

import pytest

from tests.shared_keys import model
from tests.shared_keys.injected_bugs import BUGS, FOCUS
from tests.shared_keys.model.steps import Mismatch
from tests.shared_keys.scenarios import check

SEEDS_PER_TEST = {"ring": 4, "fake": 20}
SEARCH_SEEDS = 2_000


@pytest.mark.parametrize("backend", SEEDS_PER_TEST)
@pytest.mark.parametrize(
    "part", [*range(4), *(pytest.param(x, marks=pytest.mark.thorough) for x in range(4, 12))]
)
def test_every_call_returns_and_leaves_what_the_model_does(backend, part):
    count = SEEDS_PER_TEST[backend]
    for seed in range(part * count, (part + 1) * count):
        check(seed, backend)


def disagrees(seed, bug):
    try:
        check(seed, BUGS[bug], FOCUS.get(bug))
    except Mismatch:
        return True
    return False


@pytest.mark.heavy
@pytest.mark.parametrize("bug", BUGS, ids=lambda bug: bug.__name__)
def test_the_comparison_finds_an_injected_bug(bug, monkeypatch):
    with monkeypatch.context() as patch:
        bug(patch)
        seed = next(seed for seed in range(SEARCH_SEEDS) if disagrees(seed, bug))
    check(seed, BUGS[bug], FOCUS.get(bug))  # it is the bug that the seed has found


def test_the_model_imports_nothing_from_the_package():
    for path in Path(model.__file__).parent.glob("*.py"):
        for node in ast.walk(ast.parse(path.read_text("utf-8"))):
            if isinstance(node, ast.Import | ast.ImportFrom):
                assert "dynamo" not in ast.unparse(node)
                assert "tests." not in ast.unparse(node).replace(model.__name__, "")
