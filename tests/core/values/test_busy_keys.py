"""The timestamps of a key that gets several last-write-wins puts in one millisecond."""

from types import SimpleNamespace

import pytest

from dynamo.core.values import crdt, dvv
from dynamo.core.values.last_write_wins import (
    BackdatedDelete,
    LastWritePut,
    TimestampIncrements,
    visible_values,
)

START_MS = 1_000_000


class Row:
    """One key, whose puts several coordinators store without any delay between them."""

    def __init__(self, coordinators=1):
        self.turn, self.clock, self.puts = SimpleNamespace(now_ms=START_MS), [], 0
        self.increments = [TimestampIncrements(self.turn) for _ in range(coordinators)]

    def store(self, builder, flags=0, ahead_ms=0, put_id=None):
        self.puts += 1
        actor, put_id = b"%12d" % (self.puts % 1000), put_id or self.puts.to_bytes(16)
        context = builder.prepare(self.clock)
        value = builder.build((put_id, flags, self.turn.now_ms + ahead_ms, 0, b"v"), actor, 1)
        self.clock, _ = dvv.put(self.clock, context, actor[-1:] * 12, value)
        return value

    def put(self, first=True, ahead_ms=0):
        increments = self.increments[self.puts % len(self.increments)]
        return self.store(LastWritePut({}, first, increments, b"k"), ahead_ms=ahead_ms)

    @property
    def visible(self):
        return visible_values(self.clock, self.turn.now_ms)


@pytest.mark.parametrize("coordinators", [1, 3])
@pytest.mark.parametrize("ahead_ms", [0, 50])
def test_the_timestamp_returns_to_the_clock_and_each_put_wins(coordinators, ahead_ms):
    row = Row(coordinators)
    row.put(ahead_ms=ahead_ms)
    for row.turn.now_ms in range(START_MS, START_MS + 200):
        for _ in range(7):
            assert [value := row.put()] == row.visible
    assert value[dvv.STAMP_MS] - row.turn.now_ms <= coordinators


def test_retries_increment_the_timestamp_once_per_millisecond():
    row = Row()
    for row.turn.now_ms in range(START_MS, START_MS + 20):
        earlier = [value[dvv.STAMP_MS] for value in row.visible]
        stamps = [row.put(first=False)[dvv.STAMP_MS] for _ in range(5)]
        assert max(earlier, default=0) < min(stamps) <= max(stamps) <= row.turn.now_ms + 1


def test_a_put_after_a_pause_exceeds_a_timestamp_that_is_ahead():
    row = Row()
    row.put(ahead_ms=60_000)
    for number in range(1, 4):
        row.turn.now_ms += 5
        assert row.put()[dvv.STAMP_MS] == START_MS + 60_000 + number


def test_delete_all_does_not_hide_a_later_put_with_the_same_timestamp():
    row = Row()
    *_, read = (row.put() for _ in range(2))
    delete = BackdatedDelete(dvv.context_of(row.clock), read[dvv.STAMP_MS])
    later = row.put()
    assert later[dvv.STAMP_MS] == read[dvv.STAMP_MS]
    row.store(delete, dvv.TOMBSTONE, put_id=bytes(16))  # the lowest id would win a tie
    assert row.visible == [later]


def test_the_timestamp_of_a_register_stays_with_the_clock():
    store, actor = {}, b"a" * 12
    for n in range(1, 100):
        crdt.put_into(store, crdt.WRITE, (actor, n, 0), 0, START_MS, b"%d" % (100 - n))
    assert store == {(actor, 99, 0): (START_MS, b"1")}
