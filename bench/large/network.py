"""Network namespaces on one switch, each with a link of limited bandwidth. Linux only."""

from __future__ import annotations

import json
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager

from bench.peers.servers import PeerFailed, Servers, binary, servers

# A new user namespace gives a user without root the right to configure the network.
ISOLATED = ("unshare", "--user", "--map-root-user", "--net")
SWITCH, SUBNET = "switch", "10.86.0"
QUEUE_MS = 50  # of each link and direction
BURST_BYTES = 16 << 10


def _run(*command: str) -> str:
    program = binary(command[0])
    if not program:
        raise PeerFailed(f"{command[0]} is not installed")
    process = subprocess.run([program, *command[1:]], capture_output=True, text=True)
    if process.returncode:
        raise PeerFailed(f"{' '.join(command)} failed: {process.stderr.strip()}")
    return process.stdout


class Switch:
    """A bridge in this process's network namespace, which must be one of its own."""

    def __init__(self, holders: Servers) -> None:
        self._holders = holders  # one idle process per host keeps its namespace alive
        _run("ip", "link", "set", "lo", "up")
        _run("ip", "link", "add", "name", SWITCH, "type", "bridge")
        _run("ip", "address", "add", f"{SUBNET}.254/24", "dev", SWITCH)
        _run("ip", "link", "set", SWITCH, "up")

    def add_host(self, mbit: int) -> tuple[str, list[str]]:
        """Return a new host's address, and the words that run a command on it."""
        number = len(self._holders.pids) + 1
        name, address = f"host{number}", f"{SUBNET}.{number}"
        ready = self._holders.folder / name
        self._holders.launch(name, ["unshare", "--net", "sh", "-c", f"touch {name}; exec sleep 1d"])
        self._holders.await_true(name, ready.exists)
        pid = str(self._holders.pids[-1])
        inside = ["nsenter", "--target", pid, "--net"]
        _run(
            "ip", "link", "add", "name", name, "type", "veth", "peer", "name", "eth0", "netns", pid
        )
        _run("ip", "link", "set", name, "master", SWITCH, "up")
        _run(*inside, binary("ip"), "address", "add", f"{address}/24", "dev", "eth0")
        for device in ("lo", "eth0"):
            _run(*inside, binary("ip"), "link", "set", device, "up")
        if mbit:
            limit = f"root tbf rate {mbit}mbit burst {BURST_BYTES} latency {QUEUE_MS}ms".split()
            _run("tc", "qdisc", "add", "dev", name, *limit)
            _run(*inside, binary("tc"), "qdisc", "add", "dev", "eth0", *limit)
        return address, inside

    def sent_bytes(self) -> int:
        """The bytes that all hosts have sent, including packet headers and retransmissions."""
        links = json.loads(_run("ip", "-json", "-statistics", "link", "show", "master", SWITCH))
        return sum(link["stats64"]["rx"]["bytes"] for link in links)


@contextmanager
def switch() -> Iterator[Switch]:
    with servers("hosts") as holders:
        yield Switch(holders)
