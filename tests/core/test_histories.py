"""Scenarios that lose or corrupt data unless a specific invariant of the core holds.

Each test names its invariant. Most then disable that invariant in the real code and check that the
failure appears.
"""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from dynamo.core.base import messages as m
from dynamo.core.base.spaces import OBJECTS
from dynamo.core.base.trust import DiskTrust
from dynamo.core.coordinator import writes
from dynamo.core.coordinator.fanout import Fanout
from dynamo.core.coordinator.put_decision import Store
from dynamo.core.coordinator.put_state import PutOperation
from dynamo.core.coordinator.reads import Reads
from dynamo.core.coordinator.serving import Serving
from dynamo.core.coordinator.visibility import Visibility
from dynamo.core.coordinator.writes import Writes
from dynamo.core.rows.identity import ReplicaIdentity
from dynamo.core.rows.put_ids import PutIds
from dynamo.core.rows.replica import Replica
from dynamo.core.values import dvv
from tests.support.rings.manual.base import ManualRing, value_id


def to(*names: str):
    return lambda src, dst, message: dst in names


def hints_without_ids(monkeypatch) -> None:
    """Break D5 for hints: they no longer carry the ids of the puts that they superseded."""
    monkeypatch.setattr("dynamo.core.hints.hints.Hints._join_ids", lambda self, ids, more: ())


def kinds(*wanted: int):
    return lambda src, dst, message: type(message) in wanted


# --- dots, actors, contexts --------------------------------------------------------------------


def fallback_twice() -> ManualRing:
    """A fallback coordinates v1, hands it off and deletes the hint; then it coordinates v2."""
    manual_ring = ManualRing(nodes=4)
    owners = manual_ring.owners()
    (spare,) = [name for name in manual_ring.names if name not in owners]
    manual_ring.isolate(spare)
    manual_ring.run(500)
    assert isinstance(manual_ring.put(spare, "v1", mode=m.BLIND, w=1), m.PutOk)
    manual_ring.settle()
    assert manual_ring.hints(spare) == 0
    manual_ring.isolate(spare)
    manual_ring.run(500)
    assert isinstance(manual_ring.put(spare, "v2", mode=m.BLIND, w=1), m.PutOk)
    manual_ring.settle()
    return manual_ring


def test_fallback_uses_a_new_actor_after_deleting_its_hint(monkeypatch):
    """D3: v2 must not claim to have seen v1."""
    manual_ring = fallback_twice()
    assert manual_ring.read(manual_ring.owners()[0]) == ["v1", "v2"]

    one_actor(monkeypatch)
    manual_ring = fallback_twice()
    assert len(manual_ring.read(manual_ring.owners()[0])) == 1, (
        "the bug loses one of two acknowledged writes"
    )


def one_actor(monkeypatch) -> None:
    """Break D3: always use the same actor for a partition, even after data is lost."""

    def mint(self, partition, clock, context, value, update=None, *_):
        actor = self.identity.prefix(partition) + b"always"
        clock, n = dvv.put(clock, context, actor, value)
        return clock, actor, n

    monkeypatch.setattr(Replica, "assign_dot", mint)
    monkeypatch.setattr(Replica, "retire_if_peer_ahead", lambda *args: None)
    monkeypatch.setattr(Replica, "detect_reused_dot", lambda *args: 0)


def forgotten_key() -> ManualRing:
    """The coordinator silently loses a row. Its next put must not look obsolete."""
    manual_ring = ManualRing()
    a, b, c = manual_ring.owners()
    manual_ring.put(a, "v1")
    manual_ring.put(a, "v2")
    manual_ring.forget_row(a)
    manual_ring.lose = to(c)  # c holds v2 and misses the next put
    manual_ring.put(a, "v3", mode=m.BLIND, w=1, ms=3)
    manual_ring.heal()
    return manual_ring


@pytest.mark.invariant("D3")
def test_store_that_lost_a_key_does_not_reuse_its_counter(monkeypatch):
    """D3: 1,876 of 4,000 histories lose an update when a lost counter is reused."""
    manual_ring = forgotten_key()
    manual_ring.settle()
    assert [manual_ring.values(n) for n in manual_ring.owners()] == [["v2", "v3"]] * 3

    one_actor(monkeypatch)
    manual_ring = forgotten_key()
    manual_ring.settle()
    assert all("v3" not in manual_ring.values(n) for n in manual_ring.owners()), (
        "the bug loses the acknowledged v3"
    )


def rolled_back() -> tuple[ManualRing, m.Message]:
    """The coordinator's row is rolled back, so it issues a dot that its peers already have."""
    manual_ring = ManualRing()
    a, b, c = manual_ring.owners()
    manual_ring.put(a, "v1", mode=m.BLIND)
    old = manual_ring.record(a)
    manual_ring.put(a, "v2", mode=m.BLIND)
    manual_ring.put(a, "v3", mode=m.BLIND)
    manual_ring.forget_row(a, row=old)
    answer = manual_ring.put(a, "v4", mode=m.BLIND)
    return manual_ring, answer


def test_put_is_reissued_when_an_acknowledgement_reveals_amnesia(monkeypatch):
    """REPLICATE_OK carries the replica's counter; if it is higher, the response does not count."""
    manual_ring, answer = rolled_back()
    assert isinstance(answer, m.PutOk)
    assert manual_ring.nodes[manual_ring.owners()[0]].stats["amnesia"] == 1
    manual_ring.settle()
    for name in manual_ring.owners():
        assert manual_ring.values(name) == ["v1", "v2", "v3", "v4"]

    monkeypatch.setattr(Replica, "detect_reused_dot", lambda *args: 0)
    monkeypatch.setattr(Replica, "retire_if_peer_ahead", lambda *args: None)
    manual_ring, answer = rolled_back()
    assert isinstance(answer, m.PutOk)
    manual_ring.settle()
    assert "v4" not in manual_ring.read(manual_ring.owners()[1]), (
        "the bug loses the acknowledged v4"
    )


def test_actor_is_retired_when_a_peers_clock_is_ahead_of_its_own():
    """Amnesia is detected through read repair rather than a put (riak_kv#1643)."""
    manual_ring = ManualRing()
    a, b, c = manual_ring.owners()
    manual_ring.put(a, "v1")
    old = manual_ring.record(a)
    manual_ring.put(a, "v2")
    before = manual_ring.nodes[a].replica.identity.prefix(manual_ring.partition())
    manual_ring.forget_row(a, row=old)
    assert manual_ring.read(b, r=3) == ["v2"]
    manual_ring.run(20)
    assert manual_ring.nodes[a].replica.identity.prefix(manual_ring.partition()) != before
    assert manual_ring.values(a) == ["v2"]


def test_restart_that_may_have_lost_writes_retires_all_actors():
    manual_ring = ManualRing()
    a = manual_ring.owners()[0]
    manual_ring.put(a, "v1")
    prefix = manual_ring.nodes[a].replica.identity.prefix(manual_ring.partition())
    manual_ring.kill(a)
    assert manual_ring.start(a).replica.identity.prefix(manual_ring.partition()) == prefix, (
        "with synced writes, nothing was lost"
    )
    manual_ring.kill(a)
    manual_ring.stores[a].unclean = True
    node = manual_ring.start(a)
    assert node.replica.identity.prefix(manual_ring.partition()) != prefix
    assert not node.ready, "X1: it must resync the writes that it may have lost"


def power_fails_during_a_commit() -> ManualRing:
    """A put through a reaches b but not a's own disk; then a and c store another put."""
    manual_ring = ManualRing(exchange_ms=1_000_000)
    a, b, c = manual_ring.owners()
    manual_ring.put(a, "v1")
    store, node = manual_ring.stores[a], manual_ring.nodes[a]
    store.write = lambda: True
    lost = m.Put(
        99, 900, manual_ring.full(), 1, 0, m.BLIND, b"", value_id("v2"), 0, 0, 0, 1, 0, b"v2"
    )
    manual_ring.now += 1
    ahead = node.prepare(manual_ring.now, [(b"client", lost, manual_ring.now)])
    assert {type(message) for _, message in ahead} == {m.Replicate}, "no response before the commit"
    manual_ring.kill(a)
    store.may_have_lost_unsynced = True
    manual_ring.flying += [(a, dst, message) for dst, message in ahead if dst == b]
    manual_ring.run(5)
    manual_ring.isolate(b)
    manual_ring.start(a)
    manual_ring.run(400)
    manual_ring.put(a, "v3", mode=m.BLIND, ms=60)
    return manual_ring


def test_dot_replicated_before_a_failed_commit_is_not_reused(monkeypatch):
    """N1: a message sent during a commit may carry a dot that never reaches the disk."""
    manual_ring = power_fails_during_a_commit()
    manual_ring.settle()
    assert manual_ring.read(manual_ring.owners()[0]) == ["v1", "v2", "v3"]

    monkeypatch.setattr(ReplicaIdentity, "new_incarnation", lambda self: None)
    manual_ring = power_fails_during_a_commit()
    manual_ring.settle()
    replica_values = [manual_ring.values(name) for name in manual_ring.owners()]
    assert replica_values == [["v1", "v3"], ["v1", "v2"], ["v1", "v3"]], (
        "the bug leaves one dot with two values"
    )


def sibling_beside_the_answer() -> ManualRing:
    """A puts 1; B blindly puts 2; A puts 3 over 1, and then 4 with the response's context."""
    manual_ring = ManualRing()
    a = manual_ring.owners()[0]
    seen = manual_ring.put(a, "1").context
    manual_ring.put(a, "2", mode=m.BLIND)
    answer = manual_ring.put(a, "3", mode=m.CAUSAL, context=seen)
    # A client that gets a context without values has not seen 2.
    if not answer.values:
        manual_ring.put(a, "4", mode=m.CAUSAL, context=answer.context)
    return manual_ring


@pytest.mark.invariant("D4")
def test_put_response_includes_the_siblings_that_its_context_covers(monkeypatch):
    """D4: 3,318 of 4,000 histories lose a value when the context comes without its siblings."""
    manual_ring = sibling_beside_the_answer()
    assert [payload for _, payload in manual_ring.replies[-1].values] == [b"3", b"2"]
    assert manual_ring.read(manual_ring.owners()[1]) == ["2", "3"]

    monkeypatch.setattr(Visibility, "live_values", lambda self, clock: dvv.live(clock, 0)[:1])
    monkeypatch.setattr(Fanout, "_respond", answer_without_siblings)
    manual_ring = sibling_beside_the_answer()
    monkeypatch.undo()
    assert manual_ring.read(manual_ring.owners()[1]) == ["4"], (
        "the bug loses the acknowledged, unread value 2"
    )


def answer_without_siblings(self, op) -> None:
    context = self._visibility.seal_context(op.key, op.replication.clock)
    self.replies.succeed(op, m.PutOk(op.client_req, context, [], op.acked[:], [], b""))


def retried_put(away_ms: int = 0, **config) -> ManualRing:
    """a stores a put and dies before replicating it; b stores the retry, which is overwritten."""
    manual_ring = ManualRing(**config)
    a, b, c = manual_ring.owners()
    first = manual_ring.put(a, "old")
    manual_ring.lose = lambda src, dst, message: src == a
    manual_ring.put(a, "x", mode=m.CAUSAL, context=first.context, ms=3)
    manual_ring.kill(a)
    manual_ring.heal()
    again = manual_ring.put(b, "x", mode=m.CAUSAL, context=first.context, attempt=1, ms=400)
    assert isinstance(again, m.PutOk)
    assert isinstance(
        manual_ring.put(b, "y", mode=m.CAUSAL, context=again.context, ms=400), m.PutOk
    )
    manual_ring.run(away_ms)
    manual_ring.start(a)
    return manual_ring


@pytest.mark.invariant("D5")
@pytest.mark.parametrize("reader", [0, 1, 2])
def test_duplicate_of_a_superseded_put_is_never_returned(reader, monkeypatch):
    """D5: a single read-modify-write client never sees a sibling, whichever node responds."""
    manual_ring = retried_put()
    manual_ring.run(60)
    assert manual_ring.read(manual_ring.owners()[reader], ms=60) == ["y"]
    manual_ring.settle()
    assert [manual_ring.values(name) for name in manual_ring.owners()] == [["y"]] * 3

    monkeypatch.setattr(Replica, "_drop_superseded", lambda self, storage_key, clock, ids: clock)
    monkeypatch.setattr(Visibility, "live_values", lambda self, clock: dvv.live(clock, 0))
    manual_ring = retried_put()
    manual_ring.settle()
    assert manual_ring.read(manual_ring.owners()[reader]) == ["x", "y"]


def test_retry_found_on_another_replica_is_not_applied_again():
    """A retry looks up its put id on R replicas before it is given a dot."""
    manual_ring = ManualRing()
    a, b, c = manual_ring.owners()
    manual_ring.lose = kinds(m.ReplicateOk)
    manual_ring.put(a, "x", timeout_ms=5, ms=10)
    manual_ring.heal()
    answer = manual_ring.put(b, "x", attempt=1)
    assert isinstance(answer, m.PutOk)
    assert len(manual_ring.row(b)) == 1, "the put has only one dot"
    assert manual_ring.read(c) == ["x"]


def test_retry_of_a_superseded_put_changes_nothing():
    manual_ring = ManualRing()
    a, b, c = manual_ring.owners()
    seen = manual_ring.put(a, "x").context
    manual_ring.put(a, "y", mode=m.CAUSAL, context=seen)
    answer = manual_ring.put(b, "x", attempt=1)
    assert isinstance(answer, m.PutOk)
    assert [payload for _, payload in answer.values] == [b"y"], "the response has the current value"
    manual_ring.settle()
    assert manual_ring.read(a) == ["y"]


def test_ids_of_superseded_puts_survive_a_restart():
    manual_ring = ManualRing()
    a, b, c = manual_ring.owners()
    seen = manual_ring.put(a, "x").context
    manual_ring.put(a, "y", mode=m.CAUSAL, context=seen)
    for name in (a, b, c):
        manual_ring.kill(name)
        manual_ring.start(name)
    manual_ring.run(60)
    manual_ring.put(b, "x", attempt=1)
    manual_ring.settle()
    assert manual_ring.read(a) == ["y"]


@pytest.mark.parametrize("how", ["gone", "rotten"])
def test_value_is_visible_again_after_the_only_row_superseding_it_is_lost(how, monkeypatch):
    """D5 regression: only the lost row had `newer`, but `acked` stayed hidden as well."""

    def lost() -> list[str]:
        manual_ring = ManualRing()
        a, b, c = manual_ring.owners()
        manual_ring.put(b, "acked")
        seen = manual_ring.get(a).context
        manual_ring.put(c, "other", mode=m.BLIND)
        manual_ring.isolate(a)
        manual_ring.put(a, "newer", mode=m.CAUSAL, context=seen, w=1)
        assert manual_ring.values(a) == ["newer", "other"]
        record = manual_ring.record(a)
        manual_ring.kill(a)
        if how == "gone":
            manual_ring.stores[a].delete(OBJECTS, manual_ring.storage_key())
        else:
            manual_ring.stores[a].put(OBJECTS, manual_ring.storage_key(), record[:-1] + b"?")
        manual_ring.stores[a].commit()
        manual_ring.start(a)
        manual_ring.settle(2_000)
        return manual_ring.read(b)

    assert lost() == ["acked", "other"]

    monkeypatch.setattr(PutIds, "_has_row", lambda *args: True)
    monkeypatch.setattr(PutIds, "forget_for_row", lambda *args: None)
    assert lost() == ["other"], "the bug loses the acknowledged value"


def lone_value() -> ManualRing:
    """Write three blind values through a. c misses the second."""
    manual_ring = ManualRing()
    a, b, c = manual_ring.owners()
    manual_ring.put(a, "1", mode=m.BLIND)
    manual_ring.lose = to(c)
    manual_ring.put(a, "2", mode=m.BLIND)
    manual_ring.heal()
    manual_ring.put(a, "3", mode=m.BLIND)
    return manual_ring


def test_replicas_get_the_whole_object(monkeypatch):
    """3,994 of 4,000 histories lose writes when only the new value is sent."""
    manual_ring = lone_value()
    assert manual_ring.values(manual_ring.owners()[2]) == ["1", "2", "3"]

    message = Fanout._message

    def value_only(self, op, hint_target, spare=False):
        obj = dvv.encode([(op.replication.actor, op.replication.n, [op.value])])
        return replace(message(self, op, hint_target, spare), obj=obj)

    monkeypatch.setattr(Fanout, "_message", value_only)
    manual_ring = lone_value()
    manual_ring.settle()
    assert manual_ring.read(manual_ring.owners()[0]) != ["1", "2", "3"]


@pytest.mark.invariant("D4")
def test_forged_or_foreign_context_is_rejected():
    manual_ring = ManualRing()
    a = manual_ring.owners()[0]
    context = manual_ring.put(a, "v1").context
    for bad in (context[:-1], context[:5] + b"\0" + context[6:], b"\x02" + context[1:], b"junk"):
        answer = manual_ring.put(a, "v2", mode=m.CAUSAL, context=bad)
        assert (type(answer), answer.code) == (m.Failed, m.BAD_CONTEXT)
    other = manual_ring.put(manual_ring.owners("other")[0], "w1", key="other").context
    answer = manual_ring.put(a, "v2", mode=m.CAUSAL, context=other)
    assert (type(answer), answer.code, answer.maybe_applied) == (m.Failed, m.BAD_CONTEXT, 0)
    assert manual_ring.read(a) == ["v1"]


@pytest.mark.invariant("I2")
def test_auto_put_over_siblings_returns_a_conflict():
    manual_ring = ManualRing()
    a = manual_ring.owners()[0]
    manual_ring.put(a, "1", mode=m.BLIND)
    manual_ring.put(a, "2", mode=m.BLIND)
    answer = manual_ring.put(a, "3")
    assert isinstance(answer, m.Conflict)
    assert sorted(payload for _, payload in answer.values) == [b"1", b"2"]
    answer = manual_ring.put(a, "4", mode=m.CAUSAL, context=answer.context)
    assert answer.values == []
    assert manual_ring.read(a) == ["4"]


def test_blind_puts_are_refused_at_the_sibling_limit_and_nothing_is_dropped():
    manual_ring = ManualRing(siblings_max=3)
    a = manual_ring.owners()[0]
    for i in range(3):
        assert isinstance(manual_ring.put(a, str(i), mode=m.BLIND), m.PutOk)
    answer = manual_ring.put(a, "3", mode=m.BLIND)
    assert (type(answer), answer.code) == (m.Failed, m.TOO_MANY_SIBLINGS)
    assert "context" in answer.text
    assert manual_ring.read(a) == ["0", "1", "2"]


# --- requests -------------------------------------------------------------------------------------


def test_duplicated_acknowledgement_counts_once_toward_w(monkeypatch):
    """C2: acknowledgements are counted per distinct node."""

    def strict_put() -> tuple[ManualRing, m.Message | None]:
        manual_ring = ManualRing()
        a, b, c = manual_ring.owners()
        manual_ring.lose = to(c)
        manual_ring.hold = kinds(m.ReplicateOk)
        manual_ring.put(a, "x", w=3, flags=0, ms=5)
        manual_ring.held *= 3
        manual_ring.release()
        manual_ring.run(5)
        return manual_ring, manual_ring.answer()

    assert strict_put()[1] is None

    plain = Fanout.on_replicate_ok

    def count_each(self, op, sender, message):
        plain(self, op, sender, message)
        if not op.done:
            op.waiting[sender] = ""

    monkeypatch.setattr(Fanout, "on_replicate_ok", count_each)
    monkeypatch.setattr(PutOperation, "count_ack", count_names)
    with pytest.raises(AssertionError, match="C2"):
        strict_put()


def lonely_reader() -> m.Message | None:
    """Read with two of three replicas unreachable and nothing on the fallback."""
    manual_ring = ManualRing(nodes=4)
    a, b, c = manual_ring.owners()
    (spare,) = [name for name in manual_ring.names if name not in (a, b, c)]
    manual_ring.lose = to(a)
    manual_ring.run(500)
    manual_ring.put(b, "v1", flags=0)
    manual_ring.heal()
    manual_ring.lose = lambda src, dst, message: b in (src, dst) or c in (src, dst)
    manual_ring.run(500)
    return manual_ring.get(a, r=2, ms=30, timeout_ms=20)


@pytest.mark.invariant("R4")
def test_empty_fallback_does_not_count_toward_r(monkeypatch):
    """R4, riak_cs#170: an empty fallback reported "not found" for a key that replicas held."""
    answer = lonely_reader()
    assert isinstance(answer, m.Failed)

    plain = Serving.on_fetch

    def all_count(self, sender, message, sent_at_ms):
        plain(self, sender, message, sent_at_ms)
        dest, answer = self._replies.outbox.pop()
        self._replies.outbox.append((dest, replace(answer, counts=1)))

    monkeypatch.setattr(Serving, "on_fetch", all_count)
    answer = lonely_reader()
    assert (type(answer), answer.values) == (m.GetOk, [])


def wiped_reader() -> tuple[ManualRing, list[str]]:
    """a is down, b is wiped and c is stale. Read at r=2."""
    manual_ring = ManualRing()
    a, b, c = manual_ring.owners()
    manual_ring.put(a, "v1")
    manual_ring.lose = to(c)
    manual_ring.put(b, "v2", ms=6)  # stored on a and b
    manual_ring.kill(a)
    manual_ring.heal()
    manual_ring.kill(b)
    manual_ring.wipe(b)
    manual_ring.start(b)
    manual_ring.lose = lambda src, dst, message: isinstance(message, (m.Roots, m.Keys))
    manual_ring.run(500)
    answer = manual_ring.get(c, r=2, ms=210, timeout_ms=200)
    return manual_ring, answer


@pytest.mark.invariant("R4", "I6")
def test_wiped_replica_does_not_count_toward_r_until_synced(monkeypatch):
    """X1: a and b held v2 (W=2). With a down and b wiped, R=2 must not return v1."""
    manual_ring, answer = wiped_reader()
    assert isinstance(answer, m.Failed)
    manual_ring.start(manual_ring.owners()[0])
    manual_ring.settle(1500)
    assert all(node.ready for node in manual_ring.nodes.values())
    assert manual_ring.read(manual_ring.owners()[1]) == ["v2"]

    monkeypatch.setattr(DiskTrust, "counts_toward_r", lambda self, partition: True)
    _, answer = wiped_reader()
    assert [payload for _, payload in answer.values] == [b"v1"], (
        "the bug allows a stale read after an acknowledged write"
    )


def test_a_request_under_an_older_register_is_refused_with_the_newer_one():
    manual_ring = ManualRing()
    a, b, c = manual_ring.owners()
    partition = manual_ring.partition()
    ownership = manual_ring.nodes[a].table.ownerships[partition]
    for name in (b, c):
        manual_ring.nodes[name].cluster.adopt(partition, ownership._replace(ver=2))
    assert manual_ring.nodes[a].table.ownerships[partition].ver == 1
    answer = manual_ring.put(a, "v1")
    assert isinstance(answer, m.PutOk)
    assert manual_ring.nodes[a].table.ownerships[partition].ver == 2, (
        "the refusal updated the register"
    )
    assert manual_ring.read(b) == ["v1"]
    assert any(isinstance(message, m.Refused) for _, _, message in manual_ring.sent)


def test_expired_message_is_not_executed():
    """A node that was paused must not apply or propagate requests that have timed out."""
    manual_ring = ManualRing()
    a, b, c = manual_ring.owners()
    node = manual_ring.nodes[b]
    before = len(manual_ring.sent)
    late = m.Replicate(7, 500, manual_ring.full(), 1, 0, "", 0, 0, b"", [], b"")
    assert node.step(manual_ring.now + 1, [(a, late, manual_ring.now - 600)]) == []
    put = m.Put(1, 500, manual_ring.full(), 1, 0, m.AUTO, b"", value_id("x"), 0, 0, 0, 1, 0, b"x")
    sent = node.step(manual_ring.now + 2, [(b"c", put, manual_ring.now - 600)])
    assert {type(message) for _, message in sent} == {m.Ping}, "it only reports its stall"
    assert node.stats["expired"] == 2
    assert len(manual_ring.sent) == before


@pytest.mark.invariant("C1", "I2", "I13")
def test_timed_out_put_reports_which_replicas_responded():
    manual_ring = ManualRing()
    a, b, c = manual_ring.owners()
    manual_ring.lose = lambda src, dst, message: dst in (b, c)
    manual_ring.put(a, "x", timeout_ms=100, flags=0, ms=98)
    assert manual_ring.answer() is None
    manual_ring.run(4)
    answer = manual_ring.answer()
    assert (type(answer), answer.code) == (m.Failed, m.TIMED_OUT)
    assert (answer.required, answer.received, answer.maybe_applied) == (2, 1, 1)
    assert (answer.acked, sorted(answer.silent)) == ([a], sorted([b, c]))
    assert not manual_ring.nodes[a].operations.pending


@pytest.mark.invariant("B1", "I15")
def test_request_beyond_the_pending_limit_is_rejected_as_overloaded():
    manual_ring = ManualRing(pending_ops_max=2)
    a, b, c = manual_ring.owners()
    manual_ring.lose = lambda src, dst, message: dst in (b, c)
    for value in ("1", "2"):
        manual_ring.put(a, value, flags=0, ms=1)
    answer = manual_ring.put(a, "3", ms=1)
    assert (type(answer), answer.code, answer.maybe_applied) == (m.Failed, m.OVERLOADED, 0)
    assert answer.retry_after_ms > 0, "the response says when to retry"
    assert manual_ring.values(a) == ["2"], "the rejected put wrote nothing"


def overtaken_get() -> ManualRing:
    """A get has read its local row and is waiting for a replica when a put overwrites the row."""
    manual_ring = ManualRing()
    a, b, c = manual_ring.owners()
    manual_ring.put(a, "1", mode=m.BLIND)
    manual_ring.put(a, "2", mode=m.BLIND)
    context = manual_ring.context(a)
    manual_ring.hold = kinds(m.Fetched)
    manual_ring.get(a, ms=2)
    get = manual_ring._req
    manual_ring.put(a, "3", mode=m.CAUSAL, context=context, ms=2)
    manual_ring.release()
    manual_ring.run(4)
    manual_ring._req = get
    return manual_ring


def test_get_overtaken_by_a_put_returns_the_new_value(monkeypatch):
    """D5: a superseded value may be hidden only if its successor is returned."""
    manual_ring = overtaken_get()
    assert [payload for _, payload in manual_ring.answer().values] == [b"3"]

    def hide_all(values, wall_ms, dead=()):
        return [v for v in values if v[0] not in dead]

    answer = Reads.respond

    def answer_from_what_was_read(self, op):
        with monkeypatch.context() as patch:
            patch.setattr(self._replica, "obj", lambda storage_key: b"")
            op.is_owner = False
            answer(self, op)

    monkeypatch.setattr(dvv, "live_among", hide_all)
    monkeypatch.setattr(Reads, "respond", answer_from_what_was_read)
    manual_ring = overtaken_get()
    assert manual_ring.answer().values == []


def test_get_on_a_fallback_node_returns_the_hint_that_replaced_its_values():
    """D5: the values that the get has read are hidden by the time it responds."""
    manual_ring = ManualRing(nodes=5)
    owners = manual_ring.owners()
    first, second = (name for name in manual_ring.names if name not in owners)
    manual_ring.isolate(first, second)
    manual_ring.run(500)
    manual_ring.put(first, "1", mode=m.BLIND)
    manual_ring.put(first, "2", mode=m.BLIND)
    context = manual_ring.context(first)
    manual_ring.hold = kinds(m.Fetched)
    assert manual_ring.get(first, ms=4) is None
    get = manual_ring._req
    manual_ring.put(first, "3", mode=m.CAUSAL, context=context, ms=4)
    manual_ring.release()
    manual_ring.run(4)
    assert [payload for _, payload in manual_ring.answer(get).values] == [b"3"]


def superseded_under_one_dot() -> ManualRing:
    """On b, a retry's dot is overwritten just after the first attempt's dot has arrived."""
    manual_ring = ManualRing()
    a, b, c = manual_ring.owners()
    manual_ring.lose = lambda src, dst, message: (src, dst) == (a, c) or dst == a
    manual_ring.hold = lambda src, dst, message: (src, dst) == (a, b)
    manual_ring.flying = []
    manual_ring.put(a, "x", ms=3, timeout_ms=2)  # stored on a; replication to b is delayed
    answer = manual_ring.put(b, "x", attempt=1, ms=200)
    held, manual_ring.held = manual_ring.held, []
    assert len(manual_ring.row(b)) == 1
    context = answer.context
    manual_ring.flying += [entry for entry in held if isinstance(entry[2], m.Replicate)]
    manual_ring.run(1)
    manual_ring.run(1)
    assert len(dvv.values_of(manual_ring.row(b))) == 2, "both dots of x"
    manual_ring.put(b, "y", mode=m.CAUSAL, context=context, ms=3)
    return manual_ring


def test_superseding_one_dot_of_a_put_supersedes_the_other_in_the_same_row(monkeypatch):
    """D5, inside one row."""
    manual_ring = superseded_under_one_dot()
    assert manual_ring.values(manual_ring.owners()[1]) == ["y"]

    def ids_that_left(before, after):
        kept = dvv.ids_of(after)
        return [put_id for put_id in dvv.ids_of(before) if put_id not in kept]

    monkeypatch.setattr(dvv, "newly_superseded", ids_that_left)
    manual_ring = superseded_under_one_dot()
    assert manual_ring.values(manual_ring.owners()[1]) == ["x", "y"]


def test_retry_on_a_wiped_replica_learns_that_it_was_superseded():
    """D5 regression: the row alone does not show it, and the retry overwrote its successor."""
    manual_ring = ManualRing()
    a, b, c = manual_ring.owners()
    manual_ring.lose = to(b)
    seen = manual_ring.put(a, "x", flags=m.SLOPPY).context
    manual_ring.put(a, "y", mode=m.CAUSAL, context=seen)
    manual_ring.kill(b)
    manual_ring.wipe(b)
    manual_ring.start(b)
    manual_ring.lose = lambda src, dst, message: isinstance(message, (m.Roots, m.Keys))
    manual_ring.run(20)
    answer = manual_ring.put(b, "x", attempt=1)
    assert isinstance(answer, m.PutOk)
    assert [payload for _, payload in answer.values] == [b"y"]
    manual_ring.settle(1500)
    assert [manual_ring.values(name) for name in manual_ring.owners()] == [["y"]] * 3


def count_names(op, node, hint_target):
    """Break C2: count every acknowledgement, including duplicates."""
    op.acked.append(node)


def counted_twice() -> tuple[ManualRing, m.Message | None]:
    """c is slow. Its fallback acknowledges and hands off the hint, and then c acknowledges too."""
    manual_ring = ManualRing(nodes=5, probe_timeout_ms=90)
    a, b, c = manual_ring.owners()
    manual_ring.lose = lambda src, dst, message: (
        dst == b or (isinstance(message, m.Replicate) and message.home == b)
    )
    manual_ring.hold = lambda src, dst, message: (
        (src, dst) == (c, a) and isinstance(message, m.ReplicateOk)
    )
    manual_ring.put(a, "x", w=3, ms=165, timeout_ms=290)
    manual_ring.release()
    manual_ring.run(8)
    return manual_ring, manual_ring.answer()


@pytest.mark.invariant("C2")
def test_replica_and_its_fallback_count_once(monkeypatch):
    """C2 regression: W=3 was met by two disks, one of them counted twice."""
    manual_ring, answer = counted_twice()
    assert answer is None
    monkeypatch.setattr(PutOperation, "count_ack", count_names)
    manual_ring, answer = counted_twice()
    assert len(answer.acked) == 3


def test_put_ids_are_kept_while_a_node_is_down(monkeypatch):
    """D5: the first coordinator returns after the ids would normally have expired."""
    manual_ring = retried_put(away_ms=3000, timeout_ms_max=1000)
    manual_ring.settle()
    assert [manual_ring.values(name) for name in manual_ring.owners()] == [["y"]] * 3
    manual_ring.run(2500)
    assert not any(node.replica.superseded_ids for node in manual_ring.nodes.values()), (
        "the ids then expire"
    )

    monkeypatch.setattr(PutIds, "extend_retention", lambda self: None)
    hints_without_ids(monkeypatch)
    manual_ring = retried_put(away_ms=3000, timeout_ms_max=1000)
    manual_ring.settle()
    assert manual_ring.read(manual_ring.owners()[1]) == ["x", "y"]


def test_put_ids_are_kept_while_a_backlog_of_hints_drains():
    """D5: the first coordinator is up again, but its hint arrives after the ids would expire."""
    manual_ring = retried_put(timeout_ms_max=1000)
    manual_ring.lose = kinds(m.Replicate, m.Roots, m.Keys)
    manual_ring.run(3 * manual_ring.config.id_memory_ms)
    manual_ring.settle(3000)
    assert [manual_ring.values(name) for name in manual_ring.owners()] == [["y"]] * 3


def late_first_attempt(manual_ring: ManualRing) -> None:
    """A first attempt is delayed until its retry has been applied and overwritten."""
    a, b, c = manual_ring.owners()
    manual_ring.lose = to(a)
    manual_ring.put(b, "x", attempt=1, ms=60)
    manual_ring.put(b, "y", ms=60)
    manual_ring.heal()
    manual_ring.put(b, "z", ms=60)
    for node in (a, b, c):
        assert manual_ring.values(node) == ["z"]
    late = m.Put(
        999, 1000, manual_ring.full(), 1, 0, m.AUTO, b"", value_id("x"), 0, 0, 0, 1, 0, b"x"
    )
    node = manual_ring.nodes[a]
    manual_ring.now += 1
    manual_ring.flying += [
        (a, dst, message)
        for dst, message in node.step(manual_ring.now, [(b"client", late, manual_ring.now - 300)])
        if isinstance(dst, str)
    ]
    manual_ring.run(20)


def test_first_attempt_arriving_after_its_retry_is_not_applied_again(monkeypatch):
    """D4, D5 regression: the old value overwrote everything written since."""
    manual_ring = ManualRing(exchange_ms=1_000_000)
    late_first_attempt(manual_ring)
    manual_ring.settle()
    assert manual_ring.read(manual_ring.owners()[0]) == ["z"]

    monkeypatch.setattr(Writes, "_as_retry_if_late", lambda self, message, deadline_ms: message)
    manual_ring = ManualRing(exchange_ms=1_000_000)
    late_first_attempt(manual_ring)
    manual_ring.settle()
    assert manual_ring.read(manual_ring.owners()[0]) == ["z"], (
        "safe even if its age is unknown (seed 2033)"
    )

    monkeypatch.setattr(writes, "decide", auto_covers)
    manual_ring = ManualRing(exchange_ms=1_000_000)
    late_first_attempt(manual_ring)
    manual_ring.settle()
    assert "z" not in manual_ring.read(manual_ring.owners()[0]), (
        "the bug loses the acknowledged, unread z"
    )


def auto_covers(row, intent, context, bucket):
    return Store(dvv.context_of(row.clock) if intent.action.must_cover_row else context)


def test_late_attempt_does_not_undo_a_delete(monkeypatch):
    """D5 regression: a second attempt of a put resurrected the deleted value."""

    def deleted_and_late() -> list[str]:
        manual_ring = ManualRing(exchange_ms=1_000_000)
        a, b, c = manual_ring.owners()
        manual_ring.lose = to(a)
        context = manual_ring.put(b, "x", attempt=1, ms=60).context
        manual_ring.delete(b, "d", mode=m.CAUSAL, context=context, ms=60)
        manual_ring.heal()
        manual_ring.settle()
        manual_ring.nodes[a].replica.superseded_ids.clear()
        manual_ring.put(a, "x", again=False)
        manual_ring.settle()
        return manual_ring.read(a)

    assert deleted_and_late() == []
    monkeypatch.setattr(writes, "decide", auto_covers)
    assert deleted_and_late() == ["x"]


def fallback_with_an_old_context() -> list[str]:
    """After handoff, a fallback coordinates a put whose context has only its first dot."""
    lost = []
    for key in (f"k{i}" for i in range(8)):
        manual_ring = ManualRing(nodes=4)
        (spare,) = [name for name in manual_ring.names if name not in manual_ring.owners(key)]
        manual_ring.isolate(spare)
        manual_ring.run(500)
        context = manual_ring.put(spare, "v1", key=key, w=1).context
        for value in ("v2", "v3"):
            manual_ring.put(spare, value, key=key, mode=m.BLIND, w=1)
        manual_ring.settle()
        assert manual_ring.hints(spare) == 0
        manual_ring.isolate(spare)
        manual_ring.run(500)
        manual_ring.put(spare, "v4", key=key, mode=m.CAUSAL, context=context, w=1)
        for value in ("v5", "v6"):
            manual_ring.put(spare, value, key=key, mode=m.BLIND, w=1)
        manual_ring.settle()
        shown = manual_ring.read(manual_ring.owners(key)[0], key=key)
        lost += [value for value in ("v2", "v3", "v4", "v5", "v6") if value not in shown]
    return lost


@pytest.mark.thorough
def test_actor_known_only_from_a_context_is_not_reused(monkeypatch):
    """D3: reusing it would give two writes the same dot, and one would be lost."""
    assert fallback_with_an_old_context() == []

    monkeypatch.setattr(Replica, "retire_if_context_ahead", lambda *args: None)
    assert fallback_with_an_old_context() != []


def read_beside_a_dying_owner() -> ManualRing:
    """Read on a, which has x's first dot. The replica that knows x is superseded goes silent."""
    manual_ring = retried_put()
    a, b, c = manual_ring.owners()
    manual_ring.lose = lambda src, dst, message: isinstance(message, (m.Roots, m.Keys))
    manual_ring.run(4)
    answering = manual_ring.nodes[a].table.local(manual_ring.partition()).others[0]
    manual_ring.lose = lambda src, dst, message: (
        (src == answering and isinstance(message, m.ReplicateOk))
        or isinstance(message, (m.Roots, m.Keys))
    )
    manual_ring.get(a, ms=6)
    manual_ring.run(400)
    return manual_ring


def test_unacknowledged_read_repair_falls_back_to_another_replica(monkeypatch):
    """D5 regression: a single writer saw its own old value as a sibling."""
    manual_ring = read_beside_a_dying_owner()
    assert [payload for _, payload in manual_ring.answer().values] == [b"y"]

    monkeypatch.setattr(Reads, "_repair_others", lambda self, op: False)
    hints_without_ids(monkeypatch)
    manual_ring = read_beside_a_dying_owner()
    assert [payload for _, payload in manual_ring.answer().values] == [b"y", b"x"]


def test_put_id_lookup_refused_for_a_stale_register_is_repeated():
    """C2 regression: an empty object was sent instead, and its acknowledgement was counted for the
    object created a millisecond later."""
    manual_ring = ManualRing(timeout_ms_max=1_000)
    a, b, c = manual_ring.owners()
    partition = manual_ring.partition()
    manual_ring.nodes[b].cluster.adopt(
        partition, manual_ring.nodes[a].table.ownerships[partition]._replace(ver=2)
    )
    manual_ring.hold = lambda src, dst, message: src == c and isinstance(message, m.IdIs)
    answer = manual_ring.put(a, "x", attempt=1)
    sent = [message for _, dst, message in manual_ring.sent if dst == b]
    assert [type(message) for message in sent if isinstance(message, m.AskId)] == [m.AskId] * 2
    assert all(message.obj for message in sent if isinstance(message, m.Replicate))
    assert isinstance(answer, m.PutOk)
    assert manual_ring.values(b) == ["x"]


def test_record_with_a_corrupt_checksum_leaves_a_correct_root_hash():
    """M1 regression: the corrupt checksum skewed the root hash, so identical replicas compared the
    partition forever."""
    manual_ring = ManualRing(partitions=1)
    a, b, c = manual_ring.owners()
    manual_ring.put(a, "v1")
    manual_ring.put(
        a, "other", key="other"
    )  # the tree of an empty partition would be discarded anyway
    record = bytearray(manual_ring.record(b))
    record[0] ^= 1
    manual_ring.stores[b].put(OBJECTS, manual_ring.storage_key(), bytes(record))
    manual_ring.stores[b].commit()
    assert manual_ring.read(b) == ["v1"]
    manual_ring.settle()
    roots = {
        name: manual_ring.nodes[name].replica.trees.root(manual_ring.partition())
        for name in (a, b, c)
    }
    assert len(set(roots.values())) == 1
    manual_ring.nodes[b].check_rows()


def late_attempt_after_hints() -> ManualRing:
    """A put is overwritten while on fallbacks. After handoff, a late retry reaches a replica."""
    manual_ring = ManualRing(nodes=5)
    a, b, c = manual_ring.owners()
    manual_ring.isolate(b, c)  # b and c can still reach each other
    manual_ring.run(500)
    assert isinstance(manual_ring.put(a, "v1"), m.PutOk)
    assert isinstance(manual_ring.put(a, "v2"), m.PutOk), "v2 supersedes v1"
    manual_ring.lose = lambda src, dst, message: (
        a in (src, dst)
    )  # the fallbacks deliver; a is unreachable
    manual_ring.run(500)
    assert manual_ring.values(b) == manual_ring.values(c) == ["v2"]
    assert isinstance(manual_ring.put(b, "v3"), m.PutOk), "v3 supersedes v2"
    manual_ring.put(b, "v1", attempt=1, timeout_ms=900, ms=200)
    return manual_ring


def test_hints_carry_superseded_put_ids_so_a_late_retry_is_ignored(monkeypatch):
    """D5: if applied again, an auto put overwrites an acknowledged value that it never saw."""
    manual_ring = late_attempt_after_hints()
    assert manual_ring.values(manual_ring.owners()[1]) == ["v3"]

    hints_without_ids(monkeypatch)
    manual_ring = late_attempt_after_hints()
    assert manual_ring.values(manual_ring.owners()[1]) == ["v1"], (
        "the bug loses the acknowledged v3"
    )
