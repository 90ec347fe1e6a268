"""What the tutorial's text says about the results of its examples."""

from __future__ import annotations

import re
from typing import Any

import pytest

import dynamo.merge
from tests.support.docs.pages import DOCS, run

pytestmark = pytest.mark.thorough


def test_step_5_names_the_item_that_last_write_wins_would_lose() -> None:
    text = (DOCS / "getting-started/tutorial.md").read_text("utf-8").split("\n## 6. ")[0]
    names: dict[str, Any] = run(text, slow=False, name="tutorial.md")
    try:
        items = {item for cart in names["kv"].read("cart:7").siblings for item in cart}
        last_write = names["kv"].get("cart:7", merge=dynamo.merge.newest)
    finally:
        names["sim"].close()
    assert re.findall(r"the\s+(\w+)\s+would\s+be\s+lost", text) == [*items - {*last_write}]
