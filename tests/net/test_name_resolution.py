"""Host name resolution: slow, failing, unknown and changing names, and the resulting errors.

The tests use a fake resolver, so no DNS query leaves this process.
"""

from __future__ import annotations

import asyncio
import os
import random
import socket
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, suppress
from functools import partial
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest
import zmq

import dynamo
from dynamo.admin import transport
from dynamo.admin.transport import AdminTransport
from dynamo.cli.main import main
from dynamo.client.drivers import sockets
from dynamo.client.protocol.engine import Engine
from dynamo.core.base import messages as m
from dynamo.core.base.messages import Message
from dynamo.core.cluster.ring import Member
from dynamo.net import resolver as names
from dynamo.net.addresses import Address
from dynamo.server.network import discovery
from dynamo.server.network.peers import Peers
from dynamo.server.network.sockets import NodeSockets
from tests.support.fakes.socket_ring import SocketFakeRing, ring_is
from tests.support.fakes.stalls import ignore_stalls

pytestmark = pytest.mark.net

# With "hosts: files dns myhostname" in nsswitch.conf, glibc reports an outage as an unknown name.
OUTAGES = ["slow", "failing", "unknown"]


class Resolver:
    """A fake resolver. Lookups of names that start with "slow" block until `released` is set."""

    def __init__(self) -> None:
        self.known: dict[str, list[str]] = {}
        self.asked: Counter[str] = Counter()
        self.released = threading.Event()
        self.slow_s = 30.0
        self.fault = ""  # one of OUTAGES, for all names

    def getaddrinfo(self, host: str, port: int, *_: Any, **__: Any) -> list[Any]:
        if host[0].isdecimal() or ":" in host:
            addresses = [host]
        else:
            self.asked[host] += 1
            addresses = self.known.get(host, [])
            if host.startswith("slow") or self.fault == "slow":
                self.released.wait(self.slow_s)
            if self.fault == "failing":
                raise socket.gaierror(socket.EAI_AGAIN, "Temporary failure in name resolution")
            if self.fault == "unknown":
                addresses = []
        if not addresses:
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        return [self._entry(address, port) for address in addresses]

    @staticmethod
    def _entry(address: str, port: int) -> Any:
        if ":" in address:
            return socket.AF_INET6, socket.SOCK_STREAM, 6, "", (address, port, 0, 0)
        return socket.AF_INET, socket.SOCK_STREAM, 6, "", (address, port)


@pytest.fixture
def resolver(monkeypatch: pytest.MonkeyPatch) -> Iterator[Resolver]:
    made = Resolver()
    monkeypatch.setattr(socket, "getaddrinfo", made.getaddrinfo)
    monkeypatch.setattr(names, "_instance", [])
    ignore_stalls(monkeypatch)
    yield made
    made.released.set()
    # A later test may fork, and must not copy the locks of these threads.
    for lookups in names._instance:
        await_(lambda running=lookups._running: not running)


def port_of(ring: SocketFakeRing) -> int:
    return ring.members[0][2]


def closed_port(host: str, port: int = 0) -> socket.socket:
    """Return a socket that is bound but not listening, which reserves a port and refuses
    connections.
    """
    made = socket.socket(socket.AF_INET6 if ":" in host else socket.AF_INET)
    made.bind((host, port))
    return made


# --- slow lookups ---------------------------------------------------------------------------------


@pytest.mark.invariant("DNS1")
def test_slow_lookup_blocks_neither_other_clients_nor_other_seeds(resolver: Resolver) -> None:
    with SocketFakeRing() as ring, dynamo.connect(ring.url, timeout=10) as beside:
        beside["a"] = 1
        good = ring.url.removeprefix("dynamo://")
        with dynamo.connect(f"dynamo://slow.test:7001,{good}", timeout=5) as kv:
            assert kv["a"] == 1
            await_(lambda: resolver.asked["slow.test"] == 1)
            assert [beside.get("a", timeout=5) for _ in range(20)] == [1] * 20


def test_the_error_says_that_a_name_is_still_being_resolved(resolver: Resolver) -> None:
    with dynamo.connect("dynamo://slow.test:7001", timeout=0.3) as kv:
        with pytest.raises(
            dynamo.ConnectionFailed, match="host name is still being resolved"
        ) as caught:
            kv.get("a")
        assert list(caught.value.seeds) == ["slow.test:7001"]
        with pytest.raises(dynamo.ConnectionFailed):
            kv.get("a")
    assert resolver.asked["slow.test"] == 1, "a second thread would hang like the first"


def test_consistently_slow_name_is_reached(
    resolver: Resolver, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The age of a result counts from the end of its lookup."""
    monkeypatch.setattr(sockets, "SEARCH_MS", 100)
    resolver.known["slow.test"], resolver.slow_s = ["127.0.0.1"], 0.2
    with SocketFakeRing() as ring, dynamo.connect(f"dynamo://slow.test:{port_of(ring)}") as kv:
        assert kv.get("a", timeout=5) is None


@pytest.mark.invariant("DNS3")
def test_hung_lookups_do_not_starve_other_names(
    resolver: Resolver, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(names, "LOOKUPS_MAX", 3)
    monkeypatch.setattr(names, "LOOKUP_TIMEOUT_MS", 60_000)
    resolver.known["good.test"] = ["127.0.0.1"]
    lookups = names.shared_resolver()
    for number in range(5):
        lookups.lookup(f"slow{number}.test:1", 1_000)
    await_(lambda: resolver.asked.total() >= 3)
    assert not lookups.lookup("good.test:1", 1_000).done
    assert resolver.asked.total() == 3
    monkeypatch.setattr(names, "LOOKUP_TIMEOUT_MS", 100)
    await_(lambda: lookups.lookup("good.test:1", 1_000).address == "127.0.0.1:1")


def test_ctrl_c_while_starting_a_lookup_does_not_block_later_ones(
    resolver: Resolver, monkeypatch: pytest.MonkeyPatch
) -> None:
    resolver.known["good.test"] = ["127.0.0.1"]
    lookups = names.shared_resolver()
    with monkeypatch.context() as patched:
        patched.setattr(threading.Thread, "start", interrupted)
        with pytest.raises(KeyboardInterrupt):
            lookups.lookup("good.test:1", 1_000)
    await_(lambda: lookups.lookup("good.test:1", 1_000).address == "127.0.0.1:1")


def interrupted(thread: threading.Thread) -> None:
    raise KeyboardInterrupt


@pytest.mark.invariant("DNS4")
def test_forked_client_runs_its_own_lookups(resolver: Resolver) -> None:
    """The parent's lookup in progress has no thread in the child."""
    with SocketFakeRing() as ring:
        address = f"slow.test:{port_of(ring)}"
        resolver.known["slow.test"] = ["127.0.0.1"]
        kv = dynamo.connect(f"dynamo://{address}", timeout=0.1)
        with pytest.raises(dynamo.ConnectionFailed):
            kv.get("a")
        child = os.fork()
        if child == 0:
            code = 1
            try:
                resolver.released = threading.Event()
                resolver.released.set()
                code = int(kv.get("a", timeout=5) is not None)
            finally:
                os._exit(code)
        assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0
        kv.close()


# --- the last good address ------------------------------------------------------------------------


def finished(address):
    """Look the address up again, and return the result."""
    lookups = names.shared_resolver()
    before = lookups._cache.get(address)
    lookups.lookup(address, -1)
    await_(lambda: lookups._cache.get(address) is not before)
    return lookups._cache[address]


@pytest.fixture
def expiring(monkeypatch):
    """Makes every cached result too old after a few milliseconds."""
    for module, name in (sockets, "SEARCH_MS"), (transport, "LOOKUP_MAX_AGE_MS"):
        monkeypatch.setattr(module, name, 30)
    monkeypatch.setattr(names, "SLOW_MS", 10)


@pytest.mark.parametrize("fault", OUTAGES)
def test_clients_and_commands_use_the_last_address_while_dns_is_down(resolver, expiring, fault):
    resolver.known["ring.test"] = ["127.0.0.1"]
    with SocketFakeRing() as ring:
        address = Address("ring.test", port_of(ring))
        finished(str(address))
        resolver.fault = fault
        time.sleep(0.05)
        with dynamo.connect(f"dynamo://{address}", timeout=5) as kv:
            assert kv.get("a") is None
        assert list(AdminTransport().ring({"n1": address}, 5.0)) == ["n1"]
    assert resolver.asked["ring.test"] > 1


@pytest.mark.invariant("DNS5")
def test_a_name_keeps_its_address_until_a_lookup_returns_another(resolver):
    resolver.known["ring.test"] = ["127.0.0.1"]
    for resolver.fault in ["", "unknown", "failing", "unknown"]:
        assert finished("ring.test:1").address == "127.0.0.1:1"
    resolver.known["ring.test"], resolver.fault = ["127.0.0.2"], ""
    assert [*finished("ring.test:1").addresses] == ["127.0.0.2:1"]


def kept_address(resolver, port):
    """Return an address whose name was resolved once, and is now reported as unknown."""
    address = Address("ring.test", port)
    resolver.known["ring.test"] = ["127.0.0.1"]
    finished(str(address))
    resolver.fault = "unknown"
    assert not finished(str(address)).unknown_host, "a call would fail before it has connected"
    return address


def test_the_error_of_a_client_names_dns_if_a_kept_address_is_closed(resolver):
    with closed_port("127.0.0.1") as closed:
        address = kept_address(resolver, closed.getsockname()[1])
        with (
            dynamo.connect(f"dynamo://{address}", timeout=0.5) as kv,
            pytest.raises(dynamo.ConnectionFailed) as caught,
        ):
            kv.get("a")
    assert "name servers" in caught.value.hint


def test_a_command_rejects_another_ring_at_a_kept_address(resolver):
    with SocketFakeRing() as other:
        nodes = {"n1": kept_address(resolver, port_of(other))}
        admin = AdminTransport()
        admin.pin = transport.Pin(LookupError, b"own ring")
        with pytest.raises(LookupError, match=str(nodes["n1"])):
            admin.ring(nodes, 5.0)


def test_a_command_ignores_another_node_at_a_kept_address(resolver):
    with SocketFakeRing() as ring:
        address = kept_address(resolver, port_of(ring))
        nodes = dict.fromkeys(["n1", "n2", str(address)], address)
        request = m.Ring(req=transport.REQ, timeout_ms=5_000, known_version=0)
        assert {*AdminTransport().request(nodes, request, 5.0)} == {"n1", str(address)}


def test_the_last_address_is_not_used_before_a_lookup_is_slow(resolver, monkeypatch):
    """Otherwise each connection to a node that has moved would first go to its old address."""
    resolver.known["ring.test"] = ["127.0.0.1"]
    finished("ring.test:1")
    resolver.known["ring.test"], resolver.fault = ["127.0.0.2"], "slow"
    lookups = names.shared_resolver()
    monkeypatch.setattr(names, "SLOW_MS", 60_000)
    assert lookups.lookup("ring.test:1", -1).address == ""
    monkeypatch.setattr(names, "SLOW_MS", 0)
    assert lookups.lookup("ring.test:1", -1).address == "127.0.0.1:1"
    resolver.released.set()
    await_(lambda: lookups.lookup("ring.test:1", 60_000).address == "127.0.0.2:1")


def test_a_name_that_waits_for_other_lookups_keeps_its_last_address(resolver, monkeypatch):
    monkeypatch.setattr(names, "LOOKUPS_MAX", 1)
    monkeypatch.setattr(names, "LOOKUP_TIMEOUT_MS", 60_000)
    resolver.known["ring.test"] = ["127.0.0.1"]
    finished("ring.test:1")
    lookups = names.shared_resolver()
    lookups.lookup("slow.test:1", -1)
    await_(lambda: lookups.lookup("ring.test:1", -1).address == "127.0.0.1:1")
    assert resolver.asked["ring.test"] == 1


@pytest.mark.invariant("DNS4")
def test_a_forked_worker_keeps_the_last_address(resolver):
    resolver.known["ring.test"] = ["127.0.0.1"]
    finished("ring.test:1")
    resolver.fault = "failing"
    if (child := os.fork()) == 0:
        try:
            os._exit(finished("ring.test:1").address != "127.0.0.1:1")
        finally:
            os._exit(2)
    assert os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]) == 0


def test_a_command_waits_for_a_slow_first_lookup(resolver):
    resolver.known["slow.test"], resolver.slow_s = ["127.0.0.1"], 1.3
    with SocketFakeRing() as ring:
        assert list(AdminTransport().ring({"n1": Address("slow.test", port_of(ring))}, 1)) == ["n1"]


def test_a_command_on_a_key_waits_for_a_slow_first_lookup(resolver):
    resolver.known["slow.test"], resolver.slow_s = ["127.0.0.1"], 2.3
    with SocketFakeRing() as ring:
        url = f"dynamo://slow.test:{port_of(ring)}"
        assert main(["put", "a", "1", "--url", url, "--timeout", "2s"]) == 0


@pytest.mark.invariant("DNS3")
def test_a_command_stops_waiting_for_an_overdue_lookup(resolver, monkeypatch, capsys):
    monkeypatch.setattr(names, "LOOKUP_TIMEOUT_MS", 400)
    assert main(["status", "--url", "dynamo://slow.test:7001", "--timeout", "300ms"]) != 0
    assert "DNS has no address for slow.test:7001" in " ".join(capsys.readouterr().err.split())


@pytest.mark.parametrize("fault", ["slow", "failing"])
def test_the_error_of_a_client_names_dns(resolver, fault):
    resolver.fault = fault
    with (
        dynamo.connect("dynamo://ring.test:7001") as kv,
        pytest.raises(dynamo.ConnectionFailed) as caught,
    ):
        kv.get("a")
    assert "DNS" in caught.value.seeds["ring.test:7001"]
    assert "name servers" in caught.value.hint


def test_a_failure_and_the_recovery_of_dns_are_logged_once(resolver, caplog):
    resolver.known["ring.test"] = ["127.0.0.1"]
    with caplog.at_level("INFO", "dynamo.dns"):
        for resolver.fault in ["", "failing", "failing", "", ""]:
            finished("ring.test:1")
    assert [(x.levelname, x.args[0]) for x in caplog.records if x.name == "dynamo.dns"] == [
        ("WARNING", "ring.test"),
        ("INFO", "ring.test"),
    ]


@pytest.mark.parametrize("fault", ["failing", "unknown"])
def test_a_seed_keeps_its_address_until_a_lookup_returns_another(
    resolver, monkeypatch, caplog, fault
):
    monkeypatch.setattr(discovery, "REFRESH_S", 0.005)
    monkeypatch.setattr(discovery, "RETRY_S", 0.005)
    resolver.known["seed.test"] = ["127.0.0.2"]
    settings = SimpleNamespace(members=[], seeds=["seed.test:7101"], peer=Address("127.0.0.1", 1))
    with closing(discovery.Discovery(settings)) as seeds:
        await_(seeds.seeds)
        resolver.fault, asked = fault, resolver.asked["seed.test"]
        await_(lambda: resolver.asked["seed.test"] > asked + 1)
        assert seeds.seeds() == [Address("127.0.0.2", 7101)]
        resolver.known["seed.test"], resolver.fault = ["127.0.0.3"], ""
        await_(lambda: seeds.seeds() == [Address("127.0.0.3", 7101)])
    assert [x.args[0] for x in caplog.records if x.name == "dynamo.dns"] == ["seed.test"]


# --- resolution -----------------------------------------------------------------------------------


@pytest.mark.parametrize(
    "addresses", [["127.0.0.1"], ["127.0.0.9", "127.0.0.1"], ["::1", "127.0.0.1"]]
)
def test_a_ring_is_reached_by_name(resolver: Resolver, addresses: list[str]) -> None:
    """Even if only one of several addresses accepts connections."""
    resolver.known["ring.test"] = addresses

    async def story(url: str) -> Any:
        async with dynamo.connect_async(url, wait=5) as kv:
            return await kv.get("a")

    with SocketFakeRing() as ring, ExitStack() as stack:
        for host in addresses[:-1]:
            with suppress(OSError):  # a machine without IPv6
                stack.enter_context(closed_port(host, port_of(ring)))
        url = f"dynamo://ring.test:{port_of(ring)}?via=ring.test:{port_of(ring)}"
        with dynamo.connect(url, timeout=5) as kv:
            kv["a"] = 1
            assert kv["a"] == 1
        assert asyncio.run(story(url)) == 1


def test_name_may_resolve_to_ipv6(resolver: Resolver) -> None:
    resolver.known["six.test"] = ["::1"]
    with ExitStack() as stack:
        context = stack.enter_context(zmq.Context())
        node = stack.enter_context(context.socket(zmq.ROUTER))
        node.setsockopt(zmq.IPV6, 1)
        try:
            port = node.bind_to_random_port("tcp://[::1]")
        except zmq.ZMQError:
            pytest.skip("this machine has no IPv6")
        client = open_sockets(f"six.test:{port}")
        stack.callback(client.close)
        turn_until(client, lambda: bool(client._up))


def open_sockets(address: str) -> sockets.Sockets:
    session = Engine([address], random.Random(1))
    client = sockets.Sockets(session, lambda address, descriptor: None, lambda descriptor: None)
    client._open(address)
    return client


def turn_until(client: sockets.Sockets, done: Callable[[], bool]) -> None:
    (address,) = client._sockets

    def turned() -> bool:
        client._look_ms = 0
        client.tick()
        client.arrived(address)
        return done()

    await_(turned)


def await_(done: Callable[[], bool]) -> None:
    until = time.monotonic() + 10
    while not done():
        assert time.monotonic() < until
        time.sleep(0.005)


def test_address_change_is_followed_and_stable_lookups_back_off(
    resolver: Resolver, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Even if another process has taken over the old address and accepts connections."""
    monkeypatch.setattr(sockets, "SEARCH_MS", 10)
    resolver.known["moves.test"] = ["127.0.0.1"]
    with ExitStack() as stack:
        context = stack.enter_context(zmq.Context())
        first = stack.enter_context(context.socket(zmq.ROUTER))
        port = first.bind_to_random_port("tcp://127.0.0.1")
        second = stack.enter_context(context.socket(zmq.ROUTER))
        second.bind(f"tcp://127.0.0.2:{port}")
        client = open_sockets(f"moves.test:{port}")
        stack.callback(client.close)
        turn_until(client, lambda: bool(client._up))
        end = time.monotonic() + 0.7
        turn_until(client, lambda: time.monotonic() > end and resolver.asked["moves.test"] >= 3)
        assert 3 <= resolver.asked["moves.test"] <= 9, "after 10, 20, 40 ... ms"
        resolver.known["moves.test"] = ["127.0.0.2"]
        place = f"127.0.0.2:{port}"
        turn_until(client, lambda: bool(client._up) and [*client._places.values()] == [place])


# --- error messages -------------------------------------------------------------------------------


def test_unknown_host_fails_without_waiting_for_the_timeout(resolver: Resolver) -> None:
    async def ask() -> None:
        async with dynamo.connect_async("dynamo://dbb.test:7001", timeout=30) as kv:
            await kv.get("a")

    began = time.monotonic()
    with dynamo.connect("dynamo://dbb.test:7001,dbc.test:7001", timeout=30) as kv:
        for _ in range(2):
            with pytest.raises(dynamo.ConnectionFailed, match=r"unknown host name 'dbb\.test'"):
                kv["a"]
    with pytest.raises(dynamo.ConnectionFailed, match=r"unknown host name 'dbb\.test'"):
        asyncio.run(ask())
    assert time.monotonic() - began < 10


def test_wait_retries_a_name_that_does_not_resolve_yet(
    resolver: Resolver, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(sockets, "SEARCH_MS", 50)
    with SocketFakeRing() as ring:
        timer = threading.Timer(0.3, lambda: resolver.known.update({"later.test": ["127.0.0.1"]}))
        timer.start()
        dynamo.connect(f"dynamo://later.test:{port_of(ring)}", wait=10).close()
        timer.join()


@pytest.mark.thorough
def test_connection_error_gives_the_cause_for_each_host(resolver: Resolver) -> None:
    with ExitStack() as stack:
        closed = stack.enter_context(closed_port("127.0.0.1"))
        full = stack.enter_context(socket.create_server(("127.0.0.1", 0), backlog=0))
        for _ in range(3):  # the kernel drops further connections, as a firewall would
            waiting = stack.enter_context(socket.socket())
            waiting.setblocking(False)
            waiting.connect_ex(full.getsockname())
        stranger = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        causes = {
            "dbb.test:7001": "unknown host name",
            f"127.0.0.1:{closed.getsockname()[1]}": "connection refused",
            f"127.0.0.1:{full.getsockname()[1]}": "the machine may be down",
            f"127.0.0.1:{stranger.getsockname()[1]}": "the handshake failed",
        }
        kv = stack.enter_context(dynamo.connect(f"dynamo://{', '.join(causes)}", timeout=2))
        with pytest.raises(dynamo.ConnectionFailed) as caught:
            kv.get("a")
    assert list(caught.value.seeds) == list(causes)
    for address, cause in causes.items():
        assert cause in caught.value.seeds[address]


def test_reachable_seed_with_unreachable_members_suggests_via(resolver: Resolver) -> None:
    with closed_port("127.0.0.1") as closed:
        elsewhere = [("n1", "127.0.0.1", closed.getsockname()[1])]

        def answer(name: str, message: Message) -> Any:
            asks = isinstance(message, m.Ring)
            return ring_is(message.req, elsewhere) if asks else NotImplemented

        with SocketFakeRing(1, answer) as ring, dynamo.connect(ring.url, timeout=0.5) as kv:
            address = ring.url.removeprefix("dynamo://")

            def knows_the_ring() -> bool:
                with suppress(dynamo.DynamoError):
                    kv.get("a", timeout=0.05)
                return kv._driver.engine.ring is not None

            await_(knows_the_ring)
            for _ in range(2):
                with pytest.raises(dynamo.ConnectionFailed, match=f"add via={address}"):
                    kv.get("a")
            with dynamo.connect(ring.url, via=address, timeout=5) as through:
                assert through.get("a") is None


# --- between nodes --------------------------------------------------------------------------------


@pytest.mark.invariant("DNS2", "PC5")
@pytest.mark.parametrize("fault", OUTAGES)
def test_a_peer_is_reached_beside_a_slow_name_and_again_while_dns_is_down(
    resolver, monkeypatch, fault
):
    resolver.known["n3.test"] = ["127.0.0.1"]
    context: zmq.Context[zmq.Socket[bytes]] = zmq.Context()
    peer = context.socket(zmq.PULL)
    port = peer.bind_to_random_port("tcp://127.0.0.1")
    members = {
        "n2": Member("n2", "slow.test", port - 1, port),
        "n3": Member("n3", "n3.test", port - 1, port),
    }
    config = SimpleNamespace(probe_ms=100)
    node = SimpleNamespace(_context=context, _settings=SimpleNamespace(config=config), guard=None)
    node._socket = partial(NodeSockets._socket, cast(Any, node))
    cluster = SimpleNamespace(
        name="n1",
        membership_version=1,
        peers=lambda: list(members),
        member=members.get,
        has_later_boot=None,
    )
    connect = partial(NodeSockets.connect, cast(Any, node))
    peers = Peers(cast(Any, cluster), connect, Counter(), 1_000, lambda name: -1)
    try:
        queue = peers.queue("n3", 0)
        assert queue is not None

        def sent() -> bool:
            peers.maintain(0)
            queue.backlog.clear()
            return queue.send(b"frame", 0)

        await_(sent)
        assert peer.recv() == b"frame"
        await_(lambda: resolver.asked["slow.test"] > 0)
        assert resolver.asked == {"slow.test": 1, "n3.test": 1}
        monkeypatch.setattr("dynamo.server.network.peers.LOOKUP_AGE_MS", 30)
        resolver.fault = fault
        time.sleep(0.05)
        peers.reconnect()
        queue = peers.queue("n3", 0)
        await_(sent)
        assert peer.recv() == b"frame"
    finally:
        context.destroy(linger=0)


def test_admin_requests_skip_slow_and_unknown_names(resolver: Resolver) -> None:
    resolver.known["n2.test"] = ["127.0.0.1"]
    with SocketFakeRing() as ring:
        nodes = {"slow": Address("slow.test", 7001), "n2": Address("n2.test", port_of(ring))}
        assert list(AdminTransport().ring(nodes, 5.0)) == ["n2"]
        began_s = time.monotonic()
        assert AdminTransport().ring({"typo": Address("n4.test", 7001)}, 5.0) == {}
        assert time.monotonic() - began_s < 4.0, "nobody waits for a host that does not exist"


# --- the first URL --------------------------------------------------------------------------------


def test_config_init_prints_a_url_with_all_nodes(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Without it, commands would contact only the first node."""
    monkeypatch.delenv("DYNAMO_URL", raising=False)
    monkeypatch.chdir(tmp_path)
    assert main(["config", "init", "ring", "--nodes", "4"]) == 0
    listed = ",".join(f"127.0.0.1:{port}" for port in range(7001, 7005))
    assert f"\n  export DYNAMO_URL=dynamo://{listed}\n" in capsys.readouterr().out
    assert main(["config", "init", "one"]) == 0
    assert "DYNAMO_URL" not in capsys.readouterr().out
