"""`micro`: the CPU time of individual components, in one process.

The "step" rows pass whole requests between three in-memory `Node` objects, without frames, sockets
or disks. `baseline.json` stores costs relative to a fixed Python workload, the yardstick, so that
it applies to any machine. After a deliberate change, run `python -m bench micro --save`.
"""

from __future__ import annotations

import hashlib
import json
import random
import shutil
import tempfile
import weakref
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from time import perf_counter, thread_time
from typing import Any

from bench.common.machine import commit
from dynamo.bench.engine.pool import Progress
from dynamo.bench.results.document import document
from dynamo.bench.results.report import Report, Table, compose, digits
from dynamo.bench.results.summary import Json
from dynamo.core.base import frames
from dynamo.core.base import messages as m
from dynamo.core.base.config import Config as NodeConfig
from dynamo.core.base.spaces import OBJECTS
from dynamo.core.cluster import planner, ring
from dynamo.core.node import ClusterIdentity, Node
from dynamo.core.values import context, dvv
from dynamo.core.values.records import encode_record, intact
from dynamo.storage import Store, open_store
from dynamo.storage.memory import MemoryStore
from dynamo.testing import FakeClient

BATCH = 64  # requests per step of a busy node
REPEATS = 5
TAG = b"bench..."
SECRET = b"s" * 32
KEY = ring.full_key(b"default", b"user:1234567890")
PAYLOAD = b"v" * 100
PARTITIONS = 256

BASELINE = Path(__file__).parent / "baseline.json"
COMMITS = (1, 8, 32, 128)

Clock = Callable[[], float]
Case = tuple[str, int, Callable[[], Any]]  # name, operations per call, the call


@dataclass(frozen=True)
class Config:
    seconds: float = 0.2
    only: str = ""
    save: bool = False


def run(config: Config, progress: Progress) -> Json:
    """Time each component. `ratio` is relative to the yardstick, and `change` to the baseline."""
    unit, before, rows = reference_us(config.seconds, thread_time), baseline(), []
    chosen = [piece for piece in all_cases() if config.only in piece[0]]
    for name, per_call, call in chosen:
        progress("Timing components", len(rows) / len(chosen))
        row = timed(call, per_call, config.seconds, perf_counter if on_disk(name) else thread_time)
        ratio = round(row["best_us"] / unit, 4)
        change = round(ratio / before[name], 3) if name in before else None
        rows.append({"name": name, **row, "ratio": ratio, "change": change})
    timings = {"seconds": config.seconds, "yardstick_us": unit, "pieces": rows}
    result = document("micro", config, about=f"{REPEATS} timings per component", **timings)
    if config.save:
        save(result)
    return result


def baseline() -> dict[str, float]:
    """Return each component's saved cost, relative to the yardstick."""
    ratios: dict[str, float] = json.loads(BASELINE.read_text("utf-8"))["ratios"]
    return ratios


def save(result: Json) -> None:
    """Save a result as the baseline, except for components that wait for the disk."""
    ratios = {row["name"]: row["ratio"] for row in result["pieces"] if not on_disk(row["name"])}
    about = {"machine": result["machine"]["cpu"], "commit": commit(), "ratios": ratios}
    BASELINE.write_text(json.dumps(about, indent=1) + "\n", "utf-8")


def on_disk(name: str) -> bool:
    """Return whether a component waits for the disk, so that CPU time does not describe it."""
    return "synced" in name


def reference_us(seconds: float, clock: Clock = perf_counter) -> float:
    """Time a fixed Python workload that uses none of dynamo's code."""

    def work() -> None:
        rows = {str(number): (number, b"v" * number) for number in range(60)}
        joined = b"".join(value for _, value in sorted(rows.values()))
        hashlib.blake2b(joined).digest()

    return timed(work, 1, seconds, clock)["best_us"]


def timed(
    call: Callable[[], Any], per_call: int, seconds: float, clock: Clock = perf_counter
) -> dict[str, float]:
    """Return microseconds per operation. Noise only adds time, so the best is the most accurate."""
    calls = 1
    while (first := _elapsed(call, calls, clock)) < seconds / REPEATS / 4:
        calls *= 2
    calls = max(1, int(calls * seconds / REPEATS / first))
    each = sorted(_elapsed(call, calls, clock) / calls / per_call * 1e6 for _ in range(REPEATS))
    return {"best_us": round(each[0], 3), "median_us": round(each[REPEATS // 2], 3)}


def _elapsed(call: Callable[[], Any], calls: int, clock: Clock) -> float:
    began = clock()
    for _ in range(calls):
        call()
    return clock() - began


def all_cases() -> list[Case]:
    return [
        *_ring_cases(),
        *_planner_cases(),
        *_fake_cases(),
        *_clock_cases(),
        *_frame_cases(),
        *_commit_cases(),
        *_step_cases(),
    ]


def _ring_cases() -> list[Case]:
    members = [ring.Member(f"n{i}", "127.0.0.1", 1, 2) for i in range(12)]
    shape = {member.name: (member.zone, member.weight) for member in members}
    table = ring.OwnershipTable(members, 3, PARTITIONS)
    storage_key = ring.storage_key(KEY, PARTITIONS)
    record = encode_record(storage_key, PAYLOAD)
    return [
        ("ring: key to owners", 1, lambda: table.owners(ring.partition_of(KEY, PARTITIONS))),
        ("ring: storage key", 1, lambda: ring.storage_key(KEY, PARTITIONS)),
        (
            "ring: bootstrap of 1,024 arcs, 12 nodes",
            1,
            lambda: planner.plan([()] * 1024, shape, 3),
        ),
        ("record: checksum of 100 B", 1, lambda: encode_record(storage_key, PAYLOAD)),
        ("record: verify 100 B", 1, lambda: intact(storage_key, record)),
    ]


def _planner_cases() -> list[Case]:
    large = {f"n{i}": ("", 1) for i in range(100)}
    grown = large | {"n100": ("", 1)}
    huge = {f"n{i}": (f"z{i % 5}", 1 + i % 3) for i in range(1000)}
    table = planner.plan([()] * 1024, large, 3)
    return [
        ("planner: bootstrap 100 nodes", 1, lambda: planner.plan([()] * 1024, large, 3)),
        ("planner: add a node to 100", 1, lambda: planner.plan(table, grown, 3)),
        ("planner: bootstrap 1,000 nodes", 1, lambda: planner.plan([()] * 4096, huge, 3)),
    ]


def _fake_cases() -> list[Case]:
    def fill() -> None:
        with FakeClient() as fake:
            for number in range(100):
                fake[f"k{number}"] = number

    return [("fake client: put", 100, fill)]


def _clock_cases() -> list[Case]:
    actors = [bytes([i]) * dvv.ACTOR_BYTES for i in range(1, 4)]
    value: dvv.Value = (b"i" * 16, 0, 1_700_000_000_000, 0, PAYLOAD)
    old: dvv.Clock = [(actors[0], 4, []), (actors[1], 2, []), (actors[2], 1, [value])]
    seen = dvv.context_of(old)
    mine, _ = dvv.put(old, seen, actors[0], value)
    theirs, _ = dvv.put(old, seen, actors[1], value)
    obj = dvv.encode(mine)
    token = context.seal(SECRET, KEY, mine)
    return [
        ("clock: put over 3 actors", 1, lambda: dvv.put(old, seen, actors[0], value)),
        ("clock: merge of 3 actors, 2 siblings", 1, lambda: dvv.merge(mine, theirs)),
        ("clock: encode", 1, lambda: dvv.encode(mine)),
        ("clock: decode and check", 1, lambda: dvv.decode(obj)),
        ("context: seal", 1, lambda: context.seal(SECRET, KEY, mine)),
        ("context: verify", 1, lambda: context.unseal(SECRET, KEY, token)),
    ]


def _frame_cases() -> list[Case]:
    puts = [_put(req, req) for req in range(BATCH)]
    frame = frames.encode_frame(TAG, "n1", 1, 123_456, puts)
    return [
        (
            f"frame: encode {BATCH} puts of 100 B",
            BATCH,
            lambda: frames.encode_frame(TAG, "n1", 1, 123_456, puts),
        ),
        (
            f"frame: decode {BATCH} puts of 100 B",
            BATCH,
            lambda: frames.decode_frame(frame, TAG, m.FROM_CLIENT),
        ),
    ]


class Commits:
    """Commits batches of 1 KB records to a temporary store, which is opened on first use."""

    def __init__(self, durability: str) -> None:
        self._durability = durability
        self._store: Store | None = None
        self._next = 0

    def __call__(self, batch: int) -> None:
        store = self._store or self._opened()
        for _ in range(batch):
            self._next = (self._next * 7 + 13) % 10_000
            store.put(OBJECTS, b"%018d" % self._next, b"v" * 1024)
        store.commit()

    def _opened(self) -> Store:
        folder = tempfile.mkdtemp(prefix="bench-commit-")
        self._store = open_store(Path(folder) / "data", self._durability, "bench", "n1")
        weakref.finalize(self, _remove, self._store, folder)
        return self._store


def _remove(store: Store, folder: str) -> None:
    store.close()
    shutil.rmtree(folder, ignore_errors=True)


def _commit_cases() -> list[Case]:
    synced = Commits("fsync")
    return [
        (f"commit: 1 KB records to disk, synced, {batch} at once", batch, partial(synced, batch))
        for batch in COMMITS
    ]


def _step_cases() -> list[Case]:
    cases: list[Case] = []
    for batch in (1, BATCH):
        fresh, again = InProcessRing(), InProcessRing()
        again.put(batch, same=True)
        calls = {
            "put of a new key, 3 nodes": partial(fresh.put, batch, same=False),
            "overwrite, 3 nodes": partial(again.put, batch, same=True),
            "get, R=2 of 3 nodes": partial(again.get, batch),
            "get, asked of 2 owners": partial(again.get_direct, batch),
        }
        cases += [(f"step: {name}, {batch} at once", batch, call) for name, call in calls.items()]
    return cases


def _key(number: int) -> bytes:
    return ring.full_key(b"default", b"user:%d" % number)


def _put(req: int, number: int, context: bytes = b"") -> m.Message:
    put_id = req.to_bytes(16, "big")
    key, mode = _key(number), m.CAUSAL if context else m.AUTO
    return m.Put(req, 5000, key, 1, 0, mode, context, put_id, 0, 0, 0, m.SLOPPY, 0, PAYLOAD)


def _get(req: int, number: int, extra: int = 0) -> m.Message:
    return m.Get(req, 5000, _key(number), 1, 0, 0, 0, m.SLOPPY | extra)


class InProcessRing:
    """Three nodes in one process, which exchange messages by reference."""

    def __init__(self) -> None:
        config = NodeConfig(partitions=PARTITIONS)
        members = [ring.Member(name, "127.0.0.1", 1, 2) for name in ("n1", "n2", "n3")]
        cluster = ClusterIdentity("bench", SECRET)
        self._nodes = {
            member.name: Node(config, member, members, cluster, MemoryStore(), random.Random(i), 0)
            for i, member in enumerate(members)
        }
        self._config = config
        self._now_ms = 0
        self._req = 0
        self._inboxes: dict[str, list[tuple[Any, m.Message, int]]] = {n: [] for n in self._nodes}
        self._replies: list[m.Message] = []
        self._seen: dict[int, bytes] = {}  # key -> the context of its last put
        for _ in range(1000):
            self._turn()
            if all(node.ready for node in self._nodes.values()):
                return
        raise AssertionError("three nodes in one process do not become ready")

    def _turn(self) -> None:
        """Advance virtual time by a millisecond, and step each node."""
        self._now_ms += 1
        inboxes, self._inboxes = self._inboxes, {name: [] for name in self._nodes}
        for name, node in self._nodes.items():
            for receiver, message in node.step(self._now_ms, inboxes[name], self._now_ms):
                if type(receiver) is bytes:
                    self._replies.append(message)
                else:
                    self._inboxes[receiver].append((name, message, self._now_ms))

    def _run(self, messages: list[m.Message], reply_type: type[m.Message]) -> list[m.Message]:
        """Send requests to the first replica, digest reads to the second, and run until idle."""
        table = self._nodes["n1"].table
        for message in messages:
            owners = table.owners(ring.partition_of(message.key, self._config.partitions))
            owner = owners[bool(message.flags & m.BRIEF)]
            self._inboxes[owner].append((b"client", message, self._now_ms))
        for _ in range(100):
            self._turn()
            if len(self._replies) == len(messages) and not any(self._inboxes.values()):
                break
        replies, self._replies = self._replies, []
        assert all(isinstance(reply, reply_type) for reply in replies), replies[:1]
        return replies

    def put(self, batch: int, same: bool) -> None:
        first = self._req
        self._req += batch
        keys = range(batch) if same else range(first, self._req)
        seen = self._seen if same else {}
        puts = [_put(first + i, key, seen.get(key, b"")) for i, key in enumerate(keys)]
        replies = self._run(puts, m.PutOk)
        if same:  # keep the contexts, as a client would
            self._seen = {reply.req - first: reply.context for reply in replies}

    def get(self, batch: int) -> None:
        self._run([_get(i, i) for i in range(batch)], m.GetOk)

    def get_direct(self, batch: int) -> None:
        """Read from two replicas without a coordinator."""
        asked = [
            _get(i, i, extra) for i in range(batch) for extra in (m.DIRECT, m.DIRECT | m.BRIEF)
        ]
        replies = self._run(asked, m.GetOk)
        assert all(reply.part for reply in replies), "each replica must respond from its own row"


def report(result: Json) -> Report:
    rows = [
        [
            row["name"],
            *(digits(row[name]) for name in ("best_us", "median_us", "ratio")),
            f"{row['change']:.2f}x" if row["change"] else "–",
        ]
        for row in result["pieces"]
    ]
    names = ["component", "best µs/op", "median", "/ yardstick", "/ baseline"]
    return compose(result, [], [Table(names, rows)])
