"""Creates and opens SQLite stores."""

from __future__ import annotations

import random
from contextlib import closing

from dynamo.core.base.spaces import OBJECTS
from dynamo.storage import open_store


def open_n1(path, engine="sqlite"):
    return open_store(path, "fsync", "ring", "n1", engine=engine)


def create(path, count=600, engine="sqlite"):
    """Write rows in random order, some of them larger than a page, and return them."""
    rng = random.Random(1)
    rows = {
        b"key%05d" % number: rng.randbytes(9_000 if number % 100 == 0 else 60)
        for number in rng.sample(range(count), count)
    }
    with closing(open_n1(path, engine)) as store:
        for key, value in rows.items():
            store.put(OBJECTS, key, value)
    return rows
