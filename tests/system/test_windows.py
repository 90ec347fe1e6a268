"""Clients, commands, the simulator and the fakes on a Windows build of Python, under Wine.

Needs `wine` and `micromamba`, and downloads Python and the Windows wheels. The nodes run on Linux.
"""

import json
import os
import shutil
import subprocess
import sys
import tomllib

import pytest

import dynamo
from dynamo.cli.common import exits
from tests.support import ROOT, pages

pytestmark = [pytest.mark.slow, pytest.mark.net, pytest.mark.timeout(900)]

VERSION = "3.12"
BLOCKING = """
import pickle, sys
from concurrent.futures import ThreadPoolExecutor
import dynamo

assert sys.platform == "win32"
with dynamo.connect(timeout=30) as kv:
    kv["cart"] = ["tea"]
    kv.modify("cart", lambda cart: [*cart, "jam"])
    kv.set("tags").add("a", "b")
    kv.put_many({f"k{i}": bytes(50_000) for i in range(100)}, ttl=600).check()
    with ThreadPoolExecutor(8) as threads:
        list(threads.map(lambda _: kv.counter("hits").increment(), range(200)))
    assert sum(1 for _ in kv.scan(prefix="k")) == 100
    assert pickle.loads(pickle.dumps(kv))["cart"] == ["tea", "jam"]
try:
    dynamo.connect("dynamo://localhost:" + sys.argv[1], key="", timeout=1)["cart"]
except dynamo.ConnectionFailed:
    print("refused")
try:
    dynamo.local(nodes=1)
except dynamo.ConfigurationError:
    print("POSIX only")
"""
ASYNCIO = """
import asyncio, sys
import dynamo

async def main():
    async with dynamo.connect_async(timeout=30) as kv:
        await asyncio.gather(*(kv.put(f"{sys.argv[1]}{i}", i) for i in range(200)))
        await asyncio.sleep(0.5)
        print(await kv.get(f"{sys.argv[1]}199"))

asyncio.run(main(), loop_factory=getattr(asyncio, sys.argv[1]))
"""
FAKES = """
import dynamo.sim
from dynamo.testing import FakeClient

def test_fake():
    kv = FakeClient()
    kv.put("a", 1, ttl=5)
    kv.advance(6)
    assert "a" not in kv

def test_ring():
    with dynamo.sim.Ring(nodes=3, partitions=8, faults="mild") as ring:
        ring.run(*[lambda kv: kv.set("s").add(1)] * 2, timeout=10)
"""


@pytest.fixture(scope="module")
def windows(tmp_path_factory):
    """A function that runs the Windows interpreter in an empty directory, and returns stdout."""
    if not (shutil.which("wine") and shutil.which("micromamba")):
        pytest.skip("needs wine and micromamba")
    root = tmp_path_factory.mktemp("windows")
    create = ["micromamba", "create", "-qy", "-p", root / "python", "--platform", "win-64"]
    conda = os.environ | {"CONDA_OVERRIDE_WIN": "10"}
    subprocess.run([*create, "-c", "conda-forge", f"python={VERSION}"], env=conda, check=True)
    needed = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]["dependencies"]
    install = [sys.executable, "-m", "pip", "install", "-q", "--target", root / "site"]
    wheels = ["--platform", "win_amd64", "--python-version", VERSION, "--only-binary", ":all:"]
    subprocess.run([*install, *wheels, *needed, "pytest", "colorama"], check=True)
    (root / "work").mkdir()
    env = os.environ | {
        "WINEPREFIX": str(root / "wine"),
        "WINEDEBUG": "-all",
        "WINEDLLOVERRIDES": "mscoree,mshtml=",  # otherwise Wine offers to download them
        "PYTHONPATH": f"Z:{ROOT};Z:{root / 'site'}",
        "PYTHONPYCACHEPREFIX": f"Z:{root / 'bytecode'}",
    }

    def run(*arguments, ring=None, code=0, stdin=""):
        settings = {"DYNAMO_URL": ring.url.replace("key=", "key=Z:")} if ring else {}
        done = subprocess.run(
            ["wine", root / "python/python.exe", *arguments],
            input=stdin, env=env | settings, cwd=root / "work", capture_output=True,
            encoding="cp1252",
        )  # fmt: skip
        assert done.returncode == code, done.stdout + done.stderr
        assert "Traceback" not in done.stderr
        return done.stdout.strip()

    run.directory = root / "work"
    yield run
    subprocess.run(["wineserver", "--kill"], env=env)  # only the server of this prefix


@pytest.fixture(scope="module")
def ring():
    with dynamo.local(nodes=3, partitions=8, durability="memory", auth=True) as ring:
        yield ring


def tutorial():
    page = (pages.DOCS / "getting-started/tutorial.md").read_text()
    return "\n".join(block.text for block in pages.programs(page, slow=False))


def test_the_tutorial(windows):
    (windows.directory / "tutorial.py").write_text(tutorial())
    windows("tutorial.py")


def test_the_blocking_client(windows, ring):
    port = str(ring._process("n1").client.port)
    assert windows("-c", BLOCKING, port, ring=ring).splitlines() == ["refused", "POSIX only"]
    with ring.client() as kv:
        assert (kv["cart"], kv.counter("hits").value) == (["tea", "jam"], 200)


@pytest.mark.parametrize("loop", ["ProactorEventLoop", "SelectorEventLoop"])
def test_the_asyncio_client(windows, ring, loop):
    assert windows("-c", ASYNCIO, loop, ring=ring) == "199"


def test_client_commands(windows, ring):
    def command(line, **options):
        return windows("-m", "dynamo", *line.split(), ring=ring, **options)

    command("import - -b people --key id", stdin="id,name\n7,Ada\n")
    command("put greeting hello -b people")
    assert command("get greeting -b people") == "hello"
    command("export people.jsonl -b people")
    assert (windows.directory / "people.jsonl").read_bytes().count(b"}\n") == 2
    command("delete greeting -b people")
    command("get greeting -b people", code=exits.ABSENT)
    assert len(json.loads(command("status --json"))["nodes"]) == 3
    for line in (
        *("--help", "version", "health --wait 60s", "doctor", "status", "ring", "hints"),
        *("scan -b people", "explain 7 -b people", "bucket list", "keys list", "docs tutorial"),
        *("keys new app --allow read", "repair", "transfers", "gossip", "top --help"),
    ):
        command(line)
    command("node start", code=exits.USAGE)


def test_the_simulator_and_the_fakes(windows):
    (windows.directory / "test_fakes.py").write_text(FAKES)
    assert "2 passed" in windows("-m", "pytest", "-p", "dynamo.testing.plugin", "test_fakes.py")
    assert "Clean" in windows("-m", "dynamo", "sim", "run", "--profile", "calm", "--seeds", "0..1")
