"""`dynamo gateway`: its arguments, tokens, TLS and workers."""

import json
import os
import re
import shutil
import signal
import socket
import ssl
import subprocess
import sys
import time
from contextlib import closing, suppress
from http.client import HTTPConnection, HTTPSConnection
from pathlib import Path

import pytest

from dynamo.cli.gateway import _hosts
from dynamo.cli.main import main
from tests.support.servers.authentication import TOKENS, secret
from tests.support.servers.authentication import secure as secure
from tests.support.servers.gateway import Api, cause
from tests.support.servers.http_client import fetch
from tests.support.servers.serving import served, serving
from tests.support.waiting import until

pytestmark = pytest.mark.thorough


@pytest.mark.parametrize(
    ("arguments", "tokens", "message"),
    [
        ("--host 0.0.0.0", None, "add --tokens"),
        ("--allow-host kv.test", None, "add --tokens"),
        ("--allow-host kv.test:80", f"{TOKENS[0]} -", "without a scheme or port"),
        ("--tls-key file", None, "requires --tls-cert"),
        ("--tls-cert file", None, "PEM certificate"),
        ("--keep-alive 0", None, "--keep-alive"),
        ("--workers 0", None, "--workers"),
        ("--url http://kv.test", None, "not a dynamo URL"),
        ("--tokens file", None, "chmod 600"),
        ("", "# none", "no tokens"),
        ("", "\xff\xd8", "tokens"),
        ("", TOKENS[0], "line 1"),
        ("", f"\n{TOKENS[0][1:]} -", "line 2: expected a token of at least 32"),
        ("", f"{TOKENS[0]} -\n{TOKENS[0]} -", "twice"),
        ("", f"{TOKENS[0]} missing.key", "missing.key"),
    ],
)
def test_invalid_settings_are_usage_errors(
    arguments, tokens, message, tmp_path, monkeypatch, capsys
):
    monkeypatch.chdir(tmp_path)
    Path("file").touch()
    Path("file").chmod(0o644)
    more = [] if tokens is None else ["--tokens", secret(tmp_path / "tokens", tokens)]
    assert main(["gateway", "--json", "--port", "0", *arguments.split(), *more]) == 2
    printed = json.loads(capsys.readouterr().err)["message"]
    assert message in printed
    assert TOKENS[0][1:] not in printed


def test_the_allowed_host_names_follow_the_address():
    assert _hosts("10.0.0.1", ("kv.test",)) == ["10.0.0.1", "kv.test"]
    assert _hosts("0.0.0.0", ("kv.test",)) == ["kv.test"]
    assert _hosts("::", ()) == ["*"]


def test_without_the_extra_the_command_says_how_to_install_it(monkeypatch, capsys):
    monkeypatch.setitem(sys.modules, "starlette", None)
    assert main(["gateway"]) == 1
    assert "pip install 'dynamo-ring[web]'" in capsys.readouterr().err


@pytest.mark.net
def test_nodes_enforce_the_rights_of_each_tokens_access_key(secure, tmp_path):
    env, run = secure
    run("keys new writer --allow write:carts")
    run("keys new reader --allow read:carts")
    lines = f"{TOKENS[0]} writer.key\n# a comment\n{TOKENS[1]}\treader.key\n{TOKENS[2]} -\n"
    writer, reader, keyless = ({"authorization": f"Bearer {token}"} for token in TOKENS)
    arguments = ["--port", "0", "--tokens", secret(tmp_path / "tokens", lines)]
    with served("gateway", *arguments, env=env) as url:  # DYNAMO_KEY must not be used
        carts, other = Api(url, "carts"), Api(url, "other")
        assert fetch(url, "/openapi.json").json()["security"] == [{"bearer": []}]
        for headers in ({}, {"authorization": "Bearer " + "d" * 32}):
            reply = carts.get("/keys/k", **headers)
            assert (cause(reply)[0], reply.headers["WWW-Authenticate"]) == (401, "Bearer")
        assert fetch(url, "/readyz").status == 200  # although one token has no access key
        assert carts.put("/keys/k", 1, **writer).status == 204
        assert carts.get("/groups", **reader).json() == {"groups": [], "next": None}
        assert carts.get("/keys/k", **reader).json() == 1
        for denied in (
            carts.put("/keys/k", 2, **reader),
            carts.post("/counters/c", {"increment": 1}, **reader),
            carts.delete("/keys/k", **writer),
            other.get("/keys/k", **writer),
            other.get("/keys", **writer),
            other.get("/groups", **writer),
            fetch(url, "/v1/buckets", headers=writer),
            other.get("/groups/g/keys", **writer),
        ):
            assert cause(denied) == (403, "AccessDenied")
        assert carts.get("/keys/k?timeout=1", **keyless).status == 503
        run("keys revoke reader")
        until(lambda: carts.get("/keys/k", **reader).status == 403)


@pytest.mark.heavy
@pytest.mark.net
def test_rights_are_checked_before_a_body_is_read(secure, tmp_path):
    env, run = secure
    run("keys new app --allow write:carts:a --allow read:prices")
    token = {"authorization": f"Bearer {TOKENS[0]}"}
    arguments = ["--port", "0", "--tokens", secret(tmp_path / "tokens", f"{TOKENS[0]} app.key")]
    with served("gateway", *arguments, env=env) as url:

        def without_the_body(path):
            method = "PUT" if "/keys/" in path else "POST"
            headers = token | {"content-type": "application/json", "content-length": "8000000"}
            return cause(fetch(url, f"/v1/buckets/{path}", method, headers))

        for place in ("other/{}/a", "prices/{}/a", "carts/{}/b", "carts/groups/b/{}/a"):
            for route in ("keys", "counters", "sets"):
                assert without_the_body(place.format(route)) == (403, "AccessDenied")
        for path in ("other/batch", "cart/batch", "carts/groups/b/batch"):
            assert without_the_body(path) == (403, "AccessDenied")
        batch = {"operations": [{"op": "put", "key": key, "value": 1} for key in "ab"]}
        for bucket, path, statuses in [
            ("carts", "/batch", [204, 403]),
            ("carts", "/groups/ada/batch", [204, 204]),
            ("prices", "/batch", [403, 403]),
        ]:
            results = Api(url, bucket).post(path, batch, **token).json()["results"]
            assert [result["status"] for result in results] == statuses
        assert Api(url, "carts").put("/groups/ada/keys/b", 2, **token).status == 204
        run("keys revoke app")
        until(
            lambda: (
                Api(url, "carts").put("/keys/a", b"\xff", content_type="text/plain", **token).status
                == 403
            )
        )


@pytest.mark.heavy
@pytest.mark.net
@pytest.mark.skipif(not shutil.which("openssl"), reason="openssl is not on PATH")
def test_workers_serve_tls(ring, kv, tmp_path):
    request = (
        "openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=kv "
        "-addext subjectAltName=IP:127.0.0.1 -keyout key.pem -out cert.pem"
    )
    subprocess.run(request.split(), cwd=tmp_path, check=True, capture_output=True)
    kv["k"] = 1
    arguments = "--port 0 --timeout 10 --workers 2 --tls-cert cert.pem --tls-key key.pem"
    with served("gateway", "--url", ring.url, *arguments.split(), cwd=tmp_path) as url:
        trust = ssl.create_default_context(cafile=tmp_path / "cert.pem")
        with closing(HTTPSConnection(url.removeprefix("https://"), context=trust)) as connection:
            connection.request("GET", Api(url, kv.name).root + "/keys/k")
            assert connection.getresponse().read() == b"1"


@pytest.mark.net
def test_an_idle_connection_is_closed_after_the_keep_alive_time(ring):
    arguments = ["--url", ring.url, "--port", "0", "--keep-alive", "7s"]
    with (
        served("gateway", *arguments) as url,
        closing(HTTPConnection(url.removeprefix("http://"), timeout=60)) as connection,
    ):
        began = time.monotonic()
        connection.request("GET", "/livez")
        connection.getresponse().read()
        assert connection.sock.recv(1) == b""
        assert time.monotonic() - began >= 7  # uvicorn's default is 5


def workers_of(process):
    pids = set()
    for pid in Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text().split():
        with suppress(OSError):
            if b"spawn_main" in Path(f"/proc/{pid}/cmdline").read_bytes():
                pids.add(int(pid))
    return pids


def is_closed(url):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", int(url.rpartition(":")[2]))) != 0


@pytest.mark.heavy
@pytest.mark.net
def test_workers_are_restarted_and_exit_with_their_parent(ring, kv):
    arguments = ["--url", ring.url, "--port", "0", "--timeout", "10", "--workers", "2"]
    with serving("gateway", *arguments) as (process, url):
        api = Api(url, kv.name)
        context = api.put("/keys/k", 1).headers["Dynamo-Context"]
        until(lambda: len(workers_of(process)) == 2)
        first = workers_of(process)
        for pid in first:
            os.kill(pid, signal.SIGKILL)
        until(lambda: len(workers_of(process) - first) == 2)
        assert api.put("/keys/k", 2, dynamo_context=context).status == 204
        assert kv["k"] == 2
        process.kill()
        until(lambda: is_closed(url))


@pytest.mark.net
def test_the_gateway_starts_before_its_ring(tmp_path):
    with socket.socket() as unused, open(tmp_path / "log", "w") as log:
        unused.bind(("127.0.0.1", 0))
        absent = f"dynamo://127.0.0.1:{unused.getsockname()[1]}"
        with served("gateway", "--url", absent, "--port", "0", stderr=log) as url:
            api = Api(url, "b")
            for reply in (api.put("/keys/k", 1), api.get("/keys"), api.get("/keys/k?wait=300")):
                assert cause(reply)[0] == 503
            assert fetch(url, "/livez").status == 200
            assert cause(fetch(url, "/readyz")) == (503, "NotReady")
    assert re.search("Warning: .*503 until the ring responds", (tmp_path / "log").read_text(), re.S)
