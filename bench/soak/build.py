"""Builds one store of web sessions, and gives each node of a ring a copy of it.

The rows go through a real `Node`, so its indexes and Merkle trees are complete. The copies share
RocksDB's tables, which are immutable, so a build can be kept and used for any number of runs.
"""

from __future__ import annotations

import json
import os
import random
import shutil
import time
from collections.abc import Iterator
from contextlib import closing, suppress
from dataclasses import asdict
from itertools import batched
from pathlib import Path

from bench.soak.dataset import SESSIONS, Sessions, key_of, number_of, value_of
from dynamo.bench.engine.pool import Progress
from dynamo.client.encoding.codec import RAW
from dynamo.core.base.config import Config as NodeConfig
from dynamo.core.base.spaces import META, RING
from dynamo.core.base.storage_keys import partition_of_storage_key
from dynamo.core.base.store import Store
from dynamo.core.cluster.ring import Member, full_key, storage_key
from dynamo.core.node import ClusterIdentity, Node
from dynamo.core.values import dvv
from dynamo.server.config import load
from dynamo.storage import open_store
from dynamo.storage.engines import AUTO, ROCKSDB, engine_of

OWNER = "soak"  # the cluster and node name of a build
DATA, DESCRIPTION = "data", "build.json"
BATCH_ROWS, BATCH_BYTES = 5_000, 8 << 20
PROGRESS_KEYS = 50_000
POLL_S = 0.1


def ensure(
    folder: Path, wanted: Sessions, engine: str, partitions: int, progress: Progress
) -> Sessions:
    """Build a store in `folder` unless it has one. Raises ValueError if that one differs."""
    if not (folder / DESCRIPTION).exists():
        _build(folder, wanted, engine, partitions, progress)
    built = json.loads((folder / DESCRIPTION).read_text("utf-8"))
    options = asdict(wanted) | {"partitions": partitions, "engine": engine}
    for name, value in options.items():
        if name != "built_ms" and value not in (built[name], AUTO):
            flag = f"--{name.removesuffix('_s')}"
            raise ValueError(f"{folder} was built with {flag} {built[name]}, not {value}")
    sessions = Sessions(**{name: built[name] for name in asdict(wanted)})
    if sessions.expired_by(time.time()) > sessions.keys / 2:
        raise ValueError(f"most web sessions in {folder} have expired: delete it")
    return sessions


def _build(
    folder: Path, sessions: Sessions, engine: str, partitions: int, progress: Progress
) -> None:
    data = folder / DATA
    if data.exists():
        raise ValueError(f"{data} is not a finished build: delete it, or use another folder")
    data.mkdir(parents=True)
    try:
        with closing(_open(data, engine)) as store:
            _fill(store, sessions, partitions, progress)
            if store.engine == ROCKSDB:  # a run must not pay for the compactions of its build
                compaction = store.compact()
                while compaction.running:
                    progress("Compacting", 1.0)
                    time.sleep(POLL_S)
    except BaseException:
        shutil.rmtree(data)
        raise
    description = asdict(sessions) | {"partitions": partitions, "engine": engine_of(data)}
    (folder / DESCRIPTION).write_text(json.dumps(description), "utf-8")


def _open(data: Path, engine: str = AUTO) -> Store:
    return open_store(data, "interval", OWNER, OWNER, monotonic=time.monotonic, engine=engine)


def _fill(store: Store, sessions: Sessions, partitions: int, progress: Progress) -> None:
    rng, me = random.Random(1), Member(OWNER, "127.0.0.1", 1, 2)
    cluster = ClusterIdentity(OWNER, bytes(32))
    node = Node(NodeConfig(partitions=partitions), me, [], cluster, store, rng)
    node.step(0, [], sessions.built_ms)
    tag, lifetime_ms, done = bytes([RAW]), int(sessions.lifetime_s * 1000), 0
    for partition, keys in _batches(sessions, partitions, progress):
        objects = {}
        for key in keys:
            number = number_of(key)
            expires_ms = sessions.expires_ms(number)
            payload = tag + value_of(number, 0, sessions.size)
            value = rng.randbytes(16), dvv.KNOWN_TTL, expires_ms - lifetime_ms, expires_ms, payload
            objects[key] = dvv.encode([(rng.randbytes(dvv.ACTOR_BYTES), 1, [value])])
        for key in node.replica.insert_new(partition, objects, ()):
            node.replica.merge(partition, key, objects[key])
        store.commit()
        done += len(keys)
        progress(f"Writing {sessions.keys:,} rows", done / sessions.keys)
    node.close()


def _batches(
    sessions: Sessions, partitions: int, progress: Progress
) -> Iterator[tuple[int, list[bytes]]]:
    """Yield all storage keys in order, in batches that lie within one partition."""
    by_partition: list[list[bytes]] = [[] for _ in range(partitions)]
    prefix = full_key(SESSIONS.encode(), b"")
    for number in range(sessions.keys):
        key = storage_key(prefix + key_of(number).encode(), partitions)
        by_partition[partition_of_storage_key(key)].append(key)
        if number % PROGRESS_KEYS == 0:
            progress(f"Hashing {sessions.keys:,} keys", number / sessions.keys)
    rows = min(BATCH_ROWS, BATCH_BYTES // sessions.size)
    for partition, keys in enumerate(by_partition):
        keys.sort()
        for batch in batched(keys, rows, strict=False):
            yield partition, list(batch)


def install(folder: Path, node_file: Path) -> None:
    """Replace the empty store of a stopped node with a build. The node keeps its identity."""
    node = load(node_file, {})
    with closing(open_store(node.data_dir, "fsync", node.label, node.name)) as store:
        own = [(space, *row) for space in (META, RING) for row in store.scan(space)]
    shutil.rmtree(node.data_dir)
    shutil.copytree(folder / DATA, node.data_dir, copy_function=_link_or_copy)
    with closing(_open(node.data_dir)) as store:
        store.delete_range(RING, b"", None)
        for space, key, value in own:
            store.put(space, key, value)


def _link_or_copy(source: str, target: str) -> None:
    if source.endswith(".sst"):
        with suppress(OSError):  # another file system
            os.link(source, target)
            return
    shutil.copyfile(source, target)
