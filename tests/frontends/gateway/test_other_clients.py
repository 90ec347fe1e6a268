"""curl, Node's fetch and Schemathesis, against a gateway that runs from an installed wheel."""

import json
import os
import shutil
import subprocess
import sys
from contextlib import nullcontext
from importlib.util import find_spec
from pathlib import Path

import pytest

from tests.support.builds import wheel
from tests.support.docs.pages import DOCS, blocks
from tests.support.repetitions import slow_after
from tests.support.servers import nginx
from tests.support.servers.gateway import Api
from tests.support.servers.serving import served

pytestmark = [pytest.mark.net, pytest.mark.thorough, pytest.mark.timeout(400)]

DIRECT = {name: text for name, text in os.environ.items() if not name.lower().endswith("_proxy")}


def needs(program):
    return pytest.mark.skipif(not shutil.which(program), reason=f"{program} is not on PATH")


@pytest.fixture(scope="module")
def installed_url(ring):
    installed = wheel.install()
    arguments = ["--url", ring.url, "--port", "0", "--timeout", "10", "--workers", "2"]
    with served("gateway", *arguments, **installed) as base:
        yield base


@pytest.fixture(params=["direct", "nginx"])
def url(request, installed_url):
    direct = request.param == "direct"
    with nullcontext(installed_url) if direct else nginx.proxy(installed_url) as base:
        yield base


@needs("curl")
def test_curl(url, kv):
    def curl(path, *arguments, sent=None):
        command = ["curl", "-q", "-sS", *arguments, url + Api(url, kv.name).root + path]
        return subprocess.check_output(command, input=sent, env=DIRECT)

    curl("/keys/a/b", "-X", "PUT", "-H", "Content-Type: application/json", "-d", '{"n": [1]}')
    assert kv["a/b"] == {"n": [1]}
    kv[b"\xff"] = {"name": "Zoë"}
    assert json.loads(curl("/keys/%FF")) == {"name": "Zoë"}
    large = os.urandom(2 << 20)  # sent in chunks, after Expect: 100-continue
    curl("/keys/../x", "--path-as-is", "-T", "-", sent=large)
    assert kv["../x"] == large
    assert "Content-Type" in json.loads(curl("/keys/k", "-X", "PUT", "-d", "{}"))["message"]
    refused = curl("/keys/k", "-T", "-", sent=bytes(9 << 20))
    assert json.loads(refused)["error"] == "BodyTooLarge"


@needs("node")
def test_node_fetch(url, kv):
    kv["python"] = {"name": "Zoë", "tags": [1, None]}
    script = Path(__file__).with_name("fetch.mjs")
    subprocess.run(["node", script, url + Api(url, kv.name).root], check=True, env=DIRECT)
    for key in ("a/b", "ü ?#%+", "..", "."):
        assert kv[key] == {"key": key}
    assert (kv[b"\xff"], kv["text"], kv["cart"]) == (b"\0\xff", "é", ["jam", "tea"])


@needs("node")
def test_the_manuals_javascript_merges_siblings(installed_url, kv):
    for cart in (["jam"], ["milk"]):
        kv.put("cart:7", cart, context=None)
    page = blocks((DOCS / "developing/gateway.md").read_text("utf-8"))
    (script,) = [block.text for block in page if block.language == "js"]
    root = installed_url + Api(installed_url, kv.name).root
    script = script.replace("http://127.0.0.1:8098/v1/buckets/shop", root)
    subprocess.run(["node", "--input-type=module", "-e", script], check=True, env=DIRECT)
    assert sorted(kv["cart:7"]) == ["jam", "milk", "tea"]


# A schema cannot say which contexts and cursors are valid, which keys suit `key_type`, or that a
# value may expire at once.
EXCLUDED_CHECKS = "positive_data_acceptance,ensure_resource_availability"
SCHEMATHESIS = """
[parameters]
"query.wait" = "10ms"
"query.timeout" = "10s"
"query.r" = "quorum"
"query.pr" = "one"
"query.w" = "all"
"query.pw" = "1"
"query.path_encoding" = "percent"
"""


@pytest.mark.heavy
@pytest.mark.skipif(not find_spec("schemathesis"), reason="requires the test-thorough extra")
@pytest.mark.parametrize("count", slow_after(1, [10, 100]))
def test_schemathesis(installed_url, tmp_path, count):
    (tmp_path / "schemathesis.toml").write_text(SCHEMATHESIS)
    options = f"--exclude-checks {EXCLUDED_CHECKS} --phases fuzzing --seed 1"
    options += f" --max-examples {count}"
    command = [sys.executable, "-m", "schemathesis.cli", "run", f"{installed_url}/openapi.json"]
    done = subprocess.run(
        [*command, *options.split()], cwd=tmp_path, env=DIRECT, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert "Tested: 22" in done.stdout
