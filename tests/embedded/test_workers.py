"""A ring without a path, in a module that the workers of `multiprocessing` import again."""

import json
import os
import socket
import subprocess
import sys
from contextlib import contextmanager, suppress
from pathlib import Path
from urllib.request import urlopen

import pytest

from tests.support import ROOT
from tests.support.waiting import soon

pytestmark = [pytest.mark.thorough, pytest.mark.net]

RINGS = """
import dynamo

def new_ring():
    return dynamo.local(nodes=1, partitions=4, durability="memory")

ring, other = [new_ring() for _ in range(2)]
"""
JOB = """
import multiprocessing, sys
from concurrent.futures import ProcessPoolExecutor
{module}

def connect():
    global kv
    kv = ring.client(timeout=30)

def store(number):
    {store}

def pool(**options):
    with context.Pool(2, **options) as workers:
        workers.map_async(store, range(4)).get(60)

def executor():
    with ProcessPoolExecutor(2, context) as workers:
        list(workers.map(store, range(4)))

def processes():
    for number in range(4):
        (process := context.Process(target=store, args=[number])).start()
        process.join()

if __name__ == "__main__":
    context = multiprocessing.get_context(sys.argv[1])
    {main}
    with ring.client(timeout=30) as kv:
        print(sum(str(number) in kv for number in range(4)))
    path = ring.path
    ring.close()
    assert path.exists() == (path.name == "data")
"""
STORE = "with ring.client(timeout=30) as kv: kv[str(number)] = number"
STORE_GLOBAL = "kv[str(number)] = number"


@pytest.fixture
def options(tmp_path, tmp_path_factory):
    """The options of a subprocess that has its own temporary directory."""
    temporary = tmp_path_factory.mktemp("t")
    environment = os.environ | {"TMPDIR": str(temporary), "PYTHONPATH": str(ROOT)}
    return {"cwd": tmp_path, "env": environment | {"PYTHONDONTWRITEBYTECODE": "1"}}


def keys_found(options, method, main, module=RINGS, store=STORE, start=("./job.py",)):
    (options["cwd"] / "rings.py").write_text(RINGS)
    program = JOB.format(module=module, store=store, main=main)
    (options["cwd"] / "job.py").write_text(program)
    command = [sys.executable, *start, method]
    done = subprocess.run(command, capture_output=True, text=True, timeout=100, **options)
    assert (done.returncode, done.stderr) == (0, "")
    assert not any(Path(options["env"]["TMPDIR"]).glob("dynamo-*"))
    return int(done.stdout)


@pytest.mark.parametrize(
    ("method", "main"),
    [
        ("forkserver", "ring.open(); pool()"),
        ("forkserver", "pool()"),
        ("spawn", "executor()"),
        ("spawn", "ring.open(); processes()"),
        ("fork", "pool()"),
        ("forkserver", "ring.open(); pool(); ring.close(); ring.open(); pool()"),
    ],
)
def test_workers_use_the_parents_ring(options, method, main):
    assert keys_found(options, method, main) == 4


@pytest.mark.parametrize("method", ["forkserver", "spawn"])
def test_workers_connect_during_the_import(options, method):
    module = RINGS + "kv = dynamo.connect(ring.url, timeout=30)"
    assert keys_found(options, method, "pool()", module, STORE_GLOBAL) == 4


def test_workers_connect_in_an_initializer_to_the_ring_of_another_module(options):
    main, module = "pool(initializer=connect)", "from rings import ring"
    assert keys_found(options, "forkserver", main, module, STORE_GLOBAL, ["-m", "job"]) == 4


def test_workers_join_a_ring_that_has_changed(options):
    main = "ring.change([{'verb': 'join', 'node': ring.add_node()}]); pool()"
    assert keys_found(options, "spawn", main) == 4


@pytest.mark.parametrize("ring", ["other", "new_ring()"])
def test_other_rings_stay_separate(options, ring):
    store = f"with {ring} as own, own.client(timeout=30) as kv: kv[str(number)] = number"
    main = "ring.open(); store(0); executor()"
    assert keys_found(options, "forkserver", main, store=store) == 0


def test_a_ring_with_a_path_is_shared_as_before(options):
    module = "import dynamo\nring = dynamo.local(nodes=1, partitions=4, path='data')"
    assert keys_found(options, "forkserver", "pool()", module) == 4


# --- uvicorn --------------------------------------------------------------------------------------

APP = """
import os, sys
import fastapi, uvicorn
from rings import ring

app = fastapi.FastAPI()

@app.get("/")
def index():
    with ring.client(timeout=30) as kv:
        kv["nodes"] = len(ring.nodes)
        return [os.getpid(), ring.url, kv["nodes"]]

if __name__ == "__main__":
    uvicorn.main()
"""


@contextmanager
def uvicorn(options, start, *flags):
    """Yield a function that returns a worker's pid, its ring's URL, and the number of nodes."""
    (options["cwd"] / "rings.py").write_text(RINGS)
    (options["cwd"] / "site_app.py").write_text(APP)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        fd, port = listener.fileno(), listener.getsockname()[1]
        command = [sys.executable, *start, "site_app:app", "--fd", str(fd), *flags]

        def get():
            with urlopen(f"http://127.0.0.1:{port}/", timeout=60) as response:
                return json.load(response)

        with subprocess.Popen(command, pass_fds=[fd], **options) as server:
            try:
                yield get
            finally:
                server.terminate()


STARTS = pytest.mark.parametrize("start", [["-m", "uvicorn"], ["site_app.py"]], ids=" ".join)


@STARTS
def test_uvicorns_workers_serve_requests(options, start):
    urls = {}
    with uvicorn(options, start, "--workers", "2", "--timeout-worker-healthcheck", "60") as get:
        assert soon(lambda: urls.update([get()[:2]]) or len(urls) == 2, 60)
    assert len({*urls.values()}) == (1 if start == ["site_app.py"] else 2)


@STARTS
def test_uvicorns_reloader_applies_new_settings(options, start):
    def has_reloaded():
        (options["cwd"] / "rings.py").write_text(RINGS.replace("nodes=1", "nodes=2"))
        with suppress(ConnectionError):
            return get()[2] == 2

    with uvicorn(options, start, "--reload") as get:
        assert get()[2] == 1
        assert soon(has_reloaded, 60)
