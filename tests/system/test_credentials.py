"""No output of a ring with authentication contains a private key, its secret or a token."""

from __future__ import annotations

import json
import logging
import os
import traceback
from importlib.util import find_spec
from pathlib import Path
from urllib.parse import quote

import pytest

import dynamo
from dynamo.cli.main import main
from dynamo.net.key_files import read_client_key
from dynamo.server.config import ConfigError, load
from dynamo.server.security.keyring import read_ring_file
from tests.support.commands import Out
from tests.support.rings.processes.secure import SecureProcessRing
from tests.support.rings.processes.secure import ring as ring

pytestmark = [pytest.mark.net, pytest.mark.timeout(300), pytest.mark.heavy]

TOKEN, WRONG_TOKEN = "70c3a1b5" * 8, "9e4d26f8" * 8
# Private keys with the characters that URLs and paths treat specially.
KEYS = "JTKVSB%%)wK0E.X)V>+}o?pNmC{O&4W4b!Ni{Lh6", "Yne@$w-vo<fVvi]a<NY6T1ed:M$fCG*[Ia+%Ab#/"
COMMANDS = (
    *("status", "health", "doctor", "metrics", "gossip", "links", "version", "keys list"),
    *("put a 1", "explain a", "export", "config show -c n1/n1.toml", "config check n1/n1.toml"),
    *("backup saved --fetch", "verify saved", "secret install ring/cluster.secret"),
    *("secret status ring/cluster.secret", "keys admit ring/cluster.secret"),
    *("secret status ring/admin.key", "import ring/admin.key --dry-run", "config check n1/n1.key"),
)
# `{}` stands for a credential that is given in place of its file.
MISTAKES = (
    *(
        "keys admit {}",
        "keys renew {}",
        "keys update {} ring/admin.key",
        "secret install {}",
        "secret retire ring/cluster.secret {}",
    ),
    "gateway --tokens {}",
)


def secrets_in_files() -> set[str]:
    files = [*Path().glob("*/*.key"), *Path().glob("*/cluster.secret")]
    fields = [json.loads(file.read_text()) for file in files]
    return {x[name] for x in fields for name in ("secret", "next", "context_key") if name in x}


def described(call) -> str:
    """Return what an error tracker would record of the call's error."""
    with pytest.raises(dynamo.DynamoError) as caught:
        call()
    return repr([traceback.format_exception(caught.value), vars(caught.value)])


def gateway_responses() -> list[str]:
    from dynamo.frontends.gateway.access import read_tokens
    from tests.support.servers.gateway import Api, gateway_for, running

    Path("tokens").touch(0o600)
    Path("tokens").write_text(f"{TOKEN} ring/admin.key\n")
    with running(gateway_for(os.environ["DYNAMO_URL"], read_tokens(Path("tokens")))) as url:
        replies = [
            Api(url, "default").get(path, authorization=header)
            for path in ("/keys/a", "/keys/a?r=9", "/unknown")
            for header in (f"Bearer {TOKEN}", f"Bearer {WRONG_TOKEN}", f"Basic {TOKEN}", TOKEN)
        ]
    assert {reply.status for reply in replies} >= {200, 401}
    return [repr((reply.body, dict(reply.headers))) for reply in replies]


@pytest.mark.skipif(not find_spec("uvicorn"), reason="needs the web extra")
def test_no_output_contains_a_credential(
    ring: SecureProcessRing,
    capsys: Out,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    caplog.set_level(logging.DEBUG)
    monkeypatch.setenv("DYNAMO_NODE_LOG_LEVEL", "debug")
    ring.start("n1", "n2", "n3")
    ring.await_health()
    output: dict[str, str] = {}

    def run(name: str, *argv: str) -> None:
        for more in ((), ("--json",)):
            main([*argv, *more])
            output[name] = output.get(name, "") + "".join(capsys.readouterr())

    for line in COMMANDS:
        run(line, *line.split())
    url, key_file = os.environ["DYNAMO_URL"], Path("ring/admin.key")
    with dynamo.connect() as kv:
        files = read_client_key(key_file), read_ring_file(Path("ring/cluster.secret"))
        output["reprs"] = repr([kv, kv._calls.options, load(Path("n1/n1.toml"), {}), *files])
    output["gateway"] = "".join(gateway_responses())
    credentials = {"key": KEYS[0], "second key": KEYS[1], "secret": files[1].secret}
    for kind, text in (credentials | {"key file": key_file.read_text()}).items():
        for line in MISTAKES:
            run(f"{line} with a {kind}", *(word.replace("{}", text) for word in line.split()))
        run(f"URL with a {kind}", "status", "--url", f"{url}?key={quote(text, safe='')}")
        run(f"unescaped URL with a {kind}", "status", "--url", f"{url}?key={text}")
        output[f"connect with a {kind}"] = described(lambda x=text: dynamo.connect(key=x))
        for name in ("DYNAMO_KEY", "DYNAMO_NODE_KEY_FILE", "DYNAMO_CLUSTER_SECRET_FILE"):
            with monkeypatch.context() as patch:
                patch.setenv(name, text)
                for line in ("doctor", "config check n1/n1.toml", "config show -c n1/n1.toml"):
                    run(f"{line} with a {kind} in {name}", *line.split())
        with pytest.raises(ConfigError) as caught:
            load(Path("n1/n1.toml"), {"DYNAMO_CLUSTER_SECRET_FILE": text})
        output[f"a node's start with a {kind}"] = str(caught.value)
    run("a TLS key", "gateway", "--tls-key", f"-----BEGIN PRIVATE KEY-----\n{KEYS[0]}\n")
    run("a token for its file", "gateway", "--tokens", TOKEN)
    ring.kill("n2", "n3")
    with dynamo.connect(timeout=0.5) as kv:
        output["failed call"] = described(lambda: kv.put("a", 2))
    output["client log"] = caplog.text
    for log in (*Path().glob("n?/log"), *Path().glob("n?/n?/audit.log")):
        output[str(log)] = log.read_text()

    planted = {*secrets_in_files(), TOKEN, WRONG_TOKEN, *KEYS}
    assert len(planted) == 10
    # Wrapping and escaping may break a credential up, so any part of it counts.
    parts = {text[at : at + 10] for text in planted for at in range(len(text) - 10)}
    leaks = [
        f"{name}: {line[:200]}"
        for name, text in output.items()
        for line in text.splitlines()
        if any(part in line for part in parts)
    ]
    assert not leaks, "\n".join(leaks)
