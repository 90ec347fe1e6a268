"""Embedded mode under uWSGI and systemd, at interpreter exit, and without Linux APIs."""

from __future__ import annotations

import shutil
import signal
import socket
import subprocess
import sys
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

import pytest

import dynamo
from dynamo.embedded.pidfile import PidFile, until
from dynamo.embedded.processes import are_free, free_ports
from tests.support.fakes.socket_ring import SocketFakeRing

pytestmark = [pytest.mark.net, pytest.mark.thorough]

UWSGI = shutil.which("uwsgi", path=Path(sys.executable).parent)
APP = """
import dynamo
kv = dynamo.local(nodes=1, path="data").client(timeout=30)
def application(environ, start):
    start("200 OK", [])
    return [b"%d" % kv.modify("visits", lambda n: n + 1, default=0)]
"""
AT_EXIT = """
import atexit, pickle, sys
@atexit.register
def save():
    kv["a"] = copy["b"] = "saved"
import dynamo
kv = dynamo.local(nodes=1, path=sys.argv[1]).client(timeout=10)
copy = pickle.loads(pickle.dumps(kv))
copy.ping()
"""
WITHOUT_LINUX = """
import asyncio, logging, os, random, select, selectors, signal, sys, time, zmq
sys.modules.update(dict.fromkeys(["fcntl", "resource", "pwd", "grp", "termios"]))
del os.register_at_fork, os.fork, os.getuid, os.geteuid, os.sched_getaffinity, signal.SIGHUP
del select.poll, select.epoll, selectors.PollSelector
del time.CLOCK_BOOTTIME, time.CLOCK_MONOTONIC, time.clock_gettime_ns
selectors.DefaultSelector = selectors.SelectSelector
real_get, real_set = zmq.Context.get, zmq.Context.set
zmq.Context.get = lambda x, name: 1_023 if name == zmq.SOCKET_LIMIT else real_get(x, name)
zmq.Context.set = lambda x, name, n: real_set(x, name, -1 if n > 1_023 else n)
import dynamo
from dynamo.testing import FakeClient
for kv in (FakeClient(), dynamo.connect(sys.argv[1], timeout=10)):
    kv["a"] = 1
    print(kv["a"])
from dynamo.client.drivers import asyncio_driver
class LoopWithoutReaders(asyncio.SelectorEventLoop):
    add_reader = remove_reader = None
asyncio_driver.BaseProactorEventLoop = LoopWithoutReaders
kv, values = dynamo.connect_async(sys.argv[1], timeout=10), set()
for loop in (LoopWithoutReaders, asyncio.SelectorEventLoop, LoopWithoutReaders):
    with asyncio.Runner(loop_factory=loop) as runner:
        values.add(runner.run(kv.get("a")))
print(*values)
try:
    dynamo.local()
except dynamo.ConfigurationError as error:
    print(error)
"""


def run(program, argument):
    command = [sys.executable, "-c", program, str(argument)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert (done.returncode, done.stderr) == (0, "")
    return done.stdout


def test_an_atexit_function_registered_before_the_import_can_save(tmp_path):
    run(AT_EXIT, tmp_path)
    assert not (tmp_path / "ring.run" / "now").exists(), "the ring was closed afterwards"
    with dynamo.local(path=tmp_path) as ring, ring.client(timeout=10) as kv:
        assert kv["a"] == kv["b"] == "saved"


def test_clients_work_without_linux_apis_and_local_says_what_it_needs():
    with SocketFakeRing() as ring:
        printed = run(WITHOUT_LINUX, ring.url.replace("127.0.0.1", "localhost"))
    assert printed.startswith("1\n1\n1\ndynamo.local requires Linux")


def test_nodes_use_neither_the_hosts_executable_nor_its_systemd_socket(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "executable", "/bin/false")
    monkeypatch.setenv("NOTIFY_SOCKET", str(tmp_path / "notify"))
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
        manager.bind(str(tmp_path / "notify"))
        dynamo.local(nodes=1, durability="memory").open().close()
        with pytest.raises(BlockingIOError):
            manager.recv(100, socket.MSG_DONTWAIT)


def test_a_missing_executable_is_replaced_by_the_interpreter_of_the_prefix(tmp_path, monkeypatch):
    monkeypatch.setattr(sys, "executable", str(tmp_path / "python"))
    with dynamo.local(nodes=1) as ring, ring.client(timeout=10) as kv:
        kv["a"] = 1
        assert kv["a"] == 1


@pytest.mark.parametrize("bundler", ["PyInstaller", "Nuitka"])
def test_a_frozen_application_is_told_to_start_the_nodes_separately(bundler, tmp_path, monkeypatch):
    if bundler == "PyInstaller":
        monkeypatch.setattr(sys, "frozen", True, raising=False)
    else:
        monkeypatch.setattr(sys, "executable", str(tmp_path / "python"))
        monkeypatch.setattr(sys, "prefix", str(tmp_path))
        monkeypatch.setattr(sys, "base_exec_prefix", str(tmp_path))
    with pytest.raises(dynamo.ConfigurationError, match="dynamo node start"):
        dynamo.local(nodes=1, path=tmp_path / "data").open()
    monkeypatch.undo()
    dynamo.local(nodes=1, path=tmp_path / "data").open().close()


@pytest.mark.heavy
@pytest.mark.skipif(UWSGI is None, reason="needs `pip install uwsgi`")
@pytest.mark.parametrize("flags", [[], ["--lazy-apps"]])
def test_a_ring_starts_restarts_and_stops_under_uwsgi(tmp_path, flags):
    def visit():
        with closing(HTTPConnection("127.0.0.1", port, timeout=60)) as connection:
            connection.request("GET", "/")
            return int(connection.getresponse().read())

    [port], node = free_ports(1), PidFile(tmp_path / "data" / "n1" / "node.pid")
    (tmp_path / "app.py").write_text(APP)
    command = [UWSGI, "--http-socket", f"127.0.0.1:{port}", "--wsgi-file", "app.py", *flags]
    command += ["--master", "--processes", "2", "--die-on-term", "--need-app", "-H", sys.prefix]
    with subprocess.Popen(command, cwd=tmp_path, stdin=subprocess.DEVNULL) as server:
        try:
            assert until(lambda: node.runs and not are_free([port]), 60)
            assert [visit() for _ in range(4)] == [1, 2, 3, 4]
            node.signal(signal.SIGKILL)
            assert [visit() for _ in range(4)] == [5, 6, 7, 8]
        finally:
            server.terminate()
    assert until(lambda: not node.runs, 30)
