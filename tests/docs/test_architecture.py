"""The table of mechanisms in the architecture page names code and tests that exist."""

import re
from pkgutil import resolve_name

from tests.support import ROOT


def test_each_mechanism_leads_to_functions_and_a_test_that_exist():
    page = (ROOT / "dynamo/docs/internals/architecture.md").read_text("utf-8")
    rows = re.findall(r"^\| \d\. [^|]*\|([^|]*)\|([^|]*)\|$", page, re.MULTILINE)
    assert len(rows) == 5
    for row in rows:
        for package, cell in zip(("dynamo.", ""), row, strict=True):
            path, *names = re.findall(r"`([^`]+)`", cell)
            module = package + path.removesuffix(".py").replace("/", ".")
            assert names
            assert all(callable(resolve_name(f"{module}:{name}")) for name in names)
