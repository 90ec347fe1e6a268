"""The asyncio API is generated from the blocking one."""

from __future__ import annotations

import pytest

from tests.tools.generate_aio import TARGET, generate

pytestmark = pytest.mark.thorough


def test_the_generated_asyncio_api_is_current() -> None:
    pytest.importorskip("ruff")
    assert TARGET.read_text("utf-8") == generate(), "run `python -m tests.tools.generate_aio`"
