"""A ring's behaviour when the files of one node's store are corrupt.

    python -m tests.storage.test_corruption 1000           run trials and print a summary
    python -m pytest tests/storage/test_corruption.py      a few trials of each kind

Three real nodes run on a virtual clock. One uses RocksDB, with real tables and a real log that
exceed its caches. A trial corrupts a file while the node is stopped, while it is running, or before
a startup during which the process is killed. Then every key is read through every node, some keys
are written, all rows are scrubbed, and anti-entropy runs.

The trials check four parts of I14: readers never get corrupt bytes; corrupt bytes never reach
another node; a key with an intact replica is eventually repaired everywhere; and a key without one
is reported.
"""

from __future__ import annotations

import logging
import os
import random
import shutil
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import suppress
from pathlib import Path
from types import FrameType
from typing import Any

import pytest

pytest.importorskip("rocksdict")

import dynamo
from dynamo.cli.main import main
from dynamo.core.base import messages as m
from dynamo.core.base.spaces import OBJECTS, TREES
from dynamo.embedded.pidfile import until
from dynamo.storage import StoreError, database, disk_store, runs
from dynamo.storage.directory import open_database
from dynamo.storage.offline import open_salvage_reader
from dynamo.storage.repair import manifest
from dynamo.storage.rocks import RocksStore
from tests.support import corrupt_store
from tests.support.rings.manual.base import ManualRing

pytestmark = pytest.mark.thorough

HOWS = ("bit flipped", "page of zeros", "page of another place", "truncated", "record rotten")
WHENS = ("stopped", "running", "killed again")
KEYS = 300
REWRITTEN = 40  # keys overwritten during a trial
PAGE = 4_096
CACHE_BYTES = 64 << 10  # the minimum that RocksDB accepts
CONFIG = {"partitions": 4, "exchange_ms": 200, "gossip_ms": 100}
SOURCES = Path(database.__file__).parent


class Guard:
    """Wraps a node so that a store failure acts like a process exit: it sends nothing more."""

    def __init__(self, node: Any) -> None:
        self.node = node
        self.failed = ""

    def __getattr__(self, name: str) -> Any:
        return getattr(self.node, name)

    def check(self) -> None:
        """Skip the per-step check, which reads all rows."""

    def step(self, *args: Any) -> list[Any]:
        if self.failed:
            return []
        try:
            outbox: list[Any] = self.node.step(*args)
            return outbox
        except StoreError as error:
            self.failed = str(error)
            return []


class DiskManualRing(ManualRing):
    """n1 stores its data on disk, the other nodes in memory."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.is_on_disk = False
        super().__init__(**CONFIG)
        for name in self.names:
            self.kill(name)
        self.is_on_disk = True

    def start(self, name: str) -> Any:
        if name == "n1" and self.is_on_disk:
            self.stores[name] = RocksStore(self.path, "fsync", "test", "n1")
        self.nodes[name] = Guard(super().start(name))
        return self.nodes[name]

    def start_all(self) -> None:
        for name in self.names:
            self.start(name)

    def write(self, values: dict[str, str]) -> None:
        """Overwrite many keys, retrying through another node if one does not respond."""
        left = dict.fromkeys(values, (m.AUTO, b""))
        sent = {}
        for attempt in range(6):
            for at, (key, (mode, context)) in enumerate(left.items()):
                self._req += 1
                sent[self._req] = key
                put = m.Put(
                    self._req,
                    900,
                    self.full(key),
                    1,
                    0,
                    mode,
                    context,
                    values[key][:16].encode(),
                    attempt,
                    0,
                    0,
                    m.SLOPPY,
                    0,
                    values[key].encode(),
                )
                self.flying.append(("client", self.names[(at + attempt) % 3], put))
                if at % 20 == 19:
                    self.run(4)
            self.run(400 if attempt else 40)
            answers = {reply.req: reply for reply in self.replies if reply.req in sent}
            for req, answer in answers.items():
                if isinstance(answer, m.PutOk):
                    left.pop(sent[req], None)
                elif isinstance(answer, m.Conflict) and sent[req] in left:
                    left[sent[req]] = (m.CAUSAL, answer.context)
        assert not left, "writes failed although two of three replicas are available"


class Base:
    """A ring loaded with all keys, and its files as kill -9 would leave them."""

    def __init__(self, folder: Path) -> None:
        ring = DiskManualRing(folder / "written")
        ring.start_all()
        ring.run(40)
        rng = random.Random("values")  # incompressible
        self.truth = {f"key{i}": f"{i:06}/{rng.randbytes(700).hex()}" for i in range(KEYS)}
        ring.write(self.truth)
        ring.write({key: f"new{value}" for key, value in list(self.truth.items())[::3]})
        ring.settle(300)
        self.path = folder / "base"
        tables: list[int] = []
        turn = 0
        while len(tables) < 2:  # a compaction may just have merged all tables
            turn += 1
            ring.write({key: f"{turn}/{value}" for key, value in list(self.truth.items())[::5]})
            ring.settle(300)
            copy_of_one_moment(ring.path, self.path)
            tables = [table.stat().st_size for table in self.path.glob("*.sst")]
        self.truth = {key: ring.read("n2", key=key)[0] for key in self.truth}
        self.others = {name: ring.stores[name].snapshot() for name in ("n2", "n3")}
        ring.stores["n1"].close()
        assert sum(tables) > 4 * CACHE_BYTES, "the data must be much larger than the cache"


def copy_of_one_moment(path: Path, copy: Path) -> None:
    """Take a consistent copy of a directory that background threads may be changing."""

    def listed() -> set[tuple[str, int]]:
        return {(entry.name, entry.stat().st_size) for entry in os.scandir(path)}

    while True:
        with suppress(OSError, shutil.Error):  # a file was deleted during the copy
            before = listed()
            shutil.rmtree(copy, ignore_errors=True)
            shutil.copytree(path, copy)
            if listed() == before:
                return


class Killed(BaseException):
    """Simulates process death; `except Exception` does not catch it."""


class Kill:
    """Simulate kill -9 once `after` distinct lines of the storage code have run.

    The directory is copied at that moment, so cleanup during unwinding has no effect.
    """

    def __init__(self, path: Path, after: int) -> None:
        self._path = path
        self._kept = path.with_name(f"{path.name}-killed-{after}")
        self._after = after
        self._lines: set[tuple[str, int]] = set()
        self.where = ""

    def __enter__(self) -> Kill:
        self._before = sys.gettrace()
        sys.settrace(self._call)
        return self

    def __exit__(self, kind: Any, *_: Any) -> bool:
        sys.settrace(self._before)
        return kind is Killed

    def _call(self, frame: FrameType, event: str, arg: Any) -> Any:
        file = Path(frame.f_code.co_filename)
        # The search for a flipped bit runs a million lines and writes nothing, so skip it.
        return self._line if file.parent == SOURCES and file.name != "flips.py" else None

    def _line(self, frame: FrameType, event: str, arg: Any) -> Any:
        if event == "line":
            self._lines.add((frame.f_code.co_filename, frame.f_lineno))
            if len(self._lines) == self._after:
                sys.settrace(None)
                self.where = f"{Path(frame.f_code.co_filename).name}:{frame.f_lineno}"
                copy_of_one_moment(self._path, self._kept)
                raise Killed
        return self._line

    def leave(self) -> Path:
        """Return the directory as the process left it. After a kill this is a copy, because the
        traceback may keep the original open for a while."""
        disk_store._stopped.clear()  # as in a new process
        if not self.where:
            return self._path
        shutil.rmtree(self._path, ignore_errors=True)  # an abandoned database may be compacting
        return self._kept


class CorruptedManualRing(DiskManualRing):
    """One corruption and the ring's recovery from it."""

    def __init__(self, base: Base, folder: Path, how: str, when: str, seed: int) -> None:
        super().__init__(folder / f"trial{seed}")
        self.how, self.when = how, when
        self.rng = random.Random(f"{how}/{when}/{seed}")
        self.truth = dict(base.truth)
        self.wrong: list[str] = []
        self.hopeless: list[str] = []  # keys corrupt on all three replicas
        self.outcome = "undetected"
        self.what = ""
        shutil.copytree(base.path, self.path)
        for name, rows in base.others.items():
            self.stores[name].restore(rows)

    def play(self) -> None:
        """Corrupt the store, use the ring, let it repair itself, and check the result."""
        if self.when != "running" and self.how != "record rotten":
            self._damage()
        if self.when == "killed again":
            self._die_at_start()
        try:
            self.start("n1")
        except StoreError as error:
            self._restart(str(error))
        for name in ("n2", "n3"):
            self.start(name)
        if self.how == "record rotten":
            self._rot()
        elif self.when == "running":
            self._damage()
        self.run(10)
        self._read_all()
        self.write(
            changed := {
                key: f"late{self.truth[key]}"
                for key in self.rng.sample(sorted(self.truth), REWRITTEN)
                if key not in self.hopeless
            }
        )
        self.truth |= changed
        for _ in range(4):
            for node in self.nodes.values():
                node.components.scrub.hurry()
                node.components.exchange.hurry_all()
            self.run(400)
            if not self._revive():
                break
        self._read_all()
        self._judge()
        self.stores["n1"].close(clean=False)
        shutil.rmtree(self.path)

    # --- faults -----------------------------------------------------------------------------------

    def _damage(self) -> None:
        """Corrupt one file. A running store may delete the chosen one in a compaction."""
        while True:
            with suppress(FileNotFoundError):
                return self._damage_file()

    def _damage_file(self) -> None:
        files = [x for x in sorted(self.path.iterdir()) if x.is_file() and x.stat().st_size]
        # Usually choose by size, which favours tables and the log.
        sizes = [path.stat().st_size for path in files]
        chosen = self.rng.choices(files, sizes if self.rng.random() < 0.8 else None)[0]
        size = chosen.stat().st_size
        at = self.rng.randrange(size)
        self.what = f"{self.how} at {at:,} of {size:,} in {chosen.name}"
        if self.how == "truncated":
            os.truncate(chosen, at)
            return
        with chosen.open("r+b") as file:
            if self.how == "bit flipped":
                file.seek(at)
                page = bytes([file.read(1)[0] ^ 1 << self.rng.randrange(8)])
            else:
                at = at // PAGE * PAGE
                page = bytes(PAGE)
                if self.how == "page of another place":
                    file.seek(self.rng.randrange(size) // PAGE * PAGE)
                    page = file.read(PAGE)
            file.seek(at)
            file.write(page[: size - at])

    def _rot(self) -> None:
        """Corrupt records in a way that the engine's checksums miss, some on all three nodes."""
        for key in self.rng.sample(sorted(self.truth), 3):
            hit = ["n1", *self.rng.sample(["n2", "n3"], self.rng.randrange(3))]
            if len(hit) == 3:
                self.hopeless.append(key)
            for name in hit:
                record = bytearray(self.record(name, key))
                record[self.rng.randrange(len(record))] ^= 1 << self.rng.randrange(8)
                self.stores[name].put(OBJECTS, self.storage_key(key), bytes(record))
                self.stores[name].commit()

    def _die_at_start(self) -> None:
        store = None
        with Kill(self.path, self.rng.randint(1, 260)) as kill:
            store = RocksStore(self.path, "fsync", "test", "n1")
            store.report_losses(lambda *_: None)
            for _ in store.scan(OBJECTS):
                pass
        if store is not None:
            store.close(clean=False)
        del store
        self.path = kill.leave()
        self.what += f", killed at {kill.where}"

    def _revive(self) -> bool:
        """Start n1 again if its store has failed."""
        if not self.nodes["n1"].failed:
            return False
        self._restart(self.nodes["n1"].failed)
        return True

    def _restart(self, why: str) -> None:
        """Restart n1, as a supervisor would. One restart must be enough."""
        if self.outcome == "restarted":
            self.wrong.append(f"n1 failed again: {why}")
        self.outcome = "restarted"
        self.stores["n1"].close(clean=False)
        disk_store._stopped.clear()
        self.start("n1")

    # --- checks -----------------------------------------------------------------------------------

    def _read_all(self) -> None:
        for via in self.names:
            sent = []
            for key in self.truth:
                self._req += 1
                message = m.Get(self._req, 250, self.full(key), 1, 0, 0, 0, m.SLOPPY)
                self.flying.append(("client", via, message))
                sent.append((key, self._req))
            self.run(260 if self.hopeless else 60)
            answers = {reply.req: reply for reply in self.replies}
            for key, req in sent:
                answer = answers.get(req)
                if answer is not None and isinstance(answer, m.GetOk):
                    values = [payload.decode(errors="replace") for _, payload in answer.values]
                    if values != [self.truth[key]]:
                        self.wrong.append(f"{via} returned {_names(values)} for {key}")

    def _judge(self) -> None:
        node = self.nodes["n1"]
        if self.outcome == "undetected":
            if node.stats["records_corrupt"] or node.stats["ranges_lost"]:
                self.outcome = "healed"
            elif (self.path / manifest.QUARANTINE_DIR).exists():
                self.outcome = "corrected"
        for name in self.names:
            for key, value in self.truth.items():
                if key in self.hopeless:
                    if self.storage_key(key) not in self.nodes[name].replica.missing:
                        self.wrong.append(f"{name} does not report {key}, corrupt on all replicas")
                elif self.values(name, key) != [value]:
                    self.wrong.append(f"{name} holds {_names(self.values(name, key))} for {key}")


def _names(values: list[str]) -> list[str]:
    return [value[:16] for value in values]


def trials(count: int, folder: Path) -> Iterator[CorruptedManualRing]:
    """Run `count` trials, cycling through all kinds."""
    base = Base(folder)
    kinds = [(how, when) for how in HOWS for when in WHENS]
    for seed in range(count):
        trial = CorruptedManualRing(base, folder, *kinds[seed % len(kinds)], seed)
        try:
            trial.play()
        except Exception as error:
            raise AssertionError(f"{trial.path.name}, {trial.when}: {trial.what}") from error
        yield trial


def hide_copies(patch: pytest.MonkeyPatch) -> None:
    """Disable detection of copied directories, which would mark every copy as stale."""
    patch.setattr(runs, "marker_status", lambda path: [0, 0])
    patch.setattr(runs, "directory_identity", lambda path: [[0, 0], [0, 0]])


def disguise(patch: pytest.MonkeyPatch) -> None:
    """Make a copy of a small store behave like a large, original store."""
    hide_copies(patch)
    patch.setattr(database, "MEMTABLE_BYTES", CACHE_BYTES)
    patch.setattr(database, "BLOCK_CACHE_BYTES", CACHE_BYTES)


@pytest.mark.heavy
@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")  # from killed stores
@pytest.mark.timeout(300)
def test_corrupt_data_is_never_returned_or_replicated(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    """Invariant I14."""
    disguise(monkeypatch)
    seen = Counter()
    for trial in trials(len(HOWS) * len(WHENS), tmp_path):
        assert trial.wrong == [], f"{trial.path.name}, {trial.when}: {trial.what}"
        seen[trial.outcome] += 1
    assert len(seen) > 1, "some corruption must be detected"


# --- a store that is killed during repair --------------------------------------------------------


def cut(name: str, share: float) -> Callable[[Path], None]:
    """Return a function that truncates the largest file matching `name`."""

    def harm(path: Path) -> None:
        file = max(path.glob(name), key=lambda entry: entry.stat().st_size)
        os.truncate(file, int(file.stat().st_size * share))

    return harm


def blot_log(path: Path) -> None:
    (log,) = (file for file in path.glob("*.log") if file.stat().st_size)
    corrupt_store.overwrite(log, log.stat().st_size // 2, PAGE)


@pytest.fixture(scope="module")
def killed(tmp_path_factory: pytest.TempPathFactory) -> Iterator[corrupt_store.Rows]:
    """A store with rows in tables and in its log."""
    with pytest.MonkeyPatch.context() as patch:
        hide_copies(patch)
        rows = corrupt_store.Rows(tmp_path_factory.mktemp("rows") / "n1")
        store = RocksStore(rows.path, "fsync", "ring", "n1")
        for number in range(30):
            key = b"%04d" % (number * 7)
            rows.truth[key] = b"logged/" + key * 100
            rows.deleted.discard(key)
            store.put(OBJECTS, key, rows.truth[key])
            store.commit()
        copy_of_one_moment(rows.path, path := rows.path.with_name("killed"))
        rows.path = path
        store.close()
        yield rows


@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")  # from killed stores
@pytest.mark.parametrize(
    "harm",
    [cut("*.sst", 0.9), cut("MANIFEST-*", 0.4), blot_log],
    ids=["a table without its end", "a manifest without its end", "a page of the log"],
)
def test_repair_interrupted_by_a_kill_completes_at_the_next_start(
    killed: corrupt_store.Rows, tmp_path: Path, harm: Callable[[Path], None]
) -> None:
    for after in range(20, 260, 30):
        path = killed.copy(tmp_path / f"n1-{after}")
        harm(path)
        store = None
        with Kill(path, after) as kill:
            store = RocksStore(path, "fsync", "ring", "n1")
            list(store.scan(OBJECTS))
        if store is not None:
            store.close(clean=False)
        del store
        again, losses = corrupt_store.open_with_losses(kill.leave())
        try:
            corrupt_store.check_rows(killed, again, losses)
            corrupt_store.use(again)
        except (AssertionError, StoreError) as error:
            raise AssertionError(f"killed at {kill.where}") from error
        finally:
            again.close()


# --- repair regressions ---------------------------------------------------------------------------


@pytest.mark.invariant("S4")
@pytest.mark.quick
def test_get_of_the_first_or_last_row_of_a_lost_block_reports_the_loss(
    killed: corrupt_store.Rows, tmp_path: Path
) -> None:
    def damaged() -> tuple[Any, list[corrupt_store.Loss]]:
        path = killed.copy(tmp_path / "n1")
        corrupt_store.overwrite(corrupt_store.tables(path)[-1], 50_000)
        return corrupt_store.open_with_losses(path)

    store, losses = damaged()
    left = dict(store.scan(OBJECTS))
    lost = sorted(set(killed.truth) - set(left))
    store.close()
    assert lost
    for key in (lost[0], lost[-1]):
        store, losses = damaged()
        assert store.get(OBJECTS, key) is None
        assert len(losses) == 1
        store.close()


def test_truncated_table_keeps_the_rows_after_a_corrupt_page(
    killed: corrupt_store.Rows, tmp_path: Path
) -> None:
    path = killed.copy(tmp_path / "n1")
    table = corrupt_store.tables(path)[-1]
    corrupt_store.overwrite(table, 8_192, PAGE)
    corrupt_store.flip(table, 40_000)
    os.truncate(table, table.stat().st_size - 100)
    store, losses = corrupt_store.open_with_losses(path)
    assert 0 < corrupt_store.check_rows(killed, store, losses) < 100
    corrupt_store.use(store)
    store.close()


def test_flipped_bit_in_a_single_block_table_does_not_survive_repair(
    tmp_path: Path,
) -> None:
    """The store's identity rows are in such tables and have no checksum of their own."""
    path = tmp_path / "n1"
    store, _ = corrupt_store.open_with_losses(path)
    store.put(OBJECTS, b"key", b"value")
    store.commit()
    store._db.flush()
    store.close()
    for at in range(20, 140, 24):
        copy = tmp_path / f"copy{at}"
        shutil.copytree(path, copy)
        for table in copy.glob("*.sst"):
            corrupt_store.flip(table, at)
        for file in copy.glob("MANIFEST-*"):
            corrupt_store.overwrite(file, 0, PAGE)
        again, _ = corrupt_store.open_with_losses(copy)
        assert again.get(OBJECTS, b"key") in (b"value", None)
        assert again.unclean
        again.close()


def test_flipped_bit_in_deleted_rows_does_not_fail_the_store(tmp_path: Path) -> None:
    """Only a compaction encounters it; no read does."""
    store, losses = corrupt_store.open_with_losses(tmp_path / "n1")
    for number in range(2_000):
        store.put(TREES, b"%04d" % number, random.Random(number).randbytes(50))
    store.commit()
    store._db.flush()
    (table,) = corrupt_store.tables(tmp_path / "n1")
    store.delete_range(TREES, b"", None)
    store.commit()
    store._db.flush()
    corrupt_store.flip(table, 50_000)
    corrupt_store.use(store)
    store.close()
    assert losses == []


def test_flipped_bit_in_the_manifest_does_not_prevent_table_repair(
    killed: corrupt_store.Rows, tmp_path: Path
) -> None:
    path = killed.copy(tmp_path / "n1")
    store, losses = corrupt_store.open_with_losses(path)
    corrupt_store.use(store)  # compact now, so that the table corrupted below is not replaced
    for file in path.glob("MANIFEST-*"):
        corrupt_store.flip(file, 30)
    live = [path / table["name"].lstrip("/") for table in store._db.live_files()]
    corrupt_store.overwrite(max(live, key=lambda table: table.stat().st_size), 50_000)
    assert 0 < corrupt_store.check_rows(killed, store, losses) < 60
    store.close()


# --- processes ------------------------------------------------------------------------------------


class Clients:
    """Threads that read and write for the duration of the `with` block."""

    def __init__(self, ring: Any, known: dict[str, int]) -> None:
        self._ring = ring
        self._stop = threading.Event()
        self._threads = [threading.Thread(target=self._work, args=(at,)) for at in range(3)]
        self.known = known  # key -> the last acknowledged value
        self.wrong: list[str] = []
        self.done = 0

    def __enter__(self) -> Clients:
        for thread in self._threads:
            thread.start()
        return self

    def __exit__(self, *_: object) -> None:
        self._stop.set()
        for thread in self._threads:
            thread.join()

    def _work(self, at: int) -> None:
        """Each thread has its own keys, so it knows their expected values."""
        rng = random.Random(at)
        mine = [key for number, key in enumerate(sorted(self.known)) if number % 3 == at]
        with self._ring.client(timeout=20, r=2, w=2) as kv:
            while not self._stop.is_set():
                key = rng.choice(mine)
                try:
                    counter = kv.get(key)["n"]
                    if counter != self.known[key]:
                        self.wrong.append(f"{key} is {counter}, not {self.known[key]}")
                    kv.put(key, {"n": counter + 1, "text": key * 40})
                    self.known[key] = counter + 1
                    self.done += 1
                except (dynamo.DynamoError, TypeError) as error:
                    self.wrong.append(f"{key}: {error}")
                    return


@pytest.mark.heavy
@pytest.mark.net
@pytest.mark.timeout(300)
def test_five_nodes_keep_serving_with_three_corrupt_disks(tmp_path: Path) -> None:
    path = tmp_path / "ring"
    known = {f"key{number}": 0 for number in range(3_000)}
    with dynamo.local(nodes=5, path=path) as ring, ring.client(timeout=30) as kv:
        kv.put_many({key: {"n": 0, "text": key * 40} for key in known}).check()
        ring.wait_converged(timeout=60)
    tables = []
    for name in ("n1", "n2", "n3"):
        open_database(path / name / "data", False).database.close()  # flushes the log to a table
        files = (path / name / "data").glob("*.sst")
        tables.append(max(files, key=lambda table: table.stat().st_size))
    corrupt_store.flip(tables[0], 20_000)
    corrupt_store.overwrite(tables[1], 8_192, PAGE)  # another offset, so other keys are hit
    os.truncate(tables[2], tables[2].stat().st_size * 9 // 10)
    with dynamo.local(nodes=5, path=path) as ring:
        pids = {name: ring._process(name).pid for name in ring.nodes}
        with Clients(ring, known) as clients:
            assert main(["repair", "--scrub", "--url", ring.url, "--timeout", "60"]) == 0
            enough = clients.done + 100  # more operations after the repair
            until(lambda: clients.wrong or clients.done > enough, 60)
        assert clients.wrong == []
        assert clients.done > enough
        ring.wait_converged(timeout=60)
        assert pids == {name: ring._process(name).pid for name in ring.nodes}
        assert all(ring._process(name).running for name in ring.nodes)
        with ring.client(timeout=30, r="all") as kv:
            held = kv.get_many(list(known)).found
        assert {key: value["n"] for key, value in held.items()} == known
    copies: dict[bytes, list[bytes]] = {}
    for name in pids:
        with open_salvage_reader(path / name / "data", tmp_path / name) as store:
            for storage_key, record in store.rows(OBJECTS):
                copies.setdefault(storage_key, []).append(record)
            assert store.gaps == []
    assert {len(records) for records in copies.values()} == {3}
    assert {len(set(records)) for records in copies.values()} == {1}


def measure(count: int) -> int:
    """Run trials and print a summary table. Return how many violated I14."""
    table: dict[tuple[str, str], Counter[str]] = {}
    wrong = lost = 0
    logging.disable()
    began = time.monotonic()
    with tempfile.TemporaryDirectory() as folder, pytest.MonkeyPatch.context() as patch:
        disguise(patch)
        for trial in trials(count, Path(folder)):
            table.setdefault((trial.how, trial.when), Counter())[trial.outcome] += 1
            lost += len(trial.hopeless)
            wrong += bool(trial.wrong)
            for words in trial.wrong[:3]:
                print(f"{trial.path.name}, {trial.when}, {trial.what}: {words}", flush=True)
    outcomes = ("undetected", "corrected", "healed", "restarted")
    print(f"{'':36}" + "".join(f"{outcome:>15}" for outcome in outcomes))
    for (how, when), case_results in table.items():
        print(
            f"{how + ', ' + when:36}"
            + "".join(f"{case_results[outcome]:15,}" for outcome in outcomes)
        )
    print(
        f"{count:,} trials in {time.monotonic() - began:.0f} s; {wrong} violated I14; "
        f"{lost:,} keys corrupt on all nodes, all reported"
    )
    return wrong


if __name__ == "__main__":
    sys.exit(bool(measure(int(sys.argv[1]) if len(sys.argv) > 1 else 1_000)))
