"""Nodes of another ring at a client's addresses: the engine in virtual time, with real frames."""

from __future__ import annotations

import random
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

import dynamo
from dynamo.client.causality.context import from_text
from dynamo.client.protocol.binding import Binding
from dynamo.client.protocol.engine import Engine
from dynamo.client.protocol.op import Op
from dynamo.client.protocol.other_rings import QUIET_MS
from dynamo.client.protocol.params import GetParams, PutParams
from dynamo.client.protocol.ring_identity import RingId
from dynamo.core.base import frames
from dynamo.core.base import messages as m
from dynamo.core.base.frames import NO_TAG
from dynamo.core.cluster.ring import full_key
from tests.support.fakes.socket_ring import ring_is

pytestmark = pytest.mark.thorough

MEMBERS = [(f"n{i}", "10.0.0.1", 7000 + i) for i in (1, 2, 3)]
A1, A2, A3 = ALL = tuple(f"{host}:{port}" for _, host, port in MEMBERS)
OLD, NEW, THIRD = (RingId("shop", tag) for tag in (b"old ring", b"new ring", b"3rd ring"))
RENAMED = RingId("billing", b"renamed!")
KEY = full_key(b"default", b"cart")


class Network:
    """An engine that has used `OLD`. `rings` says which ring has a node at each address.

    A node's contexts are its ring's tag.
    """

    def __init__(self, seeds: tuple[str, ...] = ALL, **options: Any) -> None:
        self.engine = Engine(seeds, random.Random(1), **options)
        self.now = 1_000
        self.rings = dict.fromkeys(ALL, OLD)
        self.stored: list[RingId] = []  # the ring of each put that was applied
        self.frames = 0
        self.versions: dict[str, int] = {}  # of the ring, at addresses where it is unusual
        self.ids = dict.fromkeys(ALL, (1, 2, 3))  # the ring id at each address
        self.served: list[str] = []  # the address of each get
        assert self.get().error is None
        self.now += 60_000

    def get(self, timeout_ms: int = 1_000, binding: Binding | None = None) -> Op:
        op = Op(m.Get, KEY, self.now + timeout_ms, GetParams(0, 0, m.SLOPPY))
        op.binding = binding
        return self.run(op)

    def put(self, mode: int = m.AUTO, context: bytes = b"", flags: int = 0) -> Op:
        return self.run(
            Op(m.Put, KEY, self.now + 1_000, PutParams(0, 0, flags, 0, b"v"), mode, context)
        )

    def run(self, op: Op) -> Op:
        """Like a blocking call: the engine runs only until the operation has finished."""
        self.engine.submit(self.now, op)
        self._deliver()
        while not op.done:
            self.now = max(self.now + 1, self.engine.next_due_ms())
            self.engine.tick(self.now)
            self._deliver()
        self.engine.take_completed()
        return op

    def _deliver(self) -> None:
        while batches := self.engine.outgoing(self.now):
            for address, messages in batches:
                if address not in self.rings:
                    self.engine.unsent(self.now, address, messages)
                    continue
                self.frames += 1
                self._serve(address, self.engine.frame(self.now, address, messages))

    def _serve(self, address: str, frame: bytes) -> None:
        ring, tag = self.rings[address], frames.frame_tag(frame)
        *_, requests = frames.decode_frame(frame, b"", m.FROM_CLIENT)
        if tag in (NO_TAG, ring.tag):
            tag, replies = ring.tag, [self._reply(address, request) for request in requests]
        else:
            replies = [m.OtherRing(0, *ring)]
            replies += [m.Failed(x.req, m.NOT_A_MEMBER, "another ring") for x in requests]
        self.engine.receive(self.now, address, frames.encode_frame(tag, "n", 1, 0, replies))

    def _reply(self, address: str, request: Any) -> m.Message:
        ring = self.rings[address]
        if isinstance(request, m.Ring):
            # A new ring has a lower version, and can have another number of partitions.
            version, partitions = (9, 8) if ring is OLD else (1, 16)
            version = self.versions.get(address, version)
            response = ring_is(request.req, MEMBERS, version=version, partitions=partitions)
            return replace(response, cluster=ring.name, ring_id=self.ids[address])
        if isinstance(request, m.Get):
            self.served.append(address)
            return m.GetOk(request.req, ring.tag, [], [])
        if request.context not in (b"", ring.tag):
            return m.Failed(request.req, m.BAD_CONTEXT, "not a context of this ring")
        self.stored.append(ring)
        return m.PutOk(request.req, ring.tag, [], [], [])


def switched() -> Network:
    network = Network()
    network.rings = dict.fromkeys(ALL, NEW)
    assert isinstance(network.get().error, dynamo.WrongRing)
    return network


@pytest.mark.parametrize("via", ["", "n2", A2])
def test_the_call_in_flight_fails_and_the_next_uses_the_new_ring(via: str) -> None:
    network = Network(via=via)
    network.rings = dict.fromkeys(ALL, NEW)
    error = network.put().error
    assert isinstance(error, dynamo.WrongRing)
    assert (error.retryable, error.timeout, error.maybe_applied) == (True, False, False)
    assert network.stored == []
    assert network.get().response.context == NEW.tag
    assert network.engine.discovery.switches == 1


@pytest.mark.parametrize(
    ("rings", "options"),
    [
        pytest.param(dict.fromkeys(ALL, RENAMED), {}, id="another name"),
        pytest.param({A1: NEW, A2: NEW, A3: THIRD}, {}, id="seeds in two rings"),
        pytest.param({A1: NEW, A2: NEW}, {}, id="a seed is down"),
        pytest.param(dict.fromkeys(ALL, NEW), {"switch_ring": False}, id="disabled"),
        pytest.param({A1: NEW, A2: OLD, A3: OLD}, {"via": A1}, id="only the via node"),
    ],
)
def test_a_client_that_must_not_switch_says_why_and_recovers_if_its_ring_returns(
    rings: dict[str, RingId], options: dict[str, Any]
) -> None:
    network = Network(**options)
    network.rings = rings
    for _ in range(30):
        error = network.put().error
        assert isinstance(error, dynamo.WrongRing)
        assert not error.retryable
        network.now += 700
    assert (network.engine.discovery.switches, network.stored) == (0, [])
    network.rings = dict.fromkeys(ALL, OLD)
    assert network.get().response.context == OLD.tag


def test_a_permanent_error_does_not_wait_for_the_deadline() -> None:
    network = Network()
    network.rings = dict.fromkeys(ALL, RENAMED)
    op = network.get(timeout_ms=60_000)
    assert isinstance(op.error, dynamo.WrongRing)
    assert op.ended_ms - op.started_ms < 500


def test_one_responding_node_of_the_old_ring_prevents_a_switch() -> None:
    network = Network(seeds=(A1,))
    network.rings |= {A1: NEW, A2: NEW}
    for pause_ms in (0, 10, 500, 3_000, 60_000) * 4:
        network.now += pause_ms
        assert network.get().response.context == OLD.tag
    assert network.engine.discovery.switches == 0


def test_a_node_of_another_ring_costs_a_busy_client_few_frames() -> None:
    network = Network()
    network.rings[A1] = NEW
    before = network.frames
    for _ in range(1_000):
        network.now += 10
        assert network.put().error is None
    assert network.frames - before < 1_050


@pytest.mark.parametrize("pause_ms", [0, 60_000])
def test_a_former_member_that_is_down_delays_the_switch(pause_ms: int) -> None:
    network = Network(seeds=(A1,))
    network.rings, began_ms = {A1: NEW, A2: NEW}, network.now
    errors = []
    while (op := network.get()).error is not None:
        errors.append(op.error)
        assert len(errors) <= 3
        network.now += pause_ms
    assert all(isinstance(error, dynamo.WrongRing) and error.retryable for error in errors)
    assert op.response.context == NEW.tag
    assert op.started_ms - began_ms >= QUIET_MS


def test_a_ring_that_is_recreated_again_before_the_client_has_used_it() -> None:
    network = switched()
    network.engine.discovery.reset()  # as if the response of the new ring had not been received
    network.rings = dict.fromkeys(ALL, THIRD)
    assert isinstance(network.get().error, dynamo.WrongRing)
    assert network.get().response.context == THIRD.tag


@pytest.mark.parametrize(("older", "version"), [((A1, A2), 9), (ALL, 1)])
def test_an_older_version_is_adopted_only_if_every_node_keeps_reporting_it(
    older: tuple[str, ...], version: int
) -> None:
    network = Network()
    network.versions = dict.fromkeys(older, 1)  # as if recreated with the same secret
    for _ in range(30):
        network.now += 1_000
        assert network.get().error is None
    assert (network.engine.ring.version, network.engine.discovery.switches) == (version, 0)


@pytest.mark.parametrize("version", [1, 9, 20])
@pytest.mark.parametrize("address", ALL)
def test_a_node_of_another_ring_with_the_same_secret_is_avoided(address: str, version: int) -> None:
    network = Network()
    network.ids[address], network.versions[address] = (4, 5), version
    for _ in range(40):
        network.now += 1_000
        assert network.get().error is None
    assert network.engine.ring.version == 9
    assert address not in network.served[-35:]


@pytest.mark.parametrize("address", ALL)
def test_a_node_that_returns_in_another_ring_gets_no_request(address: str) -> None:
    network = Network()
    network.engine.reachable(network.now, address)
    ring = network.rings.pop(address)
    for _ in range(50):
        network.now += 100
        network.get()
    network.rings[address], network.ids[address] = ring, (4, 5)
    network.served.clear()
    network.engine.reachable(network.now, address)
    for _ in range(100):
        network.now += 50
        assert network.get().error is None
    assert address not in network.served


@pytest.mark.parametrize("version", [1, 9, 20])
def test_a_ring_with_another_id_is_followed_once_it_has_replaced_all_nodes(version: int) -> None:
    network = Network()
    network.ids, network.versions = dict.fromkeys(ALL, (4, 5)), dict.fromkeys(ALL, version)
    for _ in range(30):
        network.now += 1_000
        assert network.get().error is None
    assert network.engine.ring.version == version
    assert len(network.engine.discovery.healthy()) == len(ALL)


def test_a_late_rejection_from_before_the_switch_is_ignored() -> None:
    network = switched()
    late = [m.OtherRing(0, *NEW), m.Failed(1, m.NOT_A_MEMBER, "another ring")]
    for address in ALL:
        network.engine.receive(network.now, address, frames.encode_frame(OLD.tag, "n", 1, 0, late))
    assert network.get().error is None
    assert network.engine.discovery.switches == 1


def test_an_old_context_fails_a_write_only_if_that_is_based_on_a_read() -> None:
    network = switched()
    for mode, flags in (m.CAUSAL, 0), (m.AUTO, m.IF_SAME):
        assert isinstance(network.put(mode, OLD.tag, flags).error, dynamo.BadContext)
    assert network.stored == []
    assert network.put(m.AUTO, OLD.tag).error is None
    assert network.stored == [NEW]


def test_a_binding_keeps_the_ring_that_first_responded() -> None:
    network, used, unused = Network(), Binding("scan"), Binding("scan")
    assert network.get(binding=used).error is None
    network.rings = dict.fromkeys(ALL, NEW)
    assert network.get(binding=unused).error.retryable
    assert network.get(binding=unused).error is None
    op = network.get(binding=used)
    assert isinstance(op.error, dynamo.WrongRing)
    assert (op.error.retryable, op.sent) == (False, 0)


def test_a_session_token_keeps_its_rings_in_the_format_of_earlier_releases() -> None:
    session = dynamo.Session()
    for ring in OLD, RENAMED:
        session.memory.binding.bind(ring)
    token = session.to_token()
    msgspec.msgpack.decode(from_text(2, token, ""), type=list[tuple[bytes, bytes, dict]])
    memory = dynamo.Session.from_token(token).memory
    assert memory.min_versions == {}
    assert [memory.binding.error(ring) is None for ring in (OLD, RENAMED, NEW)] == [1, 1, 0]
