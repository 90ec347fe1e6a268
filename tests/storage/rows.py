"""Writes and lists the rows of a store."""

from __future__ import annotations

from typing import Any

from dynamo.core.base.spaces import OBJECTS
from dynamo.storage import Store


def rows(store: Store, space: int = OBJECTS, **bounds: Any) -> list[tuple[bytes, bytes]]:
    return [row for row in store.scan(space, **bounds) if not row[0].startswith(b"store.")]


def keys(store: Store, space: int = OBJECTS, **bounds: Any) -> list[bytes]:
    return [key for key, _ in rows(store, space, **bounds)]


def fill(store: Store, *names: bytes, space: int = OBJECTS) -> None:
    for name in names:
        store.put(space, name, b"=" + name)
