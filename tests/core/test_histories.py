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
from dynamo.core.coordinator.fanout import Fanout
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
    hand = ManualRing(nodes=4)
    owners = hand.owners()
    (spare,) = [name for name in hand.names if name not in owners]
    hand.isolate(spare)
    hand.run(500)
    assert isinstance(hand.put(spare, "v1", mode=m.BLIND, w=1), m.PutOk)
    hand.settle()
    assert hand.hints(spare) == 0
    hand.isolate(spare)
    hand.run(500)
    assert isinstance(hand.put(spare, "v2", mode=m.BLIND, w=1), m.PutOk)
    hand.settle()
    return hand


def test_fallback_uses_a_new_actor_after_deleting_its_hint(monkeypatch):
    """D3: v2 must not claim to have seen v1."""
    hand = fallback_twice()
    assert hand.read(hand.owners()[0]) == ["v1", "v2"]

    one_actor(monkeypatch)
    hand = fallback_twice()
    assert len(hand.read(hand.owners()[0])) == 1, "the bug loses one of two acknowledged writes"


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
    hand = ManualRing()
    a, b, c = hand.owners()
    hand.put(a, "v1")
    hand.put(a, "v2")
    hand.forget_row(a)
    hand.lose = to(c)  # c holds v2 and misses the next put
    hand.put(a, "v3", mode=m.BLIND, w=1, ms=3)
    hand.heal()
    return hand


def test_store_that_lost_a_key_does_not_reuse_its_counter(monkeypatch):
    """D3: 1,876 of 4,000 histories lose an update when a lost counter is reused."""
    hand = forgotten_key()
    hand.settle()
    assert [hand.values(n) for n in hand.owners()] == [["v2", "v3"]] * 3

    one_actor(monkeypatch)
    hand = forgotten_key()
    hand.settle()
    assert all("v3" not in hand.values(n) for n in hand.owners()), (
        "the bug loses the acknowledged v3"
    )


def rolled_back() -> tuple[ManualRing, m.Message]:
    """The coordinator's row is rolled back, so it issues a dot that its peers already have."""
    hand = ManualRing()
    a, b, c = hand.owners()
    hand.put(a, "v1", mode=m.BLIND)
    old = hand.record(a)
    hand.put(a, "v2", mode=m.BLIND)
    hand.put(a, "v3", mode=m.BLIND)
    hand.forget_row(a, row=old)
    answer = hand.put(a, "v4", mode=m.BLIND)
    return hand, answer


def test_put_is_reissued_when_an_acknowledgement_reveals_amnesia(monkeypatch):
    """REPLICATE_OK carries the replica's counter; if it is higher, the response does not count."""
    hand, answer = rolled_back()
    assert isinstance(answer, m.PutOk)
    assert hand.nodes[hand.owners()[0]].stats["amnesia"] == 1
    hand.settle()
    for name in hand.owners():
        assert hand.values(name) == ["v1", "v2", "v3", "v4"]

    monkeypatch.setattr(Replica, "detect_reused_dot", lambda *args: 0)
    monkeypatch.setattr(Replica, "retire_if_peer_ahead", lambda *args: None)
    hand, answer = rolled_back()
    assert isinstance(answer, m.PutOk)
    hand.settle()
    assert "v4" not in hand.read(hand.owners()[1]), "the bug loses the acknowledged v4"


def test_actor_is_retired_when_a_peers_clock_is_ahead_of_its_own():
    """Amnesia is detected through read repair rather than a put (riak_kv#1643)."""
    hand = ManualRing()
    a, b, c = hand.owners()
    hand.put(a, "v1")
    old = hand.record(a)
    hand.put(a, "v2")
    before = hand.nodes[a].replica.identity.prefix(hand.partition())
    hand.forget_row(a, row=old)
    assert hand.read(b, r=3) == ["v2"]
    hand.run(20)
    assert hand.nodes[a].replica.identity.prefix(hand.partition()) != before
    assert hand.values(a) == ["v2"]


def test_restart_that_may_have_lost_writes_retires_all_actors():
    hand = ManualRing()
    a = hand.owners()[0]
    hand.put(a, "v1")
    prefix = hand.nodes[a].replica.identity.prefix(hand.partition())
    hand.kill(a)
    assert hand.start(a).replica.identity.prefix(hand.partition()) == prefix, (
        "with synced writes, nothing was lost"
    )
    hand.kill(a)
    hand.stores[a].unclean = True
    node = hand.start(a)
    assert node.replica.identity.prefix(hand.partition()) != prefix
    assert not node.ready, "X1: it must resync the writes that it may have lost"


def power_fails_during_a_commit() -> ManualRing:
    """A put through a reaches b but not a's own disk; then a and c store another put."""
    hand = ManualRing(exchange_ms=1_000_000)
    a, b, c = hand.owners()
    hand.put(a, "v1")
    store, node = hand.stores[a], hand.nodes[a]
    store.write = lambda: True
    lost = m.Put(99, 900, hand.full(), 1, 0, m.BLIND, b"", value_id("v2"), 0, 0, 0, 1, 0, b"v2")
    hand.now += 1
    ahead = node.prepare(hand.now, [(b"client", lost, hand.now)])
    assert {type(message) for _, message in ahead} == {m.Replicate}, "no response before the commit"
    hand.kill(a)
    store.may_have_lost_unsynced = True
    hand.flying += [(a, dst, message) for dst, message in ahead if dst == b]
    hand.run(5)
    hand.isolate(b)
    hand.start(a)
    hand.run(400)
    hand.put(a, "v3", mode=m.BLIND, ms=60)
    return hand


def test_dot_replicated_before_a_failed_commit_is_not_reused(monkeypatch):
    """N1: a message sent during a commit may carry a dot that never reaches the disk."""
    hand = power_fails_during_a_commit()
    hand.settle()
    assert hand.read(hand.owners()[0]) == ["v1", "v2", "v3"]

    monkeypatch.setattr(ReplicaIdentity, "new_incarnation", lambda self: None)
    hand = power_fails_during_a_commit()
    hand.settle()
    replica_values = [hand.values(name) for name in hand.owners()]
    assert replica_values == [["v1", "v3"], ["v1", "v2"], ["v1", "v3"]], (
        "the bug leaves one dot with two values"
    )


def sibling_beside_the_answer() -> ManualRing:
    """A puts 1; B blindly puts 2; A puts 3 over 1, and then 4 with the response's context."""
    hand = ManualRing()
    a = hand.owners()[0]
    seen = hand.put(a, "1").context
    hand.put(a, "2", mode=m.BLIND)
    answer = hand.put(a, "3", mode=m.CAUSAL, context=seen)
    # A client that gets a context without values has not seen 2.
    if not answer.values:
        hand.put(a, "4", mode=m.CAUSAL, context=answer.context)
    return hand


def test_put_response_includes_the_siblings_that_its_context_covers(monkeypatch):
    """D4: 3,318 of 4,000 histories lose a value when the context comes without its siblings."""
    hand = sibling_beside_the_answer()
    assert [payload for _, payload in hand.replies[-1].values] == [b"3", b"2"]
    assert hand.read(hand.owners()[1]) == ["2", "3"]

    monkeypatch.setattr(Visibility, "live_values", lambda self, clock: dvv.live(clock, 0)[:1])
    monkeypatch.setattr(Fanout, "_respond", answer_without_siblings)
    hand = sibling_beside_the_answer()
    monkeypatch.undo()
    assert hand.read(hand.owners()[1]) == ["4"], "the bug loses the acknowledged, unread value 2"


def answer_without_siblings(self, op) -> None:
    context = self._visibility.seal_context(op.key, op.replication.clock)
    self.replies.succeed(op, m.PutOk(op.client_req, context, [], op.acked[:], [], b""))


def retried_put(away_ms: int = 0, **config) -> ManualRing:
    """a stores a put and dies before replicating it; b stores the retry, which is overwritten."""
    hand = ManualRing(**config)
    a, b, c = hand.owners()
    first = hand.put(a, "old")
    hand.lose = lambda src, dst, message: src == a
    hand.put(a, "x", mode=m.CAUSAL, context=first.context, ms=3)
    hand.kill(a)
    hand.heal()
    again = hand.put(b, "x", mode=m.CAUSAL, context=first.context, attempt=1, ms=400)
    assert isinstance(again, m.PutOk)
    assert isinstance(hand.put(b, "y", mode=m.CAUSAL, context=again.context, ms=400), m.PutOk)
    hand.run(away_ms)
    hand.start(a)
    return hand


@pytest.mark.parametrize("reader", [0, 1, 2])
def test_duplicate_of_a_superseded_put_is_never_returned(reader, monkeypatch):
    """D5: a single read-modify-write client never sees a sibling, whichever node responds."""
    hand = retried_put()
    hand.run(60)
    assert hand.read(hand.owners()[reader], ms=60) == ["y"]
    hand.settle()
    assert [hand.values(name) for name in hand.owners()] == [["y"]] * 3

    monkeypatch.setattr(Replica, "_drop_superseded", lambda self, storage_key, clock, ids: clock)
    monkeypatch.setattr(Visibility, "live_values", lambda self, clock: dvv.live(clock, 0))
    hand = retried_put()
    hand.settle()
    assert hand.read(hand.owners()[reader]) == ["x", "y"]


def test_retry_found_on_another_replica_is_not_applied_again():
    """A retry looks up its put id on R replicas before it is given a dot."""
    hand = ManualRing()
    a, b, c = hand.owners()
    hand.lose = kinds(m.ReplicateOk)
    hand.put(a, "x", timeout_ms=5, ms=10)
    hand.heal()
    answer = hand.put(b, "x", attempt=1)
    assert isinstance(answer, m.PutOk)
    assert len(hand.row(b)) == 1, "the put has only one dot"
    assert hand.read(c) == ["x"]


def test_retry_of_a_superseded_put_changes_nothing():
    hand = ManualRing()
    a, b, c = hand.owners()
    seen = hand.put(a, "x").context
    hand.put(a, "y", mode=m.CAUSAL, context=seen)
    answer = hand.put(b, "x", attempt=1)
    assert isinstance(answer, m.PutOk)
    assert [payload for _, payload in answer.values] == [b"y"], "the response has the current value"
    hand.settle()
    assert hand.read(a) == ["y"]


def test_ids_of_superseded_puts_survive_a_restart():
    hand = ManualRing()
    a, b, c = hand.owners()
    seen = hand.put(a, "x").context
    hand.put(a, "y", mode=m.CAUSAL, context=seen)
    for name in (a, b, c):
        hand.kill(name)
        hand.start(name)
    hand.run(60)
    hand.put(b, "x", attempt=1)
    hand.settle()
    assert hand.read(a) == ["y"]


@pytest.mark.parametrize("how", ["gone", "rotten"])
def test_value_is_visible_again_after_the_only_row_superseding_it_is_lost(how, monkeypatch):
    """D5 regression: only the lost row had `newer`, but `acked` stayed hidden as well."""

    def lost() -> list[str]:
        hand = ManualRing()
        a, b, c = hand.owners()
        hand.put(b, "acked")
        seen = hand.get(a).context
        hand.put(c, "other", mode=m.BLIND)
        hand.isolate(a)
        hand.put(a, "newer", mode=m.CAUSAL, context=seen, w=1)
        assert hand.values(a) == ["newer", "other"]
        record = hand.record(a)
        hand.kill(a)
        if how == "gone":
            hand.stores[a].delete(OBJECTS, hand.storage_key())
        else:
            hand.stores[a].put(OBJECTS, hand.storage_key(), record[:-1] + b"?")
        hand.stores[a].commit()
        hand.start(a)
        hand.settle(2_000)
        return hand.read(b)

    assert lost() == ["acked", "other"]

    monkeypatch.setattr(PutIds, "_has_row", lambda *args: True)
    monkeypatch.setattr(PutIds, "forget_for_row", lambda *args: None)
    assert lost() == ["other"], "the bug loses the acknowledged value"


def lone_value() -> ManualRing:
    """Write three blind values through a. c misses the second."""
    hand = ManualRing()
    a, b, c = hand.owners()
    hand.put(a, "1", mode=m.BLIND)
    hand.lose = to(c)
    hand.put(a, "2", mode=m.BLIND)
    hand.heal()
    hand.put(a, "3", mode=m.BLIND)
    return hand


def test_replicas_get_the_whole_object(monkeypatch):
    """3,994 of 4,000 histories lose writes when only the new value is sent."""
    hand = lone_value()
    assert hand.values(hand.owners()[2]) == ["1", "2", "3"]

    message = Fanout._message

    def value_only(self, op, hint_target, spare=False):
        obj = dvv.encode([(op.replication.actor, op.replication.n, [op.value])])
        return replace(message(self, op, hint_target, spare), obj=obj)

    monkeypatch.setattr(Fanout, "_message", value_only)
    hand = lone_value()
    hand.settle()
    assert hand.read(hand.owners()[0]) != ["1", "2", "3"]


def test_forged_or_foreign_context_is_rejected():
    hand = ManualRing()
    a = hand.owners()[0]
    context = hand.put(a, "v1").context
    for bad in (context[:-1], context[:5] + b"\0" + context[6:], b"\x02" + context[1:], b"junk"):
        answer = hand.put(a, "v2", mode=m.CAUSAL, context=bad)
        assert (type(answer), answer.code) == (m.Failed, m.BAD_CONTEXT)
    other = hand.put(hand.owners("other")[0], "w1", key="other").context
    answer = hand.put(a, "v2", mode=m.CAUSAL, context=other)
    assert (type(answer), answer.code, answer.maybe_applied) == (m.Failed, m.BAD_CONTEXT, 0)
    assert hand.read(a) == ["v1"]


def test_auto_put_over_siblings_returns_a_conflict():
    hand = ManualRing()
    a = hand.owners()[0]
    hand.put(a, "1", mode=m.BLIND)
    hand.put(a, "2", mode=m.BLIND)
    answer = hand.put(a, "3")
    assert isinstance(answer, m.Conflict)
    assert sorted(payload for _, payload in answer.values) == [b"1", b"2"]
    answer = hand.put(a, "4", mode=m.CAUSAL, context=answer.context)
    assert answer.values == []
    assert hand.read(a) == ["4"]


def test_blind_puts_are_refused_at_the_sibling_limit_and_nothing_is_dropped():
    hand = ManualRing(siblings_max=3)
    a = hand.owners()[0]
    for i in range(3):
        assert isinstance(hand.put(a, str(i), mode=m.BLIND), m.PutOk)
    answer = hand.put(a, "3", mode=m.BLIND)
    assert (type(answer), answer.code) == (m.Failed, m.TOO_MANY_SIBLINGS)
    assert "context" in answer.text
    assert hand.read(a) == ["0", "1", "2"]


# --- requests -------------------------------------------------------------------------------------


def test_duplicated_acknowledgement_counts_once_toward_w(monkeypatch):
    """C2: acknowledgements are counted per distinct node."""

    def strict_put() -> tuple[ManualRing, m.Message | None]:
        hand = ManualRing()
        a, b, c = hand.owners()
        hand.lose = to(c)
        hand.hold = kinds(m.ReplicateOk)
        hand.put(a, "x", w=3, flags=0, ms=5)
        hand.held *= 3
        hand.release()
        hand.run(5)
        return hand, hand.answer()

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
    hand = ManualRing(nodes=4)
    a, b, c = hand.owners()
    (spare,) = [name for name in hand.names if name not in (a, b, c)]
    hand.lose = to(a)
    hand.run(500)
    hand.put(b, "v1", flags=0)
    hand.heal()
    hand.lose = lambda src, dst, message: b in (src, dst) or c in (src, dst)
    hand.run(500)
    return hand.get(a, r=2, ms=30, timeout_ms=20)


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
    hand = ManualRing()
    a, b, c = hand.owners()
    hand.put(a, "v1")
    hand.lose = to(c)
    hand.put(b, "v2", ms=6)  # stored on a and b
    hand.kill(a)
    hand.heal()
    hand.kill(b)
    hand.wipe(b)
    hand.start(b)
    hand.lose = lambda src, dst, message: isinstance(message, (m.Roots, m.Keys))
    hand.run(500)
    answer = hand.get(c, r=2, ms=210, timeout_ms=200)
    return hand, answer


def test_wiped_replica_does_not_count_toward_r_until_synced(monkeypatch):
    """X1: a and b held v2 (W=2). With a down and b wiped, R=2 must not return v1."""
    hand, answer = wiped_reader()
    assert isinstance(answer, m.Failed)
    hand.start(hand.owners()[0])
    hand.settle(1500)
    assert all(node.ready for node in hand.nodes.values())
    assert hand.read(hand.owners()[1]) == ["v2"]

    monkeypatch.setattr(DiskTrust, "counts_toward_r", lambda self, partition: True)
    _, answer = wiped_reader()
    assert [payload for _, payload in answer.values] == [b"v1"], (
        "the bug allows a stale read after an acknowledged write"
    )


def test_a_request_under_an_older_register_is_refused_with_the_newer_one():
    hand = ManualRing()
    a, b, c = hand.owners()
    partition = hand.partition()
    ownership = hand.nodes[a].table.ownerships[partition]
    for name in (b, c):
        hand.nodes[name].cluster.adopt(partition, ownership._replace(ver=2))
    assert hand.nodes[a].table.ownerships[partition].ver == 1
    answer = hand.put(a, "v1")
    assert isinstance(answer, m.PutOk)
    assert hand.nodes[a].table.ownerships[partition].ver == 2, "the refusal updated the register"
    assert hand.read(b) == ["v1"]
    assert any(isinstance(message, m.Refused) for _, _, message in hand.sent)


def test_expired_message_is_not_executed():
    """A node that was paused must not apply or propagate requests that have timed out."""
    hand = ManualRing()
    a, b, c = hand.owners()
    node = hand.nodes[b]
    before = len(hand.sent)
    late = m.Replicate(7, 500, hand.full(), 1, 0, "", 0, 0, b"", [], b"")
    assert node.step(hand.now + 1, [(a, late, hand.now - 600)]) == []
    put = m.Put(1, 500, hand.full(), 1, 0, m.AUTO, b"", value_id("x"), 0, 0, 0, 1, 0, b"x")
    sent = node.step(hand.now + 2, [(b"c", put, hand.now - 600)])
    assert {type(message) for _, message in sent} == {m.Ping}, "it only reports its stall"
    assert node.stats["expired"] == 2
    assert len(hand.sent) == before


def test_timed_out_put_reports_which_replicas_responded():
    hand = ManualRing()
    a, b, c = hand.owners()
    hand.lose = lambda src, dst, message: dst in (b, c)
    hand.put(a, "x", timeout_ms=100, flags=0, ms=98)
    assert hand.answer() is None
    hand.run(4)
    answer = hand.answer()
    assert (type(answer), answer.code) == (m.Failed, m.TIMED_OUT)
    assert (answer.required, answer.received, answer.maybe_applied) == (2, 1, 1)
    assert (answer.acked, sorted(answer.silent)) == ([a], sorted([b, c]))
    assert not hand.nodes[a].operations.pending


def test_request_beyond_the_pending_limit_is_rejected_as_overloaded():
    hand = ManualRing(pending_ops_max=2)
    a, b, c = hand.owners()
    hand.lose = lambda src, dst, message: dst in (b, c)
    for value in ("1", "2"):
        hand.put(a, value, flags=0, ms=1)
    answer = hand.put(a, "3", ms=1)
    assert (type(answer), answer.code, answer.maybe_applied) == (m.Failed, m.OVERLOADED, 0)
    assert answer.retry_after_ms > 0, "the response says when to retry"
    assert hand.values(a) == ["2"], "the rejected put wrote nothing"


def overtaken_get() -> ManualRing:
    """A get has read its local row and is waiting for a replica when a put overwrites the row."""
    hand = ManualRing()
    a, b, c = hand.owners()
    hand.put(a, "1", mode=m.BLIND)
    hand.put(a, "2", mode=m.BLIND)
    context = hand.context(a)
    hand.hold = kinds(m.Fetched)
    hand.get(a, ms=2)
    get = hand._req
    hand.put(a, "3", mode=m.CAUSAL, context=context, ms=2)
    hand.release()
    hand.run(4)
    hand._req = get
    return hand


def test_get_overtaken_by_a_put_returns_the_new_value(monkeypatch):
    """D5: a superseded value may be hidden only if its successor is returned."""
    hand = overtaken_get()
    assert [payload for _, payload in hand.answer().values] == [b"3"]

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
    hand = overtaken_get()
    assert hand.answer().values == []


def test_get_on_a_fallback_node_returns_the_hint_that_replaced_its_values():
    """D5: the values that the get has read are hidden by the time it responds."""
    hand = ManualRing(nodes=5)
    owners = hand.owners()
    first, second = (name for name in hand.names if name not in owners)
    hand.isolate(first, second)
    hand.run(500)
    hand.put(first, "1", mode=m.BLIND)
    hand.put(first, "2", mode=m.BLIND)
    context = hand.context(first)
    hand.hold = kinds(m.Fetched)
    assert hand.get(first, ms=4) is None
    get = hand._req
    hand.put(first, "3", mode=m.CAUSAL, context=context, ms=4)
    hand.release()
    hand.run(4)
    assert [payload for _, payload in hand.answer(get).values] == [b"3"]


def superseded_under_one_dot() -> ManualRing:
    """On b, a retry's dot is overwritten just after the first attempt's dot has arrived."""
    hand = ManualRing()
    a, b, c = hand.owners()
    hand.lose = lambda src, dst, message: (src, dst) == (a, c) or dst == a
    hand.hold = lambda src, dst, message: (src, dst) == (a, b)
    hand.flying = []
    hand.put(a, "x", ms=3, timeout_ms=2)  # stored on a; replication to b is delayed
    answer = hand.put(b, "x", attempt=1, ms=200)
    held, hand.held = hand.held, []
    assert len(hand.row(b)) == 1
    context = answer.context
    hand.flying += [entry for entry in held if isinstance(entry[2], m.Replicate)]
    hand.run(1)
    hand.run(1)
    assert len(dvv.values_of(hand.row(b))) == 2, "both dots of x"
    hand.put(b, "y", mode=m.CAUSAL, context=context, ms=3)
    return hand


def test_superseding_one_dot_of_a_put_supersedes_the_other_in_the_same_row(monkeypatch):
    """D5, inside one row."""
    hand = superseded_under_one_dot()
    assert hand.values(hand.owners()[1]) == ["y"]

    def ids_that_left(before, after):
        kept = dvv.ids_of(after)
        return [put_id for put_id in dvv.ids_of(before) if put_id not in kept]

    monkeypatch.setattr(dvv, "newly_superseded", ids_that_left)
    hand = superseded_under_one_dot()
    assert hand.values(hand.owners()[1]) == ["x", "y"]


def test_retry_on_a_wiped_replica_learns_that_it_was_superseded():
    """D5 regression: the row alone does not show it, and the retry overwrote its successor."""
    hand = ManualRing()
    a, b, c = hand.owners()
    hand.lose = to(b)
    seen = hand.put(a, "x", flags=m.SLOPPY).context
    hand.put(a, "y", mode=m.CAUSAL, context=seen)
    hand.kill(b)
    hand.wipe(b)
    hand.start(b)
    hand.lose = lambda src, dst, message: isinstance(message, (m.Roots, m.Keys))
    hand.run(20)
    answer = hand.put(b, "x", attempt=1)
    assert isinstance(answer, m.PutOk)
    assert [payload for _, payload in answer.values] == [b"y"]
    hand.settle(1500)
    assert [hand.values(name) for name in hand.owners()] == [["y"]] * 3


def count_names(op, node, hint_target):
    """Break C2: count every acknowledgement, including duplicates."""
    op.acked.append(node)


def counted_twice() -> tuple[ManualRing, m.Message | None]:
    """c is slow. Its fallback acknowledges and hands off the hint, and then c acknowledges too."""
    hand = ManualRing(nodes=5, probe_timeout_ms=90)
    a, b, c = hand.owners()
    hand.lose = lambda src, dst, message: (
        dst == b or (isinstance(message, m.Replicate) and message.home == b)
    )
    hand.hold = lambda src, dst, message: (
        (src, dst) == (c, a) and isinstance(message, m.ReplicateOk)
    )
    hand.put(a, "x", w=3, ms=165, timeout_ms=290)
    hand.release()
    hand.run(8)
    return hand, hand.answer()


def test_replica_and_its_fallback_count_once(monkeypatch):
    """C2 regression: W=3 was met by two disks, one of them counted twice."""
    hand, answer = counted_twice()
    assert answer is None
    monkeypatch.setattr(PutOperation, "count_ack", count_names)
    hand, answer = counted_twice()
    assert len(answer.acked) == 3


def test_put_ids_are_kept_while_a_node_is_down(monkeypatch):
    """D5: the first coordinator returns after the ids would normally have expired."""
    hand = retried_put(away_ms=3000, timeout_ms_max=1000)
    hand.settle()
    assert [hand.values(name) for name in hand.owners()] == [["y"]] * 3
    hand.run(2500)
    assert not any(node.replica.superseded_ids for node in hand.nodes.values()), (
        "the ids then expire"
    )

    monkeypatch.setattr(PutIds, "extend_retention", lambda self: None)
    hints_without_ids(monkeypatch)
    hand = retried_put(away_ms=3000, timeout_ms_max=1000)
    hand.settle()
    assert hand.read(hand.owners()[1]) == ["x", "y"]


def test_put_ids_are_kept_while_a_backlog_of_hints_drains():
    """D5: the first coordinator is up again, but its hint arrives after the ids would expire."""
    hand = retried_put(timeout_ms_max=1000)
    hand.lose = kinds(m.Replicate, m.Roots, m.Keys)
    hand.run(3 * hand.config.id_memory_ms)
    hand.settle(3000)
    assert [hand.values(name) for name in hand.owners()] == [["y"]] * 3


def late_first_attempt(hand: ManualRing) -> None:
    """A first attempt is delayed until its retry has been applied and overwritten."""
    a, b, c = hand.owners()
    hand.lose = to(a)
    hand.put(b, "x", attempt=1, ms=60)
    hand.put(b, "y", ms=60)
    hand.heal()
    hand.put(b, "z", ms=60)
    for node in (a, b, c):
        assert hand.values(node) == ["z"]
    late = m.Put(999, 1000, hand.full(), 1, 0, m.AUTO, b"", value_id("x"), 0, 0, 0, 1, 0, b"x")
    node = hand.nodes[a]
    hand.now += 1
    hand.flying += [
        (a, dst, message)
        for dst, message in node.step(hand.now, [(b"client", late, hand.now - 300)])
        if isinstance(dst, str)
    ]
    hand.run(20)


def test_first_attempt_arriving_after_its_retry_is_not_applied_again(monkeypatch):
    """D4, D5 regression: the old value overwrote everything written since."""
    hand = ManualRing(exchange_ms=1_000_000)
    late_first_attempt(hand)
    hand.settle()
    assert hand.read(hand.owners()[0]) == ["z"]

    monkeypatch.setattr(Writes, "_as_retry_if_late", lambda self, message, deadline_ms: message)
    hand = ManualRing(exchange_ms=1_000_000)
    late_first_attempt(hand)
    hand.settle()
    assert hand.read(hand.owners()[0]) == ["z"], "safe even if its age is unknown (seed 2033)"

    monkeypatch.setattr(Writes, "_resolve_context", auto_covers)
    hand = ManualRing(exchange_ms=1_000_000)
    late_first_attempt(hand)
    hand.settle()
    assert "z" not in hand.read(hand.owners()[0]), "the bug loses the acknowledged, unread z"


def auto_covers(self, op, clock):
    return op.context if op.options.mode == m.CAUSAL else dvv.context_of(clock)


def test_late_attempt_does_not_undo_a_delete(monkeypatch):
    """D5 regression: a second attempt of a put resurrected the deleted value."""

    def deleted_and_late() -> list[str]:
        hand = ManualRing(exchange_ms=1_000_000)
        a, b, c = hand.owners()
        hand.lose = to(a)
        context = hand.put(b, "x", attempt=1, ms=60).context
        hand.delete(b, "d", mode=m.CAUSAL, context=context, ms=60)
        hand.heal()
        hand.settle()
        hand.nodes[a].replica.superseded_ids.clear()
        hand.put(a, "x", again=False)
        hand.settle()
        return hand.read(a)

    assert deleted_and_late() == []
    monkeypatch.setattr(Writes, "_resolve_context", auto_covers)
    assert deleted_and_late() == ["x"]


def fallback_with_an_old_context() -> list[str]:
    """After handoff, a fallback coordinates a put whose context has only its first dot."""
    lost = []
    for key in (f"k{i}" for i in range(8)):
        hand = ManualRing(nodes=4)
        (spare,) = [name for name in hand.names if name not in hand.owners(key)]
        hand.isolate(spare)
        hand.run(500)
        context = hand.put(spare, "v1", key=key, w=1).context
        for value in ("v2", "v3"):
            hand.put(spare, value, key=key, mode=m.BLIND, w=1)
        hand.settle()
        assert hand.hints(spare) == 0
        hand.isolate(spare)
        hand.run(500)
        hand.put(spare, "v4", key=key, mode=m.CAUSAL, context=context, w=1)
        for value in ("v5", "v6"):
            hand.put(spare, value, key=key, mode=m.BLIND, w=1)
        hand.settle()
        shown = hand.read(hand.owners(key)[0], key=key)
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
    hand = retried_put()
    a, b, c = hand.owners()
    hand.lose = lambda src, dst, message: isinstance(message, (m.Roots, m.Keys))
    hand.run(4)
    answering = hand.nodes[a].table.local(hand.partition()).others[0]
    hand.lose = lambda src, dst, message: (
        (src == answering and isinstance(message, m.ReplicateOk))
        or isinstance(message, (m.Roots, m.Keys))
    )
    hand.get(a, ms=6)
    hand.run(400)
    return hand


def test_unacknowledged_read_repair_falls_back_to_another_replica(monkeypatch):
    """D5 regression: a single writer saw its own old value as a sibling."""
    hand = read_beside_a_dying_owner()
    assert [payload for _, payload in hand.answer().values] == [b"y"]

    monkeypatch.setattr(Reads, "_repair_others", lambda self, op: False)
    hints_without_ids(monkeypatch)
    hand = read_beside_a_dying_owner()
    assert [payload for _, payload in hand.answer().values] == [b"y", b"x"]


def test_put_id_lookup_refused_for_a_stale_register_is_repeated():
    """C2 regression: an empty object was sent instead, and its acknowledgement was counted for the
    object created a millisecond later."""
    hand = ManualRing(timeout_ms_max=1_000)
    a, b, c = hand.owners()
    partition = hand.partition()
    hand.nodes[b].cluster.adopt(
        partition, hand.nodes[a].table.ownerships[partition]._replace(ver=2)
    )
    hand.hold = lambda src, dst, message: src == c and isinstance(message, m.IdIs)
    answer = hand.put(a, "x", attempt=1)
    sent = [message for _, dst, message in hand.sent if dst == b]
    assert [type(message) for message in sent if isinstance(message, m.AskId)] == [m.AskId] * 2
    assert all(message.obj for message in sent if isinstance(message, m.Replicate))
    assert isinstance(answer, m.PutOk)
    assert hand.values(b) == ["x"]


def test_record_with_a_corrupt_checksum_leaves_a_correct_root_hash():
    """M1 regression: the corrupt checksum skewed the root hash, so identical replicas compared the
    partition forever."""
    hand = ManualRing(partitions=1)
    a, b, c = hand.owners()
    hand.put(a, "v1")
    hand.put(a, "other", key="other")  # the tree of an empty partition would be discarded anyway
    record = bytearray(hand.record(b))
    record[0] ^= 1
    hand.stores[b].put(OBJECTS, hand.storage_key(), bytes(record))
    hand.stores[b].commit()
    assert hand.read(b) == ["v1"]
    hand.settle()
    roots = {name: hand.nodes[name].replica.trees.root(hand.partition()) for name in (a, b, c)}
    assert len(set(roots.values())) == 1
    hand.nodes[b].check_rows()


def late_attempt_after_hints() -> ManualRing:
    """A put is overwritten while on fallbacks. After handoff, a late retry reaches a replica."""
    hand = ManualRing(nodes=5)
    a, b, c = hand.owners()
    hand.isolate(b, c)  # b and c can still reach each other
    hand.run(500)
    assert isinstance(hand.put(a, "v1"), m.PutOk)
    assert isinstance(hand.put(a, "v2"), m.PutOk), "v2 supersedes v1"
    hand.lose = lambda src, dst, message: a in (src, dst)  # the fallbacks deliver; a is unreachable
    hand.run(500)
    assert hand.values(b) == hand.values(c) == ["v2"]
    assert isinstance(hand.put(b, "v3"), m.PutOk), "v3 supersedes v2"
    hand.put(b, "v1", attempt=1, timeout_ms=900, ms=200)
    return hand


def test_hints_carry_superseded_put_ids_so_a_late_retry_is_ignored(monkeypatch):
    """D5: if applied again, an auto put overwrites an acknowledged value that it never saw."""
    hand = late_attempt_after_hints()
    assert hand.values(hand.owners()[1]) == ["v3"]

    hints_without_ids(monkeypatch)
    hand = late_attempt_after_hints()
    assert hand.values(hand.owners()[1]) == ["v1"], "the bug loses the acknowledged v3"
