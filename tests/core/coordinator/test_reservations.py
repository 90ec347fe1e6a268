"""Which concurrent puts count as overwritten, message by message (C6)."""

import pytest

from dynamo.core.base import messages as m
from tests.support.rings.manual.base import ManualRing, value_id

PLAIN = m.SLOPPY | m.PLAIN | m.RESERVE


class HotKey:
    """A key with the value "old", and the puts that reach its first replica."""

    def __init__(self):
        self.manual_ring = ManualRing(3)
        self.node = self.manual_ring.owners()[0]
        self.manual_ring.put(self.node, "old")
        self.req = 100

    def send(self, value, after=None, flags=PLAIN, node=None, ms=4, **fields):
        """Send a round that follows the conflict `after`, and return its request number."""
        self.req += 1
        defaults = {"attempt": 0, "w": 0, "reservation": after.reservation if after else 0}
        put = m.Put(
            self.req,
            1000,
            self.manual_ring.full(),
            1,
            0,
            m.AUTO,
            after.context if after else b"",
            value_id(value),
            pw=0,
            flags=flags,
            ttl_ms=0,
            value=b"" if flags & m.DELETE else value.encode(),
            **defaults | fields,
        )
        self.manual_ring.flying.append(("client", node or self.node, put))
        self.manual_ring.run(ms)
        return self.req

    def response(self, req):
        return self.manual_ring.answer(req)

    def queue(self, **options):
        """Make "b" the holder of a reservation that "c" has arrived before."""
        first = self.response(self.send("a"))
        b, c = self.send("b"), self.send("c", **options)
        self.send("a", first)
        return self.response(b), c

    @property
    def values(self):
        return self.manual_ring.read(self.node)


@pytest.fixture
def key():
    return HotKey()


def test_a_waiting_put_is_overwritten_by_a_put_that_was_sent_later(key):
    conflict, c = key.queue()
    assert key.response(c) is None
    b = key.send("b", conflict)
    assert (key.response(b).overwritten, key.response(c).overwritten) == (0, 1)
    assert key.values == ["b"]


@pytest.mark.invariant("C6", "I23")
def test_a_put_is_not_overwritten_by_a_round_that_may_have_been_sent_before_it_began(key):
    conflict = key.response(key.send("a"))
    late = key.send("late")
    key.send("a", conflict)
    assert isinstance(key.response(late), m.Conflict)


def test_an_overwritten_put_is_acknowledged_only_at_the_quorum(key):
    conflict, c = key.queue()
    key.manual_ring.hold = lambda src, dst, message: isinstance(message, m.ReplicateOk)
    key.send("b", conflict, ms=20)
    assert key.response(c) is None
    key.manual_ring.release()
    key.manual_ring.run(4)
    assert len(key.response(c).acked) == 2


def test_an_overwritten_put_fails_if_the_other_one_does(key):
    conflict, c = key.queue()
    key.manual_ring.isolate(key.node)
    key.send("b", conflict, ms=1100)
    assert (key.response(c).code, key.response(c).maybe_applied) == (m.TIMED_OUT, 0)


@pytest.mark.invariant("C6")
@pytest.mark.parametrize(
    "options",
    [
        {"w": m.ALL},
        {"flags": PLAIN & ~m.SLOPPY},
        {"flags": m.SLOPPY | m.DELETE | m.RESERVE},
        {"flags": m.SLOPPY | m.PLAIN},
        {"flags": m.SLOPPY | m.IF_SAME | m.RESERVE},
        {"attempt": 1},
    ],
    ids=["other level", "strict", "delete", "unreserved", "modify", "retry"],
)
def test_only_first_attempts_with_equal_options_are_overwritten(key, options):
    conflict, c = key.queue(**options)
    key.send("b", conflict, ms=12)
    assert isinstance(key.response(c), m.Conflict)


@pytest.mark.parametrize(
    "options",
    [{"attempt": 1}, {"reservation": 1}, {"reservation": (1 << 63) - 1}],
    ids=["retry", "earlier run", "other node"],
)
def test_only_a_first_attempt_with_a_local_reservation_overwrites(key, options):
    conflict, c = key.queue()
    key.send("b", conflict, ms=12, **options)
    assert key.values == ["b"]
    assert isinstance(key.response(c), m.Conflict)


def test_a_put_continues_if_the_holder_never_returns(key):
    key.send("a")
    b = key.send("b")
    assert key.response(b) is None
    key.manual_ring.run(key.manual_ring.nodes[key.node].config.replica_timeout_ms)
    key.send("b", key.response(b))
    assert key.values == ["b"]
    assert not key.manual_ring.nodes[key.node].components.reservations.waiting


def test_a_stalled_node_forgets_the_puts_that_timed_out(key):
    key.send("a")
    b = key.send("b")
    key.manual_ring.now += 2000
    key.manual_ring.run(2)
    assert key.response(b).code == m.TIMED_OUT
    assert not key.manual_ring.nodes[key.node].components.reservations.waiting


def test_a_put_that_has_waited_gives_its_replicas_the_full_timeout(key):
    timeout_ms = key.manual_ring.nodes[key.node].config.replica_timeout_ms
    conflict = key.response(key.send("a"))
    key.manual_ring.hold = lambda src, dst, message: isinstance(message, m.ReplicateOk)
    b = key.send("b", conflict, reservation=0, ms=timeout_ms + 10)
    assert (key.manual_ring.values(key.node), key.manual_ring.hints(key.node)) == (["b"], 0)
    key.manual_ring.release()
    key.manual_ring.run(4)
    assert isinstance(key.response(b), m.PutOk)
