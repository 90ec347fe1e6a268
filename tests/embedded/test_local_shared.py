"""`dynamo.local` without a with block, and one ring shared by several processes.

The other processes evaluate commands that the test sends them line by line.
"""

from __future__ import annotations

import gc
import os
import re
import shutil
import signal
import stat
import subprocess
import sys
import threading
from collections.abc import Iterator
from pathlib import Path

import pytest

import dynamo
from dynamo.embedded.pidfile import PidFile, until
from dynamo.embedded.processes import NodeFailed
from dynamo.embedded.ring import local
from tests.embedded.other_process import User, node, one
from tests.support.waiting import soon

pytestmark = [pytest.mark.thorough, pytest.mark.net]


@pytest.fixture
def path(tmp_path: Path) -> Iterator[Path]:
    """The path of a ring, which must have no users left after the test."""
    directory = tmp_path / "data"
    yield directory
    while User.started:
        User.started.pop().kill()
    gc.collect()
    assert soon(lambda: not any(x.runs for x in map(PidFile, directory.glob("*/node.pid"))))


# --- Without a with block ---------------------------------------------------------------------


@pytest.mark.filterwarnings("ignore::ResourceWarning")  # notebooks do not close clients
@pytest.mark.filterwarnings("ignore::pytest.PytestUnraisableExceptionWarning")
def test_ring_opens_on_first_use_and_can_be_recreated_as_in_a_notebook(path: Path) -> None:
    ring = one(path)
    kv = ring.client(timeout=10)
    kv["a"] = 1
    before = node(path).pid
    old = ring
    ring = one(path)
    kv = ring.client(timeout=10)
    assert kv["a"] == 1
    old.close()
    assert kv["a"] == 1
    ring = one(path)
    kv = ring.client(timeout=10)
    assert kv["a"] == 1
    assert node(path).pid == before
    kv.close()
    ring.close()
    assert not node(path).runs
    with pytest.raises(RuntimeError, match=r"closed.*open\(\)"):
        ring.client(timeout=10)
    with ring.open() as same, ring.client(timeout=10) as kv:
        assert same is ring
        assert kv["a"] == 1
        with pytest.raises(RuntimeError, match="open already"):
            ring.__enter__()
    del old, ring, same
    gc.collect()  # the unclosed clients would otherwise warn during a later test


def test_client_keeps_its_ring_alive_and_concurrent_threads_open_it_once(path: Path) -> None:
    kv = one(path).client(timeout=10)
    gc.collect()
    kv["a"] = 1
    kv.close()
    del kv
    gc.collect()
    assert not node(path).runs
    ring, results = one(path), []

    def read() -> None:
        with ring.client(timeout=10) as mine:
            results.append(mine["a"])

    threads = [threading.Thread(target=read) for _ in range(4)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join(60)
    assert results == [1, 1, 1, 1]
    ring.close()


@pytest.mark.heavy
def test_ring_without_a_path_is_private_and_cleaned_up_silently_at_exit(
    tmp_path: Path,
) -> None:
    code = (
        "import dynamo\n"
        "one, two = dynamo.local(nodes=1), dynamo.local(nodes=1)\n"
        "a, b = one.client(timeout=10), two.client(timeout=10)\n"
        "a['x'] = 1\n"
        "print(b.get('x'), one._process('n1').pid, two._process('n1').pid)\n"
    )
    done = subprocess.run(
        [sys.executable, "-c", code], capture_output=True, text=True, timeout=60,
        env=os.environ | {"TMPDIR": str(tmp_path)},
    )  # fmt: skip
    directory, *pids = done.stdout.split()
    assert (directory, done.stderr, list(tmp_path.iterdir())) == ("None", "", [])
    assert not any(Path(f"/proc/{pid}").exists() for pid in pids)


def test_tilde_expands_to_home_unless_a_ring_exists_at_the_literal_path(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    (tmp_path / "home").mkdir()
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.chdir(tmp_path)
    assert one("~/data")._given_path == tmp_path / "home" / "data"
    (tmp_path / "~" / "data").mkdir(parents=True)
    (tmp_path / "~" / "data" / "ring.json").write_text("{}")
    assert one("~/data")._given_path == tmp_path / "~" / "data"


# --- Several processes ------------------------------------------------------------------------


def test_concurrent_openers_share_one_ring_and_the_last_one_stops_it(path: Path) -> None:
    users = [User(path) for _ in range(3)]
    for number, user in enumerate(users):
        user.await_ready()
        user.ask(f"kv.put('{number}', 1)")
    first = node(path).pid
    parent = int(Path(f"/proc/{first}/stat").read_text().rpartition(")")[2].split()[1])
    users.sort(key=lambda user: user.process.pid != parent)
    founder, second, third = users
    founder.kill()
    assert second.ask("[kv[x] for x in '012']") == "[1, 1, 1]"
    second.process.send_signal(signal.SIGINT)
    assert "KeyboardInterrupt" in second.end()
    assert third.ask("[kv[x] for x in '012']") == "[1, 1, 1]"
    assert node(path).pid == first
    assert third.end() == ""
    assert not node(path).runs
    shutil.copytree(path, path.parent / "copy")  # no named pipe is left to break the copy
    with one(path.parent / "copy") as ring, ring.client(timeout=10) as kv:
        assert kv["2"] == 1


def test_killing_all_users_stops_the_nodes_and_loses_no_data(path: Path) -> None:
    users = [User(path) for _ in range(2)]
    for user in users:
        user.await_ready()
    users[0].ask("kv.put('a', 1)")
    for user in users:
        user.kill()
    with (
        one(path) as ring,
        ring.client(timeout=10) as kv,
    ):  # the old node may still be exiting
        assert kv["a"] == 1
        user = User(path)
        user.await_ready()
    user.kill()
    assert soon(lambda: not node(path).runs)


@pytest.mark.heavy
def test_any_user_can_control_nodes_started_by_another(path: Path) -> None:
    user = User(path)
    user.await_ready()
    with one(path) as ring, ring.client(timeout=20) as kv:
        kv["a"] = 1
        ring.pause("n1")
        assert user.ask("ring._process('n1').is_responsive") == "False"
        assert user.ask("ring.start('n1')") == "None"
        assert kv["a"] == 1
        ring.kill("n1")  # its parent can reap it only some time after its files are released
        assert until(lambda: user.ask("ring._process('n1').running") == "False", 30)
        user.ask("ring.start('n1')")
        ring.stop("n1")  # the last exit code this process saw is from the kill
        ring.start("n1")
        assert user.ask("kv['a']") == "1"
        assert user.ask("ring.stop('n1')") == "None"
        late = User(path)  # a new user starts a node if none is running
        late.await_ready()
        assert kv["a"] == 1
        assert late.end() == ""
        assert ring.add_node() == "n2"
        assert user.ask("ring.nodes") == "['n1', 'n2']"
        ring.partition({"n1"}, {"n2"})
        assert user.ask("ring.nodes and ring._blocked_at('n1')") == "['n2']"
        user.ask("ring.heal()")
        assert len(ring.nodes) == 2
        assert ring._blocked_at("n1") == []
    assert node(path, "n2").runs
    assert user.end() == ""
    assert not node(path, "n2").runs


def test_opening_a_running_ring_with_other_settings_names_the_difference(path: Path) -> None:
    with one(path) as ring:
        for options, sentence in (
            ({"nodes": 3}, r"with nodes=1, not nodes=3: use the same .*connect\(\"{}\"\)"),
            ({"durability": "interval"}, "durability=fsync, not durability=interval"),
            ({"n": 2}, "n=3, not n=2"),
        ):
            asked = {"nodes": 1, "partitions": 8, **options}
            with pytest.raises(
                dynamo.ConfigurationError, match=sentence.format(re.escape(ring.url))
            ):
                local(path=path, **asked).client(timeout=10)
        assert one(path).open().url == ring.url


def test_runtime_files_are_private_to_their_owner(path: Path) -> None:
    with one(path):
        assert stat.S_IMODE(path.stat().st_mode) == 0o700
        shared = [*(path / "ring.run").iterdir(), path / "n1" / "node.pid"]
        assert {x.name for x in shared} == {"lock", "now", "users", "users.lock", "node.pid"}
        assert {stat.S_IMODE(x.stat().st_mode) for x in shared} == {0o600}


def test_ring_cannot_be_shared_without_named_pipes(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def refuse(*arguments: object) -> None:
        raise PermissionError(1, "Operation not permitted")

    monkeypatch.setattr(os, "mkfifo", refuse)
    with one(path) as ring, ring.client(timeout=10) as kv:
        kv["a"] = 1
        with pytest.raises(NodeFailed, match="in use, and its file system has no named pipes"):
            one(path).open()
        assert kv["a"] == 1
    with one(path) as ring, ring.client(timeout=10) as kv:
        assert kv["a"] == 1


# --- Forks ------------------------------------------------------------------------------------

FORKS = """
import os, sys, dynamo
ring = dynamo.local(nodes=1, path=sys.argv[1], partitions=8)
ring.open()
def fork(act):
    child = os.fork()
    if not child:
        act()
        sys.exit()
    return child
os.waitpid(fork(lambda: None), 0)
os.waitpid(fork(ring.close), 0)
os.waitpid(fork(lambda: ring.client(timeout=10).put("a", 1)), 0)
with ring.client(timeout=10) as kv:
    print(kv["a"], flush=True)
reader, writer = os.pipe()
def outlive():
    os.close(writer)
    kv = ring.client(timeout=10)
    os.write(ready, b".")
    os.read(reader, 1)
    print(kv["a"], flush=True)
heard, ready = os.pipe()
child = fork(outlive)
os.read(heard, 1)
ring.close()
os.close(writer)
os.waitpid(child, 0)
"""


@pytest.mark.heavy
def test_forked_child_never_stops_the_parents_nodes_and_can_outlive_it(path: Path) -> None:
    # Python warns about every fork() in a process with threads.
    command = [sys.executable, "-W", "ignore:This process", "-c", FORKS, str(path)]
    done = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert (done.stdout, done.stderr) == ("1\n1\n", "")
    assert not node(path).runs


def test_ring_held_only_by_forks_of_a_killed_process_can_be_opened(path: Path) -> None:
    """A notebook kernel was killed, and the workers of its pool have not noticed yet."""
    first = User(path)
    first.await_ready()
    assert first.ask('kv.put("a", 1) and None') == "None"
    # The worker keeps the descriptors that it inherited.
    worker = int(first.ask("(p := __import__('os').fork()) or __import__('time').sleep(120)"))
    try:
        first.process.kill()
        first.process.wait()
        with dynamo.local(path=path, partitions=8) as ring, ring.client(timeout=10) as kv:
            assert kv["a"] == 1
    finally:
        os.kill(worker, signal.SIGKILL)


def test_inherited_pid_file_lock_does_not_count_as_a_running_process(tmp_path: Path) -> None:
    file = PidFile(tmp_path / "node.pid")
    process = subprocess.Popen([sys.executable, "-c", "input()"], stdin=subprocess.PIPE)
    held = file.acquire()
    file.record_pid(held, process.pid)
    assert (file.runs, file.pid) == (True, process.pid)
    assert file.acquire() == -1
    process.communicate()
    assert (file.runs, file.pid) == (False, 0)
    again = file.acquire()
    assert again >= 0
    for descriptor in (held, again):
        os.close(descriptor)


def test_node_count_defaults_to_that_of_the_existing_ring(path: Path) -> None:
    with dynamo.local(nodes=1, path=path) as ring, ring.client(timeout=10) as kv:
        kv["a"] = 1
        with dynamo.local(path=path) as same, same.client(timeout=10) as other:
            assert (same.nodes, other["a"]) == (["n1"], 1)
    with dynamo.local(path=path) as again:
        assert again.nodes == ["n1"]
