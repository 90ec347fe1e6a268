"""`hot`: write throughput on one key, compared with that on a separate key for each caller.

The callers are threads in several processes, as in a web server, and use the blocking client and
the Django backends. The two sides alternate on one ring, and each measurement has new keys.
"""

from __future__ import annotations

import multiprocessing
import time
from collections import Counter
from collections.abc import Callable, Iterator
from concurrent.futures import Executor, ProcessPoolExecutor, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass
from functools import cache, partial
from importlib.util import find_spec
from math import inf
from statistics import median
from typing import Any, NamedTuple
from uuid import uuid4

import dynamo
from dynamo.bench.engine.pool import Progress
from dynamo.bench.results.document import document
from dynamo.bench.results.report import Report, Table, Verdict, compose
from dynamo.bench.results.summary import Json

GOAL = 0.5  # throughput on one key, relative to separate keys
WRITES = ("put", "cache.set", "cache.incr", "session")
SIDES = ("separate", "hot")
LEAD_S = 0.3  # for the processes to start their threads
OK = "ok"


@dataclass(frozen=True)
class Config:
    nodes: int = 3
    durability: str = "interval"
    processes: int = 4
    in_flight: int = 64
    size: int = 100
    seconds: float = 2.0
    repeats: int = 3
    timeout_s: float = 1.0
    only: str = ""


class Stores:
    """One process's client, Django cache and session class."""

    def __init__(self, url: str) -> None:
        from django.conf import settings

        settings.configure(SECRET_KEY="bench", DYNAMO_URL=url, USE_TZ=True)
        from dynamo.integrations.django.cache import DynamoCache
        from dynamo.integrations.django.sessions import SessionStore

        self.kv = dynamo.connect(url, wait=30)
        self.cache: Any = DynamoCache(url, {})
        self.session: Any = SessionStore

    def new_key(self, write: str) -> str:
        key = uuid4().hex
        if write == "cache.incr":
            self.cache.set(key, 0, None)
        elif write == "session":
            session = self.session()
            session.create()
            return str(session.session_key)
        return key

    def write(self, write: str, key: str, value: str) -> None:
        if write == "put":
            self.kv.put(key, value)
        elif write == "cache.set":
            self.cache.set(key, value)
        elif write == "cache.incr":
            self.cache.incr(key)
        else:
            session = self.session(key)
            session["value"] = value
            session.save()


_stores = cache(Stores)  # only in the worker processes, because Django's settings are global


class Tally(NamedTuple):
    """The calls of one process, by error name or OK, and when the last one ended."""

    outcomes: Counter[str]
    ended: float


def _prepare(url: str, write: str, count: int) -> list[str]:
    return [_stores(url).new_key(write) for _ in range(count)]


def _total(url: str, keys: list[str]) -> int:
    return sum(_stores(url).cache.get_many(keys).values())


def _load(url: str, write: str, config: Config, start: float, keys: list[str]) -> Tally:
    """Write each key from its own thread, in a closed loop."""
    call = partial(_stores(url).write, write)
    with ThreadPoolExecutor(len(keys)) as threads:
        counts = list(threads.map(partial(_caller, call, config, start), keys))
    return Tally(sum(counts, Counter()), time.monotonic())


def _caller(
    call: Callable[[str, str], None], config: Config, start: float, key: str
) -> Counter[str]:
    outcomes: Counter[str] = Counter()
    time.sleep(max(0.0, start - time.monotonic()))
    while not outcomes or time.monotonic() < start + config.seconds:
        try:
            call(key, f"{time.monotonic_ns()}".zfill(config.size)[-config.size :])
            outcomes[OK] += 1
        except Exception as error:  # the backends also raise Django's errors
            outcomes[type(error).__name__] += 1
    return outcomes


def _measure(pools: list[Executor], url: str, write: str, side: str, config: Config) -> Json:
    for warm_up in [pool.submit(_prepare, url, write, 1) for pool in pools]:
        warm_up.result()
    count = config.in_flight if side == "separate" else 1
    distinct = pools[0].submit(_prepare, url, write, count).result()
    keys, start = distinct * (config.in_flight // count), time.monotonic() + LEAD_S
    loads = [
        pool.submit(_load, url, write, config, start, keys[number :: len(pools)])
        for number, pool in enumerate(pools)
    ]
    tallies = [load.result() for load in loads]
    errors = sum((tally.outcomes for tally in tallies), Counter[str]())
    done, miscount = errors.pop(OK, 0), 0
    if write == "cache.incr":  # a failed increment may or may not have been applied
        total = pools[0].submit(_total, url, distinct).result()
        miscount = max(done - total, total - done - errors.total(), 0)
    per_s = done / (max(tally.ended for tally in tallies) - start)
    return {"per_s": per_s, "ok": done, "errors": dict(errors), "miscount": miscount}


def summary(write: str, pairs: list[dict[str, Json]]) -> Json:
    """Combine the repeats of one kind of write. The ratio is the median of the paired ratios."""
    result: Json = {"write": write}
    for side in SIDES:
        runs = [pair[side] for pair in pairs]
        result[side] = {
            "per_s": round(median(each["per_s"] for each in runs), 1),
            "ok": sum(each["ok"] for each in runs),
            "errors": dict(sum((Counter(each["errors"]) for each in runs), Counter[str]())),
            "miscount": sum(each["miscount"] for each in runs),
        }
    ratio = median(pair["hot"]["per_s"] / (pair["separate"]["per_s"] or inf) for pair in pairs)
    is_correct = not any(result[side]["errors"] or result[side]["miscount"] for side in SIDES)
    return result | {"ratio": round(ratio, 3), "good": ratio >= GOAL and is_correct}


@contextmanager
def _ring_and_callers(config: Config) -> Iterator[Callable[[str, str], Json]]:
    """Yield a function that measures one kind of write on one side."""
    if config.in_flight < config.processes:
        raise ValueError("--in-flight must be at least --processes")
    if find_spec("django") is None:
        raise ValueError("this suite needs Django: pip install django")
    spawn = multiprocessing.get_context("spawn")
    with ExitStack() as stack:
        ring = stack.enter_context(
            dynamo.local(nodes=config.nodes, durability=config.durability, auth=False)
        )
        url = f"{ring.url}?timeout={round(config.timeout_s * 1000)}ms"
        pools: list[Executor] = [
            stack.enter_context(ProcessPoolExecutor(1, spawn)) for _ in range(config.processes)
        ]
        yield partial(_measure, pools, url, config=config)


def run(config: Config, progress: Progress) -> Json:
    """Measure each kind of write on both sides."""
    if not (writes := [write for write in WRITES if config.only in write]):
        raise ValueError(f"--only {config.only!r} matches none of {', '.join(WRITES)}")
    results = []
    with _ring_and_callers(config) as measure:
        for write in writes:
            pairs = []
            for repeat in range(config.repeats):
                progress(f"Measuring {write}", repeat / config.repeats)
                order = SIDES[::-1] if repeat % 2 else SIDES
                pairs.append({side: measure(write, side) for side in order})
            results.append(summary(write, pairs))
    about = (
        f"{config.nodes} nodes, durability {config.durability}, {config.size} B; "
        f"{config.in_flight} threads in {config.processes} processes, timeout "
        f"{config.timeout_s:g} s; {config.repeats} x {config.seconds:g} s"
    )
    good = all(each["good"] for each in results)
    return document("hot", config, about=about, writes=results, good=good)


def report(result: Json) -> Report:
    verdicts: list[Verdict] = []
    rows = []
    for each in result["writes"]:
        text = f"{each['write']}: one key has {each['ratio']:.2f} of the throughput (goal: {GOAL})"
        row = [each["write"]]
        for side, where in zip(SIDES, ("separate keys", "one key"), strict=True):
            errors, miscount = each[side]["errors"], each[side]["miscount"]
            failed = sum(errors.values())
            row += [f"{each[side]['per_s']:,.0f}", f"{failed:,} of {failed + each[side]['ok']:,}"]
            text += "".join(f"; {count:,} {name} on {where}" for name, count in errors.items())
            text += f"; the count is off by {miscount:,} on {where}" if miscount else ""
        verdicts.append((each["good"], f"{text}."))
        rows.append([*row, f"{each['ratio']:.2f}"])
    names = ["write", "separate/s", "failed", "one key/s", "failed", "ratio"]
    return compose(result, verdicts, [Table(names, rows)])._replace(title="Hot keys")
