"""Starts a ring as an operator does, with `dynamo config init` and `dynamo node start`.

Unlike `dynamo.local`, it has the production settings and can require authentication. It uses only
the command line, so `compare` can start other releases with it.
"""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from typing import NamedTuple

from bench.peers.servers import HOST, PeerFailed, ports, servers
from dynamo.embedded.processes import _environment

DYNAMO = (sys.executable, "-P", "-m", "dynamo")
CLIENT_PORT, PEER_PORT = 7001, 7101  # the first ports that `config init` assigns


class DeployedRing(NamedTuple):
    url: str
    key: str  # the file of the access key, or "" without authentication
    pids: list[int]


@contextmanager
def deployed(
    nodes: int, durability: str, secure: bool, hosts: Sequence[tuple[str, list[str]]] = ()
) -> Iterator[DeployedRing]:
    """Run a healthy, empty ring on loopback.

    `hosts` instead gives each node an address, and the words that run a command there.
    """
    hosts = hosts or [(HOST, [])] * nodes
    defaults = [first + number for first in (CLIENT_PORT, PEER_PORT) for number in range(nodes)]
    addresses = [f"{hosts[i % nodes][0]}:{port}" for i, port in enumerate(ports(len(defaults)))]
    with servers("dynamo") as group:
        options = ["--nodes", str(nodes), "--durability", durability]
        if secure:
            options.append("--secure")
        elif "--no-auth" in _run("config", "init", "--help"):  # the default of earlier releases
            options.append("--no-auth")
        _run("config", "init", str(group.folder), *options)
        for number, (_, prefix) in enumerate(hosts, 1):
            file = group.folder / ("dynamo.toml" if nodes == 1 else f"n{number}.toml")
            text = file.read_text("utf-8")
            for default, address in zip(defaults, addresses, strict=True):
                text = text.replace(f"{HOST}:{default}", address)
            file.write_text(text, "utf-8")
            command = [*prefix, *DYNAMO, "node", "start", "-c", str(file)]
            insecure = ["--insecure"] if prefix and not secure else []
            group.launch(file.stem, command + insecure, _environment())
        url = "dynamo://" + ",".join(addresses[:nodes])
        key = str(group.folder / "admin.key") if secure else ""
        _run("health", "--wait", "60s", "--url", url, key=key)
        yield DeployedRing(url, key, group.pids)


def _run(*words: str, key: str = "") -> str:
    environment = _environment() | {"DYNAMO_KEY": key}
    process = subprocess.run([*DYNAMO, *words], env=environment, capture_output=True, text=True)
    if process.returncode:
        raise PeerFailed(f"dynamo {words[0]} failed: {(process.stderr or process.stdout).strip()}")
    return process.stdout
