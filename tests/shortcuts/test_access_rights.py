"""An access key's rights apply to each request. The nodes run in threads, on real sockets."""

import threading
import time
from contextlib import ExitStack

import pytest

import dynamo
from dynamo.cli.main import main
from dynamo.server.config import load
from dynamo.server.loop import Server
from dynamo.server.parts import make_node
from dynamo.storage.memory import MemoryStore
from tests.shortcuts.paths import KEYS, on_each_read_path, on_each_write_path
from tests.support.plugins.ports import port_ranges

pytestmark = pytest.mark.net

NODES = ("n1", "n2")
PATIENCE_S = 60


class SecureThreads:
    """Two authenticated nodes in this process, where the test can observe their shortcuts."""

    def __init__(self, directory, resources):
        self.directory = directory
        client_port, peer_port = map(str, port_ranges(len(NODES)))
        options = "--nodes", "2", "--secure", "--client-port", client_port, "--peer-port", peer_port
        assert main(["config", "init", str(directory), *options]) == 0
        self.url = f"dynamo://127.0.0.1:{client_port}"
        self.nodes = [self._start(name, resources) for name in NODES]
        wait_until(lambda: all(node.ready for node in self.nodes))
        self.primary = self.nodes[0].table.owners(0)[0]

    def _start(self, name, resources):
        file = self.directory / f"{name}.toml"
        settings = load(file, {"DYNAMO_CLUSTER_PARTITIONS": "1"})
        node = make_node(settings, file, MemoryStore())
        server = Server(settings, node)
        resources.callback(server.close)
        server.open()
        thread = threading.Thread(target=server.run)
        thread.start()
        resources.callback(thread.join)
        resources.callback(server.stop)
        return node

    def change_keys(self, *arguments):
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("DYNAMO_KEY", str(self.directory / "admin.key"))
            assert main(["keys", *arguments, "--url", self.url]) == 0
        wait_until(lambda: len({node.cluster.hash for node in self.nodes}) == 1)

    def connect(self, name):
        key_file = str(self.directory / f"{name}.key")
        return dynamo.connect(self.url, key=key_file, timeout=10, wait=10)


def wait_until(condition):
    deadline = time.monotonic() + PATIENCE_S
    while not condition():
        assert time.monotonic() < deadline, "the condition never held"
        time.sleep(0.01)


@pytest.fixture(scope="module")
def ring(tmp_path_factory):
    with ExitStack() as resources:
        ring = SecureThreads(tmp_path_factory.mktemp("shortcuts") / "ring", resources)
        rights = "write:carts", "read:catalog", f"write:users:{KEYS[0]}", f"write:users:{KEYS[1]}"
        for name, allowed in {"shop": rights, "loader": ["write"]}.items():
            options = [f"--allow={right}" for right in allowed]
            ring.change_keys("new", name, *options, "--out", str(ring.directory / f"{name}.key"))
        yield ring


@pytest.fixture(autouse=True)
def rebind_shortcut(ring, path, monkeypatch):
    """The nodes were built before `path` replaced the method."""
    for node in ring.nodes:
        shortcuts = node.components.read_shortcuts
        monkeypatch.setattr(node, "read_between_steps", shortcuts.between_steps)


@pytest.fixture
def loader(ring):
    with ring.connect("loader") as kv:
        for bucket in ("carts", "catalog", "users", "salaries"):
            kv.bucket(bucket).put_many(dict.fromkeys(KEYS, "loaded")).check()
        yield kv


@pytest.fixture
def shop(ring, loader):
    with ring.connect("shop") as kv:
        yield kv


def repeat_until_taken(path, ring, call, expected):
    """On a busy machine, a call may be too slow for its shortcut. Every result must be right."""

    def is_taken():
        path.reset()
        assert call() == expected
        return path.was_taken(ring.primary)

    wait_until(is_taken)


@on_each_write_path
def test_put_needs_the_write_role_for_its_bucket(path, ring, loader, shop):
    repeat_until_taken(path, ring, lambda: path.put(shop.bucket("carts"), "new"), set())
    path.reset()
    assert path.put(shop.bucket("catalog"), "new") == {dynamo.AccessDenied}
    assert not path.handled.total()
    assert path.get(loader.bucket("catalog")) == {"loaded"}


@on_each_read_path
def test_get_needs_the_read_role_for_its_bucket(path, ring, shop):
    repeat_until_taken(path, ring, lambda: path.get(shop.bucket("catalog")), {"loaded"})
    assert path.get(shop.bucket("salaries")) == {dynamo.AccessDenied}  # late responses arrive
    path.reset()
    assert path.get(shop.bucket("salaries")) == {dynamo.AccessDenied}
    assert not path.handled.total()


@on_each_write_path
def test_permitted_puts_do_not_authorize_those_that_follow(path, ring, loader, shop):
    users = shop.bucket("users")
    repeat_until_taken(path, ring, lambda: path.put(users, "new"), {dynamo.AccessDenied})
    assert [loader.bucket("users")[key] for key in KEYS] == ["new", "new", "loaded", "loaded"]


@on_each_read_path
def test_permitted_gets_do_not_authorize_those_that_follow(path, ring, shop):
    expected = {"loaded", dynamo.AccessDenied}
    repeat_until_taken(path, ring, lambda: path.get(shop.bucket("users")), expected)
