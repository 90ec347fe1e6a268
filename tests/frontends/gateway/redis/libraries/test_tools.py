"""redis-cli and redis-benchmark."""

import os
import pty
import shutil
import subprocess

import pytest

from tests.frontends.gateway.redis.libraries.applications import run
from tests.support.servers.redis_client import request

pytestmark = [
    pytest.mark.slow,
    pytest.mark.net,
    pytest.mark.skipif(not shutil.which("redis-benchmark"), reason="needs redis-tools"),
]


@pytest.mark.parametrize("protocol", ["-2", "-3"])
def test_redis_cli_runs_commands(port, protocol):
    cli = ("redis-cli", "-p", port, protocol, "--no-raw")
    assert run(*cli, "-x", "set", "k", input="a\nb") == "OK\n"
    assert run(*cli, "mget", "k", "missing") == '1) "a\\nb"\n2) (nil)\n'
    assert run(*cli, "-n", 1, "get", "k") == "(nil)\n"
    assert run(*cli, "hset", "k", "a", "b").startswith("(error) UNSUPPORTED")


def test_redis_cli_loads_and_lists_many_keys(port):
    keys = [f"key:{number}" for number in range(1000)]
    commands = b"".join(request("SET", key, 1) for key in keys).decode()
    assert "errors: 0, replies: 1000" in run("redis-cli", "-p", port, "--pipe", input=commands)
    assert sorted(run("redis-cli", "-p", port, "--scan").split()) == sorted(keys)
    assert len(run("redis-cli", "-p", port, "--scan", "--pattern", "key:?").split()) == 10


def test_redis_cli_works_in_a_terminal(port):
    terminal, device = pty.openpty()
    env = os.environ | {"TERM": "dumb", "REDISCLI_HISTFILE": os.devnull}
    command = ["redis-cli", "-p", str(port)]
    with subprocess.Popen(command, stdin=device, stdout=device, stderr=device, env=env) as cli:
        os.close(device)
        with open(terminal, "r+b", buffering=0) as screen:

            def type_line(line):
                screen.write(line)
                output = b""
                while not output.endswith(b"> "):
                    output += screen.read(4096)
                return output

            assert type_line(b"") == b"127.0.0.1:%d> " % port
            assert b"(integer) 1" in type_line(b"incr n\n")
            assert b"OK" in type_line(b"multi\n")
            assert b"QUEUED" in type_line(b"incr n\n")
            assert b"UNSUPPORTED" in type_line(b"incr other\n")
            assert b"EXECABORT" in type_line(b"exec\n")
            assert b'"1"' in type_line(b"get n\n")
            screen.write(b"quit\n")
            assert cli.wait() == 0


def test_redis_cli_uses_tls_and_a_token(secure):
    cli = ("redis-cli", "-p", secure.port, "--tls", "--cacert", secure.certificate)
    for login in (["-a", secure.token], ["-3", "--user", "default", "--pass", secure.token]):
        assert run(*cli, *login, "set", "k", 1) == "OK\n"
    assert run(*cli, "get", "k").startswith("NOAUTH")
    assert run(*cli, "-a", "wrong", "get", "k").startswith("NOAUTH")


@pytest.mark.parametrize("depth", [1, 64])
def test_redis_benchmark_runs_and_its_increments_count_exactly(port, redis, depth):
    requests = 1024  # a multiple of the depth, because it sends only whole pipelines
    options = ("-n", requests, "-c", 8, "-P", depth, "-t", "set,get,incr,mset", "--csv")
    output = run("redis-benchmark", "-p", port, *options, stdin=subprocess.DEVNULL)
    names = [line.split('"')[1].split()[0] for line in output.splitlines()]
    assert names == ["test", "SET", "GET", "INCR", "MSET"]
    assert redis("GET", "counter:__rand_int__") == b"%d" % requests
