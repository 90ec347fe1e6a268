"""Startup failures: the node's message, whether it retries, and its exit code.

A service manager restarts the node after exit code 1, but not after 2.
"""

from __future__ import annotations

import errno
import os
import select
import signal
import socket
import subprocess
import sys
from collections.abc import Callable, Iterator, Sequence
from pathlib import Path

import pytest
import zmq

import dynamo
from dynamo.embedded.processes import NodeProcess, PortTaken, free_ports
from dynamo.net.addresses import Address
from dynamo.server.config import ConfigError
from dynamo.server.exit_codes import FAILED, REFUSED, disk_problem, exit_code
from dynamo.server.network.sockets import StartError
from dynamo.server.startup import permit
from dynamo.storage import (
    StoreError,
    StoreUnusable,
)

pytestmark = pytest.mark.thorough

PATIENCE_S = 30.0


def caused(error: Exception, cause: Exception) -> Exception:
    """Return `error` as it is after `raise error from None` while handling `cause`."""
    try:
        try:
            raise cause
        except Exception:
            raise error from None
    except Exception as raised:
        return raised


@pytest.mark.parametrize(
    ("error", "code"),
    [
        (StoreError("/data/n1 cannot be read and written by this user"), FAILED),
        (caused(ConfigError("cannot read n1.toml"), OSError(errno.EIO, "")), FAILED),
        (caused(StartError("no port"), OSError(errno.EADDRINUSE, "")), FAILED),
        (caused(StartError("no address"), zmq.ZMQError(zmq.EADDRNOTAVAIL)), FAILED),
        (caused(StartError("no right"), zmq.ZMQError(errno.EACCES)), REFUSED),
        (StoreUnusable("/data/n1 is a file; the data directory must be a directory"), REFUSED),
        (ConfigError("there is no configuration file n1.toml"), REFUSED),
    ],
)
def test_only_errors_that_need_an_operator_prevent_a_restart(error: Exception, code: int) -> None:
    assert exit_code(error) == code


def test_an_error_without_a_system_cause_is_no_disk_problem() -> None:
    assert disk_problem(StoreError("anything else")) == ""


# --- Processes ------------------------------------------------------------------------------------


class Node:
    """Runs `node start` for one node, whose configuration and data directory the test can break."""

    def __init__(self, directory: Path) -> None:
        self.directory = directory
        self.data = directory / "n1"
        self.client, self.peer, self.metrics = free_ports(3)
        mine = f'name="n1"\nclient="127.0.0.1:{self.client}"\npeer="127.0.0.1:{self.peer}"\n'
        self.file = directory / "n1.toml"
        self.file.write_text(f"[node]\n{mine}[cluster]\npartitions=8\n[[members]]\n{mine}")
        permit.issue([self.file])
        self.running: list[subprocess.Popen[str]] = []

    def start(
        self, *before: str, more: Sequence[str] = (), **environment: str
    ) -> subprocess.Popen[str]:
        command = [*before, sys.executable, "-m", "dynamo", "node", "start", "-c", str(self.file)]
        command += more
        self.running.append(
            subprocess.Popen(
                command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True,
                env=os.environ | environment,
            )
        )  # fmt: skip
        return self.running[-1]

    def close(self) -> None:
        for process in self.running:
            process.kill()
            process.communicate()


@pytest.fixture
def node(tmp_path: Path) -> Iterator[Node]:
    runner = Node(tmp_path)
    yield runner
    runner.close()


def line_of(stream: object) -> str:
    assert select.select([stream], [], [], PATIENCE_S)[0], "nothing was said"
    return str(stream.readline())


@pytest.mark.net
@pytest.mark.parametrize("port", ["client", "peer", "metrics"])
def test_node_reports_a_port_in_use_and_starts_once_it_is_free(node: Node, port: str) -> None:
    with socket.create_server(("127.0.0.1", getattr(node, port))):
        process = node.start(DYNAMO_NODE_METRICS=f"127.0.0.1:{node.metrics}")
        said = line_of(process.stderr)
        assert f"127.0.0.1:{getattr(node, port)}" in said
        assert "in use" in said
        assert "Trying again" in said
        assert process.poll() is None
    assert '"ready": true' in line_of(process.stdout)
    with dynamo.connect(f"dynamo://127.0.0.1:{node.client}", timeout=10) as kv:
        kv["greeting"] = "hello"
        assert kv["greeting"] == "hello"


@pytest.mark.net
def test_ctrl_c_stops_a_node_that_is_waiting_for_its_port(node: Node) -> None:
    with socket.create_server(("127.0.0.1", node.client)):
        process = node.start()
        assert "Ctrl-C" in line_of(process.stderr)
        process.send_signal(signal.SIGINT)
        _, said = process.communicate(timeout=PATIENCE_S)
    assert (process.returncode, said) == (0, "")


@pytest.mark.net
def test_node_waits_for_its_network_address_to_come_up(node: Node) -> None:
    """Runs in a namespace with only loopback, like a machine that is booting."""
    apart = ["unshare", "-n", "sh", "-c", 'ip link set lo up && exec "$@"', "sh"]
    if os.geteuid() != 0 or subprocess.run([*apart, "true"], capture_output=True).returncode:
        pytest.skip("network namespaces need root, and ip of iproute2")
    node.file.write_text(node.file.read_text().replace("127.0.0.1", "10.213.9.1"))
    process = node.start(*apart, more=["--insecure"])
    said = line_of(process.stderr)
    assert f"cannot listen on 10.213.9.1:{node.client}: Cannot assign requested address" in said
    inside = ["nsenter", "-n", "-t", str(process.pid), "ip"]
    subprocess.run([*inside, "addr", "add", "10.213.9.1/32", "dev", "lo"], check=True)
    assert '"ready": true' in line_of(process.stdout)


ENDS_SOON = """
import sys
from dynamo.server.network import ports
ports.TRIES, ports.WAIT_S = 2, 0.1
from dynamo.__main__ import main
sys.exit(main(sys.argv[1:]))
"""


@pytest.mark.net
def test_port_that_stays_in_use_exits_with_a_restartable_code(node: Node) -> None:
    with socket.create_server(("127.0.0.1", node.peer)):
        command = [sys.executable, "-c", ENDS_SOON, "node", "start", "-c", str(node.file)]
        done = subprocess.run(command, capture_output=True, text=True, timeout=PATIENCE_S)
    assert done.returncode == FAILED
    assert "Trying again" in done.stderr.splitlines()[0]
    assert done.stderr.splitlines()[-1].startswith(f"dynamo: peer port 127.0.0.1:{node.peer} is in")


@pytest.mark.net
def test_embedded_node_fails_immediately_on_a_port_in_use(tmp_path: Path) -> None:
    client, peer = free_ports(2)
    places = {"client": f"127.0.0.1:{client}", "peer": f"127.0.0.1:{peer}"}
    sections = {"node": {}, "cluster": {"partitions": 8}, "tuning": {}, "members": {"n1": places}}
    launched = NodeProcess("n1", tmp_path, Address("127.0.0.1", client), Address("127.0.0.1", peer))
    with socket.create_server(("127.0.0.1", client)):
        launched.launch(sections)
        with pytest.raises(PortTaken):
            launched.await_serving()
    assert "Trying again" not in launched.tail()
    (tmp_path / "data").rename(tmp_path / "aside")
    (tmp_path / "data").write_text("no directory")
    launched.launch(sections)
    with pytest.raises(dynamo.DynamoError) as failed:
        launched.await_serving()
    assert type(failed.value) is not PortTaken, "that was the start before"


@pytest.mark.net
def test_locked_data_directory_exits_with_a_restartable_code(node: Node) -> None:
    first = node.start()
    line_of(first.stdout)
    second = node.start()
    _, said = second.communicate(timeout=PATIENCE_S)
    assert second.returncode == FAILED
    assert f"is in use by another node (process {first.pid})" in said


@pytest.mark.net
def test_leftovers_of_an_interrupted_backup_are_removed_at_startup(node: Node) -> None:
    """RocksDB writes NAME.tmp first, and then renames it."""
    left = [node.data / "backup.part", node.data / "backup.part.tmp"]
    for folder in left:
        folder.mkdir(parents=True)
        (folder / "000007.sst").write_text("a table that was deleted")
    assert '"ready": true' in line_of(node.start().stdout)
    assert not any(folder.exists() for folder in left)


# --- On a small file system -----------------------------------------------------------------------


@pytest.fixture
def small_disk(node: Node) -> Iterator[Callable[[str], None]]:
    """Mount a 48 MiB tmpfs as the data directory, and yield a function that remounts it."""
    node.data.mkdir()
    mounted = ["mount", "-t", "tmpfs", "-o", "size=48m", "none", str(node.data)]
    if os.geteuid() != 0 or subprocess.run(mounted, capture_output=True).returncode:
        pytest.skip("to mount a disk takes root")
    yield lambda how: subprocess.run(["mount", "-o", f"remount,{how}", node.data], check=True)
    node.close()
    subprocess.run(["umount", node.data], check=True)


def fill(path: Path) -> None:
    with path.open("wb", buffering=0) as file:
        while True:
            file.write(bytes(1 << 16))


@pytest.mark.net
def test_new_node_on_a_full_disk_exits_with_a_message_and_starts_once_freed(
    node: Node, small_disk: Callable[[str], None]
) -> None:
    rest = node.data / "of another program"
    with pytest.raises(OSError, match="No space left"):
        fill(rest)
    process = node.start()
    _, said = process.communicate(timeout=PATIENCE_S)
    assert process.returncode == FAILED
    assert "the disk is full: free some space" in said
    assert "Traceback" not in said
    rest.unlink()
    assert '"ready": true' in line_of(node.start().stdout)


@pytest.mark.net
def test_read_only_disk_exits_with_a_restartable_code(
    node: Node, small_disk: Callable[[str], None]
) -> None:
    small_disk("ro")
    process = node.start()
    _, said = process.communicate(timeout=PATIENCE_S)
    assert (process.returncode, said.count("\n"), "Traceback" in said) == (FAILED, 1, False)
    small_disk("rw")
    assert '"ready": true' in line_of(node.start().stdout)
