"""The stores that `bench peers` compares with: their drivers, and how they are compared."""

from __future__ import annotations

import asyncio
import json
import struct
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from bench import __main__ as command
from bench.common.machine import ROOT, descendants
from bench.common.stores import STORES, guarantee, store
from bench.load import measure
from bench.peers import etcd, servers
from bench.peers.connection import Connection
from bench.peers.nats import NatsDriver
from bench.peers.redis import NotReplicated, Pipeline
from bench.peers.suite import Config, candidates
from dynamo.bench.engine.drivers import connected
from dynamo.bench.results.report import others_busy

pytestmark = pytest.mark.thorough

pytest.importorskip("hdrh", reason="needs the bench extra")


def test_a_missing_store_has_install_instructions() -> None:
    nothing = servers.absent([("no-such-program", "apt-get install it")], [("no_such", "no-such")])
    assert nothing == "not installed: apt-get install it && pip install no-such"
    assert servers.absent([], [("json", "json")]) == ""


def test_only_installed_stores_are_measured(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("bench.peers.etcd.Etcd.missing", lambda self: "not installed: x")
    base = Config(("dynamo", "etcd", "rocksdb"))
    present, missing = candidates(base)
    assert [(e.name, e.durability) for e in present] == [
        ("dynamo", "fsync"), ("rocksdb", "fsync"), ("dynamo", "interval"), ("rocksdb", "interval"),
    ]  # fmt: skip
    assert missing == ["etcd: not installed: x"]


class Sent:
    """A transport that keeps what is written."""

    def __init__(self) -> None:
        self.data = b""

    def write(self, data: bytes) -> None:
        self.data += data


def test_nats_responses_are_parsed_across_chunks() -> None:
    async def asked(piece: int) -> list[list[bytes]]:
        driver = NatsDriver(0, 1.0, direct=True)
        driver._loop = asyncio.get_running_loop()
        driver._connection = Connection(driver._on_data, driver._on_lost)
        driver._connection.connection_made(Sent())  # type: ignore[arg-type]
        reads = [asyncio.ensure_future(driver.read(key)) for key in ("a", "b", "c")]
        await asyncio.sleep(0)
        there = b"NATS/1.0\r\nNats-Subject: x\r\n\r\n"
        gone = b"NATS/1.0 404 Message Not Found\r\n\r\n"
        deleted = b"NATS/1.0\r\nKV-Operation: DEL\r\n\r\n"
        received = b"INFO {}\r\nPING\r\n"
        for number, head, value in ((2, deleted, b""), (0, there, b"1\r\nMSG"), (1, gone, b"")):
            sizes = b"%d %d" % (len(head), len(head) + len(value))
            received += b"HMSG %s%d 1 %s\r\n" % (driver._inbox.encode(), number, sizes)
            received += head + value + b"\r\n"
        for at in range(0, len(received), piece):
            driver._on_data(received[at : at + piece])
        return list(await asyncio.gather(*reads))

    for piece in (1, 7, 10_000):
        assert asyncio.run(asked(piece)) == [[b"1\r\nMSG"], [], []]


def test_writes_to_redis_share_a_wait_and_fail_without_a_replica() -> None:
    pytest.importorskip("hiredis", reason="needs the peers extra")

    async def write_with(replicas: bytes) -> tuple[int, list[Any]]:
        pipe, sent = Pipeline(True, 1.0), Sent()
        pipe.connection.connection_made(sent)  # type: ignore[arg-type]
        calls = [pipe.request("SET", f"k{number}", b"v") for number in range(3)]
        await asyncio.sleep(0.001)
        pipe._on_data(b"+OK\r\n-ERR no memory\r\n+OK\r\n:" + replicas + b"\r\n")
        return sent.data.count(b"WAIT"), await asyncio.gather(*calls, return_exceptions=True)

    waits, answers = asyncio.run(write_with(b"1"))
    assert (waits, answers[0], answers[2]) == (1, 1, 1)
    assert "no memory" in str(answers[1])
    assert isinstance(asyncio.run(write_with(b"0"))[1][0], NotReplicated)


def test_writes_to_redis_during_a_wait_share_the_next_one() -> None:
    pytest.importorskip("hiredis", reason="needs the peers extra")

    async def waits_sent() -> list[int]:
        pipe, sent, waits = Pipeline(True, 1.0), Sent(), []
        pipe.connection.connection_made(sent)  # type: ignore[arg-type]
        for number in range(3):
            last = pipe.request("SET", f"k{number}", b"v")
            await asyncio.sleep(0)
        for replies in (b"", b"+OK\r\n:1\r\n", b"+OK\r\n+OK\r\n:1\r\n"):
            assert not last.done()
            pipe._on_data(replies)
            await asyncio.sleep(0)
            waits.append(sent.data.count(b"WAIT"))
        assert last.result() == 1
        return waits

    assert asyncio.run(waits_sent()) == [1, 2, 2]


@pytest.mark.heavy
@pytest.mark.net
def test_stores_alternate_and_are_compared_with_both_variants_of_dynamo(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    words = "peers --stores dynamo,dynamo-auth --workloads a --in-flight 1,4 --durability fsync"
    words += " --seconds 0.3 --warm-up 0.2 --repeats 2 --keys 50 --png"
    assert command.main([*words.split(), "--out", str(tmp_path)]) in (command.OK, command.NOT_VALID)
    cells = json.loads((tmp_path / "result.json").read_text())["cells"]
    assert [cell["logs"] for cell in cells] == [[1, 6], [2, 5], [3, 8], [4, 7]]
    plain, authenticated = cells[:2]
    assert (plain["ratio"], authenticated["ratio_authenticated"]) == (None, None)
    inverse = 1 / plain["ratio_authenticated"]["ratio"]
    assert authenticated["ratio"]["ratio"] == pytest.approx(inverse, rel=0.01)
    assert "dynamo fsync, authenticated: Data check: no errors" in capsys.readouterr().out
    assert (tmp_path / "peers-single-calls.png").is_file()


@pytest.mark.heavy
@pytest.mark.net
def test_the_updates_of_separate_processes_create_no_siblings(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    runs, run = {}, measure.Trial.run

    def recording(trial: measure.Trial, pool: Any, setup: measure.Setup) -> Any:
        measured = run(trial, pool, setup)
        has_siblings = any(log.extras for log in trial.history.reads.values())
        runs["last write wins" in trial.running.guarantee] = len(pool.processes), has_siblings
        return measured

    monkeypatch.setattr(measure.Trial, "run", recording)
    words = "peers --stores dynamo,dynamo-lww,rocksdb --workloads shared --in-flight 1,3 --png"
    words += " --durability fsync --seconds 0.5 --warm-up 0 --repeats 1 --keys 5"
    assert command.main([*words.split(), "--out", str(tmp_path)]) in (command.OK, command.NOT_VALID)
    assert runs == {False: (3, False), True: (3, False)}
    default, _ = json.loads((tmp_path / "result.json").read_text())["cells"]
    assert default["in_flight"] == 3
    assert default["ratio_last_write_wins"]["ratio"] > 0


@pytest.mark.heavy
@pytest.mark.net
def test_an_engine_whose_calls_block_is_compared_at_one_in_flight_only(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(measure, "NOOP_SECONDS", 0.1)
    words = "peers --stores rocksdb --seconds 0.1 --warm-up 0 --repeats 1 --durability interval"
    code = command.main([*words.split(), "--keys", "20", "--out", str(tmp_path)])
    assert code in (command.OK, command.NOT_VALID)
    result = json.loads((tmp_path / "result.json").read_text())
    assert [(cell["workload"], cell["in_flight"]) for cell in result["cells"]] == [
        ("put", 1), ("get", 1),
    ]  # fmt: skip
    assert all("one at a time" in cell["marks"] for cell in result["cells"])
    (table,) = command.report_of(result).tables  # a terminal may wrap the printed cells
    assert all("one at a time" in row[-1] for row in table.rows)
    assert "RocksDB local" in capsys.readouterr().out
    assert command.main(["verify", str(tmp_path)]) == command.OK


def test_a_busy_machine_is_reported() -> None:
    cells = [{"cpu": {"others_busy": 0.1}}, {"cpu": {"others_busy": 1}}]
    assert "1.0 cores busy" in others_busy(cells)[0][1]
    assert others_busy(cells[:1]) == []


def test_every_store_reports_whether_it_is_installed() -> None:
    for name in STORES:
        assert store(name).missing() == "" or "install" in store(name).missing()


def test_etcd_messages_round_trip() -> None:
    pair = (
        etcd.field(1, b"key") + etcd.varint(2 << 3) + etcd.varint(300) + etcd.field(5, b"v" * 200)
    )
    assert list(etcd.fields(etcd.field(2, pair))) == [(2, pair)]
    assert list(etcd.fields(pair)) == [(1, b"key"), (2, 300), (5, b"v" * 200)]
    with pytest.raises(ValueError, match="kind 5"):
        list(etcd.fields(struct.pack("<BI", 1 << 3 | 5, 7)))


def test_the_guarantee_names_the_consistency_levels() -> None:
    assert guarantee(3, "fsync", {}).startswith("synced to disk on 2 of 3")
    assert "reads from 1" in guarantee(3, "memory", {"r": 1, "w": 3})


# --- Real ones ---


@pytest.mark.net
@pytest.mark.parametrize("name", ["rocksdb", "lmdb"])
def test_embedded_drivers_read_back_their_writes(name: str) -> None:
    if store(name).missing():
        pytest.skip(store(name).missing())
    assert _tried(store(name)) == [[b"two"], [b"two!"], []]


@pytest.mark.net
@pytest.mark.slow
@pytest.mark.parametrize("name", list(STORES))
def test_installed_drivers_read_back_their_writes(name: str) -> None:
    if store(name).missing():
        pytest.skip(store(name).missing())
    for any_replica in (False, True):
        assert _tried(store(name), any_replica) == [[b"two"], [b"two!"], []]


def _tried(one: Any, any_replica: bool = False) -> list[list[bytes]]:
    async def calls() -> list[list[bytes]]:
        async with connected(running.spec | (running.any_replica if any_replica else {})) as driver:
            await driver.update("k", b"one")
            values = []
            for write in (
                lambda: driver.update("k", b"two"),
                lambda: driver.modify("k", lambda values: values[0] + b"!"),
                lambda: driver.delete("k"),
            ):
                await write()
                await asyncio.sleep(0.2 * any_replica)  # replication lag
                values.append(await driver.read("k"))
            return values

    with one.start(3, "fsync", {"timeout_s": 5.0}) as running:
        return asyncio.run(calls())


@pytest.mark.heavy
@pytest.mark.net
def test_sigterm_stops_the_servers_and_workers() -> None:
    name = "dynamo" if store("redis").missing() else "redis"
    words = f"-m bench peers --stores {name} --seconds 60 --keys 10".split()
    with subprocess.Popen([sys.executable, *words], cwd=ROOT, stderr=subprocess.PIPE) as process:
        assert any(b"Running" in line for line in process.stderr)
        children = descendants(process.pid)
        process.terminate()
        assert process.wait(50) == 143
    assert len(children) >= 4
    assert not [pid for pid in children if Path(f"/proc/{pid}").exists()]
