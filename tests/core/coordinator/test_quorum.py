"""Quorum reads and writes: which replicas are contacted, which count, and the response."""

from __future__ import annotations

import msgspec
import pytest

from dynamo.core.base import frames
from dynamo.core.base import messages as m
from dynamo.core.base.trust import WRITES_MISSED
from tests.support.rings.manual.base import ManualRing


def test_put_is_acknowledged_at_w_and_reaches_every_replica():
    manual_ring = ManualRing()
    a, b, c = manual_ring.owners()
    answer = manual_ring.put(a, "v")
    assert (type(answer), answer.values, answer.stand_ins) == (m.PutOk, [], [])
    assert answer.acked in ([a, b], [a, c])
    assert answer.context
    assert [manual_ring.values(name) for name in (a, b, c)] == [["v"]] * 3
    assert manual_ring.record(a) == manual_ring.record(b) == manual_ring.record(c)


def test_get_sends_a_digest_to_one_other_replica():
    manual_ring = ManualRing()
    a, b, c = manual_ring.owners()
    manual_ring.put(a, "v")
    manual_ring.sent.clear()
    assert manual_ring.read(a) == ["v"]
    fetches = [(dst, msg) for _, dst, msg in manual_ring.sent if isinstance(msg, m.Fetch)]
    answers = [msg for _, _, msg in manual_ring.sent if isinstance(msg, m.Fetched)]
    assert len(fetches) == 1
    assert (answers[0].status, answers[0].obj) == (m.SAME, b"")


def test_an_absent_key_has_a_context_that_a_put_can_use():
    manual_ring = ManualRing()
    a = manual_ring.owners()[0]
    answer = manual_ring.get(a)
    assert (type(answer), answer.values) == (m.GetOk, [])
    assert isinstance(manual_ring.put(a, "v", mode=m.CAUSAL, context=answer.context), m.PutOk)


def test_a_delete_hides_the_value_and_a_put_over_it_shows_the_new_one():
    manual_ring = ManualRing()
    a, b, c = manual_ring.owners()
    seen = manual_ring.put(a, "v1").context
    gone = manual_ring.delete(a, "d", mode=m.CAUSAL, context=seen)
    assert (type(gone), gone.values) == (m.PutOk, [])
    assert manual_ring.read(b) == []
    assert manual_ring.put(b, "v2").values == []
    assert manual_ring.read(c) == ["v2"]


def test_a_blind_delete_removes_nothing():
    manual_ring = ManualRing()
    a = manual_ring.owners()[0]
    manual_ring.put(a, "v1")
    answer = manual_ring.delete(a, "d", mode=m.BLIND)
    assert [payload for _, payload in answer.values] == [b"v1"]
    assert manual_ring.read(a) == ["v1"]


def test_expired_value_is_hidden_but_still_stored():
    manual_ring = ManualRing()
    a, b, c = manual_ring.owners()
    manual_ring.put(a, "v1", ttl_ms=50)
    assert manual_ring.read(b) == ["v1"]
    manual_ring.run(60)
    assert manual_ring.read(b) == []
    assert manual_ring.values(b) == ["v1"]


@pytest.mark.parametrize(("r", "counted"), [(1, 1), (m.QUORUM, 2), (m.ALL, 3), (m.DEFAULT, 2)])
def test_read_waits_for_r_replicas(r, counted):
    manual_ring = ManualRing()
    a = manual_ring.owners()[0]
    manual_ring.put(a, "v")
    answer = manual_ring.get(a, r=r)
    assert len(answer.acked) == counted


@pytest.mark.parametrize("levels", [{"w": 4}, {"pw": 4}, {"w": -7}])
def test_impossible_consistency_level_is_rejected_without_writing(levels):
    manual_ring = ManualRing()
    a = manual_ring.owners()[0]
    answer = manual_ring.put(a, "v", **levels)
    assert (type(answer), answer.code, answer.maybe_applied) == (m.Failed, m.INVALID, 0)
    assert manual_ring.read(a) == []
    assert manual_ring.get(a, r=4).code == m.INVALID


def test_slow_replica_is_hedged_and_repaired_after_its_late_response():
    manual_ring = ManualRing()
    a = manual_ring.owners()[0]
    b, c = manual_ring.nodes[a].table.local(manual_ring.partition()).others
    manual_ring.put(a, "v1")
    manual_ring.lose = lambda src, dst, message: dst == b and isinstance(message, m.Replicate)
    manual_ring.put(a, "v2")
    manual_ring.heal()
    manual_ring.hold = lambda src, dst, message: isinstance(message, m.Fetched) and src == b
    answer = manual_ring.get(a, ms=80)
    assert [payload for _, payload in answer.values] == [b"v2"]
    assert answer.acked == [a, c]
    assert manual_ring.nodes[a].stats["hedged"] == 1
    manual_ring.release()
    manual_ring.run(5)
    assert manual_ring.values(b) == ["v2"], "the slow replica is repaired"


def test_repair_first_read_waits_for_read_repair():
    manual_ring = ManualRing(exchange_ms=1_000_000)
    a, b, c = manual_ring.owners()
    manual_ring.lose = lambda src, dst, message: isinstance(message, m.Replicate) and dst == b
    manual_ring.put(a, "v1")
    manual_ring.heal()
    manual_ring.hold = lambda src, dst, message: isinstance(message, m.ReplicateOk)
    assert manual_ring.get(a, r=3, flags=m.SLOPPY | m.REPAIR_FIRST) is None
    assert manual_ring.values(b) == ["v1"]
    manual_ring.release()
    manual_ring.run(3)
    assert isinstance(manual_ring.answer(), m.GetOk)


@pytest.mark.invariant("C3", "I13")
def test_with_two_replicas_down_sloppy_put_succeeds_and_strict_put_fails():
    manual_ring = ManualRing(nodes=5)
    a, b, c = manual_ring.owners()
    manual_ring.kill(b)
    manual_ring.kill(c)
    manual_ring.run(500)
    answer = manual_ring.put(a, "v1")
    assert isinstance(answer, m.PutOk)
    assert answer.stand_ins[0][0] in answer.acked
    assert answer.stand_ins[0][1] in (b, c)
    strict = manual_ring.put(a, "v2", flags=0)
    assert (strict.code, strict.received, strict.maybe_applied) == (m.UNAVAILABLE, 1, 0)
    strict = manual_ring.put(a, "v3", pw=2)
    assert (strict.code, strict.maybe_applied) == (m.UNAVAILABLE, 0)
    assert manual_ring.read(a) == ["v1"], "the refused puts wrote nothing"


def test_sloppy_read_counts_a_hint_on_a_fallback_node():
    manual_ring = ManualRing(nodes=5)
    a, b, c = manual_ring.owners()
    manual_ring.kill(b)
    manual_ring.kill(c)
    manual_ring.run(500)
    manual_ring.put(a, "v1")
    answer = manual_ring.get(a, ms=100)
    assert [payload for _, payload in answer.values] == [b"v1"]
    assert any(name not in (a, b, c) for name in answer.acked)


def test_non_replica_forwards_each_request_once():
    manual_ring = ManualRing(nodes=5)
    owners = manual_ring.owners()
    spare = next(name for name in manual_ring.names if name not in owners)
    assert isinstance(manual_ring.put(spare, "v1"), m.PutOk)
    assert manual_ring.read(spare) == ["v1"]
    assert manual_ring.hints(spare) == 0
    assert len([1 for src, _, msg in manual_ring.sent if isinstance(msg, m.Forward)]) == 2


def test_forward_to_an_unresponsive_replica_is_retried_on_the_next():
    manual_ring = ManualRing(nodes=5)
    owners = manual_ring.owners()
    spare = next(name for name in manual_ring.names if name not in owners)
    manual_ring.lose = lambda src, dst, message: dst == owners[0]
    answer = manual_ring.put(spare, "v1", ms=400)
    assert isinstance(answer, m.PutOk)
    assert [put.attempt for _, _, put in manual_ring.passed_on()] == [0, 1]
    assert any(isinstance(msg, m.AskId) for _, _, msg in manual_ring.sent)


@pytest.mark.parametrize("options", [{"flags": 0}, {"pw": 1}], ids=str)
def test_forwarded_put_that_cannot_use_a_fallback_waits_for_a_slow_replica(options):
    manual_ring = ManualRing(nodes=3, n=1)
    spare = next(name for name in manual_ring.names if name not in manual_ring.owners())
    manual_ring.hold = lambda src, dst, message: isinstance(message, m.Forwarded)
    assert (
        manual_ring.put(spare, "v1", ms=3 * manual_ring.config.replica_timeout_ms, **options)
        is None
    )
    manual_ring.release()
    manual_ring.run()
    assert isinstance(manual_ring.answer(), m.PutOk)


def test_forwarded_put_waits_for_slow_replicas_if_fallback_nodes_cannot_meet_w():
    manual_ring = ManualRing(nodes=4)
    spare = next(name for name in manual_ring.names if name not in manual_ring.owners())
    manual_ring.hold = lambda src, dst, message: isinstance(message, m.Forwarded)
    assert manual_ring.put(spare, "v1", ms=4 * manual_ring.config.replica_timeout_ms) is None
    manual_ring.release()
    manual_ring.run()
    assert isinstance(manual_ring.answer(), m.PutOk)


def test_read_is_hedged_before_a_short_deadline():
    """I13 regression: the hedge delay, which follows p99, ran past the deadline."""
    manual_ring = ManualRing(hedge_ms_max=200)
    a, b, c = manual_ring.owners()
    manual_ring.put(a, "v1")
    for deaf in (b, c):
        manual_ring.lose = lambda src, dst, message, deaf=deaf: dst == deaf
        assert isinstance(manual_ring.get(a, timeout_ms=100, ms=100), m.GetOk)


def test_forwarding_leaves_time_for_a_second_replica_under_a_short_deadline():
    """I13 regression: a replica that could send but not receive stayed UP and used up the time."""
    manual_ring = ManualRing(nodes=5)
    owners = manual_ring.owners()
    spare = next(name for name in manual_ring.names if name not in owners)
    manual_ring.put(owners[0], "v1")
    manual_ring.lose = lambda src, dst, message: dst == owners[0]
    assert isinstance(manual_ring.get(spare, timeout_ms=140, ms=140), m.GetOk)
    assert isinstance(manual_ring.put(spare, "v2", timeout_ms=140, ms=140), m.PutOk)


def test_unresponsive_replica_gets_a_fallback_after_the_replica_timeout():
    manual_ring = ManualRing(nodes=5)
    a, b, c = manual_ring.owners()
    manual_ring.lose = lambda src, dst, message: dst == b
    manual_ring.put(a, "v1", ms=170)
    held = [name for name in manual_ring.names if manual_ring.hints(name)]
    assert len(held) == 1
    assert held[0] not in (a, b, c)
    assert not manual_ring.nodes[a].operations.pending, (
        "the operation ends once all replicas are covered"
    )


def test_oversized_value_or_key_is_rejected_with_size_and_limit():
    manual_ring = ManualRing(value_bytes_max=100, key_bytes_max=10)
    a = manual_ring.owners()[0]
    answer = manual_ring.put(a, "x" * 101, put_id="x")
    assert (answer.code, answer.text) == (m.TOO_LARGE, "the value has 101 bytes; the limit is 100")
    answer = manual_ring.put(a, "v", key="12345678901")
    assert (answer.code, answer.text) == (m.KEY_TOO_LONG, "the key has 11 bytes; the limit is 10")


def test_a_full_disk_refuses_puts_and_keeps_reads_and_deletes():
    manual_ring = ManualRing()
    a = manual_ring.owners()[0]
    seen = manual_ring.put(a, "v1").context
    manual_ring.stores[a].disk_full = True
    answer = manual_ring.put(a, "v2", mode=m.CAUSAL, context=seen)
    assert (answer.code, answer.maybe_applied) == (m.DISK_FULL, 0)
    assert manual_ring.read(a) == ["v1"]
    assert isinstance(manual_ring.delete(a, "d", mode=m.CAUSAL, context=seen), m.PutOk)
    manual_ring.stores[a].disk_full = False
    assert isinstance(manual_ring.put(a, "v3"), m.PutOk)


def test_durable_write_to_an_in_memory_node_is_rejected():
    manual_ring = ManualRing()
    answer = manual_ring.put(manual_ring.owners()[0], "v", flags=m.SLOPPY | m.DURABLE)
    assert (answer.code, answer.maybe_applied) == (m.INVALID, 0)


def test_acknowledgement_from_before_a_restart_is_ignored():
    """C1: late acknowledgements after a restart do not count toward another operation."""
    manual_ring = ManualRing()
    a, b, c = manual_ring.owners()
    manual_ring.hold = lambda src, dst, message: isinstance(message, m.ReplicateOk)
    manual_ring.put(a, "v1", ms=5)
    manual_ring.kill(a)
    manual_ring.start(a)
    manual_ring.run(60)
    late = [entry for entry in manual_ring.held if entry[1] == a]
    manual_ring.held = []
    manual_ring.lose = lambda src, dst, message: isinstance(message, m.Replicate)
    manual_ring.put(a, "v2", ms=3)
    manual_ring.flying += late
    manual_ring.run(3)
    assert manual_ring.answer() is None


def test_client_message_from_a_peer_and_vice_versa_are_dropped():
    manual_ring = ManualRing()
    node = manual_ring.nodes["n1"]
    manual_ring.flying.append(("client", "n1", m.Ping(1)))
    manual_ring.flying.append(("n2", "n1", m.Ring(1, 1000, 0)))
    manual_ring.run(2)
    assert node.stats["unexpected"] == 2


def test_a_malformed_object_from_a_peer_changes_nothing():
    manual_ring = ManualRing()
    a, b, c = manual_ring.owners()
    manual_ring.put(a, "v1")
    for obj in (b"junk", b"\x91\x93\xc4\x01a\x01\x90", b"\xdf\xff\xff\xff\xff"):
        manual_ring.flying.append(
            (b, a, m.Replicate(9, 500, manual_ring.full(), 1, 0, "", 0, 0, b"", [], obj))
        )
    manual_ring.flying.append(
        (b, a, m.Replicate(9, 500, manual_ring.full(), 1, 0, "", 0, 0, b"", ["x"], b""))
    )
    manual_ring.flying.append((b, a, m.Forward(9, msgspec.Raw(b"\x92\x01\xa1x"), 1, 0)))
    manual_ring.flying.append((b, a, m.Keys(9, 500, 77, b"a", b"b", [], [])))
    manual_ring.flying.append((b, a, m.Roots(9, 500, [1, 2])))
    manual_ring.run(3)
    assert manual_ring.nodes[a].stats["malformed"] == 7
    assert manual_ring.read(a) == ["v1"]


def test_acknowledgement_from_before_a_disk_wipe_is_ignored():
    """C1: the boot counter resets with the disk, but request ids must not repeat."""
    manual_ring = ManualRing()
    a, b, c = manual_ring.owners()
    manual_ring.hold = lambda src, dst, message: isinstance(message, m.ReplicateOk) and dst == a
    manual_ring.put(a, "v1", ms=5)
    manual_ring.kill(a)
    manual_ring.wipe(a)
    manual_ring.start(a)
    manual_ring.run(200)
    late = [entry for entry in manual_ring.held if entry[1] == a]
    manual_ring.held = []
    manual_ring.lose = lambda src, dst, message: isinstance(message, m.Replicate)
    manual_ring.put(a, "v2", mode=m.BLIND, ms=3)
    manual_ring.flying += late
    manual_ring.run(3)
    assert manual_ring.answer() is None


def test_second_replicas_rejection_is_not_returned_while_the_first_is_pending():
    """C1 regression: a put that had been applied was reported as not applied."""
    manual_ring = ManualRing(nodes=5)
    owners = manual_ring.owners()
    spare = next(name for name in manual_ring.names if name not in owners)
    manual_ring.hold = lambda src, dst, message: (
        src == owners[0] and isinstance(message, m.Forwarded)
    )
    manual_ring.run(60)
    manual_ring.stores[owners[1]].disk_full = True
    manual_ring.put(spare, "v1", ms=200)
    refusals = [
        msg for src, _, msg in manual_ring.sent if isinstance(msg, m.Forwarded) and src == owners[1]
    ]
    assert isinstance(frames.unpack(refusals[0].answer, m.TO_CLIENT), m.Failed)
    assert manual_ring.answer() is None
    manual_ring.release()
    manual_ring.run(3)
    assert isinstance(manual_ring.answer(), m.PutOk)


def test_unsynced_replica_does_not_count_toward_pr():
    manual_ring = ManualRing()
    a, b, c = manual_ring.owners()
    manual_ring.put(a, "v1")
    manual_ring.kill(a)
    manual_ring.wipe(a)
    manual_ring.start(a)
    manual_ring.lose = lambda src, dst, message: isinstance(message, (m.Roots, m.Keys))
    manual_ring.run(60)
    assert manual_ring.get(a, pr=3, timeout_ms=300, ms=400).code == m.TIMED_OUT
    assert manual_ring.read(a, pr=2) == ["v1"]


def test_unsynced_replica_is_read_last_for_one_second():
    manual_ring = ManualRing()
    a = manual_ring.owners()[0]
    b, c = manual_ring.nodes[a].table.local(manual_ring.partition()).others
    manual_ring.put(a, "v1")
    manual_ring.kill(b)
    manual_ring.wipe(b)
    manual_ring.start(b)
    manual_ring.lose = lambda src, dst, message: isinstance(message, (m.Roots, m.Keys))
    manual_ring.run(60)

    def asked() -> list[str]:
        manual_ring.sent.clear()
        assert manual_ring.read(a) == ["v1"]
        return [dst for _, dst, message in manual_ring.sent if isinstance(message, m.Fetch)]

    assert asked() == [b, c], "c is asked because b does not count"
    assert asked() == [c]
    manual_ring.run(1_000)
    assert asked() == [b, c]


def test_hedge_timer_does_not_cut_read_repair_short():
    """Regression: the hedge timer abandoned repairs a millisecond after they were sent."""
    manual_ring = ManualRing(exchange_ms=1_000_000, hedge_ms_max=6)
    a = manual_ring.owners()[0]
    b, c = manual_ring.nodes[a].table.local(manual_ring.partition()).others
    manual_ring.put(a, "1", mode=m.BLIND)
    manual_ring.lose = lambda src, dst, message: isinstance(message, m.Replicate) and dst == b
    manual_ring.put(a, "2", mode=m.BLIND)
    manual_ring.heal()
    manual_ring.hold = lambda src, dst, message: isinstance(message, m.ReplicateOk)
    assert manual_ring.get(a, ms=40) is None, (
        "b lacks a sibling, so the response waits for read repair"
    )
    manual_ring.release()
    manual_ring.run(3)
    assert [payload for _, payload in manual_ring.answer().values] == [b"2", b"1"]


def test_read_of_all_replicas_retries_after_a_lost_response():
    """Regression: after one lost response, a read at r=3 waited until its deadline."""
    manual_ring = ManualRing()
    a, b, c = manual_ring.owners()
    manual_ring.put(a, "v1")
    manual_ring.lose = lambda src, dst, message: isinstance(message, m.Fetched) and src == b
    assert manual_ring.get(a, r=3, ms=60) is None
    manual_ring.heal()
    manual_ring.run(200)
    assert isinstance(manual_ring.answer(), m.GetOk)
    assert sorted(manual_ring.answer().acked) == sorted([a, b, c])


@pytest.mark.parametrize("via", [0, 1])
def test_read_of_all_replicas_retries_an_unsynced_replica(via):
    """Regression: a replica became synced 20 ms after it was asked, and was not asked again."""
    manual_ring = ManualRing()
    owners = manual_ring.owners()
    back = owners[1]
    manual_ring.put(owners[0], "v1")
    manual_ring.kill(back)
    manual_ring.wipe(back)
    manual_ring.start(back)
    manual_ring.lose = lambda src, dst, message: isinstance(message, (m.Roots, m.Keys))
    manual_ring.run(60)
    assert manual_ring.get(owners[via], r=3, ms=20) is None
    manual_ring.heal()
    manual_ring.run(700)
    assert isinstance(manual_ring.answer(), m.GetOk)
    assert sorted(manual_ring.answer().acked) == sorted(owners)
    assert [payload for _, payload in manual_ring.answer().values] == [b"v1"]


def test_read_fails_fast_when_too_few_replicas_are_reachable():
    """Regression: the client kept waiting although every reachable node had responded."""
    manual_ring = ManualRing(nodes=5)
    a, b, c = manual_ring.owners()
    manual_ring.put(a, "v1")
    spare = next(name for name in manual_ring.names if name not in (a, b, c))
    manual_ring.isolate(a, spare)
    manual_ring.run(600)  # until the two sides see each other as DOWN
    answer = manual_ring.get(a, ms=20)
    assert answer is not None, "the client is still waiting, although no other replica can respond"
    assert (type(answer), answer.code, answer.received) == (m.Failed, m.UNAVAILABLE, 1)
    assert manual_ring.read(b) == ["v1"], "the side with two replicas can read"


def test_hint_does_not_count_toward_pr():
    """PR counts only real replicas. The single replica is unreachable, but not yet DOWN."""
    manual_ring = ManualRing(nodes=3, n=1)
    (owner,) = manual_ring.owners()
    spare = next(name for name in manual_ring.names if name != owner)
    manual_ring.lose = lambda src, dst, message: isinstance(
        message, m.Forward | m.Fetch | m.Replicate
    )
    manual_ring.put(spare, "kept", ms=400)
    assert manual_ring.hints(spare) == 1
    assert manual_ring.read(spare, r=1, timeout_ms=300, ms=310) == ["kept"]
    assert isinstance(manual_ring.get(spare, r=1, pr=1, timeout_ms=300, ms=310), m.Failed)


@pytest.mark.parametrize("maybe_applied", [0, 1])
def test_forwarded_put_is_maybe_applied_if_an_earlier_replica_says_so(maybe_applied):
    """I2: the last replica's rejection says nothing about the replica that was tried before it."""
    manual_ring = ManualRing(nodes=4)
    (spare,) = {*manual_ring.names} - {*manual_ring.owners()}
    manual_ring.lose = lambda src, dst, message: isinstance(message, m.Forward)
    manual_ring.put(spare, ms=1)
    while len(manual_ring.passed_on()) < 2:
        assert manual_ring.answer() is None
        manual_ring.run(1)
    for (owner, req, put), maybe in zip(manual_ring.passed_on(), (maybe_applied, 0), strict=True):
        failed = m.Failed(put.req, m.OVERLOADED, "busy", maybe_applied=maybe)
        manual_ring.flying.append((owner, spare, m.Forwarded(req, frames.pack(failed))))
    manual_ring.run(2)
    assert (type(manual_ring.answer()), manual_ring.answer().maybe_applied) == (
        m.Failed,
        maybe_applied,
    )


# --- client-coordinated reads ---------------------------------------------------------------------


def test_direct_read_returns_the_local_row_and_the_required_quorum():
    manual_ring = ManualRing(4)
    a, b, c = manual_ring.owners()
    (spare,) = {*manual_ring.names} - {a, b, c}
    manual_ring.put(a, "v")
    manual_ring.sent.clear()
    flags = m.SLOPPY | m.DIRECT
    whole, brief = manual_ring.get(a, flags=flags), manual_ring.get(b, flags=flags | m.BRIEF)
    ownership = manual_ring.nodes[a].table.ownerships[manual_ring.partition()]
    assert whole.part == brief.part == (ownership.ver << 2 | ownership.phase) << 8 | 2
    assert whole.check == brief.check != b""
    assert (bool(whole.context), brief.context) == (True, b"")
    assert ([value[1] for value in whole.values], brief.values) == ([b"v"], [])
    assert (whole.acked, brief.acked) == ([a], [b])
    assert not [message for _, _, message in manual_ring.sent if isinstance(message, m.Fetch)]
    assert manual_ring.get(a, r=m.ALL, flags=flags).part & 0xFF == 3
    passed_on = manual_ring.get(spare, flags=flags)
    assert (passed_on.part, len(passed_on.acked)) == (0, 2), "a non-replica forwards the read"


def test_unsynced_replica_coordinates_a_direct_read():
    manual_ring = ManualRing()
    a, *_ = manual_ring.owners()
    manual_ring.put(a, "v")
    manual_ring.nodes[a].trust.report_partition(WRITES_MISSED, manual_ring.partition())
    answer = manual_ring.get(a, flags=m.SLOPPY | m.DIRECT | m.BRIEF)
    assert (answer.part, [value[1] for value in answer.values]) == (0, [b"v"])
    assert a not in answer.acked
