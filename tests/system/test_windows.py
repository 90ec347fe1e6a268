"""The client's tests, the fakes and every command on a Windows build of Python, under Wine.

Run them with `.ci/wine`, which installs that Python. The nodes run on Linux.
"""

import json
import os
import re
import subprocess
from contextlib import closing
from http.client import HTTPConnection
from urllib.parse import urlsplit

import pytest

import dynamo
from dynamo.cli.common import exits
from tests.support import ROOT
from tests.support.docs import pages
from tests.support.rings.processes import remote_rings
from tests.support.windows_commands import WindowsCommandTests

PYTHON = os.environ.get("WINDOWS_PYTHON", "")
pytestmark = [
    pytest.mark.slow,
    pytest.mark.net,
    pytest.mark.timeout(900),
    pytest.mark.skipif(not PYTHON, reason="needs the Windows Python that .ci/wine installs"),
]

SUITES = {
    # The ignored file imports the storage engines.
    "client": ["--quick", "tests/client", "--ignore=tests/client/test_hidden_siblings.py"],
    "fakes": [
        *("-m", "not heavy and not slow"),
        *("tests/testing/test_contract.py", "tests/testing/test_testing_kit.py"),
    ],
    "real nodes": [
        *("-m", "net and not heavy and not slow"),
        *("tests/client/test_watch_processes.py", "tests/client/test_writes.py"),
    ],
}
# The beginnings of the ids of tests in tests/client that cannot pass on Windows.
DESELECTED = (
    # They fork, or send POSIX signals.
    "test_snapshots.py::test_copies_of_a_snapshot",
    "test_client_drivers.py::test_ctrl_c_in_the_leading_thread",
    "test_watch_processes.py::test_a_signal_handler_closes_a_waiting_watch",
    # The helper thread of the default event loop keeps the client until shortly after the test.
    "test_client_drivers.py::test_unclosed_client_warns",
    # Without `poll`, a single call waits on the general path.
    "test_single_call.py::test_a_single_call_",
    "test_single_call.py::test_closing_the_client_ends_a_single_call",
    "test_single_call.py::test_other_threads_do_not_wait_for_a_single_call",
)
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

def test_fake(dynamo_fake):
    kv = dynamo_fake
    kv.put("a", 1, ttl=5)
    kv.advance(6)
    assert "a" not in kv

def test_ring():
    with dynamo.sim.Ring(nodes=3, partitions=8, faults="mild") as ring:
        ring.run(*[lambda kv: kv.set("s").add(1)] * 2, timeout=10)
"""


def start(arguments, directory, url="", **variables):
    """Start the Windows interpreter. Wine cannot give it files as its streams, but only pipes."""
    env = os.environ | {"PYTHONPATH": f"Z:{ROOT}", "DYNAMO_URL": url.replace("key=", "key=Z:")}
    env = {name: x for name, x in env.items() if not name.startswith("PYTEST_")} | variables
    pipes = dict.fromkeys(["stdin", "stdout", "stderr"], subprocess.PIPE)
    command = ["wine", PYTHON, *arguments]
    return subprocess.Popen(command, env=env, cwd=directory, encoding="cp1252", **pipes)


@pytest.fixture
def windows(tmp_path):
    """A function that runs the Windows interpreter in `tmp_path`, and returns stdout."""

    def run(*arguments, url="", stdin="", code=0, directory=tmp_path, **variables):
        with start(arguments, directory, url, **variables) as process:
            try:
                output, errors = process.communicate(stdin)
            finally:
                process.kill()
        assert process.returncode == code, output + errors
        assert "Traceback" not in errors
        return output.strip()

    return run


@pytest.fixture(scope="module")
def ring():
    with dynamo.local(nodes=3, partitions=8, durability="memory", auth=True) as ring:
        yield ring


def tutorial():
    """Return the examples from the step at which the page tells users of Windows to begin."""
    page = (pages.DOCS / "getting-started/tutorial.md").read_text()
    (step,) = re.findall(r"Windows .* begin at step (\d)", page)
    steps = page[page.index(f"## {step}. ") :]
    return "\n".join(block.text for block in pages.programs(steps, slow=False))


@pytest.mark.parametrize("suite", SUITES)
def test_a_part_of_the_test_suite(windows, suite):
    options = ["-n", "0", "-q", "--tb=short", "-p", "no:cacheprovider"]
    options += [f"--deselect=tests/client/{test}" for test in DESELECTED]
    with remote_rings.serving() as variables:
        output = windows("-m", "pytest", *options, *SUITES[suite], directory=ROOT, **variables)
    print(output.splitlines()[-1])


class TestCommandsAndNames(WindowsCommandTests):
    """The same tests as in the imitation of Windows."""


def test_the_tutorial(windows, tmp_path):
    (tmp_path / "tutorial.py").write_text(tutorial())
    windows("tutorial.py")


def test_the_blocking_client(windows, ring):
    port = str(ring._process("n1").client.port)
    assert windows("-c", BLOCKING, port, url=ring.url).splitlines() == ["refused", "POSIX only"]
    with ring.client() as kv:
        assert (kv["cart"], kv.counter("hits").value) == (["tea", "jam"], 200)


@pytest.mark.parametrize("loop", ["ProactorEventLoop", "SelectorEventLoop"])
def test_the_asyncio_client(windows, ring, loop):
    assert windows("-c", ASYNCIO, loop, url=ring.url) == "199"


def test_commands_with_pipes_and_files(windows, ring, tmp_path):
    def command(line, **options):
        return windows("-m", "dynamo", *line.split(), url=ring.url, **options)

    command("import - -b people --key id", stdin="id,name\n7,Ada\n")
    command("put greeting hello -b people")
    assert command("get greeting -b people") == "hello"
    command("export people.jsonl -b people")
    assert (tmp_path / "people.jsonl").read_bytes().count(b"}\n") == 2
    command("delete greeting -b people")
    command("get greeting -b people", code=exits.ABSENT)
    assert len(json.loads(command("status --json"))["nodes"]) == 3
    command("node start", code=exits.USAGE)


def test_the_console(ring, tmp_path):
    with start(["-m", "dynamo", "console"], tmp_path, ring.url) as process:
        try:
            link = urlsplit(process.stdout.readline().strip())
            assert link.netloc, process.stderr.read()
            with closing(HTTPConnection(link.netloc, timeout=60)) as http:
                http.request("GET", "/")
                assert b"<title>" in http.getresponse().read()
        finally:
            process.kill()


def test_the_installed_pytest_plugin(windows, tmp_path):
    (tmp_path / "test_fakes.py").write_text(FAKES)
    assert "2 passed" in windows("-m", "pytest", "test_fakes.py")
