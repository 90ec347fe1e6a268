"""A node asks for huge pages only where the system permits them."""

from __future__ import annotations

from pathlib import Path

import pytest

from dynamo.server.startup import huge_pages

pytestmark = pytest.mark.thorough


@pytest.mark.parametrize(
    ("enabled", "size", "expected"),
    [
        ("always [madvise] never", 2 << 20, True),
        ("always madvise [never]", 2 << 20, False),
        ("[always] madvise never", 512 << 20, False),
    ],
)
def test_huge_pages_follow_the_system_settings(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, enabled: str, size: int, expected: bool
) -> None:
    monkeypatch.setattr(huge_pages, "SETTINGS", tmp_path)
    assert not huge_pages.is_enabled()  # as on other systems
    (tmp_path / "enabled").write_text(f"{enabled}\n")
    (tmp_path / "hpage_pmd_size").write_text(f"{size}\n")
    assert huge_pages.is_enabled() == expected
