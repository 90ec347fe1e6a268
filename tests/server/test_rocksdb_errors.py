"""The errors that RocksDB reports at startup, and the exit codes that they lead to."""

from __future__ import annotations

from pathlib import Path

import pytest

from dynamo.server.exit_codes import FAILED, REFUSED, exit_code
from dynamo.storage import StoreDamaged, StoreError, StoreLocked, StoreMismatch

pytest.importorskip("rocksdict")

from dynamo.storage.directory import opening_error

pytestmark = pytest.mark.thorough

DATA = Path("/data/n1")


@pytest.mark.parametrize(
    ("text", "kind"),
    [
        ("Corruption: bad record", StoreDamaged),
        ("Corruption: bad record; IO error: No space left on device", StoreError),
        ("Corruption: bad record; IO error: Permission denied", StoreError),
        ("IO error: While lock file: {}/LOCK: Resource temporarily unavailable", StoreLocked),
        ("IO error: While lock file: {}/LOCK: No locks available", StoreError),
        ("IO error: {}/LOG: Is a directory", StoreError),
    ],
)
def test_system_errors_are_not_blamed_on_the_data_or_another_node(tmp_path, text, kind):
    path = tmp_path / "comparator"
    assert type(opening_error(path, text.format(path))) is kind


def test_store_opening_errors_are_classified() -> None:
    kinds = [type(opening_error(DATA, text)) for text in ("Corruption", "comparator", "x")]
    assert kinds == [StoreDamaged, StoreMismatch, StoreError]
    assert type(opening_error(DATA, "While lock file")) is StoreLocked


@pytest.mark.parametrize(
    ("text", "code"),
    [
        ("IO error: No space left on device: While appending", FAILED),
        ("IO error: Input/output error: While open a file", FAILED),
        ("IO error: Read-only file system: While mkdir", FAILED),
        ("Corruption: Input/output error: block 7", FAILED),
        ("IO error: While lock file: /data/n1/LOCK", FAILED),
        ("Corruption: block checksum mismatch", REFUSED),
        ("Invalid argument: comparator", REFUSED),
    ],
)
def test_only_errors_that_need_an_operator_prevent_a_restart(text: str, code: int) -> None:
    assert exit_code(opening_error(DATA, text)) == code
