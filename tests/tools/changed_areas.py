"""Selects the tests of the packages and pages that a change touches, for `.ci/check` and `.ci/run`.

    python -m tests.tools.changed_areas [--heavy] REVISION

This prints arguments for pytest, one on each line. It needs only the standard library.
"""

from __future__ import annotations

import argparse
import re
import subprocess
import sys
from collections.abc import Iterable
from functools import cache
from pathlib import Path

from tests.support import ROOT

# `tests/` mirrors the package. These are the heavy tests that a path also has in other directories.
HEAVY_ELSEWHERE = {
    "dynamo/admin/": "cli docs system",
    "dynamo/cli/": "admin docs operations/backups operations/bulk system",
    "dynamo/client/": "integrations nemesis shared_keys sim",
    "dynamo/core/": "core nemesis operations/backups shared_keys sim system",
    "dynamo/deploy/": "docs system",
    "dynamo/frontends/asgi/": "frontends/console frontends/gateway",
    "dynamo/frontends/gateway/": "shared_keys",
    "dynamo/net/": "deploy server system",
    "dynamo/operations/backups/": "docs server system",
    "dynamo/operations/bulk/formats/": "operations/bulk",
    "dynamo/operations/configfiles/": "cli docs operations/backups system",
    "dynamo/operations/hosts/": "deploy docs system",
    "dynamo/osutil/": "embedded server storage system",
    "dynamo/server/": "embedded nemesis operations/backups system",
    "dynamo/sim/": "testing",
    "dynamo/storage/": "nemesis operations/backups server system",
    "pyproject.toml": "deploy",
}
# The code that defines stored data or messages.
SHARED_WITH_OLDER_RELEASES = (
    *(
        "dynamo/operations/backups/",
        "dynamo/client/",
        "dynamo/core/",
        "dynamo/embedded/",
        "dynamo/net/",
    ),
    *("dynamo/server/", "dynamo/storage/"),
)
WITH_SHORTCUTS = ("dynamo/client/", "dynamo/core/", "dynamo/server/")
EXAMPLES = "tests/docs/test_pages.py"  # its tests have the page as a parameter
SITE = "tests/docs/test_site.py"
IMPORT = re.compile(r"^ *from (tests[\w.]*) import (\([^)]*|.*)", re.MULTILINE)


def changed_files(revision: str, root: Path = ROOT) -> list[str]:
    """Return the files that differ from a revision or are new, and both paths of a renamed one."""
    commands = (
        ["git", "diff", "-z", "--name-only", "--no-renames", revision, "--"],
        ["git", "ls-files", "-z", "--others", "--exclude-standard"],
    )
    names = "".join(subprocess.check_output(x, cwd=root, text=True) for x in commands)
    return names.split("\0")[:-1]


@cache
def sources() -> dict[str, str]:
    return {str(x.relative_to(ROOT)): x.read_text("utf-8") for x in ROOT.glob("tests/**/*.py")}


@cache
def imports_of(file: str) -> set[str]:
    """Return the files in `tests/` that this one imports."""
    modules = set()
    for package, names in IMPORT.findall(sources()[file]):
        modules |= {package, *(f"{package}.{name}" for name in re.findall(r"\w+", names))}
    return {module.replace(".", "/") + ".py" for module in modules} & sources().keys()


def tests_that_use(files: Iterable[str]) -> set[str]:
    """Return the test files among these, and those that import any of them, also indirectly."""
    used = {*files} & sources().keys()
    while importers := {file for file in sources().keys() - used if imports_of(file) & used}:
        used |= importers
    return {file for file in used if Path(file).match("test_*.py")}


def tests_that_mention(text: str) -> set[str]:
    return tests_that_use(file for file, source in sources().items() if text in source)


def is_page(file: str) -> bool:
    return file == "README.md" or file.startswith("dynamo/docs/")


def own_tests(file: str) -> set[str]:
    """Return the deepest directory that matches a file's path, or the tests at the top."""
    top, _, rest = file.partition("/")
    if is_page(file):
        return {"tests/docs"}
    if top == "bench":
        return {"tests/bench"}
    if Path(file).match("test_*.py"):
        return {file} & sources().keys()
    for folder in Path(rest).parents[:-1] if top in ("dynamo", "tests") else ():
        if any((ROOT / "tests" / folder).glob("**/test_*.py")):
            return {f"tests/{folder}"}
    return {f"tests/{path.name}" for path in ROOT.glob("tests/test_*.py")}


def cheap_arguments(files: list[str]) -> list[str]:
    paths = {path for file in files for path in own_tests(file)}
    if any(file.startswith(WITH_SHORTCUTS) for file in files):
        paths.add("tests/shortcuts")
    return sorted(paths)


def heavy_tests(file: str) -> set[str]:
    if file == "README.md":
        return set()  # its own tests are cheap, and every helper for pages mentions it
    if is_page(file) or file.startswith(".ci/site"):
        return {SITE} | tests_that_mention(Path(file).name) - {EXAMPLES}
    paths = own_tests(file) | tests_that_use([file])
    for prefix, folders in HEAVY_ELSEWHERE.items():
        if file.startswith(prefix):
            paths |= {f"tests/{folder}" for folder in folders.split()}
    # Programs import some modules by their paths, and pickles name others.
    is_moved = file.startswith("dynamo/") and not (ROOT / file).exists()
    if is_moved or file.startswith(SHARED_WITH_OLDER_RELEASES):
        paths |= {"tests/compatibility", *tests_that_use(["tests/support/builds/releases.py"])}
    return paths


def heavy_arguments(files: list[str]) -> list[str]:
    paths = {path for file in files for path in heavy_tests(file)}
    pages = [Path(file).name for file in files if is_page(file) and file.endswith(".md")]
    if pages and not paths & {EXAMPLES, "tests/docs"}:
        only_these_pages = " or ".join([f"not ({Path(EXAMPLES).name} and .md)", *pages])
        return [*sorted(paths), EXAMPLES, "-k", only_these_pages]
    return sorted(paths)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--heavy", action="store_true")
    parser.add_argument("revision")
    options = parser.parse_args()
    try:
        files = changed_files(options.revision)
    except subprocess.CalledProcessError:
        sys.exit(2)  # git has printed the reason
    for argument in heavy_arguments(files) if options.heavy else cheap_arguments(files):
        print(argument)


if __name__ == "__main__":
    main()
