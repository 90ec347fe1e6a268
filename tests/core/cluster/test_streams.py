"""Large messages between nodes: chunks, their loss, and the timeouts that follow their progress."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from dynamo.core.base import messages as m
from dynamo.core.base.large_messages import LARGE_BYTES, PREVIEW_BYTES, STALL_TIMEOUTS
from dynamo.core.cluster import streams
from dynamo.core.cluster.releases import CHUNKS
from tests.support.rings.manual.base import ManualRing

pytestmark = pytest.mark.thorough

LARGE = "v" * (LARGE_BYTES + 1)


class LargeValueManualRing(ManualRing):
    """A ring that puts one large value, and can deliver its chunks slowly."""

    def __init__(self, nodes: int = 4, **config) -> None:
        super().__init__(nodes, suspicion_ms=8_000, probe_timeout_ms=300, **config)
        self.first, self.second, self.last = self.owners()
        self.sent.clear()

    def put_large(self, via: str = "", **options) -> m.Message | None:
        return self.put(via or self.first, LARGE, **{"put_id": "large", "ms": 30} | options)

    def trickle(self, target: str, ms: int, every_ms: int = 50) -> None:
        """Deliver the held chunks for a node one at a time."""
        for _ in range(ms // every_ms):
            if entry := next((x for x in self.held if x[1] == target), None):
                self.held.remove(entry)
                self.flying.append(entry)
            self.run(every_ms)

    def hold_chunks(self, *targets: str) -> None:
        self.hold = lambda src, dst, message: dst in targets and type(message) is m.Chunk

    def copies_to(self, name: str) -> float:
        sent = [x for _, dst, x in self.sent if dst == name and type(x) is m.Chunk]
        return round(sum(len(chunk.data) for chunk in sent) / len(LARGE), 2)

    def has_value(self, name: str) -> bool:
        return LARGE.encode() in self.nodes[name].replica.obj(self.storage_key())

    def total(self, what: str) -> int:
        return sum(node.stats[what] for node in self.nodes.values())

    @property
    def outsider(self) -> str:
        return next(name for name in self.names if name not in self.owners())


def test_a_slow_replica_is_sent_the_value_once_even_after_the_clients_deadline():
    hand = LargeValueManualRing()
    hand.hold_chunks(hand.last)
    assert type(hand.put_large(timeout_ms=300)) is m.PutOk
    hand.trickle(hand.last, 2_000)
    assert hand.has_value(hand.last)
    assert (hand.copies_to(hand.last), hand.total("hints_created")) == (1, 0)


def test_a_put_that_is_still_in_transit_times_out_at_the_clients_deadline():
    hand = LargeValueManualRing(3)
    hand.hold_chunks(hand.last)
    hand.put_large(w=3, timeout_ms=330)
    hand.trickle(hand.last, 300)
    assert hand.answer() is None
    hand.run(2)
    assert (hand.answer().code, hand.answer().maybe_applied) == (m.TIMED_OUT, 1)
    hand.trickle(hand.last, 2_000)
    assert hand.has_value(hand.last)
    assert type(hand.answer()) is m.Failed


def test_a_small_put_overtakes_a_large_one():
    hand = LargeValueManualRing(3)
    hand.hold_chunks(hand.second, hand.last)
    hand.put_large()
    assert type(hand.put(hand.first, key="small", w=3)) is m.PutOk
    assert hand.copies_to(hand.last) < 0.2


def test_a_silent_replica_is_replaced_after_the_usual_timeout():
    hand = LargeValueManualRing()
    hand.isolate(hand.last)
    assert type(hand.put_large(w=3, ms=180)) is m.PutOk
    hand.heal()
    hand.run(1_000)
    assert hand.has_value(hand.last)
    assert hand.copies_to(hand.last) < 1.5, "the first transfer was abandoned"


def test_a_short_pause_of_a_replica_that_w_does_not_need_creates_no_hint():
    hand = LargeValueManualRing()
    hand.hold_chunks(hand.last)
    assert type(hand.put_large(ms=2 * hand.config.replica_timeout_ms)) is m.PutOk
    hand.release()
    hand.run(50)
    assert hand.has_value(hand.last)
    assert not hand.total("hints_created")


def test_a_replica_that_stops_receiving_is_replaced():
    hand = LargeValueManualRing()
    hand.hold_chunks(hand.last)
    hand.put_large()
    hand.trickle(hand.last, 100)
    hand.run(STALL_TIMEOUTS * hand.config.replica_timeout_ms + 100)
    assert hand.total("hints_created") == 1


def test_a_replica_that_is_too_slow_for_the_deadline_is_replaced():
    hand = LargeValueManualRing()
    hand.hold_chunks(hand.last)
    hand.put_large(w=3, timeout_ms=500)
    hand.trickle(hand.last, 400, every_ms=100)
    assert hand.answer().stand_ins == [[hand.outsider, hand.last]]


def test_a_transfer_that_outlasts_the_longest_deadline_leaves_a_hint():
    hand = LargeValueManualRing(3, timeout_ms_max=1_000)
    hand.hold_chunks(hand.last)
    hand.put_large()
    hand.trickle(hand.last, 900, every_ms=100)
    assert not hand.total("hints_created")
    hand.trickle(hand.last, 100, every_ms=100)
    assert hand.total("hints_created") == 1


def test_a_stopping_node_stores_a_hint_for_a_transfer():
    hand = LargeValueManualRing()
    hand.hold_chunks(hand.last)
    hand.put_large()
    hand.trickle(hand.last, 200)
    hand.nodes[hand.first].cluster.drain(True)
    hand.trickle(hand.last, hand.config.replica_timeout_ms)
    assert hand.nodes[hand.first].hints.counts() == {hand.last: 1}


def test_answered_puts_do_not_pile_up_behind_a_slow_replica():
    hand = LargeValueManualRing(3, pending_bytes_max=4 * len(LARGE))
    hand.hold_chunks(hand.last)
    for number in range(6):
        assert type(hand.put_large(key=f"k{number}", put_id=f"p{number}")) is m.PutOk
        hand.trickle(hand.last, 100)


def test_a_forwarded_put_leaves_a_replica_that_is_too_slow():
    hand = LargeValueManualRing()
    hand.hold_chunks(hand.first)
    hand.put_large(hand.outsider)
    hand.trickle(hand.first, 600, every_ms=100)
    assert type(hand.answer()) is m.PutOk


def test_a_row_is_not_purged_while_a_page_with_its_value_is_in_transit():
    hand = LargeValueManualRing(3, timeout_ms_max=200, background_timeout_ms=200)
    context = hand.put_large(w=3).context
    obj = hand.nodes[hand.first].replica.obj(hand.storage_key())
    page = m.KeysAre(1, [], [[hand.storage_key(), obj]], b"", 1)
    hand.hold_chunks(hand.last)
    hand.nodes[hand.first].streams.send([(hand.last, page)])
    hand.put(hand.first, context=context, flags=m.SLOPPY | m.DELETE)
    hand.run(2_500)
    assert hand.nodes[hand.first].replica.obj(hand.storage_key())
    hand.release()
    hand.run(4_000)
    assert not hand.nodes[hand.first].replica.obj(hand.storage_key())


def test_a_forwarded_put_is_not_forwarded_again_while_it_is_replicated():
    hand = LargeValueManualRing()
    hand.hold_chunks(hand.last)
    hand.put_large(hand.outsider, w=3, timeout_ms=5_000)
    hand.trickle(hand.last, 2_000)
    assert len(hand.progress) > 3
    assert type(hand.answer()) is m.PutOk
    assert [hand.copies_to(name) for name in hand.owners()] == [1, 1, 1]


def test_neither_read_repair_nor_anti_entropy_repeats_a_transfer():
    hand = LargeValueManualRing(3)
    hand.hold_chunks(hand.last)
    hand.put_large()
    hand.trickle(hand.last, 50)
    for node in hand.nodes.values():
        node.components.exchange.hurry_all()
    assert type(hand.get(hand.first, r=3)) is m.GetOk
    hand.trickle(hand.last, 2_000)
    assert hand.total("large_messages") == 2


def test_a_read_is_not_hedged_while_its_row_is_arriving():
    hand = LargeValueManualRing(3)
    hand.isolate(hand.first)
    hand.put(hand.second, LARGE + "2", put_id="second", ms=30)
    hand.heal()
    hand.hold_chunks(hand.first)
    hand.get(hand.first, timeout_ms=5_000, ms=4)
    hand.trickle(hand.first, 300, every_ms=10)
    assert type(hand.answer()) is m.GetOk
    assert not hand.total("hedged")


def test_a_read_does_not_wait_for_the_previous_value_of_a_slow_replica():
    hand = LargeValueManualRing(3)
    context = hand.put_large(w=3).context
    hand.hold = lambda src, dst, x: hand.second in (src, dst) and type(x) is m.Chunk
    hand.put_large(put_id="second", context=context)
    hand.get(hand.first, ms=4)
    hand.trickle(hand.first, 100, every_ms=20)
    assert type(hand.answer()) is m.GetOk


def test_an_overwrite_does_not_move_the_previous_value():
    hand = LargeValueManualRing(3)
    hand.put_large(w=3)
    flags = m.SLOPPY | m.PLAIN | m.RESERVE
    conflict = hand.put_large(put_id="second", flags=flags, attempt=1, again=False)
    assert [value[m.VALUE_PAYLOAD] for value in conflict.values] == [b"v" * PREVIEW_BYTES]
    assert [x.obj for _, _, x in hand.sent if type(x) is m.IdIs] == [b"", b""]
    conflict = hand.put_large(put_id="third", flags=flags | m.IF_SAME, again=False, ms=200)
    assert [value[m.VALUE_PAYLOAD] for value in conflict.values] == [LARGE.encode()]


def test_an_older_node_gets_whole_messages():
    hand = LargeValueManualRing(3)
    hand.nodes[hand.first].components.gossip.releases.heard(hand.last, CHUNKS - 1)
    assert type(hand.put_large(w=3)) is m.PutOk
    assert (hand.copies_to(hand.second), hand.copies_to(hand.last)) == (1, 0)


def test_a_lost_chunk_is_sent_again():
    hand = LargeValueManualRing(3)
    hand.hold = lambda src, dst, x: dst == hand.last and type(x) is m.Chunk and not x.offset
    hand.put_large()
    hand.held.clear()
    hand.release()
    hand.run(streams.RESEND_MS + 20)
    assert hand.has_value(hand.last)
    assert (hand.total("chunks_resent"), hand.total("hints_created")) == (1, 0)


def test_the_last_chunk_is_never_sent_again():
    hand = LargeValueManualRing(3)

    def is_last(src: str, dst: str, x: m.Message) -> bool:
        return dst == hand.last and type(x) is m.Chunk and 0 < x.offset + len(x.data) == x.size

    hand.lose = is_last
    hand.put_large(ms=2_000)
    numbers = [entry[2].number for entry in hand.sent if is_last(*entry)]
    assert len(numbers) == len(set(numbers)) > 1, "the hint follows as another message"


def test_a_transfer_ends_when_its_receiver_has_restarted():
    hand = LargeValueManualRing(3)
    hand.hold_chunks(hand.last)
    hand.put_large()
    hand.trickle(hand.last, 100)
    hand.kill(hand.last)
    hand.start(hand.last)
    hand.release()
    hand.run(1_000)
    assert hand.has_value(hand.last)
    chunks = [x for _, dst, x in hand.sent if dst == hand.last and type(x) is m.Chunk]
    assert max(x.offset for x in chunks if x.number == chunks[0].number) < len(LARGE) / 2


def test_a_message_keeps_its_age_and_an_incomplete_one_expires():
    hand = LargeValueManualRing(3)
    hand.hold_chunks(hand.last)
    hand.put_large()
    hand.trickle(hand.last, 100)
    assert hand.held[-1][2].age_ms > 50
    hand.kill(hand.first)
    receiver = hand.nodes[hand.last].streams
    assert receiver.due_ms(hand.first, hand.held[-1][2].req)
    hand.run(hand.config.timeout_ms_max)
    assert not receiver.due_ms(hand.first, hand.held[-1][2].req)


@pytest.mark.parametrize(
    "fields", [{}, {"offset": -1}, {"offset": 1}, {"size": 1 << 40}, {"age_ms": -1}], ids=str
)
def test_an_invalid_chunk_is_counted(fields):
    hand = LargeValueManualRing(3)
    chunk = m.Chunk(1, 1_000, number=1, age_ms=0, is_write=False, size=3, offset=0, data=b"bad")
    hand.flying.append(("n1", "n2", replace(chunk, **fields)))
    hand.run()
    assert hand.total("malformed") == 1
