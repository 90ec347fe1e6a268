"""After a requested compaction, no file of a store has a value that was deleted or replaced."""

import random
import re
import time
from contextlib import closing

import pytest

from dynamo.core.base.spaces import HINTS, OBJECTS
from tests.storage.sqlite_stores import open_n1
from tests.support.plugins.engines import ENGINES

SIZES = [1, 1, 1, 4, 4, 20, 100, 700]  # in markers
MARKER = re.compile(rb"<<[0-9a-f]{20}>>")


def markers_in(path):
    return {
        x for file in path.rglob("*") if file.is_file() for x in MARKER.findall(file.read_bytes())
    }


def change_rows(store, rng, rows, rounds):
    """Put and delete values that repeat a marker between random bytes, which do not compress."""
    for _ in range(rounds):
        for _ in range(40):
            row = rng.choice([OBJECTS, OBJECTS, HINTS]), b"key%d" % rng.randrange(500)
            if rng.random() < 0.3:
                store.delete(*row)
                rows.pop(row, None)
            else:
                rows[row] = b"<<%b>>" % rng.randbytes(10).hex().encode()
                parts = [
                    rows[row] + rng.randbytes(12) for _ in range(rng.randint(1, rng.choice(SIZES)))
                ]
                store.put(*row, b"".join(parts))
        store.commit()


def compact(store):
    job = store.compact(erase=True)
    while job.running:
        job.advance()
        time.sleep(0.001)
    assert not job.error


@pytest.mark.parametrize("seed", range(4))
@pytest.mark.parametrize("engine", ENGINES)
def test_a_compaction_erases_deleted_and_replaced_values(engine, seed, tmp_path):
    rng, rows = random.Random(seed), {}
    with closing(open_n1(tmp_path, engine)) as store:
        for _ in range(3):
            change_rows(store, rng, rows, rounds=25)
            assert markers_in(tmp_path) - set(rows.values())
            compact(store)
            assert markers_in(tmp_path) - set(rows.values()) == set()
        assert {row: store.get(*row)[:24] for row in rows} == rows
