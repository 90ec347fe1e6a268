"""The first call of a distant client takes one handshake and at most two more round trips."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from itertools import count
from typing import Any

import pytest

import dynamo
import dynamo.sim
from dynamo.client.protocol.engine import Engine
from dynamo.core.base import messages as m
from dynamo.sim.hardware.network import Network

pytestmark = pytest.mark.thorough

ROUND_TRIP_MS = 150
HANDSHAKE_MS = ROUND_TRIP_MS * 7 // 2
DEAD, ALIAS = "dead:1", "alias:1"
KEYS = (f"k{number}" for number in count())

# Each call, its round trips, its result and the values that it leaves of [1].
CALLS: dict[str, tuple[Callable[[Any, str], Any], int, Any, list[int]]] = {
    "get": (lambda kv, key: kv.get(key), 1, 1, [1]),
    "put": (lambda kv, key: kv.put(key, 2).siblings, 2, [], [2]),
    "delete": (lambda kv, key: kv.delete(key).siblings, 2, [], []),
    "modify": (lambda kv, key: kv.modify(key, lambda number: number + 1), 2, 2, [2]),
    "increment": (lambda kv, key: kv.counter(f"{key}+").increment() and None, 2, None, [1]),
}


class Handshakes:
    """Connects a simulated client as its sockets would: to seeds on first use, then to members."""

    def __init__(self, ring: Any, kv: Any, seeds: list[str], site: str) -> None:
        self.world, self.line = ring.world, kv._calls.driver.transport.line
        self.engine = self.line.engine = Engine(seeds, self.line.rng, site=site)
        self.is_connected: dict[str, bool] = {}
        self.names = {**self.world.addresses, ALIAS: "n1"}
        self.asked_at: dict[tuple[str, int], str] = {}
        self.sent: list[tuple[str, m.Message]] = []
        self.line.take_outgoing, self.line.receive = self.take_outgoing, self.receive
        self.addresses: dict[str, str] = {}  # the last that was used for each node
        self.line.stamp = lambda name: self.engine.stamp(self.world.now_ms, self.addresses[name])

    def take_outgoing(self) -> list[tuple[str, list[m.Message]]]:
        frames = []
        while self.engine.has_outgoing:
            for address, messages in self.engine.outgoing(self.world.now_ms):
                self.open(address)
                if not self.is_connected[address]:
                    self.engine.unsent(self.world.now_ms, address, messages)
                    continue
                name = self.names[address]
                self.addresses[name] = address
                frames.append((name, messages))
                self.sent += [(name, message) for message in messages]
                self.asked_at |= {(name, message.req): address for message in messages}
        for address in self.engine.addresses() if self.engine.ring else ():
            self.open(address)
        return frames

    def open(self, address: str) -> None:
        if address not in self.is_connected and address != DEAD:
            self.world.at(self.world.now_ms + HANDSHAKE_MS, self.connect, address)
        self.is_connected.setdefault(address, False)

    def connect(self, address: str) -> None:
        self.is_connected[address] = True
        self.engine.reachable(self.world.now_ms, address)
        self.world.attend(self.line)

    def receive(self, now_ms: int, frame: Any) -> None:
        address = self.asked_at[frame.sender, frame.body[0].req]
        if node := self.engine.discovery.nodes.get(address):
            node.name = frame.sender
            node.clock.on_frame(now_ms, frame.boot, frame.sent_ms)
        # A node may respond in either order, and the ring is of least help if it comes last.
        responses = sorted(frame.body, key=lambda response: type(response) is m.RingIs)
        self.engine.handle(now_ms, address, responses, b"ring tag")
        self.line._report()


@pytest.fixture(autouse=True)
def distant_clients(monkeypatch: pytest.MonkeyPatch) -> None:
    def delay_ms(network: Network, source: str, target: str) -> int:
        return ROUND_TRIP_MS // 2 if source.startswith("kv") or target.startswith("kv") else 1

    monkeypatch.setattr(Network, "_delay_ms", delay_ms)
    monkeypatch.setattr(Network, "plain_delay_ms", lambda *_: -1)


def new_client(ring: Any, seeds: list[str], site: str = "", **options: Any) -> tuple[Any, Any]:
    kv = ring.client(**options)
    addresses = [ring.world.address_of.get(seed, seed) for seed in seeds]
    return kv, Handshakes(ring, kv, addresses, site)


def check_calls(ring: Any, seeds: list[str], site: str = "") -> None:
    other = ring.client(site=site or None, timeout=5)
    for name, (call, round_trips, result, left) in CALLS.items():
        other.put(key := next(KEYS), 1, w="all")
        kv, _ = new_client(ring, seeds, site)
        began_ms = ring.now_ms
        assert call(kv, key) == result, name
        assert (ring.now_ms - began_ms - HANDSHAKE_MS) // ROUND_TRIP_MS == round_trips, name
        assert other.read(key).siblings == left, name


@pytest.mark.parametrize("nodes", [1, 3, 5])
def test_first_calls_succeed_within_the_default_timeout(nodes: int) -> None:
    with dynamo.sim.Ring(nodes=nodes, seed=1) as ring:
        for seeds in (["n1"], [ALIAS], [DEAD, *ring.nodes]):
            check_calls(ring, seeds)


@pytest.fixture
def sites() -> Iterator[dynamo.sim.Ring]:
    with dynamo.sim.Ring(sites={"east": 1, "west": 2}, seed=1) as ring:
        yield ring


def test_first_calls_succeed_with_seeds_in_several_sites(sites: dynamo.sim.Ring) -> None:
    check_calls(sites, sites.nodes, "west")


@pytest.mark.parametrize(("site", "other"), [("west", "east"), ("", "west")])
def test_a_seed_in_another_site_serves_no_call(sites: Any, site: str, other: str) -> None:
    local, seed = sites.client(site=other), sites.sites[other][0]
    local.get("warm-up")
    sites.partition(*sites.sites.values())
    local.put("k", "from the other site")
    kv, handshakes = new_client(sites, [seed], site, timeout=2)
    assert kv.get("k") is None
    kv, handshakes = new_client(sites, [seed], site, timeout=2)
    kv.put("k", 1)
    assert {type(x) for name, x in handshakes.sent if name == seed} == {m.Ring, m.Get}
    assert local.read("k").siblings == ["from the other site"]


def test_a_first_put_keeps_unread_siblings() -> None:
    with dynamo.sim.Ring(nodes=1, seed=1) as ring:
        other = ring.client()
        for value in (1, 2):
            other.put("k", value, context=None)
        kv, _ = new_client(ring, ["n1"], timeout=2)
        assert sorted(kv.put("k", 3).siblings) == [1, 2, 3]
