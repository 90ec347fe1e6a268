"""Run a real Redis server on loopback, without persistence."""

import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from tempfile import TemporaryDirectory

import pytest

from dynamo.embedded.processes import free_ports
from dynamo.frontends.asgi.serving import LOOPBACK

VERSION = "7.0"  # other versions have other options, and word some errors differently
ATTEMPTS = 5  # another process can take a free port first


@contextmanager
def redis_server(*options: str) -> Iterator[int]:
    """Yield the server's port. Skips the test unless Redis has the version of the listener."""
    program = shutil.which("redis-server") or pytest.skip("needs redis-server")
    if f" v={VERSION}." not in subprocess.check_output([program, "--version"], text=True):
        pytest.skip(f"needs redis-server {VERSION}, as in Debian 12 or from conda-forge")
    for _ in range(ATTEMPTS):
        (port,) = free_ports(1)
        command = [program, "--bind", LOOPBACK, "--port", str(port), "--save", "", *options]
        with (
            TemporaryDirectory() as folder,
            subprocess.Popen(command, cwd=folder, stdout=subprocess.PIPE) as process,
        ):
            try:
                if any(b"Ready to accept connections" in line for line in process.stdout or ()):
                    yield port
                    return
            finally:
                process.kill()
    pytest.fail("redis-server did not start")


@pytest.fixture(scope="module")
def redis_port():
    with redis_server() as port:
        yield port
