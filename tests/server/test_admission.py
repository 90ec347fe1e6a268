"""Admission control: which client requests a node admits, queues or rejects."""

from __future__ import annotations

from typing import Any

import pytest

from dynamo.core.base import messages as m
from dynamo.core.coordinator import admission
from dynamo.core.coordinator.admission import Admission

pytestmark = pytest.mark.thorough

COST_US = 50.0  # the cost per message that a new `Admission` assumes
ROOM = int(admission.TURN_MS_MAX * 1_000 / COST_US)


def gets(count: int, first: int = 0, client: bytes = b"c") -> list[Any]:
    return [(client, m.Get(first + i, 900, b"k", 0, 0, 0, 0, 1), 0) for i in range(count)]


def put(size: int) -> Any:
    return (b"c", m.Put(1, 900, b"k", 0, 0, 0, b"", b"", 0, 0, 0, 1, 0, bytes(size)), 0)


def numbers(requests: list[Any]) -> list[int]:
    return [message.req for _, message, _ in requests]


def offer_load(control: Admission, per_ms: int, ms: int, every_ms: int = 5) -> tuple[int, int]:
    """Offer `per_ms` requests per ms, and return how many are admitted and how many rejected."""
    taken = 0
    for now_ms in range(every_ms, ms + 1, every_ms):
        taken += len(control.admit(gets(per_ms * every_ms), 0, now_ms))
    return taken, len(control.rejected)


def test_requests_that_fit_in_one_turn_are_admitted_directly() -> None:
    control, arrived = Admission(), gets(ROOM)
    assert control.admit(arrived, 0, 1) is arrived
    assert not control
    assert not control.rejected


def test_burst_is_served_in_order_without_rejections() -> None:
    """A client batch has 512 operations in flight, and must not be rejected for that."""
    control = Admission()
    taken = control.admit(gets(300), 0, 1)
    now_ms = 1
    while control:
        now_ms += 4
        taken += control.admit([], 0, now_ms)
    assert numbers(taken) == list(range(300))
    assert not control.rejected


def test_peer_messages_have_priority_but_leave_clients_a_minimum() -> None:
    half, full = Admission(), Admission()
    for now_ms in range(1, 100):
        half.admit(gets(2 * ROOM), ROOM // 2, now_ms)
        full.admit(gets(2 * ROOM), 10 * ROOM, now_ms)
    assert len(half.admit([], ROOM // 2, 100)) == ROOM // 2
    assert len(full.admit([], 10 * ROOM, 100)) == admission.SLOTS_MIN


def test_admission_rate_is_stable_when_each_request_causes_three_messages() -> None:
    """Counting only the last turn's messages made the capacity oscillate between full and empty."""
    control, taken = Admission(), 0
    rooms = []
    for now_ms in range(5, 1_000, 5):
        taken = len(control.admit(gets(ROOM), 3 * taken, now_ms))
        rooms.append(taken)
    assert set(rooms[-20:]) <= {ROOM // 4, ROOM // 4 + 1}


def test_overload_is_rejected_immediately_and_the_queue_stays_short() -> None:
    """At five times the capacity, the queue still holds only `WAIT_MS` of work."""
    control = Admission()
    per_ms = ROOM // 5  # the capacity of one turn, every 5 ms
    taken, refused = offer_load(control, 5 * per_ms, 2_000)
    assert taken == per_ms * 2_000
    assert refused + len(control) == 4 * per_ms * 2_000
    assert len(control) <= (admission.WAIT_MS + 5) * per_ms


def test_flooding_client_does_not_cause_rejections_for_others() -> None:
    control = Admission()
    for now_ms in range(5, 1_000, 5):
        control.admit(gets(500) + gets(1, client=b"modest"), 0, now_ms)
    assert len(control.rejected) > 10_000
    assert {client for client, _, _ in control.rejected} == {b"c"}
    assert len(control) < 2 * admission.WAIT_MS * ROOM


def test_queue_length_does_not_grow_with_the_number_of_flooding_clients() -> None:
    alone, crowd = Admission(), Admission()
    alone.admit(gets(50_000), 0, 5)
    crowd.admit([one for name in range(500) for one in gets(100, client=b"%d" % name)], 0, 5)
    assert len(crowd) <= 1.5 * len(alone)


def test_admin_requests_bypass_the_queue() -> None:
    control = Admission()
    control.admit(gets(ROOM + 140), 0, 1)
    status = (b"admin", m.Status(1, 1_000, "status"), 0)
    assert control.admit([*gets(10), status], 0, 2)[0] is status


def test_admin_requests_beyond_their_reserve_are_queued() -> None:
    control = Admission()
    status = [(b"admin", m.Status(i, 1_000, "status"), 0) for i in range(1_000)]
    assert len(control.admit(status, 0, 1)) == admission.BYPASS_MAX + ROOM


def test_rate_limit_throughput_holds_under_overload() -> None:
    control = Admission(per_s=2_000)
    taken, refused = offer_load(control, 10, 10_000)
    assert taken == pytest.approx(20_000, abs=2_000 * admission.BURST_MS / 1_000 + 10)
    assert refused >= 79_000


@pytest.mark.parametrize(("puts_per_s", "gets_per_s"), [(1_200, 600), (3_000, 0)])
def test_replicas_share_the_rate_limit_of_puts(puts_per_s: int, gets_per_s: int) -> None:
    primary, replica = Admission(per_s=1_000), Admission(per_s=1_000)
    copy = ("n1", m.Replicate(1, 900, b"k", 1, 0, "", 1, 0, b"actor", [], b""), 0)
    written = read = 0
    for now_ms in range(5, 10_001, 5):
        puts = primary.admit([put(1)] * (puts_per_s // 200), 0, now_ms)
        primary.share_puts(puts, 3)
        replica.share_puts([copy] * len(puts), 3)
        written += len(puts)
        read += len(replica.admit(gets(10), 0, now_ms))
    assert (written / 10, read / 10) == pytest.approx((puts_per_s, gets_per_s), abs=10)


def test_requests_below_the_rate_limit_are_not_queued() -> None:
    control = Admission(per_s=2_000)
    assert offer_load(control, 1, 1_000) == (1_000, 0)


def test_loop_sleeps_briefly_while_rate_limited() -> None:
    """Otherwise, a node at its limit would spin and admit requests one at a time."""
    control = Admission(per_s=100)
    control.admit(gets(10), 0, 1)
    assert len(control)
    assert control.poll_timeout_ms() == admission.PAUSE_MS
    busy = Admission()
    busy.admit(gets(ROOM + 140), 0, 1)
    assert len(busy)
    assert busy.poll_timeout_ms() == 0


def test_requests_queued_during_a_node_pause_are_rejected() -> None:
    """The clients have failed over by then, so the work would be wasted."""
    control = Admission()
    control.admit(gets(ROOM + 140), 0, 1)
    waiting = len(control)
    assert control.admit([], 0, 2 + admission.LATE_MS) == []
    assert len(control.rejected) == waiting


def test_queue_is_bounded_in_bytes() -> None:
    control = Admission()
    control.measure(32 * 20_000.0, 32)  # they also cost more
    control.admit([put(4 << 20)] * 2 * ROOM, 0, 1)
    assert len(control) <= admission.WAITING_BYTES_MAX // (4 << 20)
    assert control.rejected


def test_turn_capacity_adapts_to_the_measured_message_cost() -> None:
    cheap, dear = Admission(), Admission()
    for _ in range(50):
        cheap.measure(100 * 25.0, 100)
        dear.measure(100 * 100.0, 100)
    assert len(cheap.admit(gets(500), 0, 1)) == pytest.approx(2 * ROOM, rel=0.01)
    assert len(dear.admit(gets(500), 0, 1)) == pytest.approx(ROOM / 2, abs=2)


def test_one_slow_turn_barely_changes_the_cost_estimate() -> None:
    control = Admission()
    control.measure(1e6, 32)  # one second, as when Merkle trees are summed
    assert len(control.admit(gets(500), 0, 1)) > 0.8 * ROOM


@pytest.mark.parametrize(("cost_us", "turn_ms"), [(2, 3), (10, 5.12), (200, 12)])
def test_turns_are_longer_on_slower_machines(cost_us: int, turn_ms: float) -> None:
    control = Admission()
    for _ in range(100):
        control.measure(100 * cost_us, 100)
    assert len(control.admit(gets(2_000), 0, 1)) * cost_us / 1_000 == pytest.approx(
        turn_ms, rel=0.02
    )
