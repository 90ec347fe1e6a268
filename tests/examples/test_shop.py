"""The shop of `dynamo.examples` under gunicorn, with 4 processes of 4 threads each."""

from __future__ import annotations

import http.client
import json
import os
import signal
import subprocess
import sys
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

import dynamo
from dynamo.embedded.processes import free_ports
from tests.support import ROOT

pytestmark = [pytest.mark.net, pytest.mark.heavy]

CLICKS = 160


class Shop:
    """The shop running under gunicorn against a ring."""

    def __init__(self, url: str, log: Path, *options: str) -> None:
        (self.port,) = free_ports(1)
        command = [
            sys.executable, "-m", "gunicorn", "--workers", "4", "--threads", "4", *options,
            "--bind", f"127.0.0.1:{self.port}", "dynamo.examples.shop:app",
        ]  # fmt: skip
        environ = {**os.environ, "DYNAMO_URL": f"{url}?timeout=10s", "PYTHONPATH": str(ROOT)}
        with log.open("wb") as out:
            self._process = subprocess.Popen(command, env=environ, stdout=out, stderr=out)
        until = time.monotonic() + 60
        while time.monotonic() < until:
            try:
                if self.ask("GET", "/nobody/cart")[0] == 200:
                    return
            except OSError:
                time.sleep(0.1)
        self.close()
        raise AssertionError(log.read_text())

    def ask(self, method: str, path: str) -> tuple[int, Any]:
        connection = http.client.HTTPConnection("127.0.0.1", self.port, timeout=30)
        try:
            connection.request(method, path, headers={"Content-Length": "0"})
            answer = connection.getresponse()
            body = answer.read()
            return answer.status, json.loads(body) if answer.status == 200 else body
        finally:
            connection.close()

    def close(self) -> None:
        self._process.send_signal(signal.SIGTERM)
        self._process.wait(30)


@pytest.mark.parametrize("options", [(), ("--preload",)], ids=["plain", "preload"])
def test_concurrent_requests_of_one_customer_all_succeed(
    tmp_path: Path, options: tuple[str, ...]
) -> None:
    log = tmp_path / "gunicorn.log"
    with dynamo.local(nodes=3) as ring:
        shop = Shop(ring.url, log, *options)
        try:
            requests = [
                (method, path)
                for click in range(CLICKS)
                for method, path in (
                    ("POST", f"/ada/session/item{click}"), ("POST", f"/ada/cart/item{click}"),
                    ("GET", "/ada"), ("GET", "/ada/cart"),
                )
            ]  # fmt: skip
            with ThreadPoolExecutor(16) as clicks:
                answers = list(clicks.map(lambda request: shop.ask(*request), requests))
            assert Counter(status for status, _ in answers) == {200: 4 * CLICKS}, log.read_text()
            _, cart = shop.ask("GET", "/ada/cart")
            assert sorted(cart) == sorted(f"item{click}" for click in range(CLICKS))
        finally:
            shop.close()
        with ring.client(timeout=10) as kv:
            assert kv.bucket("views").counter("home").value == CLICKS
            assert len(kv.bucket("sessions").read("ada").siblings) == 1


def test_modify_from_many_threads_and_processes_loses_no_update(tmp_path: Path) -> None:
    program = """
import sys, threading, dynamo
kv = dynamo.connect(sys.argv[1], timeout=20)
def visit():
    for _ in range(10):
        for bucket in ("plain", "newest"):
            kv.bucket(bucket).modify("n", lambda n: n + 1, 0)
threads = [threading.Thread(target=visit) for _ in range(4)]
[thread.start() for thread in threads]
[thread.join() for thread in threads]
"""
    with dynamo.local(nodes=3) as ring, ring.client(timeout=10) as kv:
        kv.bucket("newest").set_properties(conflicts="newest")
        command = [sys.executable, "-c", program, ring.url]
        visitors = [subprocess.Popen(command, cwd=ROOT) for _ in range(4)]
        assert [visitor.wait(60) for visitor in visitors] == [0] * 4
        assert [kv.bucket(name)["n"] for name in ("plain", "newest")] == [160, 160]


def test_concurrent_puts_of_one_key_succeed_without_siblings() -> None:
    with dynamo.local(nodes=3) as ring, ring.client(timeout=20) as kv:
        with ThreadPoolExecutor(8) as threads:
            written = list(threads.map(lambda number: kv.put("k", number), range(400)))
        assert [result.siblings for result in written] == [[]] * 400
        assert len(kv.read("k").siblings) == 1
