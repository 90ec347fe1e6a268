"""RocksDB's cache keeps the blocks of large values, which the seeks for other keys also read."""

import time
from contextlib import closing

import pytest

from dynamo.core.base.spaces import OBJECTS
from dynamo.storage import open_store

VALUE_BYTES = 3 << 20


@pytest.mark.rocksdb
def test_a_seek_leaves_the_block_of_a_large_value_in_the_cache(tmp_path):
    with closing(open_store(tmp_path, "fsync", "ring", "n1", monotonic=time.monotonic)) as store:
        store.put(OBJECTS, b"z", bytes(VALUE_BYTES))
        store.commit()
        store._db.flush()
        assert list(store.scan(OBJECTS, b"a", b"b")) == []
        assert store._db.property_int_value("rocksdb.block-cache-usage") >= VALUE_BYTES
