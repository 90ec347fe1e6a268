"""A write is sent only to a node that is known to run 0.10.0 or later."""

import pytest
from msgspec.structs import replace

import dynamo
from dynamo.client.calls.responses import Expiry
from dynamo.client.protocol.op import Op
from dynamo.client.protocol.params import PutParams
from dynamo.core.base import frames, groups, sort_keys
from dynamo.core.base import messages as m
from dynamo.core.cluster.ring import full_key, partition_of
from tests.client.engine_harness import A1, A2, A3, A4, KEY, MEMBERS, EngineHarness
from tests.support.fakes.socket_ring import TAG, failed, ring_is

NEW, PREVIOUS, OLD, SILENT = "0.11.0", "0.10.0", "0.9.0", "silent"


class Nodes(EngineHarness):
    """n1 to n4 respond as nodes of these releases would. `received` omits RING requests."""

    def __init__(self, *releases, owners=None, **options):
        super().__init__(ring=False, **options)
        self.releases = dict(zip((A1, A2, A3, A4), releases, strict=True))
        self.owners = owners
        self.received = []
        self.rejection = None  # the code with which gets fail
        self.get()
        self.run()
        self.received.clear()

    def respond(self, address, request):
        release = self.releases[address]
        if type(request) is m.Ring:
            ring = ring_is(request.req, MEMBERS, owners=self.owners)
            by_name = {f"n{at}": x for at, x in enumerate(self.releases.values(), 1)}
            older = [name for name, x in by_name.items() if x != NEW]
            locked_out = [name for name, x in by_name.items() if x == OLD]
            is_new = release == NEW
            return replace(ring, older=older if is_new else None, locked_out=locked_out * is_new)
        if type(request) is m.Put:
            return self.ok(request)
        if self.rejection:
            return failed(request.req, self.rejection)
        return m.GetOk(request.req, b"", [], ["n1"], expiry_origin=None if release == OLD else 0)

    def run(self):
        """Exchange messages until all operations have finished, and return them."""
        while self.engine.in_flight:
            for address, request in (sent := self.sent()):
                if type(request) is not m.Ring:
                    self.received.append((address, request))
                if self.releases[address] != SILENT:
                    self.engine.handle(self.now, address, [self.respond(address, request)], TAG)
            if not sent:
                self.wait(1)
        return self.ended()

    def addresses(self, kind):
        return [address for address, request in self.received if type(request) is kind]

    def put_together(self, count):
        params = PutParams(0, 0, m.SLOPPY, 0, b"v")
        ops = [Op(m.Put, KEY + bytes([x]), self.now + 900, params) for x in range(count)]
        self.engine.submit_all(self.now, ops)


def test_a_ring_of_this_release_needs_no_check():
    nodes = Nodes(NEW, NEW, NEW, NEW, owners=[[2, 1, 0]] * 8)
    nodes.put()
    assert nodes.run()[0].error is None
    assert (nodes.addresses(m.Get), nodes.addresses(m.Put)) == ([], [A3])


def test_a_node_of_the_previous_release_is_checked_once():
    nodes = Nodes(PREVIOUS, PREVIOUS, PREVIOUS, PREVIOUS)
    for _ in range(3):
        nodes.put()
        assert nodes.run()[0].error is None
    assert [type(request) for _, request in nodes.received] == [m.Get, m.Put, m.Put, m.Put]
    assert nodes.received[1][1].attempt == 0


@pytest.mark.parametrize("count", [1, 5])
@pytest.mark.parametrize("via", ["", "n2"])
def test_an_old_ring_gets_no_write(count, via):
    nodes = Nodes(OLD, OLD, OLD, OLD, via=via)
    started_ms = nodes.now
    for _ in range(2):
        nodes.put_together(count)
        ops = nodes.run()
        assert [type(op.error) for op in ops] == [dynamo.ConfigurationError] * count
        assert not any(op.maybe_applied for op in ops)
    assert (nodes.addresses(m.Put), nodes.now) == ([], started_ms)
    nodes.get()
    assert nodes.run()[0].error is None


@pytest.mark.parametrize("others", [NEW, PREVIOUS])
def test_one_old_node_is_skipped(others):
    nodes = Nodes(others, OLD, others, others, owners=[[1, 2, 0]] * 8)
    for kind in nodes.put, nodes.get:
        kind()
        assert nodes.run()[0].error is None
    assert (nodes.addresses(m.Put), nodes.addresses(m.Get)[-1]) == ([A3], A3)
    assert (A2 in nodes.addresses(m.Get)) == (others == PREVIOUS)


def test_a_locked_out_node_is_used_again_once_the_ring_accepts_it():
    nodes = Nodes(NEW, OLD, NEW, NEW, owners=[[1, 2, 0]] * 8)
    nodes.releases[A2] = PREVIOUS
    nodes.wait(1_000)
    for _ in range(2):
        nodes.put()
        nodes.run()
    assert nodes.addresses(m.Put) == [A3, A2]


@pytest.mark.parametrize("via", ["", "n2"])
def test_writes_succeed_once_an_old_ring_has_been_upgraded(via):
    nodes = Nodes(OLD, OLD, OLD, OLD, via=via)
    nodes.put()
    assert type(nodes.run()[0].error) is dynamo.ConfigurationError
    nodes.releases = dict.fromkeys(nodes.releases, PREVIOUS)
    nodes.wait(1)
    nodes.put()
    assert nodes.run()[0].error is None


@pytest.mark.parametrize(("before", "after", "target"), [(PREVIOUS, OLD, A2), (OLD, PREVIOUS, A1)])
def test_a_node_is_checked_again_when_a_frame_shows_another_boot(before, after, target):
    nodes = Nodes(before, PREVIOUS, PREVIOUS, PREVIOUS)
    for boot, release in enumerate((before, after), 1):
        nodes.releases[A1] = release
        nodes.engine.receive(nodes.now, A1, frames.encode_frame(TAG, "n1", boot, 0, []))
        nodes.put()
        nodes.run()
    assert nodes.addresses(m.Put)[1:] == [target]


@pytest.mark.parametrize(("restarted", "checks"), [(NEW, 0), (PREVIOUS, 1), (OLD, 1)])
def test_a_node_is_checked_again_after_its_connection_broke(restarted, checks):
    nodes = Nodes(NEW, NEW, NEW, NEW, via="n1")
    nodes.engine.lost(nodes.now, A1)
    nodes.releases[A1] = restarted
    nodes.engine.reachable(nodes.now, A1)
    nodes.put()
    (op,) = nodes.run()
    assert isinstance(op.error, dynamo.ConfigurationError) == (restarted == OLD)
    assert len(nodes.addresses(m.Get)) == checks
    assert nodes.addresses(m.Put) == ([] if restarted == OLD else [A1])


def test_a_write_moves_on_at_once_from_a_restarted_node_that_is_not_ready():
    nodes = Nodes(NEW, NEW, NEW, NEW)
    nodes.engine.lost(nodes.now, A1)
    nodes.engine.reachable(nodes.now, A1)
    respond = nodes.respond
    nodes.respond = lambda to, x: failed(x.req, m.NOT_READY) if to == A1 else respond(to, x)
    op = nodes.put()
    nodes.run()
    assert (op.error, nodes.addresses(m.Put)) == (None, [A2])
    assert op.ended_ms - op.started_ms <= 10


@pytest.mark.parametrize(("fault", "took_ms"), [("silent", 300), ("refusing", 150), ("lost", 0)])
def test_a_write_moves_on_if_the_check_gets_no_response(fault, took_ms):
    nodes = Nodes(PREVIOUS, PREVIOUS, PREVIOUS, PREVIOUS)
    nodes.releases[A1] = SILENT
    nodes.refusing = [A1] if fault == "refusing" else []
    op = nodes.put()
    if fault == "lost":
        nodes.sent()
        nodes.engine.lost(nodes.now, A1)
    nodes.run()
    assert (op.error, op.uncertain, nodes.addresses(m.Put)) == (None, False, [A2])
    assert took_ms <= op.ended_ms - op.started_ms < took_ms + 120


def test_an_always_available_write_finds_the_last_responding_node():
    nodes = Nodes(PREVIOUS, PREVIOUS, PREVIOUS, PREVIOUS)
    nodes.releases |= dict.fromkeys((A1, A2, A3), SILENT)
    nodes.wait(500)
    op = Op(m.Put, KEY, nodes.now + 900, PutParams(0, 0, m.SLOPPY | m.ALWAYS_AVAILABLE, 0, b"v"))
    nodes.engine.submit(nodes.now, op)
    nodes.run()
    assert (op.error, nodes.addresses(m.Put)) == (None, [A4])


@pytest.mark.parametrize(
    ("code", "error"), [(m.DENIED, dynamo.AccessDenied), (m.UNAVAILABLE, dynamo.QuorumUnavailable)]
)
def test_a_rejected_check_fails_the_write_without_sending_it(code, error):
    nodes = Nodes(PREVIOUS, PREVIOUS, PREVIOUS, PREVIOUS)
    nodes.rejection = code
    nodes.put()
    (op,) = nodes.run()
    assert (type(op.error), op.error.maybe_applied, nodes.addresses(m.Put)) == (error, False, [])


@pytest.mark.parametrize("key", [KEY, groups.prefix(b"default", b"cart") + sort_keys.encode(1)])
def test_a_fallback_node_is_checked_with_a_key_that_it_stores_and_the_writer_may_read(key):
    owners = [[0, 1, 2]] * 8
    owners[(partition_of(KEY, 8) + 1) % 8] = [3, 0, 1]
    nodes = Nodes(PREVIOUS, PREVIOUS, PREVIOUS, PREVIOUS, owners=owners, via="n4")
    nodes.put(key=key)
    nodes.run()
    check = nodes.received[0][1]
    assert check.key.startswith(full_key(b"default", b"cart"))
    assert 3 in owners[partition_of(check.key, 8)]


def test_an_expiry_is_never_copied_from_the_response_of_an_old_node():
    read = m.GetOk(1, b"", [[5, b"v", 9]], ["n1"])
    with pytest.raises(dynamo.ConfigurationError):
        Expiry.of(read)
    assert Expiry.of(replace(read, expiry_origin=m.OWN_TTL)) == (m.KEEP_TTL, 4, 9)
