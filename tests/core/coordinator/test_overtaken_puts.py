"""A put reports its siblings correctly even if a repair or a later put overtakes it."""

from unittest.mock import Mock

import msgspec
import pytest
from msgspec.structs import replace

from dynamo.core.base import messages as m
from dynamo.core.values import dvv
from dynamo.core.values.crdt import ADD, SET
from dynamo.core.values.edits import Increment, pack_integer
from tests.support.rings.manual.base import ManualRing
from tests.support.rings.manual.paired import one_partition
from tests.support.rings.manual.ring_changes import done


@pytest.mark.parametrize(("missed", "is_behind"), [(["a"], True), (["a", "b"], False)])
def test_a_put_that_first_arrives_as_a_repair_reports_a_lagging_coordinator(
    missed: list[str], is_behind: bool
) -> None:
    manual_ring = ManualRing(exchange_ms=1_000_000)
    coordinator, *others = manual_ring.owners()
    manual_ring.lose = lambda src, dst, message: (
        dst == coordinator and isinstance(message, m.Replicate)
    )
    for name, value in zip(others, missed, strict=False):
        manual_ring.put(name, value, mode=m.BLIND)
    manual_ring.hold = lambda src, dst, message: isinstance(message, m.Replicate)
    assert manual_ring.put(coordinator, "new", flags=m.SLOPPY | m.PLAIN, ms=3) is None
    manual_ring.flying += [
        (src, dst, replace(x, req=0, actor=b"")) for src, dst, x in manual_ring.held
    ]
    manual_ring.run(2)
    assert [manual_ring.values(name) for name in others] == [[*missed, "new"]] * 2
    manual_ring.release()
    manual_ring.run()
    response = manual_ring.answer()
    assert isinstance(response, m.PutOk)
    assert response.behind == is_behind


def payloads(response):
    return sorted(value[m.VALUE_PAYLOAD] for value in response.values)


@pytest.mark.parametrize("later_flags", [0, m.DELETE])
def test_a_put_lists_a_sibling_that_a_later_put_replaces_before_the_response(later_flags):
    # A client takes a single sibling for a value that the coordinator has missed, and replaces it.
    manual_ring = one_partition(3)
    first = manual_ring.put("n1", "a", w=m.ALL)
    both = manual_ring.put("n1", "b", mode=m.CAUSAL, w=m.ALL)
    flags = m.SLOPPY | m.PLAIN | m.UNREAD
    unread = manual_ring.new_put(
        manual_ring.full(), value=b"c", mode=m.AUTO, context=both.context, flags=flags
    )
    later = manual_ring.new_put(
        manual_ring.full(),
        value=b"" if later_flags else b"d",
        mode=m.CAUSAL,
        context=first.context,
        flags=m.SLOPPY | later_flags,
    )
    response, _ = manual_ring.send("n1", [unread, later])
    assert payloads(response) == [b"a", b"b", b"c"]


def test_a_put_that_learns_of_a_sibling_lists_the_replacement_of_another():
    manual_ring = one_partition(3)
    first = manual_ring.put("n1", "a", w=m.ALL)
    manual_ring.lose = lambda src, dst, message: dst == "n1" and isinstance(message, m.Replicate)
    manual_ring.put("n2", "missed", mode=m.CAUSAL)
    put = manual_ring.new_put(manual_ring.full(), value=b"c", mode=m.CAUSAL)
    later = manual_ring.new_put(
        manual_ring.full(), value=b"d", mode=m.CAUSAL, context=first.context, w=3
    )
    response, _ = manual_ring.send("n1", [put, later])
    assert payloads(response) == [b"c", b"d", b"missed"]


def test_carried_puts_share_one_read_of_the_row_that_has_the_replacement(monkeypatch):
    manual_ring = one_partition(3)
    first = manual_ring.put("n1", "a", w=m.ALL)
    manual_ring.lose = lambda src, dst, message: dst == "n1" and isinstance(message, m.Replicate)
    manual_ring.put("n2", "missed", mode=m.CAUSAL)
    copy = manual_ring.nodes["n1"].components.fanout.copy
    monkeypatch.setattr(copy, "obj", Mock(wraps=copy.obj))
    puts = [
        manual_ring.new_put(manual_ring.full(), value=b"c", mode=m.CAUSAL, ttl_ms=60_000)
        for _ in range(8)
    ]
    later = manual_ring.new_put(
        manual_ring.full(), value=b"d", mode=m.CAUSAL, context=first.context, w=3
    )
    *responses, _ = manual_ring.send("n1", [*puts, later])
    assert [payloads(x) for x in responses] == [[b"c"] * 8 + [b"d", b"missed"]] * 8
    assert copy.obj.call_count <= 2  # one for each replica's response


def deliver_a_replaced_put_late(conflicts: str, w: int, retire: str) -> ManualRing:
    """A replica has only the last of three puts, and takes the first for a reused dot."""
    manual_ring = ManualRing(exchange_ms=1_000_000)
    done(manual_ring, "n1", "bucket", bucket=b"default".hex(), set={"conflicts": conflicts})
    manual_ring.settle()
    coordinator, other, late = manual_ring.owners()
    manual_ring.hold = lambda src, dst, message: dst == late and isinstance(message, m.Replicate)
    manual_ring.lose = lambda src, dst, message: w == 1 and dst == other
    for value in ("first", "second", "last"):
        assert isinstance(manual_ring.put(coordinator, value, w=w, ms=4), m.PutOk)
    first, _, last = manual_ring.held
    manual_ring.held = [last, first]
    identity = manual_ring.nodes[coordinator].replica.identity
    getattr(identity, retire)(manual_ring.partition(), "another key")
    manual_ring.release()
    manual_ring.run(3)
    assert manual_ring.nodes[late].stats["dots_used_twice"] == 1
    return manual_ring


@pytest.mark.parametrize("conflicts", ["siblings", "newest"])
def test_a_replaced_put_gets_no_new_dot_if_its_actor_was_only_retired(conflicts: str) -> None:
    manual_ring = deliver_a_replaced_put_late(conflicts, 1, "retire")
    manual_ring.settle()
    assert [manual_ring.values(name) for name in manual_ring.owners()] == [["last"]] * 3


@pytest.mark.parametrize("w", [1, 2])
def test_a_replaced_put_that_gets_a_new_dot_does_not_win_under_last_write_wins(w: int) -> None:
    manual_ring = deliver_a_replaced_put_late("newest", w, "retire_after_rollback")
    coordinator = manual_ring.owners()[0]
    assert manual_ring.nodes[coordinator].stats["ids_revived"] == 1
    assert manual_ring.read(coordinator, r=1) == ["last"]
    manual_ring.settle()
    assert manual_ring.read(coordinator, r=3) == ["last"]


def test_a_replaced_put_that_gets_a_new_dot_becomes_a_sibling() -> None:
    manual_ring = deliver_a_replaced_put_late("siblings", 1, "retire_after_rollback")
    manual_ring.settle()
    assert manual_ring.read(manual_ring.owners()[0], r=3) == ["first", "last"]


def deliver_first_update_late(manual_ring: ManualRing, *calls) -> str:
    """As above, for an update and the calls that replace it. Return their coordinator."""
    coordinator, _, late = manual_ring.owners()
    manual_ring.hold = lambda src, dst, message: dst == late and isinstance(message, m.Replicate)
    for call in calls:
        assert isinstance(call(coordinator), m.PutOk)
    first, *_, last = manual_ring.held
    manual_ring.held = [last, first]
    identity = manual_ring.nodes[coordinator].replica.identity
    identity.retire_after_rollback(manual_ring.partition(), "another key")
    manual_ring.release()
    manual_ring.settle()
    assert manual_ring.nodes[late].stats["dots_used_twice"] == 1
    return coordinator


def test_an_edit_that_is_taken_for_a_reused_dot_does_not_replace_its_successor() -> None:
    manual_ring = ManualRing(exchange_ms=1_000_000)
    edit = msgspec.msgpack.encode(Increment(b"=", b"", 1))

    def put(number):
        return lambda via: manual_ring.put(via, pack_integer(b"=", b"", number).decode())

    def increment(via):
        request = m.Put(999, 1_000, manual_ring.full(), 1, 0, m.CAUSAL, b"", b"i" * 16, 0, 0, 0,
                        m.UPDATE | m.EDIT, 0, edit)  # fmt: skip
        return manual_ring._ask(via, request, 12)

    put(1)(manual_ring.owners()[0])
    coordinator = deliver_first_update_late(manual_ring, increment, put(5), put(7))
    assert manual_ring.read(coordinator, r=3) == [pack_integer(b"=", b"", 7).decode()]


@pytest.mark.parametrize("is_recreated", [False, True])
def test_an_addition_that_is_taken_for_a_reused_dot_does_not_undo_a_delete(is_recreated) -> None:
    manual_ring = ManualRing(exchange_ms=1_000_000)

    def add(element):
        return lambda via: manual_ring.update(via, SET, [[], ADD, element], put_id=element.decode())

    calls = [add(b"tea"), add(b"jam"), lambda via: manual_ring.delete(via, "delete")]
    coordinator = deliver_first_update_late(manual_ring, *calls, *[add(b"eggs")] * is_recreated)
    assert manual_ring.merged(coordinator, r=3) == ({"eggs"} if is_recreated else None)


def test_a_put_that_gets_a_new_dot_beside_a_touched_value_raises_the_format() -> None:
    manual_ring = ManualRing(exchange_ms=1_000_000)
    coordinator, *others = manual_ring.owners()
    manual_ring.put(coordinator, "first")
    older = manual_ring.record(coordinator)
    manual_ring.put(coordinator, "second")
    manual_ring.forget_row(coordinator, row=older)
    touched = dvv.encode([(b"t" * 12, 1, [(b"t" * 16, dvv.TOUCHED, 1, 0, b"touched")])])
    for name in others:
        manual_ring.nodes[name].replica.merge(
            manual_ring.partition(), manual_ring.storage_key(), touched
        )
    manual_ring.put(coordinator, "third", mode=m.BLIND)
    assert "touched" in manual_ring.values(coordinator)
    assert manual_ring.stores[coordinator].is_format_raised
