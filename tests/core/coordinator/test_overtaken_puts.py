"""A replica distinguishes a missed value from a fork even if a repair delivers the put first."""

import pytest
from msgspec.structs import replace

from dynamo.core.base import messages as m
from tests.support.manual_ring import ManualRing


@pytest.mark.parametrize(("missed", "is_behind"), [(["a"], True), (["a", "b"], False)])
def test_a_put_that_first_arrives_as_a_repair_reports_a_lagging_coordinator(
    missed: list[str], is_behind: bool
) -> None:
    hand = ManualRing(exchange_ms=1_000_000)
    coordinator, *others = hand.owners()
    hand.lose = lambda src, dst, message: dst == coordinator and isinstance(message, m.Replicate)
    for name, value in zip(others, missed, strict=False):
        hand.put(name, value, mode=m.BLIND)
    hand.hold = lambda src, dst, message: isinstance(message, m.Replicate)
    assert hand.put(coordinator, "new", flags=m.SLOPPY | m.PLAIN, ms=3) is None
    hand.flying += [(src, dst, replace(x, req=0, actor=b"")) for src, dst, x in hand.held]
    hand.run(2)
    assert [hand.values(name) for name in others] == [[*missed, "new"]] * 2
    hand.release()
    hand.run()
    response = hand.answer()
    assert isinstance(response, m.PutOk)
    assert response.behind == is_behind
