"""A gateway that has an access key and no --tokens requires a token that it generates."""

import asyncio
import json
import os
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from types import SimpleNamespace

import pytest

import dynamo
from dynamo.admin.connection import AdminConnection
from dynamo.admin.errors import Refused
from dynamo.admin.output_files import refuse_protected
from dynamo.cli.gateway import _access_key
from dynamo.frontends.gateway.access import Clients
from dynamo.frontends.gateway.token_file import load_token, token_path
from tests.support.servers.gateway import Api, cause
from tests.support.servers.http_client import fetch
from tests.support.servers.redis_client import RedisClient
from tests.support.servers.serving import serving

OTHER = 54321
needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="only root can change a file's owner")


@pytest.fixture
def key(tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    (tmp_path / "keys").mkdir()
    (tmp_path / "keys/app.key").touch(0o600)
    return tmp_path / "keys/app.key"


def test_gateways_that_start_at_once_share_one_private_token(key):
    path = token_path(key)
    with ThreadPoolExecutor(8) as pool:
        tokens = {*pool.map(lambda _: load_token(path, key), range(8))}
    assert tokens == {load_token(path, key)} == {path.read_text().strip()}
    assert (path.name, path.stat().st_mode & 0o777) == ("app.key.token", 0o600)
    assert {*key.parent.iterdir()} == {key, path}


def test_each_access_key_has_its_own_token(key):
    other = key.with_name("app.admin")
    other.touch(0o600)
    assert load_token(token_path(key), key) != load_token(token_path(other), other)


def test_an_output_file_never_replaces_a_token(key):
    load_token(token_path(key), key)
    with pytest.raises(Refused):
        refuse_protected(token_path(key))


FAULTS = {
    "readable": lambda path: path.chmod(0o640),
    "empty": lambda path: path.write_text(""),
    "short": lambda path: path.write_text("password\n"),
    "binary": lambda path: path.write_bytes(b"\xff" * 64),
    "link": lambda path: path.symlink_to(path.rename(path.with_name("elsewhere"))),
    "pipe": lambda path: path.unlink() or os.mkfifo(path, 0o600),
    "foreign": lambda path: os.chown(path, OTHER, OTHER),
}


@pytest.mark.parametrize(
    "fault", [pytest.param(name, marks=[needs_root] * (name == "foreign")) for name in FAULTS]
)
def test_an_unsafe_token_file_is_refused_until_it_is_deleted(key, fault):
    path = token_path(key)
    token = load_token(path, key)
    FAULTS[fault](path)
    with pytest.raises(dynamo.ConfigurationError) as error:
        load_token(token_path(key), key)
    assert str(path) in str(error.value)
    assert token not in str(error.value)
    path.unlink()
    assert load_token(path, key) != token


def test_the_token_of_a_read_only_directory_is_in_the_state_directory(key, tmp_path, monkeypatch):
    monkeypatch.setattr(os, "access", lambda path, mode: False)  # root may write anywhere
    path = token_path(key)
    assert path.parent == tmp_path / "state/dynamo"
    token = load_token(path, key)
    monkeypatch.undo()
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / "state"))
    assert load_token(token_path(key), key) == token  # although the directory is now writable
    assert [*key.parent.iterdir()] == [key]


@needs_root
def test_the_owner_of_a_directory_does_not_get_the_token_of_another_users_key(key, tmp_path):
    os.chown(key.parent, OTHER, OTHER)
    assert token_path(key).parent == tmp_path / "state/dynamo"


@needs_root
def test_root_leaves_the_token_to_the_owner_of_the_key(key):
    for path in (key, key.parent):
        os.chown(path, OTHER, OTHER)
    load_token(token_path(key), key)
    assert key.with_name("app.key.token").stat().st_uid == OTHER


def test_without_a_writable_directory_the_error_names_the_option(key):
    with pytest.raises(dynamo.ConfigurationError, match="--tokens"):
        load_token(key / "below a file" / "token", key)


def test_without_tokens_a_gateway_ignores_the_key_of_the_environment(monkeypatch, key):
    monkeypatch.setenv("DYNAMO_KEY", str(key))
    url = f"dynamo://127.0.0.1:1?key={key}"
    clients = Clients(lambda key: dynamo.connect_async(url, key=key), None)
    assert clients.find(b"")._calls.options.key == ""
    asyncio.run(clients.aclose())


def test_only_the_default_ring_is_served_with_a_nearby_key(monkeypatch):
    monkeypatch.setattr("dynamo.cli.common.nearby.default_ring_key", lambda: "ring/admin.key")
    for name in ("DYNAMO_URL", "DYNAMO_KEY"):
        monkeypatch.delenv(name, raising=False)
    for url, key in [(None, "ring/admin.key"), ("dynamo://127.0.0.1:1", "")]:
        assert _access_key(SimpleNamespace(connection=AdminConnection(url, None))) == key


@pytest.fixture(scope="module")
def private_ring(tmp_path_factory):
    with dynamo.local(1, tmp_path_factory.mktemp("ring"), auth=True) as ring:
        with ring.client(timeout=30) as kv:
            kv.bucket("redis0")["password"] = b"sesame"
        yield ring


@pytest.mark.thorough
@pytest.mark.net
@pytest.mark.parametrize(("source", "workers"), [("url", 1), ("variable", 1), ("directory", 2)])
def test_both_protocols_require_the_generated_token(private_ring, tmp_path, source, workers):
    address, _, key = private_ring.url.partition("?key=")
    url = {"url": private_ring.url, "variable": address, "directory": private_ring.path}[source]
    env = os.environ | ({"DYNAMO_KEY": key} if source == "variable" else {})
    options = f"--url {url} --port 0 --redis-port 0 --timeout 30 --workers {workers}".split()
    with (
        open(tmp_path / "log", "w") as log,
        serving("gateway", *options, env=env, stderr=log) as (process, http),
        RedisClient(int(process.stdout.readline().rpartition(":")[2])) as redis,
    ):
        token, api = Path(f"{key}.token").read_text().strip(), Api(http, "redis0")
        assert cause(api.get("/keys/password"))[0] == 401
        assert redis("GET", "password").code == "NOAUTH"
        assert redis("AUTH", "").code == "WRONGPASS"
        assert api.get("/keys/password", authorization=f"Bearer {token}").body == b"sesame"
        assert redis.pipeline(("AUTH", token), ("GET", "password")) == ["OK", b"sesame"]
        assert fetch(http, "/livez").status == 200
    printed = (tmp_path / "log").read_text()
    assert f"{key}.token" in printed
    assert token not in printed


@pytest.mark.thorough
@pytest.mark.net
def test_the_json_line_names_the_token_file(private_ring):
    command = [sys.executable, "-m", "dynamo", "gateway", "--json", "--port", "0"]
    with subprocess.Popen([*command, "--url", private_ring.url], stdout=subprocess.PIPE) as process:
        try:
            line = process.stdout.readline().decode()
        finally:
            process.kill()
    assert Path(json.loads(line)["token_file"]).read_text().strip() not in line
