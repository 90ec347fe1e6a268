"""The clients of a run: a process that reads and writes until its input ends.

    python -m tests.nemesis.load '{"name": "t", "kind": "threads", "url": "dynamo://...", ...}'

The workload is written once, as coroutines, for both kinds of client. Either asyncio runs them, or
a thread does, in which case nothing that they await ever suspends.
"""

from __future__ import annotations

import asyncio
import inspect
import random
import sys
import threading
import time
from collections.abc import Callable, Coroutine
from contextlib import closing
from pathlib import Path
from typing import Any

import msgspec

import dynamo
from tests.nemesis.history import ALONE, LOYAL, text_of
from tests.nemesis.notes import HistoryWriter, watch

KEYS = 24  # shared by all users
MERGED = 3  # number of counters, and of sets
AMOUNT_MAX = 999
BURST_KEYS = 64
BURST_TTL_S = 86_400  # longer than any run
TIMEOUT_S = 2.0
SCAN_S = 60.0
STRICT = {"r": "quorum", "w": "quorum", "pr": "quorum", "pw": "quorum", "sloppy": False}
LEVELS: tuple[dict[str, Any], ...] = ({}, {}, {}, {}, STRICT, {"r": 1, "w": 1}, {"r": "all"})


class Load(msgspec.Struct):
    """The settings of one client process."""

    name: str
    kind: str  # threads, tasks
    url: str
    seed: str
    directory: str
    users: int = 6
    pause_s: float = 0.03  # average pause between a user's actions


class User:
    """A simulated user that performs one action at a time."""

    def __init__(self, load: Load, number: int, kv: Any, recorder: HistoryWriter) -> None:
        self._who = f"{load.name}{number}"
        self._load = load
        self._kv = kv
        self._recorder = recorder
        self._rng = random.Random(f"{load.seed}/{self._who}")
        self._session = dynamo.Session()
        self._kept: dict[str, Any] = {}  # key -> an earlier context
        self._elements: list[str] = []
        self._acts: dict[Callable[[], Coroutine[Any, Any, None]], int] = {
            self.read: 26, self.put: 12, self.blind: 4, self.replace: 14, self.modify: 8,
            self.delete: 6, self.cold: 10, self.count: 6, self.tag: 6, self.alone: 10,
            self.loyal: 10, self.fresh: 1, self.scan: 1,
            self.burst: 1 if load.kind == "tasks" else 0,
        }  # fmt: skip

    async def act(self) -> None:
        (chosen,) = self._rng.choices(list(self._acts), list(self._acts.values()))
        await chosen()

    # --- actions ----------------------------------------------------------------------------------

    async def read(self) -> None:
        await self._read(self._key())

    async def put(self) -> None:
        """Overwrite the current value, as `kv[key] = value` does."""
        await self._put(self._view(), self._key())

    async def blind(self) -> None:
        await self._put(self._view(), self._key(), context=None)

    async def replace(self) -> None:
        """Put with a context that was read just now or earlier."""
        key = self._key()
        context = self._kept.pop(key, None)
        if context is None or self._rng.random() < 0.8:
            entry = await self._read(key)
            if entry is None:
                return
            context = entry.context
            self._kept[key] = context
        await self._put(self._view(), key, context=context)

    async def modify(self) -> None:
        key, view = self._key(), self._view()

        def fresh(_: Any) -> str:
            return text_of(self._recorder.uid())

        await self._call("modify", key, lambda: view.modify(key, fresh, merge=fresh))

    async def delete(self) -> None:
        key, view = self._key(), self._view()
        await self._call("delete", key, lambda: view.delete(key))

    async def cold(self) -> None:
        """Write a key that is not read until the end of the run."""
        await self._put(self._view(), f"cold:{self._recorder.uid()}")

    async def burst(self) -> None:
        """Put many new keys at once, so that they share frames, and sometimes overwrite them."""
        view = self._rng.choice((self._kv, self._kv, self._view()))
        options = self._rng.choice(({}, {"ttl": BURST_TTL_S}))
        keys = [f"cold:{self._recorder.uid()}" for _ in range(BURST_KEYS)]
        for _ in range(self._rng.choice((1, 2))):
            await asyncio.gather(*(self._put(view, key, **options) for key in keys))

    async def count(self) -> None:
        counter = self._view(codec="auto").counter(key := f"hits{self._rng.randrange(MERGED)}")
        if self._rng.random() < 0.3:
            await self._call("count", key, lambda: counter.value)
            return
        amount = self._rng.choice((1, 1, 1, -1)) * self._rng.randrange(1, AMOUNT_MAX)
        await self._call("count", key, lambda: counter.increment(amount), amount=amount)

    async def tag(self) -> None:
        tags = self._view(codec="auto").set(key := f"tags{self._rng.randrange(MERGED)}")
        chance = self._rng.random()
        if chance < 0.3:
            await self._call("tag", key, lambda: tags.value)
        elif chance < 0.7 or not self._elements:
            element = self._recorder.uid()
            self._elements.append(f"{key} {element}")
            await self._call("tag", key, lambda: tags.add(element), amount=1, element=element)
        else:
            key, element = self._elements.pop().split()
            tags = self._view(codec="auto").set(key)
            await self._call("tag", key, lambda: tags.discard(element), amount=-1, element=element)

    async def alone(self) -> None:
        """Use a private key with strict quorums. Reads must return only the last write."""
        await self._use(self._kv.with_options(**STRICT), f"own:{self._who}", ALONE)

    async def loyal(self) -> None:
        """Use a session, whose reads must be monotonic."""
        await self._use(self._kv.with_session(self._session), self._key(), LOYAL)

    async def _use(self, view: Any, key: str, habit: str) -> None:
        if self._rng.random() < 0.5:
            await self._put(view, key, habit)
        else:
            await self._call("read", key, lambda: view.read(key), habit=habit)

    async def fresh(self) -> None:
        """Make one put with a new client, as the command line does."""
        kv = connect(self._load)
        try:
            await self._put(kv, self._key())
        finally:
            await close(kv)

    async def scan(self) -> None:
        kv = connect(self._load)  # separate, so that later puts do not use the scan's contexts
        try:
            await self._call("scan", "own:", lambda: _keys_of(kv.scan("own:")), due_s=SCAN_S)
        finally:
            await close(kv)

    # --- helpers ----------------------------------------------------------------------------------

    def _key(self) -> str:
        return f"k{min(self._rng.randrange(KEYS), self._rng.randrange(KEYS))}"

    def _view(self, codec: str = "") -> Any:
        view = self._kv.bucket("merged", codec=codec) if codec else self._kv
        return view.with_options(**self._rng.choice(LEVELS))

    async def _read(self, key: str) -> Any:
        view = self._view()
        return await self._call("read", key, lambda: view.read(key))

    async def _put(self, view: Any, key: str, habit: str = "", **more: Any) -> None:
        text = text_of(self._recorder.uid())
        await self._call("put", key, lambda: view.put(key, text, **more), habit=habit)

    async def _call(
        self,
        verb: str,
        key: str,
        doing: Callable[[], Any],
        *,
        due_s: float = TIMEOUT_S,
        **about: Any,
    ) -> Any:
        """Make a call and record its outcome. Return None if it failed."""
        with self._recorder.call(self._who, verb, key, due_s, **about) as call:
            try:
                returned = await maybe_await(doing())
                if isinstance(returned, int | set | list):
                    call.found = returned if isinstance(returned, int) else sorted(returned)
                return returned
            except dynamo.DynamoError as error:
                call.error = f"{type(error).__name__}: {error}"[:300]
                return None


async def maybe_await(returned: Any) -> Any:
    """Return the result of a call on either kind of client, awaiting it if necessary."""
    return await returned if inspect.isawaitable(returned) else returned


async def _scanned(scan: Any) -> list[str]:
    return [entry.key async for entry in scan]


def _keys_of(scan: Any) -> Any:
    return _scanned(scan) if hasattr(scan, "__aiter__") else [entry.key for entry in scan]


def connect(load: Load) -> Any:
    how = dynamo.connect if load.kind == "threads" else dynamo.connect_async
    return how(load.url, timeout=TIMEOUT_S, codec="utf8")


async def close(kv: Any) -> None:
    await maybe_await(kv.aclose() if hasattr(kv, "aclose") else kv.close())


# --- the process ----------------------------------------------------------------------------------


def run_threads(load: Load, recorder: HistoryWriter) -> None:
    over = threading.Event()

    def work(user: User, rng: random.Random) -> None:
        while not over.is_set():
            drive(user.act())
            time.sleep(rng.expovariate(1 / load.pause_s))

    with connect(load) as kv:
        threads = [
            threading.Thread(target=work, args=(User(load, n, kv, recorder), random.Random(n)))
            for n in range(load.users)
        ]
        for thread in threads:
            thread.start()
        sys.stdin.read()
        over.set()
        for thread in threads:
            thread.join()


def drive(work: Coroutine[Any, Any, None]) -> None:
    """Run a coroutine that never suspends."""
    try:
        work.send(None)
    except StopIteration:
        return
    raise AssertionError("a blocking client was awaited")


async def run_tasks(load: Load, recorder: HistoryWriter) -> None:
    over = asyncio.Event()

    async def work(user: User, rng: random.Random) -> None:
        while not over.is_set():
            await user.act()
            await asyncio.sleep(rng.expovariate(1 / load.pause_s))

    kv = connect(load)
    try:
        async with asyncio.TaskGroup() as group:
            for n in range(load.users):
                group.create_task(work(User(load, n, kv, recorder), random.Random(n)))
            await asyncio.to_thread(sys.stdin.read)
            over.set()
    finally:
        await close(kv)


def main() -> None:
    load = msgspec.json.decode(sys.argv[1], type=Load)
    watch()
    with closing(HistoryWriter(load.name, Path(load.directory))) as recorder:
        if load.kind == "threads":
            run_threads(load, recorder)
        else:
            asyncio.run(run_tasks(load, recorder))


if __name__ == "__main__":
    main()
