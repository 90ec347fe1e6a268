"""Wire frames: encoding, validation and age estimation; and signed contexts."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from dynamo.core.base import frames
from dynamo.core.base import messages as m
from dynamo.core.values import context

TAG = b"cluster1"
PING = m.Ping(7)


def frame(*messages, tag: bytes = TAG) -> bytes:
    return frames.encode_frame(tag, "n1", 3, 1234, list(messages))


def test_frame_round_trip():
    put = m.Put(1, 1000, b"\x01bk", 1, 0, m.AUTO, b"", b"i" * 16, 0, 0, 0, 1, 0, b"\0v")
    assert frames.decode_frame(frame(put), TAG, m.FROM_CLIENT) == ("n1", 3, 1234, [put])
    assert frames.frame_tag(frame(PING)) == TAG


def test_every_kind_has_a_number_and_one_direction():
    assert set(m.KINDS.values()) == m.FROM_CLIENT | m.TO_CLIENT | m.FROM_PEER
    assert all(kind.__struct_config__.tag == number for number, kind in m.KINDS.items())
    assert not m.FROM_CLIENT & m.TO_CLIENT


def test_unknown_message_kinds_and_trailing_fields_are_ignored():
    """Newer releases may add either."""
    got = frames.decode_frame(
        frame((200, "new"), (41, 7, {}, [], False, [], "more")), TAG, m.FROM_PEER
    )
    assert got[3] == [PING]


@pytest.mark.parametrize(
    "bad",
    [
        b"",
        b"short",
        b"xx" + frame(PING)[2:],
        b"dy\x09" + frame(PING)[3:],
        frame(PING)[:-1],
        frame(PING) + b"\0",
        frame(PING)[:-1] + b"\xff",
        frame(PING, tag=b"another!"),
        frame((41, "seven")),
        frame((41,)),
        frame((1, 1)),
        frame(()),
        frame(("x", 1)),
        frame(m.Faults(1, 100, [])),
    ],
)
def test_a_malformed_frame_is_refused(bad):
    with pytest.raises(m.Malformed):
        frames.decode_frame(bad, TAG, m.FROM_PEER)


@given(st.binary(max_size=200))
def test_arbitrary_bytes_raise_malformed(raw):
    with pytest.raises(m.Malformed):
        frames.decode_frame(raw, TAG, m.FROM_PEER)


@pytest.mark.invariant("I14")
@given(st.data())
def test_flipped_bit_is_detected(data):
    """In 2008, one flipped bit in gossip without a checksum took S3 down for hours."""
    good = frame(PING, m.Pong(3))
    at = data.draw(st.integers(0, len(good) - 1).filter(lambda i: i != 3))
    bad = bytearray(good)
    bad[at] ^= 1 << data.draw(st.integers(0, 7))
    with pytest.raises(m.Malformed):
        frames.decode_frame(bytes(bad), TAG, m.FROM_PEER)


def test_invalid_utf8_sender_name_raises_malformed():
    """For such a name, msgspec raises an exception other than DecodeError."""
    head = frames._HEAD.size
    body = frame(PING)[head:].replace(b"n1", b"\xff\xfe")
    raw = frames._HEAD.pack(frames.MAGIC, frames.VERSION, 0, frames.crc32(body)) + body
    with pytest.raises(m.Malformed, match="undecodable"):
        frames.decode_frame(raw, TAG, m.FROM_PEER)


def test_frame_age_is_the_delay_relative_to_the_fastest_frame():
    ages = frames.DelayEstimator()
    assert ages.age_ms("n1", 1, 500, 10_000) == 0
    assert ages.age_ms("n1", 1, 600, 10_100) == 0
    assert ages.age_ms("n1", 1, 700, 15_200) == 5_000, "the frame was delayed in a buffer"
    assert ages.age_ms("n1", 1, 800, 10_290) == 0, "a faster frame lowers the baseline"
    assert ages.age_ms("n1", 1, 900, 10_400) == 10
    assert ages.age_ms("n1", 2, 0, 10_400) == 0, "a sender's restart resets the baseline"


def test_clock_drift_does_not_accumulate_in_frame_age():
    ages = frames.DelayEstimator()
    ages.age_ms("n1", 1, 0, 0)
    hour = 3_600_000
    assert ages.age_ms("n1", 1, hour, hour + 360) <= 1


@pytest.mark.parametrize(("each_ms", "until_ms"), [(100, 5_000), (700, 5_600), (2_000, 14_000)])
def test_frame_age_recovers_within_seconds_after_the_senders_clock_pauses(each_ms, until_ms):
    """A suspended machine's monotonic clock permanently misses a minute.

    Recovery must also work for a sender that sends frames rarely.
    """
    ages = frames.DelayEstimator()
    for at in range(0, 8_400, each_ms):
        ages.age_ms("n1", 1, at, at)
    arrivals = range(68_400, 88_400, each_ms)
    age_by_time = {at - 68_400: ages.age_ms("n1", 1, at - 60_000, at) for at in arrivals}
    assert age_by_time[0] == pytest.approx(60_000, abs=10)
    assert next(at for at, age in age_by_time.items() if not age) == until_ms


def test_burst_of_delayed_frames_is_not_mistaken_for_a_paused_clock():
    ages = frames.DelayEstimator()
    for at in range(0, 10_000, 100):
        ages.age_ms("n1", 1, at, at)
    burst = [ages.age_ms("n1", 1, at, 40_000) for at in range(10_000, 39_000, 100)]
    assert burst[0] == pytest.approx(30_000, abs=10)
    assert burst[-1] >= 1_000
    assert ages.age_ms("n1", 1, 41_000, 50_000) >= 8_900, "later frames still count as delayed"


def test_number_of_tracked_senders_is_bounded():
    ages = frames.DelayEstimator(limit=10)
    for i in range(1000):
        ages.age_ms(f"client{i}", 0, 0, i)
    assert len(ages._base) == 10


CLOCK = [(b"A" * 12, 3, []), (b"B" * 12, 1, [])]


def test_a_context_is_bound_to_its_key_and_its_cluster():
    """A context is opaque and carries a MAC over its key."""
    token = context.seal(b"secret", b"key", CLOCK)
    assert context.unseal(b"secret", b"key", token) == {b"A" * 12: 3, b"B" * 12: 1}
    assert context.unseal(b"secret", b"key", b"") == {}
    for secret, key in ((b"secret", b"ke"), (b"secret", b"keyy"), (b"other", b"key")):
        with pytest.raises(m.Malformed):
            context.unseal(secret, key, token)


@given(st.data())
def test_a_context_with_any_bit_changed_is_refused(data):
    token = bytearray(context.seal(b"secret", b"key", CLOCK))
    at = data.draw(st.integers(0, len(token) - 1))
    token[at] ^= 1 << data.draw(st.integers(0, 7))
    with pytest.raises(m.Malformed):
        context.unseal(b"secret", b"key", bytes(token))
