"""Unchanged client libraries and applications, against `dynamo gateway --redis-port`.

The slow tests need these, and skip what is missing:

    apt-get install php-cli php-redis redis-server redis-tools nodejs
    apt-get install ruby-actionpack ruby-railties ruby-redis ruby-webrick
    npm install --prefix DIR @keyv/redis connect-redis express express-session ioredis keyv redis
    pip install flask-session
    NODE_PATH=DIR/node_modules python -m pytest -m slow tests/frontends/gateway/redis/libraries
"""

import subprocess
from pathlib import Path
from typing import NamedTuple

import pytest

from tests.frontends.gateway.redis.libraries.gateways import FailingProxy, gateway_process
from tests.support.servers.redis_client import RedisClient

FLAGS = ("--timeout", "10", "--redis-db", "0=libraries/0", "--redis-db", "1=libraries/1")


@pytest.fixture(scope="package")
def shared_port(ring):
    with gateway_process(ring.url, *FLAGS, "--redis-refuse-nx") as gateway:
        yield gateway.port


@pytest.fixture
def redis(shared_port):
    """A connection that shows what a library has stored. Databases 0 and 1 start empty."""
    with RedisClient(shared_port) as client:
        for number in (1, 0):
            assert client("SELECT", number) == client("FLUSHDB") == "OK"
        yield client


@pytest.fixture
def port(shared_port, redis):
    return shared_port


@pytest.fixture
def nx_port(ring, redis):
    """A gateway that accepts NX, which is the default."""
    with gateway_process(ring.url, *FLAGS) as gateway:
        yield gateway.port


@pytest.fixture
def proxy(port):
    with FailingProxy(port).running() as started:
        yield started


class Secure(NamedTuple):
    port: int
    token: str
    certificate: Path


@pytest.fixture(scope="package")
def secure(ring, tmp_path_factory):
    """A gateway that requires TLS and a token."""
    directory, token = tmp_path_factory.mktemp("secure"), "t" * 32
    certificate, key, tokens = (directory / name for name in ("cert.pem", "key.pem", "tokens"))
    request = (
        "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=127.0.0.1 "
        "-addext subjectAltName=IP:127.0.0.1"
    )
    files = ["-keyout", key, "-out", certificate]
    subprocess.run([*request.split(), *files], check=True, capture_output=True)
    tokens.write_text(f"{token} -\n")
    tokens.chmod(0o600)
    flags = map(str, ["--tokens", tokens, "--tls-cert", certificate, "--tls-key", key])
    with gateway_process(ring.url, *FLAGS, *flags) as gateway:
        yield Secure(gateway.port, token, certificate)
