"""A late first attempt is looked up like a retry, so that it gets no second dot (D5)."""

import pytest

from dynamo.core.base import messages as m
from dynamo.core.values import dvv
from tests.support.rings.manual.base import ManualRing, value_id


def deliver(manual_ring, name, *, age_ms, timeout_ms=1000, mode=m.CAUSAL):
    """Give a node the first attempt of the put "x", and return its response."""
    put = m.Put(
        req=999,
        timeout_ms=timeout_ms,
        key=manual_ring.full(),
        ver=1,
        phase=0,
        mode=mode,
        context=b"",
        put_id=value_id("x"),
        attempt=0,
        w=0,
        pw=0,
        flags=m.SLOPPY,
        ttl_ms=0,
        value=b"x",
    )
    manual_ring.now += 1
    inbox = [(b"client", put, manual_ring.now - age_ms)]
    for receiver, message in manual_ring.nodes[name].step(
        manual_ring.now, inbox, manual_ring.epoch_ms + manual_ring.now
    ):
        manual_ring._send(name, receiver, message)
    manual_ring.run(12)
    return manual_ring.answer(put.req)


@pytest.mark.parametrize("mode", [m.CAUSAL, m.AUTO, m.BLIND])
def test_a_late_first_attempt_is_not_stored_after_its_retry_was_overwritten(mode):
    manual_ring = ManualRing(exchange_ms=1_000_000)
    a, b, _ = manual_ring.owners()
    manual_ring.lose = lambda src, dst, message: dst == a and isinstance(message, m.Replicate)
    retried = manual_ring.put(b, "x", attempt=1)
    manual_ring.put(b, "y", mode=m.CAUSAL, context=retried.context)
    manual_ring.heal()
    assert manual_ring.row(a) == []
    manual_ring.sent.clear()

    assert isinstance(deliver(manual_ring, a, age_ms=300, mode=mode), m.PutOk)
    replicated = [dvv.decode(x.obj) for *_, x in manual_ring.sent if isinstance(x, m.Replicate)]
    assert not any(dvv.has_id(clock, value_id("x")) for clock in replicated)
    assert manual_ring.values(a) == ["y"]


@pytest.mark.parametrize(
    ("age_ms", "timeout_ms", "is_late"),
    [(0, 1000, False), (49, 1000, False), (50, 1000, True), (9, 100, False), (10, 100, True)],
)
def test_an_attempt_is_late_after_10_ms_and_a_twentieth_of_its_timeout(age_ms, timeout_ms, is_late):
    manual_ring = ManualRing()
    response = deliver(manual_ring, manual_ring.owners()[0], age_ms=age_ms, timeout_ms=timeout_ms)
    assert isinstance(response, m.PutOk)
    assert any(isinstance(message, m.AskId) for *_, message in manual_ring.sent) == is_late
