"""Tokens for a server, and a ring that requires an access key."""

import os
import subprocess
import sys

import pytest

from dynamo.embedded.processes import free_ports

TOKENS = [letter * 32 for letter in "abc"]


def secret(path, text):
    path.write_bytes(text.encode("latin-1"))
    path.chmod(0o600)
    return str(path)


@pytest.fixture
def secure(tmp_path):
    """A one-node ring with authentication: its URL, and a function that runs an admin command."""
    client_port, peer_port = map(str, free_ports(2))
    url = f"dynamo://127.0.0.1:{client_port}?timeout=10s"
    env = os.environ | {"DYNAMO_URL": url, "DYNAMO_KEY": str(tmp_path / "ring/admin.key")}
    program, options = [sys.executable, "-m", "dynamo"], {"cwd": tmp_path, "env": env}

    def run(command):
        subprocess.run([*program, *command.split()], check=True, **options)

    run(f"config init ring --nodes 1 --secure --client-port {client_port} --peer-port {peer_port}")
    with subprocess.Popen([*program, "node", "start", "-c", "ring/dynamo.toml"], **options) as node:
        try:
            run("health --wait 60s")
            yield env, run
        finally:
            node.kill()
