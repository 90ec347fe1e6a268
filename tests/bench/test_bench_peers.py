"""The stores that `bench peers` compares with: their drivers, and how they are compared."""

from __future__ import annotations

import asyncio
import json
import struct
from pathlib import Path
from typing import Any

import pytest

from bench import __main__ as command
from bench import drivers, honesty, tables
from bench.contest import Contest, entrants
from bench.peers import etcd, servers
from bench.peers.nats import NatsDriver
from bench.peers.redis import NotReplicated, Pipe
from bench.peers.wire import Wire
from bench.stores import STORES, promise, store

pytestmark = pytest.mark.thorough

pytest.importorskip("hdrh", reason="needs the bench extra")


def test_stores_that_are_not_installed_are_named_with_what_installs_them() -> None:
    nothing = servers.absent([("no-such-program", "apt-get install it")], [("no_such", "no-such")])
    assert nothing == "not installed: apt-get install it && pip install no-such"
    assert servers.absent([], [("json", "json")]) == ""


def test_who_takes_part_depends_on_what_is_there(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("bench.peers.etcd.Etcd.missing", lambda self: "not installed: x")
    base = Contest(("dynamo", "etcd", "rocksdb"), ("put",), (1,), "both", 1, 1, 1, 100, 10, 1, 1)
    present, missing = entrants(base)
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


def test_answers_of_nats_are_found_whatever_the_pieces_in_which_they_come() -> None:
    async def asked(piece: int) -> list[list[bytes]]:
        driver = NatsDriver(0, 1.0, direct=True)
        driver._loop = asyncio.get_running_loop()
        driver._wire = Wire(driver._arrived, driver._broken)
        driver._wire.connection_made(Sent())  # type: ignore[arg-type]
        reads = [asyncio.ensure_future(driver.read(key)) for key in ("a", "b", "c")]
        await asyncio.sleep(0)
        there = b"NATS/1.0\r\nNats-Subject: x\r\n\r\n"
        gone = b"NATS/1.0 404 Message Not Found\r\n\r\n"
        deleted = b"NATS/1.0\r\nKV-Operation: DEL\r\n\r\n"
        said = b"INFO {}\r\nPING\r\n"
        for number, head, value in ((2, deleted, b""), (0, there, b"1\r\nMSG"), (1, gone, b"")):
            sizes = b"%d %d" % (len(head), len(head) + len(value))
            said += b"HMSG %s%d 1 %s\r\n" % (driver._inbox.encode(), number, sizes)
            said += head + value + b"\r\n"
        for at in range(0, len(said), piece):
            driver._arrived(said[at : at + piece])
        return list(await asyncio.gather(*reads))

    for piece in (1, 7, 10_000):
        assert asyncio.run(asked(piece)) == [[b"1\r\nMSG"], [], []]


def test_writes_to_redis_share_a_wait_and_fail_without_a_replica() -> None:
    pytest.importorskip("hiredis", reason="needs the peers extra")

    async def told(replicas: bytes) -> tuple[int, list[Any]]:
        pipe, sent = Pipe(True, 1.0), Sent()
        pipe.wire.connection_made(sent)  # type: ignore[arg-type]
        calls = [pipe.ask("SET", f"k{number}", b"v") for number in range(3)]
        await asyncio.sleep(0.001)
        pipe._arrived(b"+OK\r\n-ERR no memory\r\n+OK\r\n:" + replicas + b"\r\n")
        return sent.data.count(b"WAIT"), await asyncio.gather(*calls, return_exceptions=True)

    waits, answers = asyncio.run(told(b"1"))
    assert (waits, answers[0], answers[2]) == (1, 1, 1)
    assert "no memory" in str(answers[1])
    assert isinstance(asyncio.run(told(b"0"))[1][0], NotReplicated)


@pytest.mark.net
def test_an_engine_whose_calls_block_is_compared_at_one_in_flight_only(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(honesty, "NOOP_SECONDS", 0.1)
    words = "peers --stores rocksdb --seconds 0.1 --warm-up 0 --repeats 1 --durability interval"
    code = command.main([*words.split(), "--keys", "20", "--out", str(tmp_path)])
    assert code in (command.FINE, command.NOT_VALID)
    result = json.loads((tmp_path / "result.json").read_text())
    assert [(cell["workload"], cell["in_flight"]) for cell in result["cells"]] == [
        ("get", 1), ("put", 1),
    ]  # fmt: skip
    assert "one at a time" in capsys.readouterr().out
    assert command.main(["verify", str(tmp_path)]) == command.FINE


def test_other_work_on_the_machine_is_told_of_peers_as_well() -> None:
    result = {"verdicts": [], "cells": [{"cpu": {"others_busy": 0.1}}, {"cpu": {"others_busy": 1}}]}
    assert "other work kept 1.0 cores busy" in tables.peers_verdicts(result)[0][1]
    assert tables.peers_verdicts({"verdicts": [], "cells": result["cells"][:1]}) == []


def test_every_store_can_say_whether_it_is_there() -> None:
    for name in STORES:
        assert store(name).missing() == "" or "install" in store(name).missing()


def test_messages_of_etcd_are_read_as_they_are_written() -> None:
    pair = (
        etcd.field(1, b"key") + etcd.varint(2 << 3) + etcd.varint(300) + etcd.field(5, b"v" * 200)
    )
    assert list(etcd.fields(etcd.field(2, pair))) == [(2, pair)]
    assert list(etcd.fields(pair)) == [(1, b"key"), (2, 300), (5, b"v" * 200)]
    with pytest.raises(ValueError, match="kind 5"):
        list(etcd.fields(struct.pack("<BI", 1 << 3 | 5, 7)))


def test_the_promise_names_the_levels() -> None:
    assert promise(3, "fsync", {}, {}).startswith("2 of 3 copies synced")
    assert "reads ask 1" in promise(3, "memory", {"r": 1, "w": 3}, {})


# --- Real ones ---


@pytest.mark.net
@pytest.mark.parametrize("name", ["rocksdb", "lmdb"])
def test_the_floor_keeps_what_it_was_given(name: str) -> None:
    if store(name).missing():
        pytest.skip(store(name).missing())
    assert asyncio.run(_tried(store(name))) == [[b"two"], [b"two!"], []]


@pytest.mark.net
@pytest.mark.slow
@pytest.mark.parametrize("name", list(STORES))
def test_every_store_that_is_installed_does_what_a_driver_must(name: str) -> None:
    if store(name).missing():
        pytest.skip(store(name).missing())
    for any_replica in (False, True):
        assert asyncio.run(_tried(store(name), any_replica)) == [[b"two"], [b"two!"], []]


async def _tried(one: Any, any_replica: bool = False) -> list[list[bytes]]:
    found = []
    starting = one.start(3, "fsync", {"timeout_s": 5.0})
    running = await asyncio.to_thread(starting.__enter__)
    try:
        driver = drivers.make(running.spec | (running.any_replica if any_replica else {}))
        await driver.connect()
        await driver.insert("k", b"one")
        await driver.update("k", b"two")
        await asyncio.sleep(0.2 * any_replica)  # until it has arrived there
        found.append(await driver.read("k"))
        await driver.modify("k", lambda values: values[0] + b"!")
        await asyncio.sleep(0.2 * any_replica)
        found.append(await driver.read("k"))
        await driver.delete("k")
        await asyncio.sleep(0.2 * any_replica)
        found.append(await driver.read("k"))
        await driver.close()
    finally:
        await asyncio.to_thread(starting.__exit__, None, None, None)
    return found
