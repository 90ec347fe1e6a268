"""A change selects the tests of its packages and pages."""

import subprocess

import pytest

from tests.support import ROOT
from tests.tools import changed_areas
from tests.tools.changed_areas import changed_files, cheap_arguments, heavy_arguments

pytestmark = pytest.mark.thorough

OLDER_RELEASES = {"tests/compatibility", "tests/system/test_engines.py"}


@pytest.mark.parametrize(
    ("file", "paths"),
    [
        ("dynamo/core/coordinator/serving.py", ["tests/core/coordinator", "tests/shortcuts"]),
        ("dynamo/cli/nodes/restore.py", ["tests/cli"]),
        ("bench/guard.py", ["tests/bench"]),
        ("README.md", ["tests/docs"]),
        ("tests/cli/test_cli.py", ["tests/cli/test_cli.py"]),
        ("tests/cli/test_deleted.py", []),
    ],
)
def test_cheap_tests_are_in_the_deepest_matching_directory(file, paths):
    assert cheap_arguments([file]) == paths


@pytest.mark.parametrize("file", ["dynamo/__main__.py", ".ci/run", "setup.cfg"])
def test_a_file_outside_the_packages_selects_the_tests_at_the_top(file):
    assert {"tests/test_ci.py", "tests/test_package.py"} <= {*cheap_arguments([file])}


@pytest.mark.parametrize(
    "file", ["dynamo/storage/disk_store.py", "dynamo/core/base/messages.py", "dynamo/demo/moved.py"]
)
def test_storage_messages_and_module_paths_select_the_older_releases(file):
    assert {*heavy_arguments([file])} >= OLDER_RELEASES


def test_other_packages_select_only_their_own_heavy_tests():
    assert heavy_arguments(["dynamo/demo/script.py"]) == ["tests/demo"]


def test_a_page_selects_its_runbook_and_its_own_examples():
    *paths, option, expression = heavy_arguments(["dynamo/docs/operating/disaster-recovery.md"])
    assert {"tests/docs/test_disaster_recovery.py", "tests/docs/test_pages.py"} <= {*paths}
    assert "tests/docs/test_alerts.py" not in paths
    assert (option, expression) == ("-k", "not (test_pages.py and .md) or disaster-recovery.md")


def test_the_readme_selects_no_runbook():
    assert heavy_arguments(["README.md"])[:-2] == ["tests/docs/test_pages.py"]


def test_a_page_does_not_narrow_what_a_package_selects():
    assert "-k" not in heavy_arguments(["dynamo/docs/operating/sites.md", "dynamo/cli/main.py"])


def test_a_helper_selects_the_tests_that_import_it_indirectly():
    selected = heavy_arguments(["tests/support/rings/manual/sites.py"])
    assert "tests/core/coordinator/test_consecutive_reads.py" in selected


def test_the_listed_paths_exist():
    elsewhere = changed_areas.HEAVY_ELSEWHERE
    paths = [f"tests/{folder}" for folders in elsewhere.values() for folder in folders.split()]
    paths += [*elsewhere, *changed_areas.SHARED_WITH_OLDER_RELEASES, changed_areas.SITE]
    assert [path for path in paths if not (ROOT / path).exists()] == []


def test_changes_include_new_files_and_both_paths_of_a_renamed_one(tmp_path):
    script = """
        git init -q && echo a > old.py && echo b > same.py && git add .
        git write-tree
        git mv old.py new.py && touch 'café 2.py'
    """
    tree = subprocess.check_output(["bash", "-ec", script], cwd=tmp_path, text=True).strip()
    assert changed_files(tree, tmp_path) == ["new.py", "old.py", "café 2.py"]
