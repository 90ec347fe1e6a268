"""C7: a ring sends the same messages and stores the same rows with and without batches.

Several clients send frames of mixed requests, while the network loses, repeats and delays frames.
`PairedManualRing` compares each step of each node with that of a copy that forms no batches.
"""

from __future__ import annotations

import random
from collections import defaultdict
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

from dynamo.core.base import groups, sort_keys
from dynamo.core.base import messages as m
from dynamo.core.cluster.ring import full_key, partition_of
from dynamo.core.coordinator.requests import Batch, Operations
from dynamo.core.values import crdt
from tests.support.rings.manual.base import CLUSTER, checked
from tests.support.rings.manual.paired import PairedManualRing

pytestmark = pytest.mark.thorough

BUCKETS: dict[bytes, dict[str, Any]] = {
    b"cache": {"ttl_ms": 300, "conflicts": "newest"},
    b"latest": {"conflicts": "newest", "w": 1},
    b"strict": {"w": "all", "ttl_ms": 60_000},
    b"counts": {"type": "counter"},
}
CLIENTS = (b"first", b"second", b"third")
HOT_KEYS, WARM_KEYS = 3, 30
INCREMENT = msgspec.msgpack.encode([crdt.COUNTER, [[[], crdt.INCREMENT, 1]]])


@pytest.fixture(autouse=True)
def ordered_timers(monkeypatch: pytest.MonkeyPatch) -> None:
    """Run the timers of one millisecond in the order of their requests.

    Their order is otherwise arbitrary, and determines the order in which hints are delivered.
    """
    run = Operations.run

    def run_in_order(self: Operations) -> None:
        now_ms = self._turn.now_ms
        for due_ops in [ops for due_ms, ops in self._due.items() if due_ms <= now_ms]:
            for batch in [op for op in due_ops if isinstance(op, Batch) and op.open]:
                batch.separate_all()
            due_ops.sort(key=lambda op: 0 if isinstance(op, Batch) else op.req)
        run(self)

    monkeypatch.setattr(Operations, "run", run_in_order)


class LossyManualRing(PairedManualRing):
    """While `rng` is set, all that a node sends to a peer in one step shares its fate."""

    rng: random.Random | None = None
    _frame: tuple[int, str] = (0, "")

    def _send(self, src: str, dst: Any, message: m.Message) -> None:
        flying = len(self.flying)
        super()._send(src, dst, message)
        if self.rng is None or len(self.flying) == flying:
            return
        if self._frame != (self.now, src):
            self._frame, self._delays = (self.now, src), defaultdict(self._draw_delays)
        _, _, message = self.flying.pop()
        for delay_ms in self._delays[dst]:
            self.delayed.append((self.now + delay_ms, src, dst, message, self.now))

    def _draw_delays(self) -> list[int]:
        assert self.rng is not None
        late_ms = self.rng.randrange(2, 300)
        return self.rng.choices([[1], [], [1, late_ms], [late_ms]], [85, 5, 5, 5])[0]


class Clients:
    """Sends frames whose puts mostly share their options, and keeps the contexts it receives."""

    def __init__(
        self, manual_ring: LossyManualRing, rng: random.Random, buckets: list[bytes]
    ) -> None:
        self.manual_ring, self.rng, self.buckets = manual_ring, rng, buckets
        self.puts = 0
        self.contexts: defaultdict[bytes, list[bytes]] = defaultdict(lambda: [b""])
        self._sent: dict[int, tuple[str, m.Put]] = {}
        self._received = 0

    def _rarely(self, chance: float = 0.015) -> bool:
        return self.rng.random() < chance

    def _options(self) -> dict[str, Any]:
        rng = self.rng
        flags = m.SLOPPY * (not self._rarely(0.1))
        for flag in (m.PLAIN, m.RESERVE, m.RESERVE, m.IF_SAME, m.NO_TTL, m.ALWAYS_AVAILABLE):
            flags |= flag * self._rarely(0.3)
        expires_ms = self.manual_ring.epoch_ms + self.manual_ring.now + rng.choice((-5, 2, 200))
        return {
            "mode": rng.choices((m.AUTO, m.CAUSAL, m.BLIND), (6, 3, 1))[0],
            "flags": flags,
            "w": rng.choices((0, 1, 2, m.QUORUM, m.ALL, 4, -3), (20, 4, 2, 2, 4, 1, 1))[0],
            "ttl_ms": rng.choices((0, 2, 300, 60_000), (6, 1, 2, 1))[0],
            "expires_ms": expires_ms * self._rarely(0.15),
            "timeout_ms": rng.choices((1_000, 400, 100, 50_000), (16, 2, 1, 1))[0],
            "routing": rng.choices((0, m.PREFERRED, m.SUBSTITUTE), (10, 10, 5))[0],
        }

    def _coordinator(self, via: str, partition: int) -> str:
        """Return the first replica that is running, in the site of `via`."""
        nodes = self.manual_ring.nodes
        return next(name for name in nodes[via].table.local(partition).targets if name in nodes)

    def _key(self, via: str, bucket: bytes, is_grouped: bool) -> bytes:
        """Return a key, which is usually one whose primary is `via`."""
        table = self.manual_ring.nodes[via].table
        count = self.rng.choices((HOT_KEYS, WARM_KEYS, 100_000), (1, 10, 6))[0]
        for _ in range(12):
            name = b"k%d" % self.rng.randrange(count)
            key = full_key(bucket, name)
            if is_grouped:
                key = groups.prefix(bucket, name[:2]) + sort_keys.encode(name)
            if self._coordinator(via, partition_of(key, table.partitions)) == via:
                break
        return key

    def _unusual(self, put: m.Put) -> dict[str, Any]:
        """Return the fields that make a put differ from its neighbours in one way."""
        rng = self.rng
        earlier = rng.choice(list(self._sent.values()) or [("", put)])[1]
        update = {"flags": m.SLOPPY | m.UPDATE, "mode": m.CAUSAL, "context": b""}
        return rng.choice(
            [
                self._options(),
                {"flags": put.flags | m.DELETE, "value": b""},
                {"flags": put.flags | rng.choice((m.UNREAD, m.KEEP_TTL, m.DURABLE, m.DEGRADE))},
                update | {"value": INCREMENT},
                {"value": crdt.CRDT_TAG + b"invalid"},
                {"value": bytes(self.manual_ring.config.value_bytes_max + rng.randrange(2))},
                {"context": rng.choice(self.contexts[put.key])},
                {"context": rng.choice((b"invalid", self.contexts[earlier.key][-1]))},
                {"key": rng.choice((b"", b"\0", put.key[:-2], put.key[: put.key[0] + 1]))},
                {"key": put.key + bytes(self.manual_ring.config.key_bytes_max - rng.randrange(5))},
                {"key": full_key(rng.choice(self.buckets), b"k1"), "context": b""},
                {"put_id": b"short"},
                {"key": earlier.key, "put_id": earlier.put_id, "context": earlier.context},
                {"key": earlier.key, "put_id": earlier.put_id, "attempt": 1},
            ]
        )

    def send_frame(self) -> None:
        manual_ring, rng = self.manual_ring, self.rng
        via, client, bucket = map(rng.choice, (list(manual_ring.nodes), CLIENTS, self.buckets))
        primary = self._coordinator(via, rng.randrange(manual_ring.config.partitions))
        via = via if self._rarely(0.2) else primary
        options, is_grouped = self._options(), self._rarely(0.15)
        age_ms = rng.choices((0, 30, 80), (18, 1, 1))[0]
        for _ in range(rng.randrange(1, 16)):
            key = self._key(via, bucket, is_grouped)
            put = manual_ring.new_put(key, context=self.contexts[key][-1], **options)
            if self._rarely(0.15):
                put = replace(put, **self._unusual(put))
            self._send(client, via, put, age_ms)
            if self._rarely(0.03):
                get = m.Get(manual_ring.new_put(key).req, 1_000, key, 1, 0, 0, 0, m.SLOPPY)
                manual_ring.delayed.append(
                    (manual_ring.now + 1, client, via, get, manual_ring.now + 1)
                )

    def _send(self, client: bytes, via: str, put: m.Put, age_ms: int = 0) -> None:
        due_ms = self.manual_ring.now + 1
        self.puts += 1
        self._sent[put.req] = via, put
        self.manual_ring.delayed.append(
            (due_ms, client, via, checked(put, m.FROM_CLIENT), due_ms - age_ms)
        )

    def receive(self) -> None:
        """Record the new contexts, and send the second round of most puts that conflicted."""
        replies, self._received = (
            self.manual_ring.replies[self._received :],
            len(self.manual_ring.replies),
        )
        for reply in replies:
            if reply.req not in self._sent or not isinstance(reply, m.PutOk | m.Conflict):
                continue
            via, put = self._sent[reply.req]
            self.contexts[put.key].append(reply.context)
            if isinstance(reply, m.Conflict) and not self._rarely(0.2):
                fields = {"context": reply.context, "reservation": reply.reservation}
                self._send(
                    CLIENTS[0], via, replace(put, req=self.manual_ring.new_put(b"").req, **fields)
                )


def run_load(manual_ring: LossyManualRing, clients: Clients, frames: int) -> None:
    for _ in range(frames):
        clients.send_frame()
        manual_ring.run(clients.rng.choice((0, 1, 1, 2, 5, 20)))
        clients.receive()


def rotate_secret(manual_ring: LossyManualRing) -> None:
    for pair in manual_ring.nodes.values():
        for node in pair.both:
            node.components.visibility.use_secrets(b"rotated" * 5, CLUSTER.secret)


def stop_a_node(manual_ring: LossyManualRing) -> None:
    manual_ring.kill("n2")
    manual_ring.run(2_500)


def stop_the_primary(manual_ring: LossyManualRing) -> None:
    manual_ring.kill(manual_ring.owners()[0])
    manual_ring.run(2_500)


def skew_clocks(manual_ring: LossyManualRing) -> None:
    manual_ring.ahead_ms |= {"n1": -400, "n2": 400}


# name -> the ring's arguments, and what happens halfway
SCENARIOS: dict[str, tuple[dict[str, Any], Any]] = {
    "one node": ({"nodes": 1}, rotate_secret),
    "three nodes": ({"nodes": 3}, rotate_secret),
    "four nodes, of which one stops": ({"nodes": 4, "partitions": 8}, stop_a_node),
    "three nodes, of which the primary stops": ({"nodes": 3}, stop_the_primary),
    "six nodes": ({"nodes": 6, "partitions": 8}, skew_clocks),
    "two sites": ({"nodes": 3}, skew_clocks),
    "two sites, in which a node stops": ({"nodes": 3}, stop_a_node),
    "slow syncs": ({"nodes": 3, "sync_ms": 7}, rotate_secret),
    "few pending operations": ({"nodes": 3, "pending_ops_max": 60}, skew_clocks),
}


def compare(scenario: str, seed: int, frames: int) -> None:
    arguments, halfway = SCENARIOS[scenario]
    manual_ring = LossyManualRing(
        key_bytes_max=40, value_bytes_max=100, siblings_max=4, **arguments
    )
    if scenario.startswith("two sites"):
        manual_ring.add_site("us", nodes=2, replicas=2)
        manual_ring.run(5_000)
    rng = random.Random(f"{scenario} {seed}")
    clients = Clients(manual_ring, rng, [b"default", b"other"])
    manual_ring.rng = rng
    run_load(manual_ring, clients, frames // 5)  # while no bucket has properties
    for bucket, properties in BUCKETS.items():
        manual_ring.set_properties(bucket, **properties)
    clients.buckets = [b"default", b"default", b"cache", b"latest", *BUCKETS]
    run_load(manual_ring, clients, 2 * frames // 5)
    manual_ring.compare_contents()
    halfway(manual_ring)
    run_load(manual_ring, clients, 2 * frames // 5)
    manual_ring.run(200)
    manual_ring.compare_contents()
    manual_ring.rng = None
    manual_ring.run(1_500)
    manual_ring.compare_contents()
    for node in manual_ring.nodes.values():
        node.check_rows()
    batched, separated = manual_ring.count("puts_batched"), manual_ring.count("puts_separated")
    assert batched > clients.puts // 8
    assert 0 < separated < batched or len(manual_ring.nodes) == 1


@pytest.mark.invariant("C7")
@pytest.mark.parametrize(
    "scenario",
    [pytest.param(x, marks=pytest.mark.quick) if x == "three nodes" else x for x in SCENARIOS],
)
def test_batches_change_no_message_and_no_row(scenario: str) -> None:
    compare(scenario, 0, 120)


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(1, 4))
@pytest.mark.parametrize("scenario", SCENARIOS)
def test_batches_change_no_message_and_no_row_in_longer_runs(scenario: str, seed: int) -> None:
    compare(scenario, seed, 600)
