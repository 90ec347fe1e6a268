"""A ring with authentication on four machines, simulated by network namespaces.

These tests need root and change nothing outside their own namespaces. Run them with `pytest -m
slow`.
"""

from __future__ import annotations

import json
import re
import subprocess
import sys
import time
from pathlib import Path

import pytest

from dynamo.embedded.pidfile import until
from dynamo.net.key_files import read_client_key
from dynamo.server.security.keyring import new_pair, write_key
from tests.support.hosts.machines import NET, Machines, client_environment, environment, ip
from tests.support.hosts.machines import machines as machines

pytestmark = [pytest.mark.net, pytest.mark.slow, pytest.mark.timeout(300)]


def test_authentication_join_and_removal_on_four_machines(
    machines: Machines, tmp_path: Path
) -> None:
    hosts = f"{NET}.1,{NET}.2,{NET}.3"
    said = machines.run("config", "init", "ring", "--hosts", hosts, key="")
    assert "dynamo hosts start ring/n1.toml ring/n2.toml ring/n3.toml" in said
    for number in (1, 2, 3):
        machines.start(number)
    machines.run("health", "--wait", "30s")
    machines.run("put", "greeting", "hello")
    assert machines.run("get", "greeting").strip() == "hello"

    # Unauthorized clients: one without an access key, and one with an unknown key.
    assert "requires an access key" in machines.run("get", "greeting", key="", code=3)
    server = read_client_key(tmp_path / "ring" / "admin.key").server
    write_key(tmp_path / "stranger.key", "admin", new_pair(), server)
    refused = machines.run("get", "greeting", key="stranger.key", code=1)
    assert "the ring does not know its access key" in refused
    machines.run("keys", "new", "reader", "--allow", "read")
    assert machines.run("get", "greeting", key="reader.key").strip() == "hello"
    assert "the role 'write'" in machines.run("put", "greeting", "x", key="reader.key", code=1)

    # A fourth machine joins.
    machines.run("config", "init", "--join", "ring/n1.toml", "--hosts", f"{NET}.4")
    machines.run("keys", "admit", "ring/n4.key")
    machines.start(4)
    machines.run("cluster", "join", "n4")
    machines.run("cluster", "plan")
    machines.run("cluster", "commit", "--yes")
    machines.run("tasks", "--wait")
    assert machines.owners() == {"n1", "n2", "n3", "n4"}

    # One node fails, is removed, and restarts with its old data.
    machines.kill("n2")
    machines.run("cluster", "remove", "n2", "--yes")
    machines.run("cluster", "plan")
    machines.run("cluster", "commit", "--yes")
    machines.run("tasks", "--wait")
    machines.run("health", "--wait", "30s")
    machines.start(2)
    machines.run("health", "--wait", "30s")
    assert machines.run("get", "greeting").strip() == "hello"
    assert machines.owners() == {"n1", "n3", "n4"}
    machines.run("keys", "revoke", "n2")
    assert "revoked" in machines.run("keys", "list")


def test_ring_survives_new_addresses_for_all_machines(machines: Machines, tmp_path: Path) -> None:
    """The addresses change one at a time, and then all change back at once."""
    machines.run("config", "init", "ring", "--hosts", f"{NET}.1,{NET}.2,{NET}.3")
    for number in (1, 2, 3):
        machines.start(number)
    machines.run("health", "--wait", "30s")
    machines.run("put", "greeting", "hello")
    files = [tmp_path / "ring" / f"n{number}.toml" for number in (1, 2, 3)]
    old = [file.read_text() for file in files]
    for file in files:
        file.write_text(re.sub(rf'"{re.escape(NET)}\.([123]):', rf'"{NET}.1\1:', file.read_text()))
    for number in (1, 2, 3):
        machines.kill(f"n{number}")
        machines.renumber(number)
        machines.start(number)
        machines.run("health", "--wait", "60s", at=(11, 3 if number == 1 else 12))
        assert machines.run("get", "greeting", at=(11,)).strip() == "hello"
    assert f"{NET}.13:7001" in machines.run("status", at=(11,))

    for number, (file, text) in enumerate(zip(files, old, strict=True), 1):
        machines.kill(f"n{number}")
        file.write_text(text)
        machines.renumber(number, back=True)
    for number in (1, 2, 3):
        machines.start(number)
    machines.run("health", "--wait", "60s")
    assert machines.run("get", "greeting").strip() == "hello"


LARGE = """
import dynamo
with dynamo.connect(timeout=20) as kv:
    {}
"""


def test_connection_of_a_vanished_client_is_closed(machines: Machines) -> None:
    machines.run("config", "init", "ring", "--hosts", f"{NET}.1", key="")
    (machines.directory / "ring" / "dynamo.toml").rename(machines.directory / "ring" / "n1.toml")
    machines.start(1)
    machines.run("health", "--wait", "30s", at=(1,))
    url = {"DYNAMO_URL": f"dynamo://{NET}.1:7001", "DYNAMO_KEY": "ring/admin.key"}

    def client(number: int, code: str) -> subprocess.Popen[bytes]:
        argv = ["ip", "netns", "exec", machines.names[number], sys.executable, "-c"]
        return subprocess.Popen(
            [*argv, LARGE.format(code)], cwd=machines.directory, env=environment() | url
        )

    def connections() -> int:
        argv = ["ip", "netns", "exec", machines.names[1], "ss", "-tnH", "state", "established"]
        done = subprocess.run([*argv, "dst", f"{NET}.4"], check=True, capture_output=True)
        return len(done.stdout.splitlines())

    assert client(0, "for i in range(16): kv[str(i)] = b'x' * 900_000").wait() == 0
    reader = client(4, "while True: kv.get_many(map(str, range(16)), raise_on_error=False)")
    try:
        assert until(lambda: connections() > 0, 60)
        time.sleep(3)  # let responses be in flight when the link goes down
        assert connections() > 0
        ip("-n", machines.names[0], "link", "set", "port4", "down")
        assert until(lambda: connections() == 0, 30)
    finally:
        reader.kill()
        reader.wait()


WRITE_AND_DELETE = """
import dynamo
with dynamo.connect(timeout=5) as kv:
    kv.get("job")
    print("connected", flush=True)
    input()
    kv.put("job", bytes(2_000))
    kv.delete("job")
    print("deleted", flush=True)
    input()
"""
# As with a wrong MTU, keepalive probes still pass, so the node does not close the connection.
DROP_LARGE_PACKETS = f"""
add table ip mtu
add chain ip mtu input {{ type filter hook input priority 0; }}
add rule ip mtu input ip saddr {NET}.4 ip length > 1400 drop
"""


def test_put_that_is_retransmitted_after_a_purge_does_not_revive_its_key(
    machines: Machines,
) -> None:
    """A restarted node cannot tell the age of the first frame that a client sends to it."""
    machines.run("config", "init", "ring", "--hosts", f"{NET}.1,{NET}.2,{NET}.3")
    for number in (1, 2, 3):
        machines.start(number)
    machines.run("health", "--wait", "30s")

    def explained() -> dict:
        return json.loads(machines.run("explain", "job", "--json", code=4))

    def is_purged() -> bool:
        time.sleep(3)
        return explained()["tombstone"] is None

    def on_client_machine(*argv: str) -> list[str]:
        return ["ip", "netns", "exec", machines.names[4], *argv]

    def has_unsent_bytes() -> bool:
        listed = subprocess.check_output(on_client_machine("ss", "-tnH", "dst", address))
        return any(int(line.split()[2]) for line in listed.splitlines())

    primary = next(node["name"] for node in explained()["nodes"] if node["role"] == "owner 1")
    address = f"{NET}.{primary[1:]}"
    nft = ["ip", "netns", "exec", machines.names[int(primary[1:])], "nft"]
    with subprocess.Popen(
        on_client_machine(sys.executable, "-c", WRITE_AND_DELETE),
        cwd=machines.directory,
        env=client_environment("ring/admin.key", (1, 2, 3)),
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as client:
        assert client.stdout.readline() == "connected\n"
        machines.kill(primary)
        machines.start(int(primary[1:]))
        machines.run("health", "--wait", "30s")
        time.sleep(1)  # ZeroMQ reconnects in the background
        subprocess.run([*nft, DROP_LARGE_PACKETS], check=True)
        print(file=client.stdin, flush=True)
        assert client.stdout.readline() == "deleted\n"
        assert has_unsent_bytes()
        assert until(is_purged, 120)
        subprocess.run([*nft, "flush ruleset"], check=True)
        assert until(lambda: not has_unsent_bytes(), 130)
        time.sleep(1)  # a delivered put would be stored by now
        machines.run("get", "job", code=4)
        print(file=client.stdin, flush=True)
