"""The load loops and the executor, against in-process drivers."""

from __future__ import annotations

import asyncio
import signal
import statistics
import sys
import time

import pytest

import dynamo
from bench.load.measure import Noop
from dynamo.bench.engine import loops
from dynamo.bench.engine.alarm import PreciseTimer
from dynamo.bench.engine.drivers import DynamoDriver, StoreDriver, merge_fields
from dynamo.bench.engine.executor import Executor
from dynamo.bench.engine.history import ACKED, FAILED, UNKNOWN, ReadLog, WriteLog
from dynamo.bench.engine.loops import (
    ERROR,
    MAYBE,
    OK,
    UNANSWERED,
    UNSENT,
    LoadLoop,
    OpLog,
    for_each,
)
from dynamo.bench.workloads import files
from dynamo.bench.workloads.values import CorruptValue
from dynamo.client.options import DEFAULT_URL
from dynamo.demo.signals import StopSignals
from dynamo.testing import FakeAsyncClient


@pytest.fixture
def fake(monkeypatch: pytest.MonkeyPatch) -> FakeAsyncClient:
    client = FakeAsyncClient()
    monkeypatch.setattr(dynamo, "connect_async", lambda url, **options: client)
    return client


def run(name: str, driver: StoreDriver, preload: bool = True) -> tuple[Executor, OpLog]:
    workload = files.load(name).changed(20, None)
    executor = Executor(workload, driver, 0, 1)

    async def both() -> OpLog:
        await for_each(range(20 * (preload and not workload.adds)), executor.write)
        return await LoadLoop(executor.execute, executor.choose).closed(4, count=60)

    return executor, asyncio.run(both())


async def hang(_: int) -> int:
    return await asyncio.sleep(3600, OK)


def test_an_open_loop_sends_on_schedule_without_waiting_for_responses() -> None:
    schedule, barrier = [time.monotonic() + i / 500 for i in range(50)], asyncio.Barrier(50)

    async def execute(_: int) -> int:
        await barrier.wait()
        return OK

    ops = asyncio.run(LoadLoop(execute).open(schedule))
    assert sorted(ops.due) == schedule
    assert all(outcome == OK and sent >= due for _, outcome, due, sent, _ in ops)


def test_unsent_and_unanswered_operations_are_logged(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(loops, "IN_FLIGHT_MAX", 10)
    monkeypatch.setattr(loops, "DRAIN_S", -9.95)
    ops = asyncio.run(LoadLoop(hang).open([time.monotonic()] * 100))
    assert list(ops.outcome) == [UNSENT] * 90 + [UNANSWERED] * 10
    assert list(asyncio.run(LoadLoop(hang).open([time.monotonic() - 11])).outcome) == [UNSENT]
    assert list(asyncio.run(LoadLoop(hang).closed(4, 0.3)).outcome) == [UNANSWERED] * 4


@pytest.mark.skipif(sys.platform != "linux", reason="needs timerfd")
def test_the_alarm_avoids_asyncio_timers_and_is_never_early(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    async def wait() -> None:
        alarm = PreciseTimer()
        # These timers are rounded up to whole milliseconds.
        monkeypatch.setattr(asyncio.get_running_loop(), "call_at", None)
        for delay_s in (0.0023, 0.0001, -1):
            await alarm.until(due := time.monotonic() + delay_s)
            assert time.monotonic() >= due - 1e-6
        alarm.close()

    asyncio.run(wait())


def test_histories_survive_the_transfer_from_a_worker() -> None:
    writes, reads = WriteLog(), ReadLog()
    writes.end(writes.begin(1 << 40, 1.5, content=(1 << 32) - 1), 2.5, ACKED)
    reads.record(1 << 40, 1.0, 2.0, [(2, 7)])
    for log in (writes, reads):
        assert vars(type(log).unpack(log.pack())) == vars(log)


def test_stop_interrupts_a_long_pause() -> None:
    async def stopped() -> OpLog:
        load = LoadLoop(hang)
        asyncio.get_running_loop().call_soon(load.stop)
        return await load.open([time.monotonic() + 3600])

    assert len(asyncio.run(stopped())) == 0


@pytest.mark.parametrize("name", files.names())
def test_every_workload_writes_only_expiring_keys_to_its_bucket(
    name: str, fake: FakeAsyncClient
) -> None:
    executor, ops = run(name, DynamoDriver(DEFAULT_URL, "own", ttl=60, groups=int(name == "e")))
    assert list(ops.outcome) == [OK] * 60, executor.errors
    assert set(executor.writes.state) == {ACKED}

    async def ttls() -> list[float | None]:
        view = fake.bucket("own").group("thread0") if name == "e" else fake.bucket("own")
        return [await view.ttl(entry.key) async for entry in view.scan()]

    ttls_s = asyncio.run(ttls())
    assert len(ttls_s) == len(set(executor.writes.key))
    assert all(ttls_s)


def test_a_key_shift_moves_the_hot_key() -> None:
    def hottest(shift: int) -> int:
        executor = Executor(files.load("hot-key"), Noop(), 0, 1)
        executor.key_shift = shift
        asyncio.run(LoadLoop(executor.execute, executor.choose).closed(1, count=200))
        return statistics.mode(executor.writes.key)

    assert hottest(1_382) == (hottest(0) + 382) % files.load("hot-key").count


def test_a_corrupt_value_aborts_the_run() -> None:
    class Corrupting(Noop):
        async def read(self, key: str) -> list[bytes]:
            return [self.data[key][0][:-1] + b"?"]

    with pytest.raises(CorruptValue, match="never written"):
        run("c", Corrupting())


def test_scans_must_be_sorted_and_complete(fake: FakeAsyncClient) -> None:
    class Mangling(DynamoDriver):
        async def scan(self, key: str, limit: int) -> list[tuple[int, list[bytes]]]:
            return (await super().scan(key, limit))[::step]

    step = 2
    assert run("e", Mangling(DEFAULT_URL, "a", groups=1))[0].errors["IncompleteScan"]
    step = -1
    with pytest.raises(CorruptValue, match="a scan"):
        run("e", Mangling(DEFAULT_URL, "b", groups=1))


@pytest.mark.parametrize(("outcome", "state"), [(MAYBE, UNKNOWN), (ERROR, FAILED)])
@pytest.mark.parametrize("name", ["a", "f"])
def test_failed_writes_record_whether_they_may_apply(name: str, outcome: int, state: int) -> None:
    class Failing(Noop):
        async def update(self, key: str, value: bytes) -> None:
            raise KeyError(key)

        def outcome(self, error: Exception, writing: bool) -> int:
            return outcome

    executor, ops = run(name, Failing(), preload=False)
    assert ops.outcome.count(outcome) == executor.errors["KeyError"] == len(executor.writes)
    assert set(executor.writes.state) == {state}


def test_fields_merge_by_maximum() -> None:
    assert merge_fields([{"a": 1, "b": 5}, {"a": 3, "b": 2}, {"c": 1}]) == {"a": 3, "b": 5, "c": 1}


def test_the_tasks_of_a_worker_share_one_causal_context(fake: FakeAsyncClient) -> None:
    async def calls(driver: StoreDriver) -> list[bytes]:
        await driver.read("k")
        await asyncio.create_task(driver.update("k", b"1"))
        await driver.update("k", b"2")
        return await driver.read("k")

    assert asyncio.run(calls(DynamoDriver(DEFAULT_URL, "b"))) == [b"2"]


def test_a_delete_succeeds_although_a_newer_write_stays(fake: FakeAsyncClient) -> None:
    async def calls(driver: StoreDriver, other: StoreDriver) -> list[bytes]:
        await driver.update("k", b"1")
        await driver.read("k")
        await other.update("k", b"2")
        await driver.delete("k")
        return await driver.read("k")

    assert asyncio.run(calls(DynamoDriver(DEFAULT_URL, "b"), DynamoDriver(DEFAULT_URL, "b"))) == [
        b"2"
    ]


def test_a_signal_cancels_tasks_instead_of_raising_inside_them() -> None:
    cancelled = []

    async def call(item: int) -> None:
        with pytest.raises(asyncio.CancelledError):  # noqa: PT012
            signal.raise_signal(signal.SIGTERM)
            await hang(item)
        cancelled.append(item)

    with pytest.raises(SystemExit), StopSignals():
        loops.run_interruptible(for_each([7], call))
    assert cancelled == [7]
