"""`dynamo gateway --redis-port`: its arguments, tokens, TLS and workers."""

import json
import shutil
import socket
import ssl
import subprocess
from contextlib import contextmanager

import pytest

from dynamo.cli.main import main
from tests.support.servers.authentication import TOKENS, secret
from tests.support.servers.authentication import secure as secure
from tests.support.servers.redis_client import RedisClient
from tests.support.servers.serving import serving
from tests.support.waiting import until

pytestmark = pytest.mark.thorough


@contextmanager
def redis_url(*arguments, **options):
    with serving("gateway", "--port", "0", "--redis-port", "0", *arguments, **options) as started:
        yield started[0].stdout.readline().strip()
    assert started[0].returncode == 0


def port_of(url):
    return int(url.rpartition(":")[2])


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("--redis-allow-nx", "require --redis-port"),
        ("--redis-refuse-nx", "require --redis-port"),
        ("--redis-port 0 --redis-allow-nx --redis-refuse-nx", "cannot be combined"),
        ("--redis-db 0=a", "require --redis-port"),
        ("--redis-port 0 --host 0.0.0.0", "add --tokens"),
        ("--redis-port 0 --url dynamo://127.0.0.1:1?key=app.key", "app.key"),
        ("--redis-port 0 --redis-db sessions", "N=BUCKET"),
        ("--redis-port 0 --redis-db 16=a", "N=BUCKET"),
        ("--redis-port 0 --redis-db 0=redis1", "of its own"),
        ("--redis-port 0 --redis-db 0=a --redis-db 0=b", "of its own"),
        (f"--redis-port 0 --redis-db 0={'a' * 129}", "128 bytes"),
    ],
)
def test_invalid_settings_are_usage_errors(arguments, message, capsys):
    assert main(["gateway", "--json", "--port", "0", *arguments.split()]) == 2
    assert message in json.loads(capsys.readouterr().err)["message"]


@pytest.mark.net
def test_a_port_in_use_names_its_option(capsys):
    with socket.create_server(("127.0.0.1", 0)) as taken:
        assert main(["gateway", "--port", "0", "--redis-port", str(taken.getsockname()[1])]) == 1
    assert "--redis-port 0" in capsys.readouterr().err


@pytest.mark.net
def test_a_password_has_the_rights_of_its_access_key(secure, tmp_path):
    env, run = secure
    run("keys new admin-app --allow write:carts --allow delete:carts")
    run("keys new reader --allow read:carts")
    tokens = secret(tmp_path / "tokens", f"{TOKENS[0]} admin-app.key\n{TOKENS[1]} reader.key\n")
    with (
        redis_url("--tokens", tokens, "--redis-db", "0=carts", env=env) as url,
        RedisClient(port_of(url)) as redis,
    ):
        assert redis("GET", "k").code == "NOAUTH"  # DYNAMO_KEY must not be used
        commands = [("AUTH", TOKENS[0]), ("MSET", "k", 1, "j", 1), ("DEL", "j"), ("SELECT", 1)]
        assert redis.pipeline(*commands) == ["OK", "OK", 1, "OK"]
        assert {redis(name, "k").code for name in ("GET", "INCR", "KEYS")} == {"NOPERM"}
        commands = [("SELECT", 0), ("AUTH", TOKENS[1]), ("GET", "k"), ("KEYS", "*")]
        assert redis.pipeline(*commands) == ["OK", "OK", b"1", [b"k"]]
        for command in ("SET k 2", "INCR k", "DEL k", "EXPIRE k 1", "FLUSHDB"):
            assert redis(*command.split()).code == "NOPERM", command
        assert redis.pipeline(["MULTI"], ["GET", "k"], ["TTL", "k"], ["EXEC"])[-1] == [b"1", -1]
        for pair in (["GET k", "INCR k"], ["SET k 2", "SET j 2"], ["DEL j", "DEL k"]):
            errors = redis.pipeline(*map(str.split, ["MULTI", *pair, "EXEC"]))[-1]
            assert [error.code for error in errors] == ["NOPERM"] * 2, pair
        run("keys revoke reader")
        until(lambda: getattr(redis("GET", "k"), "code", "") == "NOPERM")


@pytest.mark.heavy
@pytest.mark.net
@pytest.mark.skipif(not shutil.which("openssl"), reason="openssl is not on PATH")
def test_workers_serve_tls(ring, kv, tmp_path):
    request = (
        "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=kv "
        "-addext subjectAltName=IP:127.0.0.1 -keyout key.pem -out cert.pem"
    )
    subprocess.run(request.split(), cwd=tmp_path, check=True, capture_output=True)
    trust = ssl.create_default_context(cafile=tmp_path / "cert.pem")
    arguments = f"--url {ring.url} --timeout 10 --workers 2 --redis-db 0={kv.name}".split()
    arguments += ["--tls-cert", "cert.pem", "--tls-key", "key.pem"]
    with open(tmp_path / "log", "w") as log, redis_url(*arguments, cwd=tmp_path, stderr=log) as url:
        assert url.startswith("rediss://127.0.0.1:")
        with RedisClient(port_of(url)) as plain:
            plain.send(b"SET k plain\r\n")
            assert b"OK" not in plain.file.read()
        with RedisClient(port_of(url), trust) as redis:
            value = bytes(1 << 20)
            replies = redis.pipeline(("GETSET", "k", value), ("GET", "k"), ("QUIT",))
            assert replies == [None, value, "OK"]
            assert redis.is_closed()
        with RedisClient(port_of(url), trust) as redis:  # it closes without reading the replies
            assert redis("PING") == "PONG"
            redis.send(b"".join(b"SET n %d\r\n" % number for number in range(40)))
        until(lambda: kv.get("n") == b"39")
    assert "Traceback" not in (tmp_path / "log").read_text()
