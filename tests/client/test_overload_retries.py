"""Retries that must not prolong an overload, on an engine with scripted responses."""

from __future__ import annotations

import pytest

from dynamo.core.base import messages as m
from tests.client.engine_harness import A1, A2, A3, EngineHarness, directly, part

BACKOFF_MS_MAX = 200


def puts_sent(harness):
    return [(address, x) for address, x in harness.sent() if isinstance(x, m.Put)]


def resends_during_silence(harness, calls):
    """Start a put every 10 ms without responding to any, and return how many were sent again."""
    resends = 0
    for _ in range(calls):
        harness.put()
        harness.wait(10)
        resends += sum(put.attempt > 0 for _, put in puts_sent(harness))
    return resends


def reject(harness, address, request):
    harness.answer(address, m.Failed(request.req, m.OVERLOADED, "", retry_after_ms=50))


def retries_after_backoff(harness):
    """Return the gets that are sent next, which must not be at once."""
    assert not harness.sent()
    for _ in range(BACKOFF_MS_MAX):
        harness.wait(1)
        if sent := harness.sent():
            return sent
    return []


@pytest.mark.invariant("I44")
def test_calls_are_not_resent_while_all_of_them_time_out():
    harness = EngineHarness()
    assert resends_during_silence(harness, 200) <= 100  # only the first calls
    assert resends_during_silence(harness, 500) == 0
    assert harness.engine.stats["retries_spared"] >= 500


@pytest.mark.invariant("I44")
@pytest.mark.parametrize("code", [m.NOT_READY, m.NOT_A_MEMBER])
def test_calls_are_not_resent_from_a_silent_node_that_was_already_avoided(code):
    harness = EngineHarness()
    harness.put()
    for _ in range(3):
        ((address, put),) = puts_sent(harness)
        harness.answer(address, m.Failed(put.req, code, ""))
        harness.wait(50)
    resends_during_silence(harness, 200)
    assert resends_during_silence(harness, 500) == 0


def test_any_number_of_calls_can_fail_over_again_after_a_time_without_timeouts():
    harness = EngineHarness()
    resends_during_silence(harness, 200)
    harness.wait(2_000)
    harness.sent()
    for _ in range(1_000):
        harness.put()
    harness.sent()
    harness.wait(300)
    assert len(puts_sent(harness)) == 1_000


def test_occasional_timeouts_do_not_keep_many_calls_from_failing_over():
    harness = EngineHarness()
    for number in range(500):
        harness.put()
        harness.wait(10)
        for address, put in puts_sent(harness):
            if put.attempt or number % 25:
                harness.answer(address, harness.ok(put))
    ops = [harness.put() for _ in range(400)]
    harness.sent()
    harness.wait(300)
    assert {put.put_id for _, put in puts_sent(harness)} >= {op.put_id for op in ops}


def test_all_calls_are_resent_from_a_slow_node_while_their_retries_succeed():
    harness, late = EngineHarness(), []
    for number in range(300):
        harness.put()
        harness.wait(10)
        for address, put in puts_sent(harness):
            if address == A1:
                late.append(put)
            else:
                harness.answer(address, harness.ok(put))
        if number % 2:  # at half the rate of the calls
            harness.answer(A1, harness.ok(late.pop(0)))
    assert harness.engine.stats["retries"] > 100
    assert not [op.error for op in harness.ended() if op.error]


def test_many_calls_can_fail_over_from_two_nodes():
    harness = EngineHarness()
    for _ in range(1_000):
        harness.put()
    for address in (A1, A2, A3):
        assert [to for to, _ in puts_sent(harness)] == [address] * 1_000
        harness.wait(300)


def test_a_request_is_resent_despite_an_empty_budget_if_a_later_one_has_had_a_response():
    harness = EngineHarness()
    resends_during_silence(harness, 200)
    lost, _ = harness.put(), harness.put()
    _, (address, later) = puts_sent(harness)
    harness.answer(address, harness.ok(later))
    harness.wait(300)
    assert lost.put_id in [put.put_id for _, put in puts_sent(harness)]


def test_a_call_that_is_alone_is_always_resent():
    harness = EngineHarness()
    for _ in range(30):
        harness.put()
        attempts = 0
        for _ in range(9):
            attempts += len(puts_sent(harness))
            harness.wait(100)
        assert attempts == 3


@pytest.mark.parametrize("is_rejection_first", [True, False])
@pytest.mark.parametrize("rejected", [0, 1], ids=["the values", "the checksum"])
def test_a_direct_read_asks_another_replica_for_only_its_rejected_part(
    rejected, is_rejection_first
):
    harness, op, asked = directly()
    address, request = asked[1 - rejected]
    name = "n1" if address == A1 else "n2"
    if is_rejection_first:
        reject(harness, *asked[rejected])
    harness.answer(address, part(request, name))
    if not is_rejection_first:
        reject(harness, *asked[rejected])
    ((address, request),) = retries_after_backoff(harness)
    assert (address, request.flags) == (A3, asked[rejected][1].flags)
    assert not op.done
    harness.answer(A3, part(request, "n3"))
    assert (op.response.values, op.response.acked) == ([[5, b"v"]], [name, "n3"])
    assert harness.engine._retries.budget.owed == 0


def test_a_replica_does_not_count_twice_in_a_direct_read_that_is_retried():
    harness, op, asked = directly()
    harness.answer(A1, part(asked[0][1], "n1"))
    reject(harness, *asked[1])
    harness.engine.lost(harness.now, A3)
    harness.sent()
    ((address, request),) = [x for x in retries_after_backoff(harness) if type(x[1]) is m.Get]
    assert address == A2
    harness.answer(A2, part(request, "n2"))
    assert op.response.acked == ["n1", "n2"]


def test_a_retried_part_that_differs_from_the_kept_one_leads_to_a_coordinated_read():
    harness, op, asked = directly()
    harness.answer(A1, part(asked[0][1], "n1"))
    reject(harness, *asked[1])
    ((address, request),) = retries_after_backoff(harness)
    harness.answer(address, part(request, "n3", check=b"newer"))
    ((_, request),) = harness.sent()
    assert (op.done, request.flags) == (False, m.SLOPPY)


def test_a_direct_read_whose_retry_is_rejected_too_goes_to_a_coordinator():
    harness, _, asked = directly()
    harness.answer(A1, part(asked[0][1], "n1"))
    reject(harness, *asked[1])
    reject(harness, *retries_after_backoff(harness)[0])
    ((_, request),) = retries_after_backoff(harness)
    assert request.flags == m.SLOPPY


def test_reads_stay_direct_while_only_one_part_of_each_is_rejected():
    harness = EngineHarness(direct=True)
    for _ in range(200):
        harness.get()
        first, second = harness.sent()
        assert first[1].flags & m.DIRECT
        harness.answer(A1, part(first[1], "n1"))
        reject(harness, *second)
